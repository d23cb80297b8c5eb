"""Asks the upstream resolvers, by turns, from the network namespace of its process.

Driven by `forward`, which returns at once and calls back; there is no task per query. Each
question to an upstream has its own connected socket, so the kernel picks a random port and drops
what does not come from that upstream; the query's id is replaced by a random one.

The first upstream has `STAGGER_S` to itself, then the next is asked as well, and the first useful
answer is taken. One that cannot be reached, or refuses, passes its turn on at once. Swarm asks one
after the other, 4 s each, which is longer than its clients wait; we answer SERVFAIL after
`TIMEOUT_S`, or as soon as nobody is left who might answer.

Invariants: `reply` is called exactly once per `forward` (unless `close` comes first); at most
`EXCHANGES_MAX` questions are under way, and for the next one the oldest is given up: a task that
asks what nobody answers keeps no other from an answer.

Source: moby daemon/libnetwork/resolver.go for order, number and what counts as no answer.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random

from dataplane.dns.codec import HEADER_BYTES, Rcode, rcode_of_untrusted
from dataplane.dns.upstreams import Upstream, UpstreamOrder, Upstreams

TIMEOUT_S = 2.0
"""From a question to SERVFAIL, however many upstreams there are: below the 5 s of the C library,
which then asks all over again."""
STAGGER_S = 0.5
"""How long an upstream is the only one that was asked: well above a slow, useful answer."""
DOWN_TIMEOUT_S = 0.3
"""The same as `TIMEOUT_S` where all upstreams are down (see `upstreams`)."""
EXCHANGES_MAX = 256
"""Each has a socket for every upstream that was asked, three at most. Swarm has 1024."""
_RESPONSE_BYTES_MAX = 65_535
_REFUSALS = (Rcode.SERVFAIL, Rcode.REFUSED)
_IP_RECVERR, _IPV6_RECVERR = 11, 25
"""Of linux/in.h and linux/in6.h: without it the kernel keeps "unreachable" to itself (udp(7))."""


@dataclass(frozen=True, slots=True)
class Timeouts:
    """How long to wait for upstreams, seconds."""

    timeout_s: float = TIMEOUT_S
    stagger_s: float = STAGGER_S
    down_timeout_s: float = DOWN_TIMEOUT_S

    def total_s(self, turns: UpstreamOrder) -> float:
        """Return how long one question may take."""
        return self.timeout_s if turns.up else self.down_timeout_s


class Forwarder:
    """The upstream resolvers of this machine."""

    def __init__(
        self,
        read_upstreams: Callable[[], Sequence[Upstream]],
        rng: Random,
        *,
        timeouts: Timeouts | None = None,
        exchanges_max: int = EXCHANGES_MAX,
    ) -> None:
        """Ask whom `read_upstreams` returns, in this order; it is called for each question."""
        self._read_upstreams = read_upstreams
        self._upstreams = Upstreams()
        self._rng = rng
        self._timeouts = timeouts or Timeouts()
        self._exchanges_max = exchanges_max
        self._exchanges: dict[_Exchange, None] = {}
        """Oldest first."""
        self.failures = 0
        """Questions that an upstream did not answer usefully."""

    @property
    def has_upstream(self) -> bool:
        """Whether there is anyone to ask now."""
        return bool(self._read_upstreams())

    @property
    def in_flight(self) -> int:
        """Questions under way."""
        return len(self._exchanges)

    def forward(self, query: bytes, reply: Callable[[bytes | Rcode], None]) -> None:
        """Ask about `query` and call `reply` with the response, or with the code of the failure."""
        if len(self._exchanges) >= self._exchanges_max:
            next(iter(self._exchanges)).give_up()

        def finish(result: bytes | Rcode) -> None:
            self._exchanges.pop(exchange, None)
            self.failures += exchange.failures
            reply(result)

        self._upstreams.configure(self._read_upstreams())
        exchange = _Exchange(query, self._upstreams, self._rng, self._timeouts, finish)
        self._exchanges[exchange] = None
        exchange.begin()

    async def forward_stream(self, query: bytes) -> bytes | Rcode:
        """Ask about a `query` that came over TCP, over TCP: one after the other."""
        result: bytes | Rcode = Rcode.SERVFAIL
        self._upstreams.configure(self._read_upstreams())
        clock = asyncio.get_running_loop().time
        turns = self._upstreams.turns(clock())
        deadline = clock() + self._timeouts.total_s(turns)
        order = [*turns.up, *turns.down]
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
        """Drop all questions under way."""
        for exchange in self._exchanges:
            exchange.close()
        self._exchanges.clear()


@dataclass(frozen=True, slots=True)
class _PendingQuery:
    """A question that an upstream has been sent, and not answered."""

    upstream: Upstream
    socket: socket.socket
    id: bytes
    at: float


class _Exchange:
    """One question on its way from upstream to upstream."""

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
        turns = upstreams.turns(self._loop.time())
        self._timeout_s = timeouts.total_s(turns)
        self._up = list(reversed(turns.up))
        self._down = turns.down
        self._pending: dict[Upstream, _PendingQuery] = {}
        self._stagger: asyncio.TimerHandle | None = None
        self._timeout: asyncio.TimerHandle | None = None
        self._last: bytes | Rcode = Rcode.SERVFAIL
        self.failures = 0

    def begin(self) -> None:
        """Ask the first upstream that can be asked."""
        self._timeout = self._loop.call_later(self._timeout_s, self.give_up)
        self._send_next()

    def close(self) -> None:
        """Stop waiting."""
        for timer in (self._stagger, self._timeout):
            if timer is not None:
                timer.cancel()
        self._stagger = self._timeout = None
        for pending in list(self._pending.values()):
            self._drop(pending)

    def _send_next(self) -> None:
        """Ask the next upstream that can be asked; end when nobody is left who might answer."""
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
        """Send the question to `upstream`; return whether it is on its way."""
        is_v6 = ":" in upstream[0]
        family = socket.AF_INET6 if is_v6 else socket.AF_INET
        id_ = self._rng.randbytes(2)
        made: socket.socket | None = None
        try:
            # The descriptor limit and unreachable networks are ordinary here.
            made = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            if is_v6:
                made.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVERR, 1)
            else:
                made.setsockopt(socket.IPPROTO_IP, _IP_RECVERR, 1)
            made.connect(upstream)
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
        except OSError:  # nobody listens there, or no way leads there (ICMP)
            self._drop(pending)
            self._fail(pending.upstream)
            self._send_next()
            return
        rcode = rcode_of_untrusted(response)
        if rcode is None or response[:2] != pending.id:
            return  # not the answer; it may still come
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
        """Wait no longer."""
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
    address, port = upstream
    # As for UDP, an IPv6 zone is ignored: asyncio would need a thread, which seccomp denies.
    reader, writer = await asyncio.open_connection(address.partition("%")[0], port)
    try:
        writer.write(len(query).to_bytes(2) + query)
        response = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
    finally:
        writer.close()
    if len(response) < HEADER_BYTES or response[:2] != query[:2]:
        raise OSError("answer to another question")
    return response
