"""Nodes, their conditions, and the findings of `hivewire doctor` about them (pure).

A node condition is a warning flag, such as `DiskPressure`, that a node reports to the managers. It
is set as soon as the free amount of a resource falls to a threshold. It is cleared only after the
free amount has stayed above a higher threshold for `CONDITION_RECOVERY_S`. This prevents flapping,
which is costly because every change is a Raft write.

Source: the kubelet's node conditions and its eviction-pressure-transition-period.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from ipaddress import ip_address
from typing import Annotated

from cluster.model.faults import Fault, bounded_faults
from cluster.model.generic_resources import GenericResource
from cluster.model.ids import Meta, NodeId, ServiceId
from cluster.model.label_names import ZONE_LABEL
from cluster.model.protocol_level import Since
from cluster.model.service import PortSpec
from cluster.model.syntax.text import printable
from dataplane.plan import ETHERNET_MTU

GOSSIP_PORT = 7946
RESTART_GRACE_S = 120.0
"""How long a node keeps its tasks and traffic after it announces a daemon restart."""
REMOVED_NODES_MAX = 1024
"""Maximum length of the list of removed nodes, which are barred from reconnecting.

When the list is full, its oldest entry is dropped. That node still cannot connect to a manager or
appear in a member list, because it is not among the cluster's nodes either.
"""
CONDITION_RECOVERY_S = 10.0
"""Seconds for which a resource must be sufficient again before a node stops reporting it low.

The time is short because a node that is low on disk space gets no new replicas. In a single-node
cluster, they therefore wait this long after space was freed.
"""
RECOVERY_FACTOR = 1.25
"""Hysteresis factor for resource shortage warnings, such as low disk space.

The warning ends when the free amount exceeds the threshold that triggered it times this factor.
"""
TABLE_MARGIN_SHARE = 0.2
DISK_MARGIN_SHARE = 0.1
DISK_MARGIN_BYTES_MAX, DISK_MARGIN_INODES_MAX = 2 << 30, 100_000
"""Caps on the free bytes and free inodes at which a node reports that its disk is nearly full.

The threshold is normally 10% of the disk, but on a large disk that is still ample space.
"""
MEMORY_MARGIN_SHARE, MEMORY_MARGIN_BYTES_MAX = 0.15, 1 << 30
HOST_MEMORY = Since(4, "reports of a host's shortage of memory")


class Condition(StrEnum):
    """A resource shortage that a node reports to the managers."""

    CONNTRACK_PRESSURE = "ConntrackPressure"
    DISK_PRESSURE = "DiskPressure"
    MEMORY_PRESSURE = "MemoryPressure"
    NEIGHBOR_PRESSURE = "NeighborPressure"

    @property
    def since(self) -> Since | None:
        """The protocol level that the managers need to understand this condition."""
        return HOST_MEMORY if self is Condition.MEMORY_PRESSURE else None


class Resource(StrEnum):
    """A resource whose usage each node monitors."""

    DISK_BYTES = "disk_bytes"
    DISK_INODES = "disk_inodes"
    MEMORY_BYTES = "memory_bytes"
    CONNTRACK_ENTRIES = "conntrack_entries"
    NEIGHBOR_ENTRIES = "neighbor_entries"


CONDITION_OF: Mapping[Resource, Condition] = {
    Resource.DISK_BYTES: Condition.DISK_PRESSURE,
    Resource.DISK_INODES: Condition.DISK_PRESSURE,
    Resource.MEMORY_BYTES: Condition.MEMORY_PRESSURE,
    Resource.CONNTRACK_ENTRIES: Condition.CONNTRACK_PRESSURE,
    Resource.NEIGHBOR_ENTRIES: Condition.NEIGHBOR_PRESSURE,
}
_PHRASES: Mapping[Condition, str] = {
    Condition.CONNTRACK_PRESSURE: "has a nearly full conntrack table",
    Condition.DISK_PRESSURE: "is low on disk space or inodes",
    Condition.MEMORY_PRESSURE: "is low on memory",
    Condition.NEIGHBOR_PRESSURE: "has a nearly full neighbor table",
}


@dataclass(frozen=True, slots=True)
class ResourceSample:
    """One measurement of a resource's usage, in bytes, inodes or table entries."""

    resource: Resource
    used: int
    limit: int
    """The resource's capacity, or 0 if it is unlimited."""

    @property
    def is_low(self) -> bool:
        """Whether the resource is nearly exhausted, so that the node must report a shortage.

        A disk is low when at most 10% is free, and memory at 15%. Both thresholds are capped for
        large hosts. A kernel table is low when at most 20% is free.
        """
        return self._is_within(self._margin)

    @property
    def has_recovered(self) -> bool:
        """Whether enough of the resource is free again for the node to stop reporting a shortage.

        The free amount must exceed `RECOVERY_FACTOR` times the threshold of `is_low`.
        """
        return not self._is_within(self._margin * RECOVERY_FACTOR)

    @property
    def _margin(self) -> float:
        if self.resource is Resource.DISK_BYTES:
            return min(self.limit * DISK_MARGIN_SHARE, DISK_MARGIN_BYTES_MAX)
        if self.resource is Resource.DISK_INODES:
            return min(self.limit * DISK_MARGIN_SHARE, DISK_MARGIN_INODES_MAX)
        if self.resource is Resource.MEMORY_BYTES:
            return min(self.limit * MEMORY_MARGIN_SHARE, MEMORY_MARGIN_BYTES_MAX)
        return self.limit * TABLE_MARGIN_SHARE

    def _is_within(self, margin: float) -> bool:
        return self.limit > 0 and self.limit - self.used <= margin


