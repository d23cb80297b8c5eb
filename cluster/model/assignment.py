"""An assignment: one node's part of the state, and the cluster's common facts (pure).

Managers compute these values from a snapshot, the dispatcher carries them (whole, then
differences), the agent persists and obeys them.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from cluster.model.https import ACME_PROTOCOL
from cluster.model.ids import ClusterId, FileId, NetworkId, NodeId, ServiceId, TaskId
from cluster.model.network import Network
from cluster.model.node import NodeState, Role
from cluster.model.service import Endpoint, EndpointMode
from cluster.model.task import Task
from dataplane.addressing import GATEWAY_POOL


@dataclass(frozen=True, slots=True)
class ServiceInfo:
    """What an agent needs of a service to publish and balance its endpoints."""

    id: ServiceId
    name: str
    endpoint_mode: EndpointMode
    endpoint: Endpoint
    https_port: int = 0
    """That its tasks answer on for its names on the web; 0: it has none."""
    allows_link_local: bool = False
    """See `cluster.model.link_local`."""
    stop_delay_s: float = 0.0
    """See `cluster.model.labels.stop_delay_s`."""
    restart_labels: tuple[tuple[str, str], ...] | None = None
    """The current labels that decide whether a task is at-most-one; a task's own copy may be
    outdated. None: no task may restart without a manager."""


@dataclass(frozen=True, slots=True)
class DirectoryEntry:
    """The names and the VIP that a service has on one network, with or without tasks."""

    name: str
    vip: str = ""
    """Empty in dnsrr mode, and until the address is allocated."""
    aliases: tuple[str, ...] = ()
    hostnames: tuple[str, ...] = ()
    """The hostnames of its slots, if they do not depend on the task or its node."""
    allocation: int = 0
    """See `Endpoint.allocation`."""
    created_at: float = 0.0
    """Creation time of the service, in Unix seconds."""


Directory = dict[NetworkId, dict[ServiceId, DirectoryEntry]]


@dataclass(frozen=True, slots=True)
class Allocation:
    """What one node may publish of one task in one scope, proven by the managers."""

    scope: str
    key: str
    body: bytes
    """The record (`cluster.allocation.records`)."""
    token: bytes
    """The managers' signature (`cluster.allocation.tokens`)."""


@dataclass(frozen=True, slots=True)
class FileContent:
    """A secret or config, for the tasks that read it."""

    data: bytes = field(repr=False)
    is_template: bool = False


@dataclass(frozen=True, slots=True)
class Assignment:
    """Everything that one node is to run, with the networks and services its tasks belong to.

    Sent in the order of the fields; it counts as a whole.
    """

    networks: dict[NetworkId, Network] = field(default_factory=dict[NetworkId, Network])
    services: dict[ServiceId, ServiceInfo] = field(default_factory=dict[ServiceId, ServiceInfo])
    tasks: dict[TaskId, Task] = field(default_factory=dict[TaskId, Task])
    """Every task with this node, until the managers delete it."""
    allocations: dict[TaskId, tuple[Allocation, ...]] = field(
        default_factory=dict[TaskId, tuple[Allocation, ...]]
    )
    """Of its tasks."""
    files: dict[FileId, FileContent] = field(default_factory=dict[FileId, FileContent])
    """Secrets and configs of the tasks that have not ended, and secrets of names on the web.
    Nodes have them in memory only."""
    directory: Directory = field(default_factory=Directory)
    """All services on `networks`."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """What every node knows of every other."""

    id: NodeId
    index: int
    hostname: str
    role: Role
    state: NodeState
    address: str
    gossip_port: int
    data_address: str
    manager_address: str
    """`host:port`; empty for a worker."""
    tunnel_key: bytes = b""
    """See `NodeDescription`, also for the next."""
    gossip_key: bytes = b""
    terminates_tls: bool = True
    """Whether it receives the sites' private keys; otherwise it forwards their connections."""
    is_rootless: bool = False
    """Its proxy listens outside its network namespace, beyond the reach of the ingress tunnel."""
    is_shutting_down: bool = False
    """See `NodeDescription`."""


@dataclass(frozen=True, slots=True)
class HttpsInfo:
    """A service that every node answers for by its names on the web; or a challenge for one name.

    Challenges have no service. Their name is the protocol of those who validate, and the name.
    """

    service: ServiceId
    names: tuple[str, ...]
    speech: str
    secret: FileId | None
    """With key and certificate; None: the tasks speak TLS themselves."""
    client_ca: FileId | None = None
    proxy_protocol: int = 0
    """Version of the header that connections to the tasks begin with; 0: with none."""

    @property
    def needs_site_key(self) -> bool:
        """Whether serving it requires a site's private key; a challenge's key is disposable."""
        return self.secret is not None and self.speech != ACME_PROTOCOL


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """The cluster's common facts: sent with each session, and again whenever they change."""

    cluster: ClusterId
    nodes: tuple[NodeInfo, ...] = ()
    """Sorted by id."""
    allocation_keys: tuple[bytes, ...] = ()
    """Public halves: whose allocations are believed. With none, nobody's."""
    data_path_port: int = 4789
    encrypted_path_port: int = 0
    """UDP port of the nodes' encrypted tunnels; 0: no network needs any."""
    is_ingress_encrypted: bool = False
    https: tuple[HttpsInfo, ...] = ()
    """A name belongs to the first that has it."""
    web_balancers: tuple[str, ...] = ()
    """Networks of those who must begin with a PROXY header when they ask for such a name."""
    web_proofs: tuple[str, ...] = ()
    """Key authorizations that port 80 answers authorities with (RFC 8555, 8.3)."""
    node_addresses: tuple[str, ...] = ()
    """Of all nodes' machines, IPv4, sorted; none where no node has an edge."""
    gateway_pool: str = str(GATEWAY_POOL)
    heartbeat_period_s: float = 5.0
    ca: bytes = b""
    """The roots (PEM) to trust; empty: a manager of an older version, which has but one."""
    issuer: bytes = b""
    """SHA-256 of the root (PEM) that signs certificates now: who has one of another renews it."""

    @property
    def restarting_nodes(self) -> frozenset[NodeId]:
        """The nodes that have announced a daemon restart."""
        return frozenset(it.id for it in self.nodes if it.state is NodeState.DISCONNECTED)

    def https_served_by(self, node: NodeId) -> tuple[HttpsInfo, ...]:
        """Return the entries of `https` that a node serves itself, and whose secrets it gets."""
        if not self.https or any(it.id == node and it.terminates_tls for it in self.nodes):
            return self.https
        return tuple(https for https in self.https if not https.needs_site_key)
