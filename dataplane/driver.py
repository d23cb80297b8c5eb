"""The interface of every data-plane driver (kernel, user space, memory)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, TypeVar

from dataplane.plan import NodePlan

T = TypeVar("T")


class DriverError(Exception):
    """A driver could not make the node match a plan; applying again may succeed."""


@dataclass(frozen=True, slots=True)
class ApplyResult:
    """What an application could not do; the rest of the plan is in effect."""

    broken: Mapping[str, str] = field(default_factory=dict[str, str])
    """Sandbox of the plan -> why it is not as planned."""
    leftovers: tuple[str, ...] = ()
    """What is not wanted any more and could not be removed, an error each."""

    @property
    def is_complete(self) -> bool:
        """Whether the node matches the plan."""
        return not self.broken and not self.leftovers


@dataclass(frozen=True, slots=True)
class DriverStats:
    """What a driver did since it started."""

    applications: int = 0
    operations: int = 0
    """Changes to the node, all applications together."""
    failures: int = 0
    observations: int = 0
    """How often the driver read back what the node holds."""
    last_apply_ms: float = 0.0
    forgotten: int = 0
    """Flows that the kernel was asked to forget: each time it looks at all connections."""
    dropped: int = 0
    """Flows to endpoints that are gone which it was not asked to forget: there were too many."""


@dataclass(frozen=True, slots=True)
class Tunnel:
    """The encrypted tunnel to another node."""

    key: bytes
    """The other's public key."""
    handshake_at: float | None
    """Unix time of the last one; None: the other has never answered."""
    received_bytes: int
    sent_bytes: int


@dataclass(frozen=True, slots=True)
class TunnelStats:
    """This node's end of the encrypted tunnels."""

    is_kernel: bool
    """Whether the kernel encrypts; else the speaker."""
    tunnels: tuple[Tunnel, ...] = ()
    dropped: Mapping[str, int] = field(default_factory=dict[str, int])
    """Packets and datagrams that the speaker dropped, by reason; the kernel tells of none."""


@dataclass(frozen=True, slots=True)
class PathMtus:
    """How long datagrams may be between this node and others, in bytes with their IP headers."""

    required: int
    """What this node's tunnels send at most."""
    measured: Mapping[int, int] = field(default_factory=dict[int, int])
    """By the other's index, what came back of that; 0: nothing."""


def vip_target(network: str, vip: str) -> str:
    """Return the name of a virtual IP as a target of balancing."""
    return f"{network}/{vip}"


def port_target(protocol: str, port: int) -> str:
    """Return the name of a published port as a target of balancing."""
    return f"{protocol}/{port}"


@dataclass(frozen=True, slots=True)
class Transfer:
    """The counters of one network device."""

    received_bytes: int = 0
    sent_bytes: int = 0


@dataclass(frozen=True, slots=True)
class NamespaceCounters:
    """The counters of a node or a sandbox. A repair may reset them."""

    transfers: Mapping[str, Transfer] = field(default_factory=dict[str, Transfer])
    """By network id; empty id: ingress, and the way out. A node's are of its VXLAN devices."""
    balanced: Mapping[str, int] = field(default_factory=dict[str, int])
    """Connections by target: a node's published ports, the virtual IPs that a sandbox calls."""
    refused: Mapping[str, int] = field(default_factory=dict[str, int])
    """Likewise, while the target had no backend."""


@dataclass(frozen=True, slots=True)
class Counters:
    """The traffic counters of one node."""

    node: NamespaceCounters = NamespaceCounters()
    sandboxes: Mapping[str, NamespaceCounters] = field(default_factory=dict[str, NamespaceCounters])


class Meter(Protocol):
    """Reads a node's data plane for people who watch it. Both calls raise OSError."""

    async def counters(self) -> Counters:
        """Return the traffic counters now."""
        ...

    async def backends(self, targets: Collection[str]) -> Mapping[str, set[frozenset[str]]]:
        """Return the addresses that each target is really balanced over, whatever the plan says.

        Every sandbox balances virtual IPs itself: a target has several sets if they disagree, and
        is left out if no sandbox here is on its network.
        """
        ...


class Driver(Protocol):
    """Makes the node match a plan."""

    @property
    def has_reachable_ports(self) -> bool:
        """Whether clients reach the published ports of a plan; else others must take them there."""
        ...

    @property
    def tunnel_key(self) -> bytes:
        """Public key of this node's encrypted tunnels, 32 bytes; empty: the plan has none."""
        ...

    async def tunnels(self, now: float) -> TunnelStats | None:
        """Return how the encrypted tunnels are; None: the plan has none.

        now: Unix time, seconds.

        Raises:
            OSError: whoever encrypts does not answer.
        """
        ...

    async def probe_tunnels(self) -> None:
        """Send something through each encrypted tunnel, so that `tunnels` shows if it holds."""
        ...

    async def measure_paths(self) -> PathMtus | None:
        """Return what the way to each peer of the plan carries; None: nobody can tell.

        Takes some seconds where datagrams are lost.
        """
        ...

    async def run(self) -> None:
        """Do what waits for no plan, such as repairs, until cancelled; runs beside `apply`."""
        ...

    async def apply(self, plan: NodePlan) -> ApplyResult:
        """Make the node match `plan`, from whatever state it is in.

        Idempotent: an equal plan applied twice does nothing the second time. The first call after
        a start reconciles what a killed predecessor left, without interrupting its traffic. When
        it returns, traffic flows as planned and every sandbox of the plan exists, but for what the
        outcome names: trouble with one sandbox, or one network, is that of its sandboxes alone.
        Applying again tries again.

        Raises:
            DriverError: the node itself could not be made as planned; it may be between two plans.
        """
        ...

    async def invalidate(self) -> None:
        """Let the next application read back what the node holds, and repair what others broke."""
        ...

    def sandbox_path(self, sandbox_id: str) -> Path:
        """Return the path that a process enters the sandbox's network namespace by."""
        ...

    def run_in_sandbox(self, sandbox_id: str, call: Callable[[], T]) -> T:
        """Return what `call` returns in the sandbox's network namespace; blocks.

        Raises:
            OSError: there is no such sandbox.
        """
        ...

    def open_ports(self, sandbox_id: str | None) -> AbstractSet[tuple[str, int]]:
        """Return the ports (protocol, number) that programs listen on; blocks, for milliseconds.

        sandbox_id: None is the node itself.

        Raises:
            OSError: there is no such sandbox, or nobody can tell.
        """
        ...

    def stats(self) -> DriverStats:
        """Return what was counted."""
        ...

    async def close(self) -> None:
        """Forget the node without touching it: what runs keeps running and being reached."""
        ...
