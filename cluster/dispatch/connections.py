"""Limits connections to the control port per peer, so that no peer can lock out the others.

| pool | counted by | limit per peer |
|---|---|---|
| TLS handshakes from members' addresses | address | the whole pool |
| TLS handshakes from other addresses | address | the whole pool |
| peers without a current member's certificate | address | the whole pool |
| workers | node | `WORKER_CONNECTIONS_MAX` |
| managers: sessions, reports, tunnels | node | `MANAGER_CONNECTIONS_MAX` |
| managers: Raft | node | `RAFT_CONNECTIONS_MAX` |

When a pool is full, the oldest connection of the peer with the most connections is closed
(`gossip.connections`). An unauthenticated peer has `UNAUTHENTICATED_TIMEOUT_S` to join, to renew an
expired certificate, or to learn that it was removed.
"""

from collections.abc import Callable
from dataclasses import dataclass

from cluster.aio.connection import Connection
from cluster.ca.tls import identity_of
from cluster.formats.pki.errors import CertificateError
from cluster.model.ids import ClusterId, NodeId
from cluster.model.node import Node, Role
from cluster.store.replica import Replica
from gossip.connections import ConnectionLimit

API_CONNECTIONS_MAX = 10
"""Maximum concurrent Engine API requests, including event streams, from a worker to a manager."""
NODE_DIAL_BACKS_MAX = 32
"""Maximum concurrent tunnels from one manager to one node's Engine API, such as for exec."""
DIAL_BACKS_MAX = 448
"""Maximum concurrent tunnels from one manager to the Engine APIs of all its connected nodes.

It exceeds the sum of the limits that read-only users can reach, so some remain for administrators.
The manager may open the same number again through other managers.
"""
IMAGE_CONNECTIONS_MAX = 6
"""Maximum concurrent blob downloads of one node through one manager."""
WORKER_CONNECTIONS_MAX = 4 + API_CONNECTIONS_MAX + IMAGE_CONNECTIONS_MAX + NODE_DIAL_BACKS_MAX
"""Maximum concurrent connections from one worker to a manager's control port.

Besides API requests, downloads and tunnels, it allows 4 connections for the worker's session, a
previous session that is still closing, and a certificate renewal.
"""
MANAGER_CONNECTIONS_MAX = 160 + NODE_DIAL_BACKS_MAX + DIAL_BACKS_MAX
"""Maximum concurrent connections from another manager to the control port, excluding Raft.

Besides tunnels, it allows 160 connections for that manager's session and requests.
"""
RAFT_CONNECTIONS_MAX = 4
"""Maximum concurrent Raft connections from one other manager.

A manager normally needs one, but it opens a new one when it considers the old one lost.
"""
UNAUTHENTICATED_TIMEOUT_S = 30.0
"""Time after which a connection from a client that is not a cluster member is closed.

A member's connection is closed after the same time if it has sent no request.
"""


@dataclass(frozen=True, slots=True)
class PortLimits:
    """Sizes of the control port's connection pools."""

    handshakes: int = 128
    """Maximum concurrent TLS handshakes, each of which holds large buffers.

    The limit applies separately to cluster members' IP addresses and to all other addresses.
    """
    unauthenticated: int = 128
    workers: int = 8192
    managers: int = 768
    raft: int = 64

    @property
    def total(self) -> int:
        """The number of file descriptors needed for all pools and for the accept queue."""
        return 3 * self.handshakes + self.unauthenticated + self.workers + self.managers + self.raft


class ConnectionSlots:
    """Assigns the control port's connections to pools, and enforces the pools' limits."""

    def __init__(
        self, limits: PortLimits, replica: Replica, cluster: ClusterId, clock: Callable[[], float]
    ) -> None:
        """Create empty pools.

        Args:
            limits: The pool sizes.
            replica: The cluster state, which determines membership and roles.
            cluster: The ID that members' certificates must carry.
            clock: Returns the Unix time in seconds.
        """
        self._replica = replica
        self._cluster = cluster
        self._clock = clock
        self._member_handshakes = ConnectionLimit[Connection](limits.handshakes)
        self._other_handshakes = ConnectionLimit[Connection](limits.handshakes)
        self._handshakes = (self._member_handshakes, self._other_handshakes)
        self._unauthenticated = ConnectionLimit[Connection](limits.unauthenticated)
        self._workers = ConnectionLimit[Connection](limits.workers, WORKER_CONNECTIONS_MAX)
        self._managers = ConnectionLimit[Connection](limits.managers, MANAGER_CONNECTIONS_MAX)
        self._raft = ConnectionLimit[Connection](limits.raft, RAFT_CONNECTIONS_MAX)
        self._established = (self._unauthenticated, self._workers, self._managers, self._raft)
        self._nodes: dict[NodeId, Node] = {}
        self._hosts: frozenset[str] = frozenset()
        """The IP addresses of `_nodes`."""

    @property
    def handshakes(self) -> int:
        """The number of TLS handshakes in progress."""
        return sum(map(len, self._handshakes))

    @property
    def handshakes_ended(self) -> int:
        """The total number of TLS handshakes aborted because their pool was full."""
        return sum(limit.evictions for limit in self._handshakes)

    @property
    def connections(self) -> int:
        """The number of open connections that have completed the TLS handshake."""
        return sum(map(len, self._established))

    @property
    def connections_ended(self) -> int:
        """The total number of established connections closed because of a connection limit."""
        return sum(limit.evictions for limit in self._established)

    def close(self) -> None:
        """Close all connections."""
        for limit in (*self._handshakes, *self._established):
            while limit:
                limit.take()[1].end()

    def begin(self, connection: Connection, host: str) -> None:
        """Count a new connection from IP address `host` against the limit on TLS handshakes."""
        nodes = self._replica.snapshot().nodes
        if nodes is not self._nodes:
            self._nodes = nodes
            self._hosts = frozenset(n.address for n in nodes.values())
        is_member = host in self._hosts
        limit = self._member_handshakes if is_member else self._other_handshakes
        connection.acquire_slot(limit, host)

    def assign_raft(self, connection: Connection, manager: NodeId) -> None:
        """Count a connection from `manager` against the limit on Raft connections."""
        connection.acquire_slot(self._raft, manager)

    def assign(self, connection: Connection, host: str) -> None:
        """Count an established HTTP connection against the limit for its client's role.

        The client is a manager, a worker, or unauthenticated. Unauthenticated clients are counted
        by their IP address, `host`.
        """
        node = self.member(connection)
        if node is None:
            connection.acquire_slot(self._unauthenticated, host)
        elif node.spec.role is Role.MANAGER:
            connection.acquire_slot(self._managers, node.id)
        else:
            connection.acquire_slot(self._workers, node.id)

    def member(self, connection: Connection) -> Node | None:
        """Return the cluster member that the peer's certificate identifies, or None."""
        try:
            identity = identity_of(connection.transport, cluster=self._cluster, now=self._clock())
        except CertificateError:
            return None
        return None if identity is None else self._replica.snapshot().nodes.get(identity.node)
