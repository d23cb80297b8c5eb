"""Counts the connections to port 2377 for each peer: nobody can use up the others' places.

| whose | counted by | how many one may have |
|---|---|---|
| handshakes under way, from members' addresses | address | all places |
| handshakes under way, from other addresses | address | all places |
| strangers: without the certificate of a current member | address | all places |
| workers | node | `WORKER_CONNECTIONS_MAX` |
| managers: sessions, reports, logs | node | `MANAGER_CONNECTIONS_MAX` |
| managers' Raft | node | `RAFT_CONNECTIONS_MAX` |

Each row has places of its own; where they are all taken, the oldest connection of whoever holds
most gives way (`gossip.connection_limit`). A stranger has `UNAUTHENTICATED_TIMEOUT_S` to join, to renew an old
certificate, or to hear that it was removed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from cluster.aio.connection import Connection
from cluster.ca.errors import CertificateError
from cluster.ca.tls import identity_of
from cluster.model.ids import ClusterId, NodeId
from cluster.model.node import Node, Role
from cluster.store.replica import Replica
from gossip.connections import ConnectionLimit

API_CONNECTIONS_MAX = 10
"""What one worker asks of the Engine API at a time, for its tasks; event streams included."""
NODE_DIAL_BACKS_MAX = 32
"""Connections of one manager to the API of one node (`dial_back`)."""
DIAL_BACKS_MAX = 256
"""Likewise to all nodes; and as many through other managers."""
WORKER_CONNECTIONS_MAX = 4 + API_CONNECTIONS_MAX + NODE_DIAL_BACKS_MAX
"""Besides: a session, the one before it that has not ended yet, and a renewal."""
MANAGER_CONNECTIONS_MAX = 160 + NODE_DIAL_BACKS_MAX + DIAL_BACKS_MAX
"""And reports, and one for each log that is read through it (see `api.server.CONNECTIONS_MAX`)."""
RAFT_CONNECTIONS_MAX = 4
"""Each manager dials each other once, and again when it takes that connection for lost."""
UNAUTHENTICATED_TIMEOUT_S = 30.0
"""Also how long a member may take to ask for something."""


@dataclass(frozen=True, slots=True)
class PortLimits:
    """How many places there are at port 2377 (see the module)."""

    handshakes: int = 128
    """For members' addresses, and as many for all others: each holds some 200 KB."""
    strangers: int = 128
    workers: int = 8192
    managers: int = 512
    raft: int = 64

    @property
    def total(self) -> int:
        """Return how many descriptors all of it takes; as many may wait for their handshake."""
        return 3 * self.handshakes + self.strangers + self.workers + self.managers + self.raft


class ConnectionSlots:
    """All places at the port."""

    def __init__(
        self, limits: PortLimits, replica: Replica, cluster: ClusterId, clock: Callable[[], float]
    ) -> None:
        """clock: unix time, seconds."""
        self._replica = replica
        self._cluster = cluster
        self._clock = clock
        self._member_handshakes = ConnectionLimit[Connection](limits.handshakes)
        self._other_handshakes = ConnectionLimit[Connection](limits.handshakes)
        self._handshakes = (self._member_handshakes, self._other_handshakes)
        self._unauthenticated = ConnectionLimit[Connection](limits.strangers)
        self._workers = ConnectionLimit[Connection](limits.workers, WORKER_CONNECTIONS_MAX)
        self._managers = ConnectionLimit[Connection](limits.managers, MANAGER_CONNECTIONS_MAX)
        self._raft = ConnectionLimit[Connection](limits.raft, RAFT_CONNECTIONS_MAX)
        self._established = (self._unauthenticated, self._workers, self._managers, self._raft)
        self._nodes: dict[NodeId, Node] = {}
        self._hosts: frozenset[str] = frozenset()
        """Of `_nodes`."""

    @property
    def handshakes(self) -> int:
        """Handshakes under way."""
        return sum(map(len, self._handshakes))

    @property
    def handshakes_ended(self) -> int:
        """Handshakes that gave way since the start."""
        return sum(limit.evictions for limit in self._handshakes)

    @property
    def connections(self) -> int:
        """Connections after their handshake."""
        return sum(map(len, self._established))

    @property
    def connections_ended(self) -> int:
        """Connections that gave way after their handshake, since the start."""
        return sum(limit.evictions for limit in self._established)

    def close(self) -> None:
        """End all connections."""
        for limit in (*self._handshakes, *self._established):
            while limit:
                limit.take()[1].end()

    def begin(self, connection: Connection, host: str) -> None:
        """Count a handshake that begins, with a peer at the address `host`."""
        nodes = self._replica.snapshot().nodes
        if nodes is not self._nodes:
            self._nodes, self._hosts = nodes, frozenset(n.address for n in nodes.values())
        is_member = host in self._hosts
        limit = self._member_handshakes if is_member else self._other_handshakes
        connection.acquire_slot(limit, host)

    def assign_raft(self, connection: Connection, manager: NodeId) -> None:
        """Count a connection that speaks Raft."""
        connection.acquire_slot(self._raft, manager)

    def assign(self, connection: Connection, host: str) -> None:
        """Count a connection that speaks HTTP."""
        node = self.member(connection)
        if node is None:
            connection.acquire_slot(self._unauthenticated, host)
        elif node.spec.role is Role.MANAGER:
            connection.acquire_slot(self._managers, node.id)
        else:
            connection.acquire_slot(self._workers, node.id)

    def member(self, connection: Connection) -> Node | None:
        """Return the current member whose valid certificate the peer has shown, if it has."""
        try:
            identity = identity_of(connection.transport, cluster=self._cluster, now=self._clock())
        except CertificateError:
            return None
        return None if identity is None else self._replica.snapshot().nodes.get(identity.node)
