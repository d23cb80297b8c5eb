"""The API's interface to the tasks, images, volumes and diagnostics of the local node."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from enum import StrEnum
from ipaddress import IPv4Network
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Protocol

from cluster.aio.local_events import LocalEvents
from cluster.api.backend.exposition import MetricFamily
from cluster.api.backend.node_context import NodeContext
from cluster.control.standalone.guests import StandaloneRequest
from cluster.control.volumes.removal import RemovalPermit, VolumeRemoval
from cluster.images.store import ImageStore
from cluster.model.assignment import Assignment, ClusterInfo
from cluster.model.cluster import FloatingAddress
from cluster.model.errors import UnavailableError
from cluster.model.faults import FaultBoard
from cluster.model.ids import NodeId, TaskId
from cluster.model.node import Condition, ResourceSample
from cluster.model.problems import Problem
from cluster.model.standalone import ProcessHistory
from cluster.model.task import HealthReport, Task
from cluster.runtime.base import Exec, ExecSpec, Runtime
from cluster.runtime.container import ImageProvider
from cluster.volumes.store import VolumeStore
from dataplane.driver import Driver, GuestTunnel, Meter, Tunnel
from dataplane.floating.driver import AddressStatus
from dataplane.guests import GuestStatus

if TYPE_CHECKING:
    from cluster.endpoint_records.records import EndpointRecord
    from dataplane.flows import NodeFlows
    from dataplane.http_traffic import AccessPage, ServiceTraffic
    from dataplane.proxy.messages import RouteStats
    from gossip.peer import LogView, MemberView, StoredView


class LocalFloating(Protocol):
    """This node's part in the floating addresses."""

    def statuses(self) -> Mapping[str, AddressStatus]:
        """Return the state of each floating address on this node."""
        ...

    async def check(self, spec: FloatingAddress) -> AddressStatus:
        """Return the state that an address would have on this node if it were added."""
        ...


@dataclass(frozen=True, slots=True)
class AgentView:
    """The agent's local view of the cluster and the data plane.

    An instance is cheap to create, because expensive values are computed by callables.
    """

    info: ClusterInfo
    disconnected_at: float | None
    """The Unix time at which this node was found to have no connection to a manager.

    It is None while the node is connected.
    """
    endpoints: Callable[[], Iterable[tuple[str, NodeId, EndpointRecord]]]
    """Returns the verified records in which other nodes announce the addresses of their tasks.

    Each item is a tuple of the gossip scope (usually a network ID), the ID of the announcing node,
    and the record.
    """
    meter: Meter
    """Reads this node's traffic counters and load balancer backends.

    The value compares equal to earlier values until the node's network configuration changes, so
    callers can compare it to detect such a change.
    """
    routes: Callable[[], Awaitable[Sequence[RouteStats]]]
    """Returns the current counters of the HTTPS proxy."""
    expiries: Mapping[str, float]
    """The expiry of each certificate that this node serves, as Unix time, by HTTPS hostname."""
    floating: LocalFloating
    readiness_problem: Callable[[str, bool], str]
    """Returns why external load balancers should avoid this node, or "" if they should not.

    The arguments are the name of a service that must be reachable, or "", and whether it must have
    a replica on this node.
    """
    http_traffic: Callable[[], Awaitable[Sequence[ServiceTraffic]]]
    """Returns the current counters of each service whose HTTP requests this node parses."""
    access_log: Callable[[str, int], Awaitable[AccessPage]]
    """Returns the entries of a service's access log that follow a cursor, given its ID."""
    flows: Callable[[bool], Awaitable[NodeFlows]]
    """Returns the connections of this node's tasks. The argument adds a scan for open ones."""
    conditions: frozenset[Condition] = frozenset()
    unreachable: frozenset[str] = frozenset()
    """The IDs of the nodes to which a tunnel is broken."""
    samples: Sequence[ResourceSample] = ()
    """The latest measurements from which `conditions` follow."""


@dataclass(frozen=True, slots=True)
class LocalGuests:
    """This node's guests, and the data plane that connects them."""

    tasks: Mapping[TaskId, Task]
    """The guests, each with the latest status observed on this node."""
    driver: Driver
    status: Callable[[Task], Awaitable[GuestStatus | None]]
    """Returns the state of a guest, or None until its settings are in effect."""
    tunnels: Mapping[str, GuestTunnel]
    """The working tunnels of WireGuard guests, by ID."""


