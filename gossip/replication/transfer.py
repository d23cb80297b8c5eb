"""What a peer lacks is sent to it: in a few datagrams, or over a stream (pure).

Invariant: one peer gets one stream at a time.
"""

from __future__ import annotations

from collections.abc import Iterable

from gossip.core import Core
from gossip.members import Member
from gossip.messages import DigestEntry
from gossip.outbox import Outbox
from gossip.packets import encode
from gossip.replication.digests import Digests
from gossip.scopes import Scopes
from gossip.timers import TokenBuckets

DATAGRAMS_MAX = 8
"""An answer longer than this many datagrams goes over a stream."""
_FRAME_BYTES = 64 << 10
"""Messages are put together in frames of about this size: a receiver takes one frame at a time, and
checks only so much of it (`signatures`). A whole log may make one longer."""
_PUSH_BYTES_MAX = 19 << 20
"""A receiver takes 20 MiB, what seals add to the frames included."""
_STREAM_PAUSE_S = 15.0
"""A peer gets no other stream so long, unless the first is done; nor after one failed."""
_STREAMS_PER_S = 1.0
_STREAMS_BURST = 8.0
"""To one peer: whoever asks in its name has it flooded with all that is known. A peer that lacks
much in more scopes at once gets the rest by datagrams, or in later rounds."""
_GAP_UNITS = 0.1
_RECORDS_PER_UNIT = 256
"""What it takes to look for what one log lacks (`Outbox.may_respond`)."""

Gap = tuple[DigestEntry, DigestEntry | None]
"""What is known of an owner here, and at a peer that knows less."""


class Transfer:
    """What one node sends to those that know less."""

    def __init__(self, core: Core, scopes: Scopes, digests: Digests, outbox: Outbox) -> None:
        self._core, self._scopes, self._digests, self._outbox = core, scopes, digests, outbox
        self._streaming: dict[str, float] = {}
        self._no_stream: dict[str, float] = {}
        self._pushed = TokenBuckets(rate=_STREAMS_PER_S, burst=_STREAMS_BURST)
        """By member."""

    def fill(self, scope: str, gaps: list[Gap], peer: Member, *, now: float) -> None:
        """Send what fills the gaps to whoever asked."""
        messages, is_all = self._first(
            self._encoded(scope, gaps, peer, capacity_bytes=self._outbox.capacity_bytes, now=now)
        )
        if not is_all and now >= self._no_stream.get(peer.node_id, now):
            if now < self._streaming.get(peer.node_id, now):
                return
            if self._pushed.take(peer.node_id, now=now):
                self._streaming[peer.node_id] = now + _STREAM_PAUSE_S
                self._core.counters.streams_out += 1
                frames = _frames(self._encoded(scope, gaps, peer, capacity_bytes=None, now=now))
                self._outbox.push(peer, frames)
                return
        self._outbox.send_encoded(peer, messages)

    def stream_done(self, node_id: str, *, is_sent: bool, now: float) -> None:
        """Take note of what became of a stream."""
        self._streaming.pop(node_id, None)
        if not is_sent:
            self._core.counters.streams_failed += 1
            self._no_stream = {n: at for n, at in self._no_stream.items() if at > now}
            self._no_stream[node_id] = now + _STREAM_PAUSE_S

    def _first(self, messages: Iterable[bytes]) -> tuple[list[bytes], bool]:
        """Return those that fit a few datagrams, and whether these are all."""
        capacity_bytes = self._outbox.capacity_bytes
        left = capacity_bytes * DATAGRAMS_MAX
        found: list[bytes] = []
        is_all = True
        for data in messages:
            if len(data) > capacity_bytes:
                is_all = False
                continue
            left -= len(data)
            if left < 0:
                return found, False
            found.append(data)
        return found, is_all

    def _encoded(
        self,
        scope: str,
        gaps: list[Gap],
        requester: Member,
        *,
        capacity_bytes: int | None,
        now: float,
    ) -> Iterable[bytes]:
        """Yield what fills the gaps, one by one: most callers want the first few only."""
        logs = self._scopes.table.logs(scope)
        for mine, other in gaps:
            log = logs.get(mine.owner)
            records = 0 if log is None else len(log.records)
            if not self._outbox.may_respond(
                requester, _GAP_UNITS + records / _RECORDS_PER_UNIT, now=now
            ):
                return
            for delta in self._digests.deltas(scope, mine, other, capacity_bytes=capacity_bytes):
                yield encode(delta)


def _frames(messages: Iterable[bytes]) -> Iterable[list[bytes]]:
    frame: list[bytes] = []
    size = total = 0
    for data in messages:
        if frame and size + len(data) > _FRAME_BYTES:
            yield frame
            frame, size = [], 0
        total += len(data)
        if total > _PUSH_BYTES_MAX:
            break
        frame.append(data)
        size += len(data)
    if frame:
        yield frame
