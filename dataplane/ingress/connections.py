"""The sockets of clients and replicas: one epoll set, and one time limit for each.

**Invariants**: a socket is closed only after the events that were read with its own are queued:
its number may go to a new one at once. Nobody waits for a peer that is gone.
"""

from __future__ import annotations

import contextlib
import select
import socket
from collections import Counter, defaultdict
from collections.abc import Iterator
from enum import Enum, auto
from heapq import heappop, heappush
from itertools import count
from math import inf
from time import monotonic

from dataplane.ingress.http1 import RequestRewriter
from dataplane.ingress.messages import Failure
from dataplane.ingress.proxy_protocol import AddressPair
from dataplane.ingress.routes import ProxyBackend
from dataplane.ingress.shares import Shares
from dataplane.ingress.table import RouteTable, Target
from dataplane.ingress.tls import TlsStream

IN, OUT, EDGE_TRIGGERED = select.EPOLLIN, select.EPOLLOUT, select.EPOLLET
"""ONCE: for new data only, not as long as there is any."""
EVENTS_MAX = 256
"""That are read at once."""


class State(Enum):
    """What a side does."""

    PROXY_HEADER = auto()
    """A balancer: its PROXY header is awaited."""
    HELLO = auto()
    """A client: its hello, or its request without TLS, is awaited."""
    HANDSHAKE = auto()
    WAITING = auto()
    """A client whose replica is CONNECTING."""
    CONNECTING = auto()
    OPEN = auto()
    UNAVAILABLE = auto()
    """A client for whom there is no replica: told so when it asks."""
    LINGERING = auto()
    """A client that has its last answer: closing at once could destroy that on its way."""
    CLOSED = auto()


class Connection:
    """One socket of a client or of a replica."""

    __slots__ = (
        "active_at",
        "candidates",
        "client_ca",
        "due",
        "events",
        "failure",
        "fd",
        "held",
        "holder",
        "is_ended",
        "is_ending",
        "is_suspended",
        "opened_at",
        "peer",
        "pending",
        "proxied_addresses",
        "rewriter",
        "server_name",
        "sock",
        "state",
        "table",
        "target",
        "tls",
    )  # fmt: skip

    def __init__(self, sock: socket.socket, state: State, table: RouteTable) -> None:
        """Take over a socket that never waits."""
        self.sock, self.fd, self.state, self.table = sock, sock.fileno(), state, table
        self.target: Target = table.unrouted
        self.tls: TlsStream | None = None
        self.server_name = ""
        """The name that selected a TLS client's route (SNI)."""
        self.client_ca = b""
        """The CAs that its handshake verifies a client against (PEM); empty: none."""
        self.peer: Connection | None = None
        self.candidates: tuple[ProxyBackend, ...] = ()
        """Of a replica: itself, then those to try after it."""
        self.holder = ""
        """The client whose share of resources this side uses; see `holder_of`."""
        self.opened_at = self.active_at = 0.0
        """When it became OPEN, and when its data last moved, in monotonic seconds; 0: never."""
        self.pending = 0
        """Events that wait in the scheduler."""
        self.is_suspended = False
        self.proxied_addresses: AddressPair | None = None
        """What a balancer says of its client; None: it is the client itself."""
        self.failure = Failure.NO_REPLICA
        """Of a client that is UNAVAILABLE: why."""
        self.rewriter: RequestRewriter | None = None
        """Of a client that speaks HTTP."""
        self.held: memoryview | None = None
        """What it has no room for yet; until it has, its peer is not read."""
        self.is_ended = False
        """Whether it sends no more."""
        self.is_ending = False
        """Whether its end has come with data that its peer does not have yet."""
        self.events = -1
        """That are waited for; -1: it is not in the epoll set."""
        self.due = 0
        """Number of its time limit; 0: it has none."""

    @property
    def ends(self) -> AddressPair:
        """Return both ends of a client's connection. Raises OSError: it has gone."""
        if self.proxied_addresses is not None:
            return self.proxied_addresses
        (client, client_port, *_), (server, server_port, *_) = (
            self.sock.getpeername(),
            self.sock.getsockname(),
        )
        return AddressPair(client, client_port, server, server_port)

    @property
    def has_tls(self) -> bool:
        """Return whether TLS ends here."""
        return self.tls is not None


