"""How long each suspect has to answer (pure).

A suspicion starts long and shrinks as others confirm it (LHA-Suspicion; Lifeguard, Dadgar et al.
2017, section IV-B). It does not run on while this node is isolated: whoever hears nobody cannot
tell a dead member from one that it does not hear.

Invariants:
    a suspicion lasts at least alpha * max(1, log10 n) intervals and `suspicion_floor_s`;
    isolation adds to it at most the longest suspicion once more: then this node is cut off, not
    slow. It adds nothing once nobody is left whom this node does not suspect.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from gossip.core import Core
from gossip.views import ResponsivenessChanged


class Isolation:
    """How long one node has heard nobody: each silence counts from `isolated_after_s` on."""

    __slots__ = ("_after_s", "_isolated_s", "_last_packet_at")

    def __init__(self, after_s: float) -> None:
        self._after_s = after_s
        self._last_packet_at: float | None = None
        self._isolated_s = 0.0

    def note_packet(self, now: float) -> None:
        """Take note that a member spoke."""
        self._isolated_s += self._silent_s(now)
        self._last_packet_at = now

    def note_stall(self, lag_s: float) -> None:
        """Take note that this node did not run for so long: that was no silence."""
        if self._last_packet_at is not None:
            self._last_packet_at += lag_s

    def isolated_s(self, now: float) -> float:
        """Return how long this node has been isolated until now, all silences together."""
        return self._isolated_s + self._silent_s(now)

    def _silent_s(self, now: float) -> float:
        if self._last_packet_at is None:
            return 0.0
        return max(0.0, now - self._last_packet_at - self._after_s)


@dataclass(slots=True)
class _Suspicion:
    reporters: set[str]
    started_at: float
    timer: int
    ends_at: float
    """When the timer is due."""
    expected_confirmations: int
    shortest_s: float
    longest_s: float
    isolated_s: float
    """How long this node had been isolated when it began."""
    is_unresponsive: bool = False

    def duration_s(self) -> float:
        """Return how long a node that is not isolated waits, by what has been said until now."""
        expected, found = self.expected_confirmations, len(self.reporters) - 1
        if expected < 1:
            return self.shortest_s
        share = math.log(found + 1) / math.log(expected + 1)
        shrunk = self.longest_s - (self.longest_s - self.shortest_s) * share
        return max(self.shortest_s, shrunk)


class Suspicions:
    """All suspicions of one node."""

    def __init__(self, core: Core, on_death: Callable[[str, float], None]) -> None:
        self._core, self._on_death = core, on_death
        self._held: dict[str, _Suspicion] = {}
        self.isolation = Isolation(core.config.isolated_after_s)

    def __contains__(self, node_id: str) -> bool:
        return node_id in self._held

    def add(self, node_id: str, reporter: str, *, now: float) -> bool:
        """Start or confirm a suspicion; tell whether the accuser adds anything that matters."""
        held = self._held.get(node_id)
        if held is None:
            self._start(node_id, reporter, now=now)
            return True
        if reporter in held.reporters or len(held.reporters) > held.expected_confirmations:
            return False
        held.reporters.add(reporter)
        self._arm(node_id, held, now=now)
        return True

    def clear(self, node_id: str) -> None:
        """End a suspicion, if there is one: the member answered, or is gone."""
        held = self._held.pop(node_id, None)
        if held is not None:
            self._core.timers.cancel(held.timer)
            if held.is_unresponsive:
                self._core.events.append(ResponsivenessChanged(node_id, is_unresponsive=False))

    def note_overdue(self, node_id: str, *, sent_at: float) -> None:
        """Mark a suspect as unresponsive, unless it has answered since a probe at `sent_at`."""
        held = self._held.get(node_id)
        # Any answer ends a suspicion, so a later start means that it was accused again.
        if held is not None and held.started_at <= sent_at and not held.is_unresponsive:
            held.is_unresponsive = True
            self._core.events.append(ResponsivenessChanged(node_id, is_unresponsive=True))

    def is_unresponsive(self, node_id: str) -> bool:
        """Return whether a suspect has failed to answer this node's own probe in time."""
        return node_id in self._held and self._held[node_id].is_unresponsive

    def deadline(self, node_id: str) -> float | None:
        """Return when a suspect is declared dead unless it answers, as things stand."""
        held = self._held.get(node_id)
        return None if held is None else held.ends_at

    def postpone(self, lag_s: float, *, now: float) -> None:
        """Give every suspect so much more time: this node slept."""
        self.isolation.note_stall(lag_s)
        for node_id, held in self._held.items():
            held.started_at += lag_s
            self._arm(node_id, held, now=now)

    def _start(self, node_id: str, reporter: str, *, now: float) -> None:
        config = self._core.config
        nodes = len(self._core.members.live()) + 1  # dead members confirm nothing
        scale = max(1.0, math.log10(nodes)) * config.probe_interval_s
        shortest = max(config.suspicion_floor_s, config.suspicion_multiplier * scale)
        longest = shortest * config.suspicion_max_multiplier
        expected = max(0, min(config.suspicion_multiplier - 2, nodes - 2))
        isolated_s = self.isolation.isolated_s(now)
        held = _Suspicion({reporter}, now, 0, now, expected, shortest, longest, isolated_s)
        self._held[node_id] = held
        self._core.counters.suspicions += 1
        self._arm(node_id, held, now=now)

    def _arm(self, node_id: str, suspicion: _Suspicion, *, now: float) -> None:
        self._core.timers.cancel(suspicion.timer)
        suspicion.ends_at = max(now, self._ends_at(suspicion, now=now))
        expire = partial(self._expire, node_id)
        suspicion.timer = self._core.timers.at(suspicion.ends_at, expire)

    def _ends_at(self, suspicion: _Suspicion, *, now: float) -> float:
        ends_at = suspicion.started_at + suspicion.duration_s()
        isolated_s = self.isolation.isolated_s(now) - suspicion.isolated_s
        if isolated_s > 0 and any(other not in self._held for other in self._core.members.live()):
            return ends_at + min(isolated_s, suspicion.longest_s)
        return ends_at  # also when nobody is left who could be heard

    def _expire(self, node_id: str, now: float) -> None:
        held = self._held[node_id]
        ends_at = self._ends_at(held, now=now)
        if ends_at > now:  # it may still be isolated, and the end recede
            held.ends_at = max(ends_at, now + self._core.config.probe_interval_s)
            held.timer = self._core.timers.at(held.ends_at, partial(self._expire, node_id))
            return
        del self._held[node_id]
        self._on_death(node_id, now)