class GossipReader(Protocol):
    """Read-only access to this node's gossip state: the known members and their records.

    `gossip.peer.Peer` implements it.
    """

    @property
    def node_id(self) -> str:
        """The ID of the local node."""
        ...

    def members(self) -> Sequence[MemberView]:
        """Return all gossip members, starting with the local node."""
        ...

    def logs(self) -> Sequence[LogView]:
        """Return the version, size and record count of each set of gossip records on this node.

        There is one set for each publishing node in each scope. A scope is usually a network.
        """
        ...

    def stored(self, scope: str) -> Sequence[StoredView]:
        """Return this node's copy of all gossip records in a scope (usually a network ID)."""
        ...

    def unix_s(self, at: float) -> float:
        """Convert a time on the gossip layer's monotonic clock to Unix time in seconds."""
        ...


@dataclass(frozen=True, slots=True)
class LocalGossip:
    """The node's gossip state, with display names for the IDs in it."""

    peer: GossipReader
    names: Mapping[str, str]
    """Hostnames by node ID and network names by network ID, as received from the managers."""


class ContainerControl(Protocol):
    """The operations on this node's containers that need no manager."""

    def history(self, task: TaskId) -> ProcessHistory:
        """Return the last start and exit of a task's process."""
        ...

    async def stop(self, task: TaskId, signal: str, grace_s: float) -> None:
        """Stop a task like `Runtime.stop`. A standalone container's restart policy is suspended."""
        ...

    async def restart(self, task: TaskId, signal: str, grace_s: float) -> None:
        """Stop a running standalone container, and start it again with its addresses and ports.

        If it cannot be started, it has exited when this method returns.
        """
        ...

    async def cancel_restarts(self, task: TaskId) -> None:
        """Keep a standalone container stopped after its next exit."""
        ...

    async def wait_for_managers(self) -> None:
        """Wait briefly until the managers know that stopped containers have freed their ports."""
        ...


@dataclass(frozen=True, slots=True)
class LocalTasks:
    """The tasks assigned to this node, and the runtime that runs them."""

    assignment: Assignment
    """The tasks that the managers assigned to this node, with their networks and services.

    Each task has the latest status observed on this node.
    """
    runtime: Runtime
    health: Callable[[TaskId], HealthReport]
    execute: Callable[[TaskId, ExecSpec], Awaitable[Exec]]
    """Starts an exec process in a task. See `Runtime.execute`."""
    containers: ContainerControl
    subnet: IPv4Network | None = None
    """The subnet that connects this node's tasks to the host, like Docker's `docker_gwbridge`.

    It is None until the node has learned its subnet.
    """
    guests: LocalGuests | None = None
    """The node's guests. They are not containers, so `assignment` leaves them out."""
    sandbox: Callable[[TaskId], Path | None] = lambda _: None
    """Returns the path of a task's network namespace, or None if it has none."""
    has_networks: Callable[[Task], bool] = lambda _: True
    """Returns whether a task's interfaces match its networks, and are ready for traffic."""
    volumes: Callable[[TaskId], Mapping[str, tuple[str, Path]]] = lambda _: {}
    """Returns the name and the host directory of each of a task's volumes, by mount target."""
    images: ImageProvider | None = None
    """Provides the images of tasks, including those that only other nodes have."""
    excusing_checks: Callable[[Collection[str]], AbstractContextManager[object]] = nullcontext
    """During the block, the failed health and readiness checks of the tasks do not count."""

    @property
    def with_guests(self) -> Assignment:
        """The node's assignment, including its guests."""
        guests: Mapping[TaskId, Task] = {} if self.guests is None else self.guests.tasks
        return replace(self.assignment, tasks={**self.assignment.tasks, **guests})


class TunnelState(StrEnum):
    """The state of a WireGuard tunnel, derived from the time of its latest handshake."""

    OPEN = "open"
    """The latest handshake is recent enough that its session keys are still valid."""
    IDLE = "idle"
    """The session keys have expired, because there was no traffic or the peer stopped responding.
    """
    SILENT = "silent"
    """The peer has never completed a handshake."""


SESSION_KEY_LIFETIME_S = 180.0
"""The lifetime of WireGuard session keys (`REJECT_AFTER_TIME`). Active peers rekey earlier."""


