"""The interface that every data-plane driver implements, and its result types (pure)."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from ipaddress import IPv6Address
from pathlib import Path
from typing import Annotated, NamedTuple, Protocol

from dataplane.addressing import Address
from dataplane.guests import GuestStatus, GuestTarget
from dataplane.plan import NodePlan


@dataclass(frozen=True, slots=True)
class Listener:
    """A listening TCP or SCTP socket, or an unconnected UDP socket."""

    protocol: str
    port: int
    address: Address
    """The bound address, which is unspecified if the socket listens on all addresses."""

    @property
    def socket(self) -> tuple[str, int, int]:
        """The protocol, the port and the socket's IP version."""
        return self.protocol, self.port, self.address.version

    @property
    def bound(self) -> Address:
        """The bound address, in IPv4 form if it is an IPv4-mapped one."""
        mapped = self.address.ipv4_mapped if isinstance(self.address, IPv6Address) else None
        return self.address if mapped is None else mapped


class DriverError(Exception):
    """A driver failed to apply a plan to the node. A retry may succeed."""


@dataclass(frozen=True, slots=True)
class ApplyResult:
    """The errors from applying a network configuration to a node.

    Every part of the configuration that is not listed here was applied successfully.
    """

    broken: Mapping[str, str] = field(default_factory=dict)
    """Error message for each task network namespace that could not be set up, by sandbox ID."""
    leftovers: tuple[str, ...] = ()
    """One error message for each obsolete object that could not be removed."""

    @property
    def is_complete(self) -> bool:
        """Whether the whole plan was applied without errors."""
        return not self.broken and not self.leftovers


@dataclass(frozen=True, slots=True)
class DriverStats:
    """Counters of a data-plane driver since the daemon started."""

    applications: Annotated[
        int,
        "hivewire_driver_applications_total",
        "Times that the network driver reconciled the kernel with the desired state.",
    ] = 0
    operations: Annotated[
        int,
        "hivewire_driver_operations_total",
        "Changes that the network driver made to the kernel's state.",
    ] = 0
    failures: Annotated[
        int, "hivewire_driver_failures_total", "Network changes that the kernel rejected."
    ] = 0
    observations: Annotated[
        int,
        "hivewire_driver_observations_total",
        "Times that the network driver read the current state from the kernel.",
    ] = 0
    last_apply_ms: float = 0.0
    flushed_flows: Annotated[
        int,
        "hivewire_driver_flushed_flows_total",
        "Conntrack deletion requests. Each one makes the kernel scan the whole table.",
    ] = 0
    dropped: Annotated[
        int,
        "hivewire_driver_dropped_flows_total",
        "Conntrack deletions for removed endpoints that were skipped because too many were "
        "pending.",
    ] = 0
    """Each skipped deletion would have reset connections to tasks that no longer exist."""


@dataclass(frozen=True, slots=True)
class Tunnel:
    """Status of the WireGuard tunnel to one other node, or to a guest."""

    key: bytes
    """The peer's WireGuard public key."""
    handshake_at: float | None
    """Unix time of the latest handshake, or None if the peer has never responded."""
    received_bytes: int
    sent_bytes: int
    host: str = ""
    """The IP address of the peer's current endpoint, if it has one."""


@dataclass(frozen=True, slots=True)
class GuestTunnel:
    """Status of the WireGuard tunnel between a sandbox and its guest."""

    public_key: bytes
    """The public key of the sandbox's end."""
    peer: Tunnel
    is_kernel: bool


@dataclass(frozen=True, slots=True)
class TunnelStats:
    """Status of this node's WireGuard device and its tunnels."""

    is_kernel: bool
    """True for kernel WireGuard, false for the userspace WireGuard sidecar."""
    tunnels: tuple[Tunnel, ...] = ()
    dropped: Mapping[str, int] = field(default_factory=dict)
    """Packets that the WireGuard sidecar dropped, by reason. Empty for kernel WireGuard."""


@dataclass(frozen=True, slots=True)
class PathMtus:
    """Result of probing the path MTU to other nodes. Sizes are in bytes, including IP headers."""

    required: int
    """Size of the largest packet that this node's tunnels send."""
    measured: Mapping[int, int] = field(default_factory=dict)
    """Size of the largest probe that was answered, by node index. 0 means that none was."""


