"""Eager dissemination: fresh updates go to a few random peers at once, in growing steps (pure).

An update waits a moment for company, then goes to `fanout` peers of its scope per round. What the
rounds miss, anti-entropy brings within seconds. Measured with 25 nodes, 64 updates, until all have
one (p50 / max, packets per node and second): 2 rounds 68 / 441 ms, 10; 4 rounds 68 / 92 ms, 15, and
with a quarter of all packets lost 80 / 184 ms; so there are ceil(log10(n + 1)) + 2.

Invariant: dissemination starts at most `packet_rate` packets a second, after a burst of one second.
"""

from __future__ import annotations

import math
from collections.abc import Hashable
from functools import partial

from gossip.core import Core
from gossip.messages import Message
from gossip.outbox import Outbox
from gossip.packets import encode
from gossip.queues import Priority, Queues
from gossip.scopes import Scopes
from gossip.timers import TokenBucket

_BACKLOG_PAUSE_S = 0.01
_BURST_ROUNDS = 8
"""Rounds that may follow at once while updates wait that were not sent at all."""


class Disseminator:
    """Sends queued updates of each scope to its peers."""

    def __init__(self, core: Core, scopes: Scopes, queues: Queues, outbox: Outbox) -> None:
        self._core, self._config, self._scopes, self._queues = core, core.config, scopes, queues
        self._outbox = outbox
        self._due: dict[str, tuple[float, int]] = {}
        self._step: dict[str, int] = {}
        self._turn: dict[str, list[str]] = {}
        self._tokens = TokenBucket(rate=core.config.packet_rate, burst=core.config.packet_rate)
        """One for each packet."""

    def put(
        self, scope: str, priority: Priority, name: Hashable, message: Message, *, now: float
    ) -> None:
        """Spread a message among the peers of `scope`, in place of an older one of that name."""
        peers = len(self._scopes.peers(scope))
        packets = _rounds(peers + 1) * min(self._config.fanout, peers)
        data = encode(message)
        if packets == 0 or len(data) > self._outbox.capacity_bytes:
            return  # anti-entropy tells those who come later
        self._queues.put(scope, priority, name, data, packets=packets)
        self._step[scope] = 0
        due = now + self._core.rng.uniform(*self._config.batch_window_s)
        if scope not in self._due or self._due[scope][0] > due:
            self._arm(scope, due)

    def forget(self, scope: str) -> None:
        """Stop spreading updates of a scope."""
        self._queues.forget(scope)
        for state in (self._step, self._turn):
            state.pop(scope, None)
        if scope in self._due:
            self._core.timers.cancel(self._due.pop(scope)[1])

    def _arm(self, scope: str, due: float) -> None:
        if scope in self._due:
            self._core.timers.cancel(self._due[scope][1])
        self._due[scope] = (due, self._core.timers.at(due, partial(self._flush, scope)))

    def _flush(self, scope: str, now: float) -> None:
        del self._due[scope]
        taken = self._send_round(scope, now)
        for _ in range(_BURST_ROUNDS):
            if not self._is_degraded(now) and self._queues.has_unsent(scope):
                taken = self._send_round(scope, now)
        if self._queues.has(scope):
            self._arm(scope, now + self._pause(scope, taken, now))
        else:
            self._step.pop(scope, None)

    def _send_round(self, scope: str, now: float) -> int:
        """Send to the peers whose turn it is; return how many updates a packet held."""
        taken = 0
        for node_id in self._next_peers(scope):
            if self._queues.has(scope) and self._tokens.take(1, now=now):
                sent = self._outbox.send_updates(self._core.members.known(node_id))
                taken = max(taken, sent)
        return taken

    def _is_degraded(self, now: float) -> bool:
        """Tell whether there are too few tokens for a round."""
        return self._tokens.left(now=now) < self._config.fanout

    def _pause(self, scope: str, taken: int, now: float) -> float:
        if self._is_degraded(now):
            return self._config.degraded_tick_s
        if self._queues.count(scope) > taken:  # more waits than one packet holds
            return _BACKLOG_PAUSE_S
        spacing = self._config.round_spacing_s
        step = self._step.get(scope, 0)
        self._step[scope] = step + 1
        return spacing[min(step, len(spacing) - 1)]

    def _next_peers(self, scope: str) -> list[str]:
        """Return the peers of the next round.

        They take turns in random order, so that two rounds reach a handful of peers without fail.
        """
        peers = set(self._scopes.peers(scope))
        turn = [node_id for node_id in self._turn.get(scope, ()) if node_id in peers]
        count = min(self._config.fanout, len(peers))
        while len(turn) < count:
            rest = sorted(peers.difference(turn))
            self._core.rng.shuffle(rest)
            turn += rest
        self._turn[scope] = turn[count:]
        return turn[:count]


def _rounds(nodes: int) -> int:
    return math.ceil(math.log10(nodes + 1)) + 2
