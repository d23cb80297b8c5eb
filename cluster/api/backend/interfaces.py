"""The API's interface to its node; `cluster.node` implements it.

The API only reads snapshots and proposes changes; joining, leaving, tokens and logs need the whole
node, and are methods here.

Invariants: no method blocks the event loop; every failure that a user can meet is one of
`cluster.model.errors`, with the text that the user reads.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass, field
from enum import StrEnum
from ipaddress import IPv4Network
from random import Random
from typing import TYPE_CHECKING, Protocol

from cluster.api.backend.agent_view import AgentView
from cluster.api.backend.exposition import Family
from cluster.control.standalone import ContainerRequest
from cluster.control.volume_removal import RemovalPermit, VolumeRemoval
from cluster.images.store import ImageStore
from cluster.model.assignment import Assignment
from cluster.model.cluster import ENCRYPTED_PATH_PORT, Cluster, ClusterSpec
from cluster.model.finding import Finding
from cluster.model.health import HealthReport
from cluster.model.ids import NodeId, TaskId
from cluster.model.logs import LogOptions
from cluster.model.node import Availability, Feature
from cluster.runtime.base import Exec, ExecSpec, LogLine, Runtime
from cluster.state.changes import Change
from cluster.state.snapshot import Snapshot
from cluster.volumes.store import VolumeStore
from dataplane.driver import Tunnel

if TYPE_CHECKING:  # only members of a cluster have these: others start without them
    from cluster.dispatch.http_client import Reply
    from gossip.peer import LogView, MemberView, StoredView


class LocalState(StrEnum):
    """This node's standing in a cluster: Docker's `LocalNodeState`."""

    INACTIVE = "inactive"
    PENDING = "pending"
    """A join is under way."""
    ACTIVE = "active"
    LOCKED = "locked"
    ERROR = "error"


@dataclass(frozen=True, slots=True)
class ManagerPeer:
    """A manager that this node knows of."""

    node: NodeId
    address: str
    """`host:port` of its control port."""


@dataclass(frozen=True, slots=True)
class Membership:
    """This node's own view of its membership; known without any quorum."""

    state: LocalState = LocalState.INACTIVE
    node: NodeId | None = None
    """None: inactive, or not yet admitted."""
    is_manager: bool = False
    address: str = ""
    """Advertised IP address, without port."""
    managers: tuple[ManagerPeer, ...] = ()
    error: str = ""
    """For people: why the state is ERROR, or why only this node's manager has stopped."""


@dataclass(frozen=True, slots=True)
class EngineInfo:
    """The machine and this daemon: what `info` and `version` print. Constant while it runs."""

    engine_id: str
    """Any stable text."""
    hostname: str
    version: str
    """hivewire's version."""
    operating_system: str = ""
    """PRETTY_NAME of os-release."""
    kernel_version: str = ""
    architecture: str = "x86_64"
    cpus: int = 1
    memory_bytes: int = 0
    data_root: str = ""
    labels: dict[str, str] = field(default_factory=dict[str, str])
    features: frozenset[Feature] = frozenset(Feature)
    """What its runtime can do."""
    published_port_min: int = 1
    """Lower published ports do not answer where the user of a local cluster is."""
    api_listen: tuple[str, int] | None = None
    """Where users reach the API over TCP; None: nowhere."""
    allows_ui_actions: bool = False


class Reachability(StrEnum):
    """What the Raft members think of a manager."""

    UNREACHABLE = "unreachable"
    REACHABLE = "reachable"


@dataclass(frozen=True, slots=True)
class RaftView:
    """The consensus group as this manager sees it."""

    leader: NodeId | None = None
    reachability: Mapping[NodeId, Reachability] = field(default_factory=dict[NodeId, Reachability])
    """One entry per member, this node included."""


@dataclass(frozen=True, slots=True)
class InitRequest:
    """`swarm init`. Empty addresses: choose. Ports and pools are checked already."""

    listen_address: str = "0.0.0.0:2377"
    """`host[:port]` or `interface[:port]`."""
    advertise_address: str = ""
    """`host[:port]` or `interface[:port]`."""
    data_path_address: str = ""
    """`host` or `interface`."""
    data_path_port: int = 4789
    encrypted_path_port: int = ENCRYPTED_PATH_PORT
    encrypts_networks: bool = False
    """Every network, and the ingress network."""
    address_pool: tuple[str, ...] = ("10.0.0.0/8",)
    subnet_size: int = 24
    gateway_pool: str = ""
    """CIDR, a /12; empty: choose one that this machine does not use."""
    spec: ClusterSpec = field(default_factory=ClusterSpec)
    availability: Availability = Availability.ACTIVE
    is_forced: bool = False
    """This manager goes on alone with the cluster that it has (`--force-new-cluster`)."""


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """`swarm join`."""

    remote_addresses: tuple[str, ...]
    """`host[:port]` of managers; at least one."""
    token: str = field(repr=False)
    listen_address: str = "0.0.0.0:2377"
    advertise_address: str = ""
    data_path_address: str = ""
    availability: Availability = Availability.ACTIVE


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """`hivewire swarm restore`."""

    data: bytes = field(repr=False)
    """The file."""
    key: str = field(repr=False)
    advertise_address: str = ""
    """As of `InitRequest`; empty: what the manager had, or this machine's only one."""