class ConditionTracker:
    """Tracks which resources a node is short of, such as disk space, with hysteresis."""

    def __init__(self) -> None:
        self._last_short_at: dict[Resource, float] = {}

    def observe(self, samples: Iterable[ResourceSample], now: float) -> frozenset[Condition]:
        """Record new usage measurements, and return the node's current resource shortages.

        Args:
            samples: The latest measurements. A resource without a sample counts as sufficient.
            now: Monotonic time in seconds.
        """
        for sample in samples:
            is_short = sample.resource in self._last_short_at and not sample.has_recovered
            if sample.is_low or is_short:
                self._last_short_at[sample.resource] = now
        self._last_short_at = {
            resource: at
            for resource, at in self._last_short_at.items()
            if now - at < CONDITION_RECOVERY_S
        }
        return frozenset(CONDITION_OF[resource] for resource in self._last_short_at)


def reportable_conditions(conditions: Iterable[Condition], level: int) -> frozenset[Condition]:
    """Return the conditions that a cluster with the given protocol level can store."""
    # COMPAT(0.6): its managers cannot decode `MemoryPressure`.
    return frozenset(it for it in conditions if not it.since or it.since.level <= level)


def describe_conditions(conditions: Iterable[Condition]) -> str:
    """Describe a node's resource shortages in a phrase such as `is low on disk space or inodes`.

    The phrase is meant to follow the node's name.
    """
    return " and ".join(f"{_PHRASES[it]} ({it})" for it in sorted(conditions))


class Role(StrEnum):
    """The role of a node. Managers store the cluster state and keys; workers only run tasks."""

    MANAGER = "manager"
    WORKER = "worker"


class Availability(StrEnum):
    """The scheduling availability of a node, as set by `docker node update --availability`."""

    ACTIVE = "active"
    PAUSE = "pause"
    DRAIN = "drain"


class NodeState(StrEnum):
    """The liveness state of a node, as determined by the managers."""

    UNKNOWN = "unknown"
    DOWN = "down"
    READY = "ready"
    DISCONNECTED = "disconnected"
    """The daemon announced a restart. The node keeps its tasks, but receives no new ones."""


class Feature(StrEnum):
    """An optional capability of a node that some tasks require. Each node reports its own set."""

    LIMITS = "limits"
    """The node can enforce memory, CPU and process limits."""
    USERS = "users"
    """The node can run tasks as any user. Without this, tasks run as the daemon's user."""
    IMAGES = "images"
    """The node can run container images. Without this, it can run only host processes."""
    ENCRYPTION = "encryption"
    """The node can attach tasks to encrypted networks."""
    CLEAR_NETWORKS = "clear-networks"
    """The node can attach tasks to unencrypted networks, which may include the ingress network."""


ENCRYPTION_NEEDS = (
    "encryption requires the wireguard kernel module (Linux 5.6 or later), or access to "
    "/dev/net/tun for the daemon's user"
)
"""The host requirements of `Feature.ENCRYPTION`, for use in error messages."""
ROOTLESS_IPV6 = "a rootless node cannot have an IPv6 node address: run the daemon as root"
SCTP_NEEDS = "SCTP requires a daemon that runs as root, and the sctp kernel module"
"""The host requirements of `NodeDescription.has_sctp`, for use in error messages."""