@dataclass(frozen=True, slots=True)
class LocalTunnels:
    """The status of this node's WireGuard tunnels."""

    read_at: float
    """The Unix time at which the status was read."""
    is_kernel: Annotated[
        bool,
        "hivewire_tunnel_by_kernel",
        "1 if this node uses kernel WireGuard, 0 if it uses the slower userspace implementation.",
    ]
    by_node: Mapping[NodeId, Tunnel] = field(default_factory=dict)
    """The tunnels to nodes that share an encrypted network with this one, sorted by node ID."""
    names: Mapping[NodeId, str] = field(default_factory=dict)
    """The hostname of each node in `by_node`."""
    dropped: Annotated[
        Mapping[str, int],
        "hivewire_tunnel_dropped_total",
        "Packets dropped by userspace WireGuard, by reason. Kernel WireGuard does not report "
        "drops.",
        "reason",
    ] = field(default_factory=dict)
    """See `TunnelStats`."""

    def state(self, node: NodeId) -> TunnelState:
        """Return the state of the tunnel to a node, which must be in `by_node`."""
        handshake_at = self.by_node[node].handshake_at
        if handshake_at is None:
            return TunnelState.SILENT
        is_open = self.read_at - handshake_at < SESSION_KEY_LIFETIME_S
        return TunnelState.OPEN if is_open else TunnelState.IDLE


class LocalAgent(Protocol):
    """The agent of a node that has received the cluster's configuration."""

    def local_tasks(self) -> LocalTasks:
        """Return the node's tasks."""
        ...

    def gossip(self) -> LocalGossip:
        """Return the node's gossip state."""
        ...

    def view(self) -> AgentView:
        """Return the agent's local view of the cluster."""
        ...

    async def tunnels(self) -> LocalTunnels | None:
        """Return the status of the WireGuard tunnels, or None if they are unused or unreadable."""
        ...


class LocalNode(NodeContext, Protocol):
    """The tasks, images, volumes and diagnostics of this node, whether manager or worker."""

    @property
    def images(self) -> ImageStore:
        """The node's image store, which is available even outside a cluster."""
        ...

    @property
    def volumes(self) -> VolumeStore:
        """The node's volume store, which is available even outside a cluster."""
        ...

    @property
    def local_events(self) -> LocalEvents:
        """The channel through which this node's components report to `docker events`."""
        ...

    @property
    def board(self) -> FaultBoard:
        """The faults that this node observes, which are available even outside a cluster."""
        ...

    def agent(self) -> LocalAgent | None:
        """Return the running agent, or None if the node is not in a cluster or is still starting.

        Do not keep it across an `await`, because the node replaces its agent when it restarts.
        """
        ...

    def absent_since(
        self, members: Sequence[MemberView], nodes: Iterable[str]
    ) -> Mapping[str, float]:
        """Return the Unix time since which gossip has missed each node. Omit the live ones.

        `members` is gossip's current list of members, which the caller has already read.
        """
        ...

    async def change_container(self, request: StandaloneRequest) -> None:
        """Create, change or remove a standalone container on this node.

        Raises:
            UnavailableError: If no manager is available.
            ClusterError: If a manager rejects the request.
        """
        ...

    async def request_removal(self, removal: VolumeRemoval) -> RemovalPermit:
        """Request a manager's permission to delete a volume on this node.

        Raises:
            ConflictError: If the volume must not be deleted.
            ClusterError: If no manager can decide.
        """
        ...

    async def warnings(self) -> Sequence[str]:
        """Return the warnings for `docker info`: the node's current problems and their remedies."""
        ...

    async def run_diagnostics(self) -> Sequence[Problem]:
        """Run the `hivewire doctor` checks of this host and its connectivity to other nodes."""
        ...

    async def metrics(self) -> Sequence[MetricFamily]:
        """Return the node's metrics, in any membership state and without contacting other nodes."""
        ...


def require_agent(backend: LocalNode) -> LocalAgent:
    """Return the node's running agent. See `LocalNode.agent`.

    Raises:
        UnavailableError: If the node is not in a cluster or is still starting.
    """
    agent = backend.agent()
    if agent is None:
        raise UnavailableError("this node is not in a cluster, or is still starting")
    return agent


def assigned_tasks(backend: LocalNode) -> Mapping[TaskId, Task]:
    """Return the tasks of `LocalTasks.assignment`, or none if the agent is not running."""
    agent = backend.agent()
    return {} if agent is None else agent.local_tasks().assignment.tasks