class Connections:
    """All of them."""

    def __init__(self) -> None:
        self.epoll = select.epoll()
        self.now = monotonic()
        """Start of the scheduler's current round."""
        self.clients = Shares[Connection]()
        self.handshaking = Shares[Connection]()
        """Clients that are not admitted yet."""
        self.held_bytes = 0
        self._by_fd: dict[int, Connection] = {}
        self._closed: list[socket.socket] = []
        self._limits: list[tuple[float, int, Connection]] = []
        self._numbers = count(1)

    def __len__(self) -> int:
        return len(self._by_fd)

    def add(self, connection: Connection) -> None:
        """Own a side from now on."""
        self._by_fd[connection.fd] = connection

    def charge(self, client: Connection, holder: str) -> None:
        """Count a client that is not admitted yet toward the shares of `holder`."""
        client.holder = holder
        self.clients.add(client, holder)
        self.handshaking.add(client, holder)

    def evict(self, connection: Connection) -> None:
        """Close a connection to make room for others."""
        connection.target.failures[Failure.TOO_MANY] += 1
        self.close(connection)

    def shed_buffers(self, target_bytes: int) -> None:
        """Evict connections of the holders that buffer most, until `target_bytes` remain."""
        sizes = Counter[str]()
        buffering: defaultdict[str, list[tuple[Connection, int]]] = defaultdict(list)
        for connection in reversed(self._by_fd.values()):
            if connection.held is not None:
                sizes[connection.holder] += len(connection.held)
                buffering[connection.holder].append((connection, len(connection.held)))
        largest = sorted((-size, holder) for holder, size in sizes.items())
        while largest and self.held_bytes > target_bytes:
            negated_size, holder = heappop(largest)
            connection, size = buffering[holder].pop()
            if connection.state is not State.CLOSED:
                self.evict(connection)
            if buffering[holder]:
                heappush(largest, (negated_size + size, holder))

    def get(self, fd: int) -> Connection | None:
        """Return the side that has a socket."""
        return self._by_fd.get(fd)

    def watch(self, connection: Connection, events: int) -> None:
        """Wait for these events. Hang-ups and errors are always reported: see `ignore`."""
        if connection.events != events:
            if connection.events < 0:
                self.epoll.register(connection.fd, events)
            else:
                self.epoll.modify(connection.fd, events)
            connection.events = events

    def ignore(self, connection: Connection) -> None:
        """Wait for nothing, not even a hang-up."""
        if connection.events >= 0:
            self.epoll.unregister(connection.fd)
            connection.events = -1

    def suspend(self, connection: Connection) -> None:
        """Stop reporting a side's events until `resume`, or until `watch` changes them."""
        if connection.events >= 0:
            self.epoll.modify(connection.fd, select.EPOLLONESHOT)
            connection.is_suspended = True

    def resume(self, connection: Connection) -> None:
        """Undo `suspend`."""
        connection.is_suspended = False
        if connection.events >= 0:
            self.epoll.modify(connection.fd, connection.events)

    def limit(self, connection: Connection, seconds: float) -> None:
        """Let `expired` return a side after this time; replaces an earlier limit."""
        connection.due = next(self._numbers)
        heappush(self._limits, (monotonic() + seconds, connection.due, connection))

    def wake_at(self) -> float:
        """Return when `expired` should be asked."""
        return self._limits[0][0] if self._limits else inf

    def expired(self) -> Iterator[Connection]:
        """Return the sides whose time is up."""
        now = monotonic()
        while self._limits and self._limits[0][0] <= now:
            _, number, connection = heappop(self._limits)
            if connection.due == number:
                connection.due = 0
                yield connection

    def admitted(self, client: Connection) -> None:
        """Note that a client has passed the handshake, or needs none."""
        self.handshaking.discard(client)
        client.state, client.due = State.WAITING, 0

    def close(self, connection: Connection) -> None:
        """Close a side and its peer."""
        for one in (connection, connection.peer):
            if one is None or one.state is State.CLOSED:
                continue
            self.handshaking.discard(one)
            self.clients.discard(one)
            self.held_bytes -= len(one.held or b"")
            one.state, one.due, one.held = State.CLOSED, 0, None
            one.rewriter = one.tls = None  # buffers must not live as long as a stale time limit
            del self._by_fd[one.fd]
            self.ignore(one)
            self._closed.append(one.sock)
        peer, connection.peer = connection.peer, None
        if peer is not None:
            peer.peer = None

    def close_peer(self, client: Connection) -> None:
        """Close a client's replica, if it has one."""
        replica, client.peer = client.peer, None
        if replica is not None:
            replica.peer = None
            self.close(replica)

    def release(self) -> None:
        """Free the sockets of closed sides, once all polled events are queued."""
        for sock in self._closed:
            with contextlib.suppress(OSError):
                sock.close()
        self._closed.clear()

    def close_all(self) -> None:
        """End every connection."""
        for connection in list(self._by_fd.values()):
            self.close(connection)
        self.release()
        self.epoll.close()
