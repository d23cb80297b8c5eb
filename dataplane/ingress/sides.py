"""The sockets of clients and replicas: one epoll set, and one time limit for each.

**Invariants**: a socket is closed only after the events that were read with its own are handled:
its number may go to a new one at once. Nobody waits for a peer that is gone.
"""

from __future__ import annotations

import contextlib
import select
import socket
import ssl
from collections.abc import Iterator
from enum import Enum, auto
from heapq import heappop, heappush
from itertools import count
from math import inf
from time import monotonic

from dataplane.ingress.heads import Heads
from dataplane.ingress.messages import Failure
from dataplane.ingress.proxy_protocol import Ends
from dataplane.ingress.routes import EdgeBackend
from dataplane.ingress.table import RouteTable, Target

IN, OUT, ONCE = select.EPOLLIN, select.EPOLLOUT, select.EPOLLET
"""ONCE: for new data only, not as long as there is any."""
EVENTS_MAX = 256
"""That are read at once: as many handshakes take 0.2 s."""


class State(Enum):
    """What a side does."""

    INTRODUCTION = auto()
    """A balancer: its PROXY header is awaited."""
    GREETING = auto()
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


_GREETING = frozenset({State.INTRODUCTION, State.GREETING, State.HANDSHAKE})


class Side:
    """One socket of a client or of a replica."""

    __slots__ = (
        "address", "candidates", "due", "events", "failure", "fd", "heads", "held", "introduced",
        "is_ended", "is_ending", "peer", "server_name", "sock", "state", "table", "target",
    )  # fmt: skip

    def __init__(self, sock: socket.socket, state: State, table: RouteTable) -> None:
        """Take over a socket that never waits."""
        self.sock, self.fd, self.state, self.table = sock, sock.fileno(), state, table
        self.target: Target = table.unrouted
        self.server_name = ""
        """The name that selected a TLS client's route (SNI)."""
        self.peer: Side | None = None
        self.candidates: tuple[EdgeBackend, ...] = ()
        """Of a replica: itself, then those to try after it."""
        self.address = ""
        """Of a client that is not admitted yet; empty: others come through the same one."""
        self.introduced: Ends | None = None
        """What a balancer says of its client; None: it is the client itself."""
        self.failure = Failure.NO_REPLICA
        """Of a client that is UNAVAILABLE: why."""
        self.heads: Heads | None = None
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
    def ends(self) -> Ends:
        """Return both ends of a client's connection. Raises OSError: it has gone."""
        if self.introduced is not None:
            return self.introduced
        (client, client_port, *_), (server, server_port, *_) = (
            self.sock.getpeername(),
            self.sock.getsockname(),
        )
        return Ends(client, client_port, server, server_port)

    @property
    def has_tls(self) -> bool:
        """Return whether TLS ends here."""
        return isinstance(self.sock, ssl.SSLSocket)


class Sides:
    """All of them."""

    def __init__(self) -> None:
        self.epoll = select.epoll()
        self.greeting = 0
        """Clients that are not admitted yet."""
        self._greeting_from: dict[str, int] = {}
        """The same by address; only those that have any."""
        self.held_bytes = 0
        self._by_fd: dict[int, Side] = {}
        self._closed: list[socket.socket] = []
        self._limits: list[tuple[float, int, Side]] = []
        self._numbers = count(1)

    def __len__(self) -> int:
        return len(self._by_fd)

    def add(self, side: Side) -> None:
        """Own a side from now on."""
        self._by_fd[side.fd] = side
        self.greeting += side.state in _GREETING

    def count_address(self, client: Side, address: str) -> int:
        """Note where a client that is not admitted yet comes from; return how many do now."""
        client.address = address
        number = self._greeting_from[address] = self._greeting_from.get(address, 0) + 1
        return number

    def get(self, fd: int) -> Side | None:
        """Return the side that has a socket."""
        return self._by_fd.get(fd)

    def watch(self, side: Side, events: int) -> None:
        """Wait for these events. Hang-ups and errors are always reported: see `ignore`."""
        if side.events != events:
            if side.events < 0:
                self.epoll.register(side.fd, events)
            else:
                self.epoll.modify(side.fd, events)
            side.events = events

    def ignore(self, side: Side) -> None:
        """Wait for nothing, not even a hang-up."""
        if side.events >= 0:
            with contextlib.suppress(OSError):  # closed by `ssl` after an error
                self.epoll.unregister(side.fd)
            side.events = -1

    def limit(self, side: Side, seconds: float) -> None:
        """Let `expired` return a side after this time; replaces an earlier limit."""
        side.due = next(self._numbers)
        heappush(self._limits, (monotonic() + seconds, side.due, side))

    def wake_at(self) -> float:
        """Return when `expired` should be asked."""
        return self._limits[0][0] if self._limits else inf

    def expired(self) -> Iterator[Side]:
        """Return the sides whose time is up."""
        now = monotonic()
        while self._limits and self._limits[0][0] <= now:
            _, number, side = heappop(self._limits)
            if side.due == number:
                side.due = 0
                yield side

    def admitted(self, client: Side) -> None:
        """Note that a client has passed the handshake, or needs none."""
        self._end_greeting(client)
        client.state, client.due = State.WAITING, 0

    def close(self, side: Side) -> None:
        """Close a side and its peer."""
        for one in (side, side.peer):
            if one is None or one.state is State.CLOSED:
                continue
            if one.state in _GREETING:
                self._end_greeting(one)
            self.held_bytes -= len(one.held or b"")
            one.state, one.due, one.held = State.CLOSED, 0, None
            del self._by_fd[one.fd]
            self.ignore(one)
            self._closed.append(one.sock)
        peer, side.peer = side.peer, None
        if peer is not None:
            peer.peer = None

    def _end_greeting(self, client: Side) -> None:
        self.greeting -= 1
        address, client.address = client.address, ""
        if address:
            left = self._greeting_from.pop(address) - 1
            if left:
                self._greeting_from[address] = left

    def close_peer(self, client: Side) -> None:
        """Close a client's replica, if it has one."""
        replica, client.peer = client.peer, None
        if replica is not None:
            replica.peer = None
            self.close(replica)

    def release(self) -> None:
        """Free the sockets of closed sides, after a round of events."""
        for sock in self._closed:
            with contextlib.suppress(OSError):
                sock.close()
        self._closed.clear()

    def close_all(self) -> None:
        """End every connection."""
        for side in list(self._by_fd.values()):
            self.close(side)
        self.release()
        self.epoll.close()