def go_architecture(machine: str) -> str:
    """Convert an architecture from `uname -m` to Docker's name, such as `x86_64` to `amd64`."""
    if machine.startswith("armv"):
        return "arm"
    return {"x86_64": "amd64", "aarch64": "arm64", "i686": "386"}.get(machine, machine)


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """The user-configurable settings of a node."""

    role: Role
    name: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    availability: Availability = Availability.ACTIVE

    @property
    def zone(self) -> str:
        """The name of the node's site, or an empty string."""
        return self.labels.get(ZONE_LABEL, "")


@dataclass(frozen=True, slots=True)
class ListeningPort:
    """A port on which another program on the host listens, so services cannot publish it there."""

    protocol: str
    port: int
    program: str = ""
    """Name of the listening program, or empty if it is unknown."""
    address: str = "::"
    """The IP address that the program has bound, which may be the unspecified one."""


@dataclass(frozen=True, slots=True)
class NodeDescription:
    """The attributes that a node reports about itself when it registers with a manager."""

    hostname: str
    os: str = "linux"
    architecture: str = "x86_64"
    nano_cpus: int = 0
    """CPU capacity, in billionths of a core."""
    memory_bytes: int = 0
    engine_version: str = ""
    engine_labels: dict[str, str] = field(default_factory=dict)
    features: frozenset[Feature] = frozenset(Feature)
    networks: tuple[str, ...] = ()
    """CIDRs that the host already uses. The allocator avoids them when it chooses subnets."""
    addresses: tuple[str, ...] = ()
    """All IPv4 addresses of the host."""
    listening: tuple[ListeningPort, ...] = ()
    """The ports on which other programs on the host are listening.

    The list is refreshed when the node registers with a manager and when a published port changes.
    """
    tunnel_key: bytes = b""
    """The node's 32-byte WireGuard public key. Empty if it has none yet."""
    gossip_key: bytes = b""
    """The public keys for gossip encryption and signatures, 65 bytes (see `gossip.keys`)."""
    trusted: bytes = b""
    """SHA-256 digest of the concatenated PEM root certificates that the node trusts."""
    issuer: bytes = b""
    """SHA-256 digest of the PEM root certificate that signed the node's certificate."""
    host_id: bytes = b""
    """SHA-256 digest that differs between hosts, and between boots of one host."""
    is_shutting_down: bool = False
    """Whether the host has announced that it is shutting down.

    The flag is cleared when the node next registers with a manager.
    """
    has_just_rebooted: bool = False
    """Whether the node recently rebooted, in which case other nodes may be about to return too."""
    conditions: frozenset[Condition] = frozenset()
    """The node's resource shortages. Heartbeats update them between registrations."""
    has_sctp: bool = False
    """Whether the node can serve SCTP ports."""
    lacks_ipv6: bool = False
    """Whether the kernel has no IPv6, so that the node cannot run dual-stack networks."""
    is_rootless: bool = False
    """Whether the daemon runs as an unprivileged user, so that a proxy serves published ports."""
    has_address_hook: bool = False
    """Whether the daemon runs with `--address-hook`."""
    generic_resources: tuple[GenericResource, ...] = ()
    has_haproxy: bool = False
    """Whether HAProxy is installed, so that the node can route HTTP requests."""
    protocol_level: int = 1
    """The level of the node's release (see `cluster.model.protocol_level`)."""
    faults: tuple[Fault, ...] = ()
    """The faults that the node observes. Heartbeats update them between registrations."""
    has_acme_dns_hook: bool = False
    """Whether the daemon runs with `--acme-dns-hook`."""
    addresses6: Annotated[tuple[str, ...], Since(2, "IPv6 addresses of hosts")] = ()
    """The stable IPv6 addresses of the host."""
    link_mtu: Annotated[int, Since(2, "MTUs of hosts")] = ETHERNET_MTU
    """See `Driver.link_mtu`."""
    has_verified_gossip_port: Annotated[bool, Since(2, "verified gossip ports")] = False
    """Whether the node has a custom gossip port, and has connected from its advertised address.

    The manager sets this, whatever the node reports.
    """
    seen_address: Annotated[str, Since(2, "changed NAT addresses")] = ""
    """The public source address of the node's session, if NAT has replaced the advertised one.

    The manager sets this too.
    """


