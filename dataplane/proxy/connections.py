"""The proxy's table of client and replica connections, with their epoll set and timeouts.

Invariants: a socket is closed only after all events from the current epoll call are queued.
Otherwise a new socket could reuse its descriptor number and receive the old socket's events.
Closing a client's connection also closes its replica connection, and vice versa.
"""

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

from dataplane.access import Access
from dataplane.http_traffic import CLIENT_CLOSED, CLIENT_GAVE_UP, GAVE_UP_S_MIN, UNKNOWN_STATUS
from dataplane.proxy.forwarded import FrontEnd
from dataplane.proxy.http1 import RequestRewriter
from dataplane.proxy.http1_responses import BAD_GATEWAY
from dataplane.proxy.http2 import Http2Session
from dataplane.proxy.messages import Failure
from dataplane.proxy.proxy_protocol import AddressPair
from dataplane.proxy.routes import (
    ProtocolMode,
    ProxyBackend,
    ProxyRoute,
    TproxyConfig,
    protocol_and_port,
)
from dataplane.proxy.table import RouteTable, Target
from dataplane.proxy.tls import TlsStream
from dataplane.sidecar.shares import Shares

IN, OUT, EDGE_TRIGGERED = select.EPOLLIN, select.EPOLLOUT, select.EPOLLET
"""Short names for the epoll event flags."""
EVENTS_MAX = 256
"""Maximum number of events read per poll."""
FIRST_REQUEST_S_MAX = 30.0
BODY_STALL_S_MAX = 50.0
HTTP_IDLE_S_MAX = 3600.0
STREAM_IDLE_S_MAX = 24 * 3600.0
"""Idle timeout for WebSocket, HTTP/2 and other protocols that the proxy does not parse."""
PUBLISHED_PORT_IDLE_S_MAX = 5 * 24 * 3600.0
"""Idle timeout for published TCP ports. It matches nf_conntrack_tcp_timeout_established, which
applies where the kernel forwards them.
"""


class State(Enum):
    """The phase of a client's or a replica's connection."""

    PROXY_HEADER = auto()
    """Waiting for a load balancer's PROXY protocol header."""
    HELLO = auto()
    """Waiting for the client's ClientHello or plain HTTP request."""
    HANDSHAKE = auto()
    WAITING = auto()
    """The client is waiting while the proxy connects to a replica."""
    CONNECTING = auto()
    OPEN = auto()
    DETACHED = auto()
    """The client's replica has left. Its next request selects another."""
    UNAVAILABLE = auto()
    """No replica is available. The client gets a 503 response when it sends its request."""
    LINGERING = auto()
    """The proxy has sent its last response and is waiting for the client to close the connection.

    If the proxy closed first, a TCP reset could discard the response before the client reads it.
    """
    CLOSED = auto()


