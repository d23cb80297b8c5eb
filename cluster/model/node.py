"""Nodes: machines that are members of the cluster (pure)."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import StrEnum

from cluster.model.conditions import Condition
from cluster.model.errors import FailedPreconditionError
from cluster.model.ids import NodeId
from cluster.model.meta import Meta
from cluster.model.text import printable

GOSSIP_PORT = 7946
RESTART_GRACE_S = 120.0
"""How long a node keeps its tasks and traffic after it announces a daemon restart."""
REMOVED_NODES_MAX = 1024
"""Removed nodes that are remembered; then the one removed first is forgotten. Without a
node object nobody opens that one a session, and it is in no list of members.
"""


class Role(StrEnum):
    """What a node is trusted with."""

    MANAGER = "manager"
    WORKER = "worker"


class Availability(StrEnum):
    """Whether the scheduler may use a node."""

    ACTIVE = "active"
    PAUSE = "pause"
    DRAIN = "drain"


class NodeState(StrEnum):
    """What the managers believe of a node."""

    UNKNOWN = "unknown"
    DOWN = "down"
    READY = "ready"
    DISCONNECTED = "disconnected"
    """Its daemon announced a restart. Its tasks keep serving, but it receives no new ones."""


class Feature(StrEnum):
    """What tasks may ask for that not every machine can do; a node's runtime says what it can."""

    LIMITS = "limits"
    """Limits of memory, processor time and processes."""
    USERS = "users"
    """To run as a user of one's own choice; without it, there is only the daemon's."""
    IMAGES = "images"
    """To run container images; without it, there are only processes."""
    ENCRYPTION = "encryption"
    """To be in encrypted networks."""
    CLEAR_NETWORKS = "clear-networks"
    """To be in others; the ingress network is one of either kind."""


ENCRYPTION_NEEDS = (
    "it takes WireGuard (Linux 5.6, module wireguard), or TUN devices that the daemon's user may "
    "open (/dev/net/tun)"
)
"""What a machine without that feature lacks."""


def go_architecture(machine: str) -> str:
    """Return what Docker calls the architecture that `uname -m` calls `machine`."""
    return {"x86_64": "amd64", "aarch64": "arm64"}.get(machine, machine)


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """What the user wished for a node."""

    role: Role
    name: str = ""
    labels: dict[str, str] = field(default_factory=dict[str, str])
    availability: Availability = Availability.ACTIVE


@dataclass(frozen=True, slots=True)
class ListeningPort:
    """A port of the machine that a program of its own listens on: no service gets it there."""

    protocol: str
    port: int
    program: str = ""
    """Its name; empty: not known."""


@dataclass(frozen=True, slots=True)
class NodeDescription:
    """What a node says of itself when it registers."""

    hostname: str
    os: str = "linux"
    architecture: str = "x86_64"
    nano_cpus: int = 0
    """Billionths of a core."""
    memory_bytes: int = 0
    engine_version: str = ""
    engine_labels: dict[str, str] = field(default_factory=dict[str, str])
    features: frozenset[Feature] = frozenset(Feature)
    networks: tuple[str, ...] = ()
    """CIDRs that its machine uses already; the cluster's own keep clear of them."""
    addresses: tuple[str, ...] = ()
    """All IPv4 addresses of its machine."""
    listening: tuple[ListeningPort, ...] = ()
    """As of its registration, and of the last change that concerned a published port."""
    tunnel_key: bytes = b""
    """Public key of its end of the encrypted tunnels, 32 bytes; empty: it has none yet."""
    gossip_key: bytes = b""
    """Public keys that its gossip is sealed and signed with, 65 bytes (see `gossip.keys`)."""
    trusted: bytes = b""
    """SHA-256 of the roots that it trusts, as one PEM text, 32 bytes."""
    issuer: bytes = b""
    """SHA-256 of the root (PEM) that has signed its certificate, 32 bytes."""
    is_shutting_down: bool = False
    """The machine is shutting down, or has not registered since. It receives no new tasks."""
    has_just_rebooted: bool = False
    """The node recently returned from a reboot, so other nodes may be about to return too."""
    conditions: frozenset[Condition] = frozenset()
    """Its shortages. Heartbeats update them between registrations."""


def sanitized_description(description: NodeDescription) -> NodeDescription:
    """Return the description without control characters."""
    return replace(
        description,
        hostname=printable(description.hostname),
        os=printable(description.os),
        architecture=printable(description.architecture),
        engine_version=printable(description.engine_version),
        engine_labels={printable(k): printable(v) for k, v in description.engine_labels.items()},
        listening=tuple(replace(p, program=printable(p.program)) for p in description.listening),
    )


def with_status(description: NodeDescription, source: NodeDescription) -> NodeDescription:
    """Return `description` with the fields of `source` that do not change a node's version.

    These fields are transient status. Managers of all releases must compute the same versions.
    """
    return replace(
        description,
        is_shutting_down=source.is_shutting_down,
        has_just_rebooted=source.has_just_rebooted,
        conditions=source.conditions,
    )


def check_release(description: NodeDescription) -> None:
    """Check that a node runs a release that can share a cluster with this one.

    Raises:
        FailedPreconditionError: If the node runs 0.1 (see `docs/formats.md`).
    """
    if description.engine_version.startswith("0.1."):
        raise FailedPreconditionError(
            f"node {description.hostname} runs unsupported release {description.engine_version}: "
            "upgrade it to 0.2 first"
        )


def without_zone(address: str) -> str:
    """Return an IP address without its IPv6 zone, in which earlier releases stored any text."""
    return address.partition("%")[0]


@dataclass(frozen=True, slots=True)
class Absence:
    """How far the leader's timers for a DOWN node have run."""

    elapsed_s: float = 0.0
    """The longest replacement delay that has expired."""
    is_held: bool = False
    """Replacement is on hold after a cold start, or because most nodes fell silent together."""


@dataclass(frozen=True, slots=True)
class Node:
    """A member of the cluster."""

    id: NodeId
    spec: NodeSpec
    description: NodeDescription
    index: int = 0
    """1..4094, given by the managers at the join; unique among nodes (see
    `dataplane.addressing`)."""
    address: str = ""
    """Advertised IP address, without port: gossip and control."""
    gossip_port: int = GOSSIP_PORT
    data_address: str = ""
    """Data-path IP address."""
    manager_address: str = ""
    """`host:port` of a manager's control port (2377); empty for a worker."""
    state: NodeState = NodeState.UNKNOWN
    message: str = ""
    meta: Meta = Meta()
    absence: Absence | None = None
    """None if it is not DOWN, or if 0.1.0 marked it DOWN, which had no replacement delay."""


def can_start_tasks(node: Node) -> bool:
    """Return whether the node is READY and not shutting down, whatever its availability."""
    return node.state is NodeState.READY and not node.description.is_shutting_down


def node_name(node: Node) -> str:
    """Return what a node is called: its given name, else its host name."""
    return node.spec.name or printable(node.description.hostname)


def current_conditions(node: Node) -> frozenset[Condition]:
    """Return a node's conditions; none if it is down, because its last report is outdated."""
    return frozenset() if node.state is NodeState.DOWN else node.description.conditions


@dataclass(frozen=True, slots=True)
class RemovedNode:
    """A node that the managers removed: it stays out, though its certificates are valid yet."""

    id: NodeId
    until: float
    """Unix time, seconds, when they have expired; it is remembered at least until then."""

    @property
    def error_message(self) -> str:
        """Why it is refused, and what to do, for people."""
        return (
            f"node {self.id} was removed from this cluster and is not let in again: "
            "`swarm leave --force` on that machine, then join again, which makes a new node"
        )