class PeerPath(NamedTuple):
    """The tunnel to another node: WireGuard if `is_encrypted`, and otherwise plain VXLAN."""

    node: str
    """The other node's ID."""
    node_index: int
    is_encrypted: bool


def vip_target(network: str, vip: str) -> str:
    """Return the key that identifies a VIP in load-balancing counters: `NETWORK/VIP`."""
    return f"{network}/{vip}"


def port_target(protocol: str, port: int) -> str:
    """Return a published port's key in the load-balancing counters, such as `tcp/80`."""
    return f"{protocol}/{port}"


@dataclass(frozen=True, slots=True)
class Transfer:
    """The byte counters of one network device."""

    received_bytes: int = 0
    sent_bytes: int = 0


@dataclass(frozen=True, slots=True)
class NamespaceCounters:
    """Traffic counters of one network namespace: the node's own or a task's.

    They may restart from zero when the driver re-creates a device or rule to repair it.
    """

    transfers: Mapping[str, Transfer] = field(default_factory=dict)
    """Bytes sent and received, by overlay network ID.

    The empty ID stands for published-port traffic and traffic that leaves the cluster. In the
    node's own counters, the values come from its VXLAN devices.
    """
    balanced: Mapping[str, int] = field(default_factory=dict)
    """Number of load-balanced connections, by published port for a node and by VIP for a sandbox.
    """
    refused: Mapping[str, int] = field(default_factory=dict)
    """Number of connections that were refused because the service had no backend.

    The key is the published port in a node's counters, and the service's VIP in a task's.
    """


@dataclass(frozen=True, slots=True)
class FilteredPackets:
    """The packets that were filtered out. The counts restart when the rules are replaced."""

    denied: Annotated[
        Mapping[str, int],
        "hivewire_policy_denied_packets_total",
        "Packets that the access policy of a task on this node refused or dropped.",
        "task",
    ] = field(default_factory=dict)
    """Keyed by the ID of the destination sandbox."""
    spoofed: Annotated[
        Mapping[str, int],
        "hivewire_policy_spoofed_packets_total",
        "Packets that were dropped because a task on this node sent them from another address.",
        "network",
    ] = field(default_factory=dict)
    """Keyed by network name."""
    restricted: Annotated[
        Mapping[str, int],
        "hivewire_port_denied_packets_total",
        "Packets that the kernel dropped because their sender is outside a published port's source "
        "ranges. The proxy counts its own under `hivewire_proxy_failures_total`.",
        "port",
    ] = field(default_factory=dict)
    """Keyed by `port_target`."""


@dataclass(frozen=True, slots=True)
class Counters:
    """The traffic counters of one node and of each of its sandboxes."""

    node: NamespaceCounters = NamespaceCounters()
    sandboxes: Mapping[str, NamespaceCounters] = field(default_factory=dict)


class Meter(Protocol):
    """Reads a node's traffic counters and load-balancer backends, for monitoring.

    Its methods raise OSError if the data cannot be read.
    """

    async def counters(self) -> Counters:
        """Return the current traffic counters."""
        ...

    async def filtered(self) -> FilteredPackets:
        """Return the counters of access policies, anti-spoofing rules and source ranges."""
        ...

    async def backends(
        self, targets: Collection[str], sandbox_id: str | None = None
    ) -> Mapping[str, set[frozenset[str]]]:
        """Return the backend addresses in the installed rules for each VIP or published port.

        Every task has its own copy of the load-balancing rules for VIPs. The result holds one set
        of addresses per distinct copy, so more than one set means that the tasks' rules differ. A
        VIP is omitted if no task on this node is attached to its network. With `sandbox_id`, only
        that task's copy is read.
        """
        ...