class Connection:
    """The proxy's TCP connection to one client or one replica."""

    __slots__ = (
        "active_at",
        "asked_at",
        "candidates",
        "due",
        "events",
        "failure",
        "fd",
        "front",
        "held",
        "holder",
        "http2",
        "is_ended",
        "is_ending",
        "is_suspended",
        "opened_at",
        "peer",
        "pending",
        "proxied_addresses",
        "rewriter",
        "route",
        "server_name",
        "sock",
        "state",
        "table",
        "target",
        "tls",
    )  # fmt: skip

    def __init__(self, sock: socket.socket, state: State, table: RouteTable) -> None:  # noqa: PLR0915
        """Take ownership of a socket.

        Args:
            sock: Non-blocking TCP socket.
            state: Initial state.
            table: Routes of the port that the client connected to.
        """
        self.sock = sock
        self.fd = sock.fileno()
        self.state = state
        self.table = table
        self.target: Target = table.unrouted
        self.route: ProxyRoute = table.unrouted.route
        """For a client, the route by which its replica was last selected."""
        self.tls: TlsStream | None = None
        self.server_name = ""
        """The name that selected a TLS client's route (SNI)."""
        self.peer: Connection | None = None
        self.candidates: tuple[ProxyBackend, ...] = ()
        """For a replica connection, its backend followed by the backends to try next."""
        self.holder = ""
        """The client whose share of resources this connection uses; see `holder_of`."""
        self.opened_at = self.active_at = 0.0
        """Monotonic times at which it became OPEN and last transferred data, or 0."""
        self.asked_at = 0.0
        """Monotonic time of a client's request whose response is still to be counted, or 0."""
        self.pending = 0
        """Mask of the epoll events that are queued in the scheduler."""
        self.is_suspended = False
        self.proxied_addresses: AddressPair | None = None
        """Addresses from a load balancer's PROXY header, or None for a direct client."""
        self.front: FrontEnd | None = None
        """Set if the client is a front end, which connects on behalf of visitors."""
        self.failure = Failure.NO_REPLICA
        """For a client in state UNAVAILABLE, the reason."""
        self.rewriter: RequestRewriter | None = None
        """For an HTTP/1.1 client, the rewriter of its requests."""
        self.http2: Http2Session | None = None
        """Set for an HTTP/2 client whose requests HAProxy routes."""
        self.held: memoryview | None = None
        """Output that did not fit the send buffer. The peer is not read until it is sent."""
        self.is_ended = False
        """Whether the remote end has finished sending."""
        self.is_ending = False
        """Whether close_notify arrived together with data that is not fully forwarded yet."""
        self.events = -1
        """The registered epoll event mask, or -1 if the socket is not registered."""
        self.due = 0
        """Sequence number of the active timeout, or 0 if there is none."""

    @property
    def ends(self) -> AddressPair:
        """The source and destination of a client's connection. Raises OSError if it is closed."""
        if self.proxied_addresses is not None:
            return self.proxied_addresses
        (client, client_port, *_), (server, server_port, *_) = (
            self.sock.getpeername(),
            self.sock.getsockname(),
        )
        return AddressPair(client, client_port, server, server_port)

    @property
    def port_offset(self) -> int:
        """The position in its range of the port that a client connected to."""
        if not self.table.has_range:
            return 0
        local_port: int = self.sock.getsockname()[1]
        return local_port - protocol_and_port(self.table.port)[1]

    @property
    def visitor_ends(self) -> AddressPair:
        """Like `ends`, but from the visitor of a front end's latest request, if that is known."""
        ends = self.ends
        if self.front is None or self.front.visitor in ("", ends.client):
            return ends
        visitor = self.front.visitor
        unspecified = "::" if ":" in visitor else "0.0.0.0"  # noqa: S104  (nothing is bound)
        server = ends.server if (":" in visitor) == (":" in ends.server) else unspecified
        return AddressPair(visitor, 0, server, ends.server_port)

    def is_admitted_by(self, access: Access, tproxy: TproxyConfig | None = None) -> bool:
        """Return whether a client meets a route's restrictions. False if that cannot be checked."""
        if not access.is_restricted:
            return True
        try:
            ends = self.ends
            source, local = self.sock.getpeername()[0], self.sock.getsockname()[0]
        except OSError:
            return False
        if tproxy is not None and tproxy.is_forgeable(source, local):
            return False
        client = ends.client if self.front is None else self.front.visitor
        return bool(client) and access.admits(client, ends.server)

    @property
    def client_ca(self) -> bytes:
        """See `TlsStream.client_ca`."""
        return b"" if self.tls is None else self.tls.client_ca

    @property
    def has_tls(self) -> bool:
        """Whether the proxy terminates TLS on this connection."""
        return self.tls is not None

    @property
    def affinity_key(self) -> str:
        """The address by which a sticky route selects a client's replica. Empty for the others."""
        return self.visitor_ends.client if self.target.route.balancing.is_sticky else ""

    @property
    def is_between_requests(self) -> bool:
        """Whether each request of an HTTP/1.1 client has been sent and answered completely."""
        rewriter = self.rewriter
        if rewriter is None or rewriter.responses.unanswered or self.held is not None:
            return False
        return not (rewriter.is_in_body or rewriter.is_upgraded or rewriter.awaits_response)

    def find_target(self, name: str) -> Target | None:
        """Return a hostname's target for a decrypted client. A front end can also be forwarded."""
        if self.front is None or self.rewriter is None:
            return self.table.find_decrypted(name)
        found = self.table.find(name)
        if found is None or (found.route.proxy_protocol and not self.client_ca):
            return found  # right after a drain, this node may be unable to reach the replicas
        return found.draining or found

    def current_target(self) -> Target | None:
        """Return the target for a decrypted client's next request, or None if none admits it."""
        if self.front is not None and self.rewriter is not None:
            # `FrontEnds` routes and checks each request, but cannot forward a client certificate.
            found = self.find_target(self.server_name)
            is_forwarded = found is not None and found.route.mode is ProtocolMode.FORWARD
            return None if is_forwarded and self.client_ca else self.target
        found = self.table.find_decrypted(self.server_name)
        if found is None or found is self.target:
            return found
        return found if self.is_admitted_by(found.route.access) else None

    def is_misrouted(self) -> bool:
        """Return whether a client's next request must not use its current replica connection."""
        target = self.target
        if self.find_target(self.server_name) is not target:
            return True
        if self.peer is None or target.route is self.route or not self.peer.candidates:
            return False
        has_other_peer = target.route.has_private_peer != self.route.has_private_peer
        return has_other_peer or self.peer.candidates[0] not in target.backends

    def count_response(self, status: int, now: float) -> None:
        """Count the response to a client's request, at monotonic time `now`."""
        target = self.target
        target.traffic.record(status, (now - (self.asked_at or now)) * 1e3)
        # The first test keeps the usual request fast.
        if (target.suspects or status == CLIENT_GAVE_UP) and self.peer is not None:
            target.traffic.record_replica(status, self.peer.candidates[:1], target.suspects)
        self.asked_at = 0.0

    def has_waited(self, now: float) -> bool:
        """Return whether a client has been kept waiting for a response that is due."""
        return self._is_response_due and now - self.active_at >= GAVE_UP_S_MIN

    def count_unanswered(self, now: float, *, has_replica_closed: bool) -> None:
        """Count a client's request, if it has one, because it will not get a response."""
        if not self.asked_at or self.rewriter is None:
            return
        if not has_replica_closed:
            status = CLIENT_GAVE_UP if self.has_waited(now) else CLIENT_CLOSED
        elif self.is_ended or self.rewriter.is_in_body:
            status = CLIENT_CLOSED
        else:
            status = BAD_GATEWAY if self._is_response_due else UNKNOWN_STATUS
        self.count_response(status, now)

    @property
    def _is_response_due(self) -> bool:
        """Whether only the replica can be to blame for a missing response.

        That holds for the first request on a replica's connection, once it is complete. A later one
        may race with the replica's closing of an idle connection, or wait behind a download.
        """
        if not self.asked_at or self.rewriter is None:
            return False
        is_first = self.rewriter.responses.asked == 1
        return is_first and not (self.is_ended or self.rewriter.is_in_body)