@dataclass(frozen=True, slots=True)
class TaskLogLine:
    """One line of one task, from whichever node it ran on."""

    task: TaskId
    node: NodeId
    line: LogLine


class GossipReader(Protocol):
    """What `gossip.peer.Peer` shows."""

    @property
    def node_id(self) -> str:
        """This node's id."""
        ...

    def members(self) -> Sequence[MemberView]:
        """Return all members, this node first."""
        ...

    def logs(self) -> Sequence[LogView]:
        """Return what is held of every owner's log in every scope."""
        ...

    def stored(self, scope: str) -> Sequence[StoredView]:
        """Return every record held in a scope."""
        ...

    def unix_s(self, at: float) -> float:
        """Return the unix time of a moment on the clock of the members' times."""
        ...


@dataclass(frozen=True, slots=True)
class LocalGossip:
    """This node's gossip, and what it takes to make it readable."""

    peer: GossipReader
    names: Mapping[str, str]
    """Node id -> hostname, and network id -> name, as far as managers have told."""


@dataclass(frozen=True, slots=True)
class LocalTasks:
    """What this node runs, as it knows it itself."""

    assignment: Assignment
    """Its tasks have their latest status."""
    runtime: Runtime
    health: Callable[[TaskId], HealthReport]
    execute: Callable[[TaskId, ExecSpec], Awaitable[Exec]]
    """See `Runtime.execute`."""
    subnet: IPv4Network | None = None
    """Its gateway subnet, where each task has an address of its own; None: not known yet."""


class TunnelState(StrEnum):
    """Whether an encrypted tunnel holds, as one end knows it."""

    OPEN = "open"
    """The other end answered a handshake so lately that its keys hold."""
    IDLE = "idle"
    """There was nothing to send for minutes; or the other end answers no more."""
    SILENT = "silent"
    """The other end has never answered."""


KEYS_HOLD_S = 180.0
"""WireGuard's: both ends make new keys before, if there is anything to send."""


@dataclass(frozen=True, slots=True)
class LocalTunnels:
    """This node's end of the encrypted tunnels."""

    read_at: float
    """Unix time."""
    is_kernel: bool
    """Whether the kernel encrypts; else the speaker."""
    by_node: Mapping[NodeId, Tunnel] = field(default_factory=dict[NodeId, Tunnel])
    """Those to nodes that share an encrypted network with this one, sorted by id."""
    names: Mapping[NodeId, str] = field(default_factory=dict[NodeId, str])
    """The hostnames of these nodes."""
    dropped: Mapping[str, int] = field(default_factory=dict[str, int])
    """See `TunnelStats`."""

    def state(self, node: NodeId) -> TunnelState:
        """Return whether the tunnel to a node of `by_node` holds."""
        handshake_at = self.by_node[node].handshake_at
        if handshake_at is None:
            return TunnelState.SILENT
        is_open = self.read_at - handshake_at < KEYS_HOLD_S
        return TunnelState.OPEN if is_open else TunnelState.IDLE