def port_conflicts(description: NodeDescription, port: PortSpec) -> list[str]:
    """Describe each host program that costs a port clients, in the form ` at 10.0.0.5 (nginx)`.

    The address is omitted if the program has all addresses, and so is an unknown name.
    """
    is_rootless = description.is_rootless
    found = {
        ("" if bound.is_unspecified else f" at {bound}")
        + ("" if port.count == 1 else f" on port {listener.port}")
        + (listener.program and f" ({listener.program})")
        for listener in description.listening
        if port.has(listener.protocol, listener.port)
        and port.access.conflicts(bound := ip_address(listener.address), is_rootless=is_rootless)
    }
    return sorted(found)


def sanitized_description(description: NodeDescription) -> NodeDescription:
    """Return a copy of the description with control characters replaced by spaces."""
    return replace(
        description,
        hostname=printable(description.hostname),
        os=printable(description.os),
        architecture=printable(description.architecture),
        engine_version=printable(description.engine_version),
        engine_labels={printable(k): printable(v) for k, v in description.engine_labels.items()},
        listening=tuple(replace(p, program=printable(p.program)) for p in description.listening),
        faults=bounded_faults(description.faults),
    )


def with_status(description: NodeDescription, source: NodeDescription) -> NodeDescription:
    """Return `description` with those fields of `source` that do not affect the node's version.

    These are the temporary status: the shutdown flag, the reboot flag, shortages and faults.
    """
    return replace(
        description,
        is_shutting_down=source.is_shutting_down,
        has_just_rebooted=source.has_just_rebooted,
        conditions=source.conditions,
        faults=source.faults,
    )


@dataclass(frozen=True, slots=True)
class Absence:
    """Records how far the wait to replace the tasks of a DOWN node has progressed.

    The leader runs the timers and replicates their progress in this object.
    """

    elapsed_s: float = 0.0
    """Seconds for which the DOWN node is known to have been unresponsive.

    A service's tasks on the node are replaced once this reaches the service's replacement delay.
    The value is not updated continuously: it is the longest of those delays that has already
    expired.
    """
    is_held: bool = False
    """Whether replacing the DOWN node's tasks is postponed because of a cluster-wide outage.

    An outage is a restart of the whole cluster, or the loss of most nodes at once.
    """


@dataclass(frozen=True, slots=True)
class Node:
    """A host that is a member of the cluster, as recorded by the managers."""

    id: NodeId
    spec: NodeSpec
    description: NodeDescription
    index: int = 0
    """A unique number from 1 to 4094, assigned when the node joins (see `dataplane.addressing`)."""
    address: str = ""
    """The advertised IP address for gossip and control traffic, without a port."""
    gossip_port: int = GOSSIP_PORT
    data_address: str = ""
    """The IP address for overlay network traffic (Docker's data path address)."""
    manager_address: str = ""
    """`host:port` of the manager's control port (2377 by default). Empty for a worker."""
    state: NodeState = NodeState.UNKNOWN
    message: str = ""
    meta: Meta = Meta()
    absence: Absence | None = None
    """For a DOWN node, the progress of the delay after which its tasks are replaced elsewhere.

    None for any other node.
    """


def can_start_tasks(node: Node) -> bool:
    """Return whether the node is READY and not shutting down, regardless of its availability."""
    return node.state is NodeState.READY and not node.description.is_shutting_down


def node_name(node: Node) -> str:
    """Return a node's display name: its user-assigned name, or else its hostname."""
    return node.spec.name or printable(node.description.hostname)


def current_conditions(node: Node) -> frozenset[Condition]:
    """Return the resource shortages, such as low disk space, that a node currently reports.

    The result is empty for a DOWN node, because its last report is outdated.
    """
    return frozenset() if node.state is NodeState.DOWN else node.description.conditions


@dataclass(frozen=True, slots=True)
class RemovedNode:
    """A record that bars a removed node from the cluster while its certificates are still valid."""

    id: NodeId
    until: float
    """Unix time in seconds by which all of the node's certificates have expired."""
    name: str = ""
    removed_at: float = 0.0
    """Unix time in seconds."""
    services: tuple[ServiceId, ...] = ()
    """The services that had tasks on the node, and have therefore lost logs."""

    @property
    def error_message(self) -> str:
        """The error that a removed node gets when it contacts a manager, including the remedy."""
        return (
            f"node {self.id} was removed from this cluster and cannot reconnect: run `sudo "
            "hivewire swarm leave --force` on that host, then join again as a new node"
        )


class Severity(StrEnum):
    """The severity of a problem, or of the result of a check."""

    OK = "ok"
    WARNING = "warning"
    """The node works, but with reduced functionality or performance."""
    ERROR = "error"
    """An operator must fix the problem."""
