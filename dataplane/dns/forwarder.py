"""Forwards DNS queries to the upstream resolvers from the process's own network namespace.

`forward` returns immediately and reports the result through a callback, so there is no asyncio task
per query. Each upstream query uses a random ID and its own connected socket. The kernel therefore
picks a random source port and drops datagrams from other senders.

The first upstream is queried alone for `STAGGER_S`. After that the next one is queried too, and the
first answer wins. An upstream that is unreachable or refuses the query is skipped immediately. A
negative answer waits for the earlier upstreams for as long as the host's C library would, because
only they may know a private domain. No query affects a later one: a timeout cannot tell a dead
resolver from a dead name.

Invariants: `reply` is called exactly once per `forward`, unless `close` is called first. At most
`EXCHANGES_MAX` queries of all sandboxes are in flight. A new one evicts the oldest of the sandbox
that has the most.

Source: glibc's resolv/res_send.c; `docs/design/sidecars.md`.
"""

import asyncio
import resource
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random

from dataplane.dns.codec import HEADER, Query, Rcode, is_negative, is_refusal, rcode_of_untrusted
from dataplane.dns.upstreams import TIMEOUT_S_MAX, Upstream, UpstreamOptions, socket_address
from dataplane.sidecar.privileges import reset_connection
from dataplane.sidecar.shares import Shares

TIMEOUT_S = TIMEOUT_S_MAX
"""Total time until a query fails. An earlier SERVFAIL would cut short the client's own timeout."""
STAGGER_S = 0.5
"""Time to wait for one upstream DNS resolver before also sending the query to the next one."""
EXCHANGES_MAX = 2048
"""Maximum number of in-flight queries, each with up to three sockets. Swarm's limit is 1024."""
QUERY_BYTES_MAX = 4096
_DESCRIPTORS_PER_EXCHANGE = 6
"""Keeps the queries' sockets to half of the process's limit on descriptors."""
_RESPONSE_BYTES_MAX = 65_535
_IP_RECVERR, _IPV6_RECVERR = 11, 25
"""From linux/in.h and linux/in6.h. Without it, the kernel does not report all ICMP errors (udp(7)).
"""


Exchanges = Shares["_Exchange"]
"""The queries that are in flight on a node, by sandbox."""