class Connections:
    """All TCP connections of the proxy, indexed by descriptor."""

    def __init__(self) -> None:
        self.epoll = select.epoll()
        self.now = monotonic()
        """Start of the scheduler's current round."""
        self.clients = Shares[Connection]()
        self.handshaking = Shares[Connection]()
        """Clients that have not completed their handshake."""
        self.held_bytes = 0
        self._by_fd: dict[int, Connection] = {}
        self.get = self._by_fd.get
        """Returns the connection with a descriptor, or None. It is called for every event."""
        self._closed: list[socket.socket] = []
        self._limits: list[tuple[float, int, Connection]] = []
        self._numbers = count(1)

    def __len__(self) -> int:
        return len(self._by_fd)

    def add(self, connection: Connection) -> None:
        """Add a connection to the table, which takes ownership of it."""
        self._by_fd[connection.fd] = connection

    def charge(self, client: Connection, holder: str) -> None:
        """Record a new client connection as belonging to the client IP address `holder`.

        It then counts toward that address's open connections and handshakes in progress. These
        counts decide which connection is closed when the proxy reaches a limit.
        """
        client.holder = holder
        self.clients.add(client, holder)
        self.handshaking.add(client, holder)

    def evict(self, connection: Connection) -> None:
        """Close a connection because a resource limit is reached, and count the failure."""
        connection.target.failures[Failure.TOO_MANY] += 1
        self.close(connection)

    def shed_buffers(self, target_bytes: int) -> None:
        """Close connections until the proxy's buffered data is at most `target_bytes` in total.

        Connections of the client IP addresses with the most buffered data are closed first.
        """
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

    def watch(self, connection: Connection, events: int) -> None:
        """Set the epoll events to wait for. Hang-ups and errors are always reported."""
        if connection.events != events:
            if connection.events < 0:
                self.epoll.register(connection.fd, events)
            else:
                self.epoll.modify(connection.fd, events)
            connection.events = events

    def ignore(self, connection: Connection) -> None:
        """Remove a connection from the epoll set, so that not even a hang-up is reported."""
        if connection.events >= 0:
            self.epoll.unregister(connection.fd)
            connection.events = -1

    def suspend(self, connection: Connection) -> None:
        """Stop reporting a connection's events until `resume`, or until `watch` changes them."""
        if connection.events >= 0:
            self.epoll.modify(connection.fd, select.EPOLLONESHOT)
            connection.is_suspended = True

    def resume(self, connection: Connection) -> None:
        """Report the events of a suspended connection again."""
        connection.is_suspended = False
        if connection.events >= 0:
            self.epoll.modify(connection.fd, connection.events)

    def limit(self, connection: Connection, seconds: float) -> None:
        """Set a connection's timeout, replacing any earlier one (see `expired`)."""
        connection.due = next(self._numbers)
        heappush(self._limits, (monotonic() + seconds, connection.due, connection))

    def wake_at(self) -> float:
        """Return the monotonic time of the earliest timeout, or infinity if there is none."""
        return self._limits[0][0] if self._limits else inf

    def expired(self) -> Iterator[Connection]:
        """Yield each connection whose timeout has expired, once."""
        now = monotonic()
        while self._limits and self._limits[0][0] <= now:
            _, number, connection = heappop(self._limits)
            if connection.due == number:
                connection.due = 0
                yield connection

    def admitted(self, client: Connection) -> None:
        """Mark a client as past the handshake phase, and cancel its handshake timeout."""
        self.handshaking.discard(client)
        client.state = State.WAITING
        client.due = 0

    def close(self, connection: Connection) -> None:
        """Mark a connection as closed, along with the client or replica connection paired with it.

        The sockets themselves are closed by the next call to `release`.
        """
        for one in (connection, connection.peer):
            if one is None or one.state is State.CLOSED:
                continue
            one.count_unanswered(self.now, has_replica_closed=one is not connection)
            self.handshaking.discard(one)
            self.clients.discard(one)
            self.held_bytes -= len(one.held or b"")
            one.state = State.CLOSED
            one.due = 0
            one.held = None
            one.rewriter = one.tls = None  # a stale timeout must not keep buffers alive
            del self._by_fd[one.fd]
            self.ignore(one)
            self._closed.append(one.sock)
        peer, connection.peer = connection.peer, None
        if peer is not None:
            peer.peer = None

    def close_peer(self, client: Connection) -> None:
        """Close a client's replica connection, if it has one, and keep the client open."""
        replica, client.peer = client.peer, None
        if replica is not None:
            replica.peer = None
            self.close(replica)

    def release(self) -> None:
        """Close the sockets of all connections that `close` has marked as closed.

        Call this only after all events from the current epoll call are queued, because the
        descriptor numbers can be reused immediately.
        """
        for sock in self._closed:
            with contextlib.suppress(OSError):
                sock.close()
        self._closed.clear()

    def close_all(self) -> None:
        """Close every connection and the epoll set."""
        for connection in list(self._by_fd.values()):
            self.close(connection)
        self.release()
        self.epoll.close()


def deadline(client: Connection) -> float:
    """Return when a connection expires unless it makes progress, in monotonic seconds.

    The limits are listed in `docs/reference/https.md`. They are checked by a periodic sweep, so
    relaying data costs no timer operation. A long poll has the limit of an idle connection.
    """
    replica = client.peer or client
    active_at = max(client.opened_at, client.active_at, replica.active_at)
    if client.target.route.mode is ProtocolMode.PLAIN:
        return active_at + PUBLISHED_PORT_IDLE_S_MAX
    if not _has_started(client, replica):
        return client.opened_at + FIRST_REQUEST_S_MAX
    if client.rewriter is None or client.rewriter.is_upgraded:
        return active_at + STREAM_IDLE_S_MAX
    if client.rewriter.is_in_body and replica.held is None:  # otherwise the replica is the slow one
        return active_at + BODY_STALL_S_MAX
    return active_at + HTTP_IDLE_S_MAX


def _has_started(client: Connection, replica: Connection) -> bool:
    if client.rewriter is not None:
        return client.rewriter.requests > 0
    if client.target.route.mode is ProtocolMode.ROUTED:
        return bool(client.active_at)  # servers send SETTINGS unprompted
    return bool(client.active_at or replica.active_at)
