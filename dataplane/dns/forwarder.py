"""Forwards DNS queries to the upstream resolvers from the process's own network namespace.

`forward` returns immediately and reports the result through a callback, so there is no asyncio task
per query. Each upstream query uses a random ID and its own connected socket. The kernel therefore
picks a random source port and drops datagrams from other senders.

The first upstream is queried alone for `STAGGER_S`. After that the next one is queried too, and the
first usable response wins. An upstream that is unreachable, or returns SERVFAIL or REFUSED, is
skipped immediately. The query fails after `TIMEOUT_S`, or as soon as no upstream is left. (Swarm
tries upstreams sequentially for 4 s each, which is longer than clients wait.)

Invariants: `reply` is called exactly once per `forward`, unless `close` is called first. At most
`EXCHANGES_MAX` queries of all sandboxes are in flight. A new one evicts the oldest of the sandbox
that has the most. A sandbox can make any upstream time out, by asking for a name whose servers do
not respond, so each sandbox has its own record of the upstreams that are down.

Source: moby daemon/libnetwork/resolver.go, for the order and number of upstreams and for the
responses that count as failures.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random

from dataplane.dns.codec import HEADER_BYTES, Rcode, rcode_of_untrusted
from dataplane.dns.upstreams import Upstream, UpstreamOrder, Upstreams, socket_address
from dataplane.sidecar.shares import Shares

TIMEOUT_S = 2.0
"""Total time until a query fails with SERVFAIL. It is below the C library's 5 s retry timeout."""
STAGGER_S = 0.5
"""Time to wait for one upstream DNS resolver before also sending the query to the next one.

It is well above the normal response time of even a slow resolver.
"""
DOWN_TIMEOUT_S = 0.3
"""Shorter timeout for a forwarded DNS query, used while every upstream resolver is marked down.

It applies instead of `TIMEOUT_S`, so that clients get an error quickly.
"""
EXCHANGES_MAX = 256
"""Maximum number of in-flight queries, each with up to three sockets. Swarm's limit is 1024."""
_RESPONSE_BYTES_MAX = 65_535
_REFUSALS = (Rcode.SERVFAIL, Rcode.REFUSED)
_IP_RECVERR, _IPV6_RECVERR = 11, 25
"""From linux/in.h and linux/in6.h. Without it, the kernel does not report all ICMP errors (udp(7)).
"""


@dataclass(frozen=True, slots=True)
class Timeouts:
    """Timeouts for upstream DNS queries, in seconds."""

    timeout_s: float = TIMEOUT_S
    stagger_s: float = STAGGER_S
    down_timeout_s: float = DOWN_TIMEOUT_S

    def total_s(self, query_order: UpstreamOrder) -> float:
        """Return the overall timeout of one query, which is shorter if all upstreams are down."""
        return self.timeout_s if query_order.up else self.down_timeout_s


Exchanges = Shares["_Exchange"]
"""The UDP queries that are in flight on a node, by sandbox."""


class Forwarder:
    """Forwards the queries of one sandbox to its upstream resolvers."""

    def __init__(
        self,
        read_upstreams: Callable[[], Sequence[Upstream]],
        rng: Random,
        *,
        sandbox_id: str = "",
        shared: Exchanges | None = None,
        timeouts: Timeouts | None = None,
        exchanges_max: int = EXCHANGES_MAX,
    ) -> None:
        """Initialize the forwarder.

        Args:
            read_upstreams: Returns the resolvers in order of preference. Called for every query.
            rng: Source of query IDs.
            sandbox_id: The holder of this forwarder's queries in `shared`.
            shared: The queries of all forwarders that share the limit.
            timeouts: Overrides the default timeouts.
            exchanges_max: Maximum number of queries in `shared`.
        """
        self._read_upstreams = read_upstreams
        self._upstreams = Upstreams()
        self._rng = rng
        self._timeouts = timeouts or Timeouts()
        self._exchanges_max = exchanges_max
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
        """Number of UDP queries that are waiting for an upstream's response."""
        return len(self._exchanges)

    def forward(self, query: bytes, reply: Callable[[bytes | Rcode], None]) -> None:
        """Forward a query over UDP, and call `reply` with the response or with an error code."""
        if len(self._shared) >= self._exchanges_max:
            self._shared.victim().give_up()

        def finish(result: bytes | Rcode) -> None:
            self._exchanges.discard(exchange)
            self._shared.discard(exchange)
            self.failures += exchange.failures
            reply(result)

        self._upstreams.configure(self._read_upstreams())
        exchange = _Exchange(query, self._upstreams, self._rng, self._timeouts, finish)
        self._exchanges.add(exchange)
        self._shared.add(exchange, self._sandbox_id)
        exchange.begin()

    async def forward_stream(self, query: bytes) -> bytes | Rcode:
        """Forward a query over TCP, trying each upstream in order.

        Returns:
            The first usable response, otherwise the last error response, or SERVFAIL if there was
            none.
        """
        result: bytes | Rcode = Rcode.SERVFAIL
        self._upstreams.configure(self._read_upstreams())
        clock = asyncio.get_running_loop().time
        query_order = self._upstreams.query_order(clock())
        deadline = clock() + self._timeouts.total_s(query_order)
        order = [*query_order.up, *query_order.down]
        for number, upstream in enumerate(order):
            share_s = max(0.0, deadline - clock()) / (len(order) - number)
            try:
                async with asyncio.timeout(share_s):
                    response = await _query_over_tcp(upstream, query)
            except (OSError, TimeoutError, asyncio.IncompleteReadError):
                self.failures += 1
                self._upstreams.failed(upstream, clock())
                continue
            self._upstreams.answered(upstream)
            if rcode_of_untrusted(response) not in _REFUSALS:
                return response
            self.failures += 1
            result = response
        return result

    def close(self) -> None:
        """Abandon all in-flight UDP queries without calling their callbacks."""
        for exchange in self._exchanges:
            exchange.close()
            self._shared.discard(exchange)
        self._exchanges.clear()