class Forwarder:
    """Forwards the queries of one sandbox to its upstream resolvers."""

    def __init__(
        self,
        read_upstreams: Callable[[], Sequence[Upstream]],
        rng: Random,
        *,
        sandbox_id: str = "",
        shared: Exchanges | None = None,
        read_options: Callable[[], UpstreamOptions] = UpstreamOptions,
        exchanges_max: int = EXCHANGES_MAX,
    ) -> None:
        """Initialize the forwarder.

        Args:
            read_upstreams: Returns the resolvers in order of preference. Called for every query.
            rng: Source of query IDs.
            sandbox_id: The holder of this forwarder's queries in `shared`.
            shared: The queries of all forwarders that share the limit.
            read_options: Returns the options for those resolvers.
            exchanges_max: Maximum number of queries in `shared`.
        """
        self._read_upstreams = read_upstreams
        self.read_options = read_options
        self._rng = rng
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._exchanges_max = min(exchanges_max, descriptors // _DESCRIPTORS_PER_EXCHANGE)
        self._sandbox_id = sandbox_id
        self._shared = Exchanges() if shared is None else shared
        self._exchanges: set[_Exchange] = set()
        self.failures = 0
        """Number of upstream queries that timed out, failed or were refused."""

    @property
    def has_upstream(self) -> bool:
        """Whether at least one upstream resolver is currently configured."""
        return bool(self._read_upstreams())

    @property
    def in_flight(self) -> int:
        """Number of queries that are waiting for an upstream's response."""
        return len(self._exchanges)

    def forward(
        self,
        query: Query,
        data: bytes,
        reply: Callable[[bytes | Rcode], None],
        *,
        is_tcp: bool = False,
    ) -> None:
        """Send `data`, which encodes `query`, and call `reply` with the response or an error."""
        if len(data) > QUERY_BYTES_MAX:
            reply(Rcode.REFUSED)
            return
        if len(self._shared) >= self._exchanges_max:
            self._shared.victim().give_up()

        def finish(result: bytes | Rcode) -> None:
            self._exchanges.discard(exchange)
            self._shared.discard(exchange)
            self.failures += exchange.failures
            reply(result)

        options = self.read_options()
        options = UpstreamOptions(options.timeout_s, options.uses_tcp or is_tcp)
        exchange = _Exchange(query, data, options, self._rng, finish)
        self._exchanges.add(exchange)
        self._shared.add(exchange, self._sandbox_id)
        exchange.begin(self._read_upstreams())

    def close(self) -> None:
        """Abandon all in-flight queries without calling their callbacks."""
        for exchange in self._exchanges:
            exchange.close()
            self._shared.discard(exchange)
        self._exchanges.clear()


@dataclass(frozen=True, slots=True)
class _PendingQuery:
    """A query to one upstream that is not answered yet."""

    rank: int
    """The upstream's position in the order of preference."""
    socket: socket.socket
    id: bytes
    at: float
    received: bytearray = field(default_factory=bytearray)

    def read(self) -> bytes:
        """Return the next message, or nothing if it is incomplete. Raises OSError."""
        data = self.socket.recv(_RESPONSE_BYTES_MAX)
        if self.socket.type == socket.SOCK_DGRAM:
            return data
        self.received.extend(data)
        missing = 2 + int.from_bytes(self.received[:2]) - len(self.received)
        if not data or missing < 0:
            raise ConnectionError("upstream DNS response has the wrong length")
        return b"" if missing else bytes(self.received[2:])


class _Exchange:
    """The state of one forwarded query across all upstreams."""

    def __init__(
        self,
        query: Query,
        data: bytes,
        options: UpstreamOptions,
        rng: Random,
        finish: Callable[[bytes | Rcode], None],
    ) -> None:
        self._query = query
        self._data = data
        self._options = options
        self._rng = rng
        self._finish = finish
        self._loop = asyncio.get_running_loop()
        self._untried: list[tuple[int, Upstream]] = []
        self._pending: dict[int, _PendingQuery] = {}
        self._stagger: asyncio.TimerHandle | None = None
        self._timeouts: list[asyncio.TimerHandle] = []
        self._negative = b""
        self._refusal = b""
        self.failures = 0

    def begin(self, upstreams: Sequence[Upstream]) -> None:
        """Start the timeout and send the query to the first reachable upstream."""
        self._untried = list(enumerate(upstreams))
        self._timeouts.append(self._loop.call_later(TIMEOUT_S, self.give_up))
        self._ask_next()

    def close(self) -> None:
        """Cancel the timers and close the sockets."""
        for timer in filter(None, (self._stagger, *self._timeouts)):
            timer.cancel()
        for pending in list(self._pending.values()):
            self._drop(pending)

    def give_up(self) -> None:
        """Finish now with the best response so far, or with SERVFAIL if there was none."""
        self._end(self._negative or self._refusal or Rcode.SERVFAIL)

    def _ask_next(self) -> None:
        """Ask the next reachable upstream, or finish if no response can arrive."""
        if self._stagger is not None:
            self._stagger.cancel()
        while self._untried:
            rank, upstream = self._untried.pop(0)
            try:
                connected = _connect(upstream, uses_tcp=self._options.uses_tcp)
            except OSError:  # an unreachable network, or no free descriptor
                self.failures += 1
                continue
            pending = _PendingQuery(rank, connected, self._rng.randbytes(2), self._loop.time())
            self._pending[rank] = pending
            self._stagger = self._loop.call_later(STAGGER_S, self._ask_next)
            self._loop.add_writer(connected.fileno(), self._send, pending)
            return
        if not self._pending:
            self.give_up()

    def _send(self, pending: _PendingQuery) -> None:
        self._loop.remove_writer(pending.socket.fileno())
        self._loop.add_reader(pending.socket.fileno(), self._receive, pending)
        length = len(self._data).to_bytes(2) if self._options.uses_tcp else b""
        try:
            pending.socket.sendall(length + pending.id + self._data[2:])
        except OSError:
            self._fail(pending)

    def _receive(self, pending: _PendingQuery) -> None:
        try:
            response = pending.read()
        except BlockingIOError:
            return
        except OSError:  # such as ICMP port or host unreachable
            self._fail(pending)
            return
        if rcode_of_untrusted(response) is None or response[:2] != pending.id:
            return  # the response may still arrive
        response = self._data[:2] + response[2:]
        if is_refusal(response):
            self._refusal = self._bounded(response)
            self._fail(pending)
            return
        self._drop(pending)
        if self._pending and is_negative(response, self._query):
            self._hold(response, pending.rank)
        else:
            self._end(response)

    def _hold(self, negative: bytes, rank: int) -> None:
        """Keep a negative answer until the host would have asked the upstream at `rank`."""
        self._negative = self._bounded(negative)
        self._untried.clear()
        self._timeouts.append(self._loop.call_later(rank * self._options.timeout_s, self.give_up))

    def _bounded(self, response: bytes) -> bytes:
        """Return a failure's response to keep in memory, without its records if it is large."""
        if len(response) <= QUERY_BYTES_MAX:
            return response
        id_, flags, *_ = HEADER.unpack_from(response)
        return HEADER.pack(id_, flags, 1, 0, 0, 0) + self._query.question

    def _end(self, result: bytes | Rcode) -> None:
        now = self._loop.time()
        self.failures += sum(now >= it.at + STAGGER_S for it in self._pending.values())
        self.close()
        self._finish(result)

    def _fail(self, pending: _PendingQuery) -> None:
        self.failures += 1
        self._drop(pending)
        self._ask_next()

    def _drop(self, pending: _PendingQuery) -> None:
        del self._pending[pending.rank]
        self._loop.remove_reader(pending.socket.fileno())
        self._loop.remove_writer(pending.socket.fileno())
        if self._options.uses_tcp:
            reset_connection(pending.socket)  # in TIME_WAIT, a flood would use up the host's ports
        pending.socket.close()


def _connect(upstream: Upstream, *, uses_tcp: bool) -> socket.socket:
    """Return a nonblocking socket that is connected, or is connecting. Raises OSError."""
    is_v6 = ":" in upstream[0]
    kind = socket.SOCK_STREAM if uses_tcp else socket.SOCK_DGRAM
    made = socket.socket(socket.AF_INET6 if is_v6 else socket.AF_INET, kind | socket.SOCK_NONBLOCK)
    try:
        if is_v6:
            made.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVERR, 1)
        else:
            made.setsockopt(socket.IPPROTO_IP, _IP_RECVERR, 1)
        made.connect(socket_address(upstream))
    except BlockingIOError:
        pass
    except OSError:
        made.close()
        raise
    return made