class Driver(Protocol):
    """Configures a node's networking to match a plan."""

    @property
    def has_reachable_ports(self) -> bool:
        """Whether clients can reach published ports directly, without a userspace proxy."""
        ...

    @property
    def tunnel_key(self) -> bytes:
        """This node's 32-byte WireGuard public key, or empty if the plan uses no encryption."""
        ...

    @property
    def is_firewall_blocking(self) -> bool:
        """Whether another program's firewall drops the tasks' traffic by default."""
        ...

    @property
    def is_wireguard_failing(self) -> bool:
        """Whether the WireGuard sidecar keeps exiting, even if each restart succeeds."""
        ...

    async def tunnels(self, now: float) -> TunnelStats | None:
        """Return the status of the WireGuard tunnels, or None if the plan uses no encryption.

        Args:
            now: Current Unix time in seconds.

        Raises:
            OSError: If the kernel or the WireGuard sidecar does not respond.
        """
        ...

    async def probe_tunnels(self) -> None:
        """Send a packet through each WireGuard tunnel, so that `tunnels` shows whether it works."""
        ...

    @property
    def link_mtu(self) -> int:
        """The MTU of the data-path interface in bytes, or Ethernet's if it is unknown or larger."""
        ...

    async def measure_paths(self, across_nat: Collection[int]) -> PathMtus | None:
        """Probe the path MTU to each peer in the plan. Return None if it cannot be measured.

        The nodes whose index is in `across_nat` are probed through the encrypted ingress network.

        This takes several seconds if probes are lost.
        """
        ...

    async def probe_paths(
        self, paths: Collection[PeerPath], wait_s: float
    ) -> Mapping[PeerPath, bool]:
        """Send a probe on each path, wait `wait_s`, and return whether each was answered.

        A path is omitted if this node failed to send its probe.
        """
        ...

    async def run(self) -> None:
        """Run background work such as drift repair until cancelled, concurrently with `apply`."""
        ...

    async def watch_tables(self, evict: Callable[[str, str], Awaitable[None]]) -> None:
        """Keep sandboxes from filling the host's neighbor and conntrack tables, until cancelled.

        `evict` is called with the ID of a task that must end, and the error to report for it.
        """
        ...

    async def apply(self, plan: NodePlan) -> ApplyResult:
        """Configure the node's networking to match `plan`, starting from any state.

        This is idempotent. After a daemon restart, the first call takes over the existing
        configuration without interrupting traffic.

        On return, every task in the plan has its network namespace and traffic flows as planned,
        except for the errors in the result. If one namespace or network cannot be set up, only the
        tasks that use it are affected, and the next call tries again.

        Raises:
            DriverError: If the node-wide configuration failed. It may be partially applied.
        """
        ...

    def sandbox_path(self, sandbox_id: str) -> Path:
        """Return the path of the sandbox's network namespace, for use with setns(2)."""
        ...

    def run_in_sandbox[T](self, sandbox_id: str, call: Callable[[], T]) -> T:
        """Run `call` in the sandbox's network namespace and return its result. This blocks.

        Raises:
            OSError: If the sandbox does not exist.
        """
        ...

    def is_idle(self, sandbox_id: str) -> bool:
        """Return whether a sandbox's sockets show that it has no client. This blocks briefly.

        That requires no open TCP connection, and no open UDP or SCTP port.

        Raises:
            OSError: If the sandbox does not exist or its sockets cannot be listed.
        """
        ...

    def inspect_guest(self, path: Path) -> GuestTarget:
        """Describe a network namespace that is about to be attached. This blocks briefly.

        Raises:
            GuestUnavailableError: If `path` is not a network namespace of another program.
        """
        ...

    def guest_status(self, sandbox_id: str) -> GuestStatus:
        """Return the state of a sandbox's guest. This blocks briefly.

        Raises:
            OSError: If the sandbox does not exist.
        """
        ...

    def task_listeners(self, sandbox_id: str) -> AbstractSet[Listener]:
        """Return the listening sockets of a sandbox, with their addresses. This blocks briefly.

        Raises:
            OSError: If the sandbox does not exist or its sockets cannot be listed.
        """
        ...

    def changed_listeners(
        self, expected: Mapping[str, Collection[Listener]]
    ) -> Mapping[str, AbstractSet[Listener]]:
        """Return `task_listeners` for several sandboxes, by ID. This blocks.

        A sandbox is omitted if it has some `expected` sockets and they all exist, which is cheap to
        check. It is also omitted if its sockets cannot be listed completely.
        """
        ...

    def host_listeners(self, ignored: Collection[tuple[str, int, int]]) -> AbstractSet[Listener]:
        """Return the listening sockets of the host. This blocks briefly.

        Args:
            ignored: The `Listener.socket` of each TCP or UDP socket to omit.

        Raises:
            OSError: If the sockets cannot be listed.
        """
        ...

    def stats(self) -> DriverStats:
        """Return the driver's counters."""
        ...

    async def close(self) -> None:
        """Release the driver's resources. The node's networking keeps working."""
        ...