@dataclass(frozen=True, slots=True)
class _PendingQuery:
    """A query that was sent to one upstream and is not answered yet."""

    upstream: Upstream
    socket: socket.socket
    id: bytes
    at: float


class _Exchange:
    """The state of one forwarded query across all upstreams."""

    def __init__(
        self,
        query: bytes,
        upstreams: Upstreams,
        rng: Random,
        timeouts: Timeouts,
        finish: Callable[[bytes | Rcode], None],
    ) -> None:
        self._query = query
        self._upstreams = upstreams
        self._rng = rng
        self._timeouts = timeouts
        self._finish = finish
        self._loop = asyncio.get_running_loop()
        query_order = upstreams.query_order(self._loop.time())
        self._timeout_s = timeouts.total_s(query_order)
        self._up = list(reversed(query_order.up))
        self._down = query_order.down
        self._pending: dict[Upstream, _PendingQuery] = {}
        self._stagger: asyncio.TimerHandle | None = None
        self._timeout: asyncio.TimerHandle | None = None
        self._last: bytes | Rcode = Rcode.SERVFAIL
        self.failures = 0

    def begin(self) -> None:
        """Start the timeout and send the query to the first reachable upstream."""
        self._timeout = self._loop.call_later(self._timeout_s, self.give_up)
        self._send_next()

    def close(self) -> None:
        """Cancel the timers and close the sockets."""
        for timer in (self._stagger, self._timeout):
            if timer is not None:
                timer.cancel()
        self._stagger = self._timeout = None
        for pending in list(self._pending.values()):
            self._drop(pending)

    def _send_next(self) -> None:
        """Send the query to the next reachable upstream, or finish if no response can arrive."""
        if self._stagger is not None:
            self._stagger.cancel()
            self._stagger = None
        while self._up:
            if self._send(self._up.pop()):
                self._stagger = self._loop.call_later(self._timeouts.stagger_s, self._send_next)
                return
        down, self._down = self._down, ()
        for upstream in down:
            self._send(upstream)
        if not self._pending:
            self._end(self._last)

    def _send(self, upstream: Upstream) -> bool:
        """Send the query to `upstream` and return whether that succeeded."""
        is_v6 = ":" in upstream[0]
        family = socket.AF_INET6 if is_v6 else socket.AF_INET
        id_ = self._rng.randbytes(2)
        made: socket.socket | None = None
        try:
            # Running out of descriptors and unreachable networks are expected errors here.
            made = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            if is_v6:
                made.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVERR, 1)
            else:
                made.setsockopt(socket.IPPROTO_IP, _IP_RECVERR, 1)
            made.connect(socket_address(upstream))
            made.send(id_ + self._query[2:])
        except OSError:
            if made is not None:
                made.close()
            self._fail(upstream)
            return False
        pending = _PendingQuery(upstream, made, id_, self._loop.time())
        self._pending[upstream] = pending
        self._loop.add_reader(made, self._receive, pending)
        return True

    def _receive(self, pending: _PendingQuery) -> None:
        try:
            response = pending.socket.recv(_RESPONSE_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:  # ICMP port or host unreachable
            self._drop(pending)
            self._fail(pending.upstream)
            self._send_next()
            return
        rcode = rcode_of_untrusted(response)
        if rcode is None or response[:2] != pending.id:
            return  # unrelated datagram; the response may still arrive
        self._drop(pending)
        self._upstreams.answered(pending.upstream)
        response = self._query[:2] + response[2:]
        if rcode in _REFUSALS:
            self.failures += 1
            self._last = response
            self._send_next()
            return
        self._end(response)

    def give_up(self) -> None:
        """Finish now with the last error response, or with SERVFAIL if there was none."""
        self._end(self._last)

    def _end(self, result: bytes | Rcode) -> None:
        now = self._loop.time()
        stagger_s = min(self._timeouts.stagger_s, self._timeout_s)
        for pending in self._pending.values():
            if now - pending.at >= stagger_s:
                self._fail(pending.upstream)
        self.close()
        self._finish(result)

    def _fail(self, upstream: Upstream) -> None:
        self.failures += 1
        self._upstreams.failed(upstream, self._loop.time())

    def _drop(self, pending: _PendingQuery) -> None:
        del self._pending[pending.upstream]
        self._loop.remove_reader(pending.socket)
        pending.socket.close()


async def _query_over_tcp(upstream: Upstream, query: bytes) -> bytes:
    # `open_connection` would resolve an IPv6 zone in a thread, which seccomp denies.
    family = socket.AF_INET6 if ":" in upstream[0] else socket.AF_INET
    made = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        made.setblocking(False)
        await asyncio.get_running_loop().sock_connect(made, socket_address(upstream))
        reader, writer = await asyncio.open_connection(sock=made)
    except BaseException:
        made.close()
        raise
    try:
        writer.write(len(query).to_bytes(2) + query)
        response = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
    finally:
        writer.close()
    if len(response) < HEADER_BYTES or response[:2] != query[:2]:
        raise OSError("upstream DNS response does not match the query ID")
    return response
