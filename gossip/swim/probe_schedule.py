"""Schedules when a node probes which member (pure).

In SWIM, each node shuffles the members independently, so a failed node can go unprobed for several
intervals. Here, all nodes derive the same shuffle from Unix time: in each interval, every node
probes the member at the same distance in circular ID order. This costs no additional packets.

Invariants:
    If healthy nodes agree on time and members, every member is probed exactly once per interval.
    Regardless of clock skew, a node probes every member once per round, as in SWIM.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from functools import lru_cache
from random import Random

from gossip.core import Core

_LATENESS_RATIO_MAX = 0.25
"""Fraction of an interval by which a late timer may shorten the following probe."""
_CACHED_ROUNDS_MAX = 16
"""Size of the process-wide cache of probe orders, which simulated nodes share."""


class ProbeSchedule:
    """Selects this node's probe times and targets. Times are in monotonic seconds."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._ring: list[str] = []
        self._probed_at: dict[str, float] = {}
        self._members_version = -1

    def next_start(self, intervals: int, *, now: float) -> float:
        """Return the start of the first probe interval at least roughly `intervals` after `now`.

        Both times are in monotonic seconds. Interval boundaries are aligned to Unix time.
        """
        interval_s = self._core.config.probe_interval_s
        earliest = now + max(0.0, intervals - _LATENESS_RATIO_MAX) * interval_s
        return earliest + -self._core.clock.unix_s(earliest) % interval_s

    def target(self, *, now: float, skips_intervals: bool) -> str | None:
        """Return the member to probe, or None if none is live.

        Args:
            now: Start of the interval, in monotonic seconds.
            skips_intervals: Whether poor local health slows this node down. It then takes the
                least recently probed member, because it would miss some of the scheduled ones.
        """
        core = self._core
        if self._members_version != core.members.version:
            self._ring, self._members_version = sorted(core.members.live()), core.members.version
            self._probed_at = {it: self._probed_at.get(it, -math.inf) for it in self._ring}
        if not self._ring:
            return None
        ring, size = self._ring, len(self._ring)
        interval = round(core.clock.unix_s(now) / core.config.probe_interval_s)
        distance = _distances(interval // size, size)[interval % size]
        position = (bisect_left(ring, core.node_id) + distance) % size
        target = ring[position]
        if skips_intervals:
            target = min(ring[position:] + ring[:position], key=self._probed_at.__getitem__)
        self._probed_at[target] = now
        return target


@lru_cache(_CACHED_ROUNDS_MAX)
def _distances(round_number: int, size: int) -> tuple[int, ...]:
    rng = Random(round_number)  # noqa: S311 - the order is public
    # Unlike `shuffle`, `random` is guaranteed to be the same in every Python version.
    return tuple(sorted(range(size), key=lambda _: rng.random()))