class Backend(Protocol):
    """One node, seen from its API."""

    def membership(self) -> Membership:
        """Return this node's standing now."""
        ...

    async def settled(self) -> None:
        """Return when a membership that has just begun, or begins anew, is ready, or soon."""
        ...

    def facts(self) -> EngineInfo:
        """Return what does not change while the daemon runs."""
        ...

    @property
    def images(self) -> ImageStore:
        """The images of this node, member of a cluster or not."""
        ...

    async def warnings(self) -> Sequence[str]:
        """Return what hinders this node at the moment, and the mends, a sentence each."""
        ...

    def snapshot(self) -> Snapshot:
        """Return the latest local snapshot; empty on a node that is no manager."""
        ...

    async def fresh_snapshot(self) -> Snapshot:
        """Return the state with everything committed before the call; empty: no manager.

        Raises:
            Unavailable: there is no leader, or no quorum, in time.
        """
        ...

    def watch(self) -> AbstractContextManager[asyncio.Event]:
        """Lend an event that every new snapshot sets (its user clears it)."""
        ...

    async def propose(self, changes: Sequence[Change]) -> int:
        """Commit the changes as one transaction and return its Raft index.

        When it returns, `snapshot` already has them.

        Raises:
            ClusterError: what `state.apply` refused; or Unavailable. Then nothing was changed
                (Unavailable: perhaps it was).
        """
        ...

    def ask_managers(self, path: str) -> AbstractAsyncContextManager[Reply]:
        """Lend a manager's answer to a GET of the API, for a worker; path: with its query.

        Raises:
            Forbidden: no task of this node has the engine's socket.
            Unavailable: no manager answers.
        """
        ...

    async def connect_node(self, node: NodeId) -> socket.socket:
        """Return a socket that leads to the API of any node; `node_client` speaks HTTP over it.

        Raises:
            ClusterError: this node is no manager, or no manager reaches that one.
        """
        ...

    def local_tasks(self) -> LocalTasks | None:
        """Return what runs on this node; None: it is in no cluster, or has just started."""
        ...

    async def change_container(self, request: ContainerRequest) -> None:
        """Make, start or remove a task without a service on this node, manager or not.

        Raises:
            ClusterError: a manager refuses; or Unavailable.
        """
        ...

    async def request_removal(self, removal: VolumeRemoval) -> RemovalPermit:
        """Ask a manager whether this node may delete a volume.

        Raises:
            ClusterError: Conflict if it may not; any other if no manager can decide.
        """
        ...

    def raft_view(self) -> RaftView:
        """Return the consensus group as this manager sees it."""
        ...

    def gossip(self) -> LocalGossip | None:
        """Return this node's gossip, manager or not; None: in no cluster, or not told of it yet."""
        ...

    def agent_view(self) -> AgentView | None:
        """Return what this node knows without a manager; None as for `local_tasks`."""
        ...

    async def tunnels(self) -> LocalTunnels | None:
        """Return how this node's encrypted tunnels are; None: it needs none, or cannot tell."""
        ...

    async def examine(self) -> Sequence[Finding]:
        """Return what is right and wrong with this machine, and with its ways to the others."""
        ...

    async def prepare_shutdown(self, move_timeout_s: float) -> None:
        """Stop this node's tasks and hand over leadership; see `cluster.node.member.shutdown`."""
        ...

    async def cancel_shutdown(self) -> None:
        """Let this node run tasks again."""
        ...

    async def metrics(self) -> Sequence[Family]:
        """Return what this node counts; whatever its standing, never waiting for other nodes."""
        ...

    @property
    def volumes(self) -> VolumeStore:
        """This node's volumes, whether it is in a cluster or not."""
        ...

    async def swarm_init(self, request: InitRequest) -> NodeId:
        """Make a new cluster of this one node, and return its id once it can be used.

        Raises:
            Invalid: addresses that make no sense here.
            FailedPrecondition: this node is in a cluster already.
        """
        ...

    async def swarm_join(self, request: JoinRequest) -> None:
        """Join the cluster of one of the remote addresses; return when admitted.

        Raises:
            Invalid: a bad token or address.
            FailedPrecondition: this node is in a cluster already.
            Unavailable: no manager answered in time; it goes on trying in the background.
        """
        ...

    def backup_key(self) -> str:
        """Return what this cluster's backups open with; only managers have it."""
        ...

    async def backup(self) -> bytes:
        """Return all that this manager is and knows, sealed with `backup_key`.

        Raises:
            Unavailable: this node is no manager, or has no majority.
        """
        ...

    async def restore(self, request: RestoreRequest) -> NodeId:
        """Be the manager that a backup was made of, alone, and return its id.

        Raises:
            Invalid: a wrong key, or a damaged backup; nothing has changed.
            FailedPrecondition: this node is in a cluster already.
        """
        ...

    async def swarm_leave(self, *, force: bool) -> None:
        """Leave the cluster: stop this node's tasks and forget its membership.

        The API has checked membership, and that a manager gave `force`.
        """
        ...

    async def swarm_unlock(self, key: str) -> None:
        """Let this locked manager take part again.

        Raises:
            Invalid: that is not the key.
        """
        ...

    def new_join_token(self, cluster: Cluster) -> str:
        """Return a fresh join token that pins the root which signs certificates now."""
        ...

    def service_logs(
        self, tasks: Sequence[TaskId], options: LogOptions
    ) -> AsyncIterator[TaskLogLine]:
        """Yield the output of these tasks, each task's in order.

        Without `follow` it ends after what there is; tasks on nodes that do not answer are left
        out. With `follow` it ends when all the tasks have ended.
        """
        ...

    def now(self) -> float:
        """Return the Unix time, seconds."""
        ...

    @property
    def rng(self) -> Random:
        """Source of identifiers (a `SystemRandom`, or a seeded one in tests)."""
        ...
