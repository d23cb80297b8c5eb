"""Time: timers, token buckets, and clocks that never go back (pure)."""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Callable

_NEVER = float("inf")
_SLACK = 64
"""Cancelled timers tolerated in the heap before it is rebuilt, above the live ones."""
_ACCOUNTS_MAX = 4096
"""Accounts that have a bucket of their own; the least recently used goes first."""
FUTURE_MS = 10_000
"""A clock further ahead than this is a lie, or one of two wall clocks is wrong."""


class Timers:
    """Callbacks by time; equal times fire in the order they were set.

    Ids are never reused, so cancelling an old timer cannot hit a newer one. (A prototype that
    reused a token across two suspicions of one member declared 20,789 healthy members dead.)

    Invariant: outside of `fire`, what is first in the heap was not cancelled.
    """

    __slots__ = ("_callbacks", "_heap", "_last_id", "due")

    def __init__(self) -> None:
        self.due = _NEVER
        """When the earliest timer is due, or infinity."""
        self._heap: list[tuple[float, int]] = []
        self._callbacks: dict[int, Callable[[float], None]] = {}
        self._last_id = 0

    def at(self, when: float, callback: Callable[[float], None]) -> int:
        """Call `callback(now)` once at `when`; return an id for `cancel`."""
        timer = self._last_id = self._last_id + 1
        self._callbacks[timer] = callback
        heapq.heappush(self._heap, (when, timer))
        if when < self.due:  # noqa: PLR1730 - for every packet: min() takes twice as long
            self.due = when
        return timer

    def cancel(self, timer: int) -> None:
        """Forget a timer; one that has fired or was cancelled is no error."""
        heap, callbacks = self._heap, self._callbacks
        if callbacks.pop(timer, None) is None:
            return
        if heap[0][1] == timer:
            heapq.heappop(heap)
            self._settle()
        elif len(heap) > 2 * len(callbacks) + _SLACK:
            heap[:] = [entry for entry in heap if entry[1] in callbacks]
            heapq.heapify(heap)

    def fire(self, now: float) -> None:
        """Call what is due at `now`, including what these calls make due."""
        heap, callbacks = self._heap, self._callbacks
        while heap and heap[0][0] <= now:
            callback = callbacks.pop(heapq.heappop(heap)[1], None)
            if callback is not None:
                callback(now)
        self._settle()

    def _settle(self) -> None:
        heap, callbacks = self._heap, self._callbacks
        while heap and heap[0][1] not in callbacks:
            heapq.heappop(heap)
        self.due = heap[0][0] if heap else _NEVER


class TokenBucket:
    """Fills with `rate` tokens a second, up to `burst`; full at first."""

    __slots__ = ("_at", "_burst", "_rate", "_tokens")

    def __init__(self, *, rate: float, burst: float) -> None:
        self._rate, self._burst, self._tokens = rate, burst, burst
        self._at = 0.0

    def left(self, *, now: float) -> float:
        """Return how many tokens are there."""
        self._tokens = min(self._burst, self._tokens + max(0.0, now - self._at) * self._rate)
        self._at = now
        return self._tokens

    def take(self, count: float, *, now: float) -> bool:
        """Take `count` tokens if they are there; tell whether they were."""
        if count > self.left(now=now):
            return False
        self._tokens -= count
        return True


class TokenBuckets:
    """A bucket for each account, so that nobody uses up what others need."""

    def __init__(self, *, rate: float, burst: float) -> None:
        self._rate, self._burst = rate, burst
        self._accounts: OrderedDict[str, TokenBucket] = OrderedDict()

    def take(self, account: str, count: float = 1.0, *, now: float) -> bool:
        """Take `count` tokens of an account's if they are there; tell whether they were."""
        bucket = self._accounts.get(account)
        if bucket is None:
            bucket = self._accounts[account] = TokenBucket(rate=self._rate, burst=self._burst)
            if len(self._accounts) > _ACCOUNTS_MAX:
                self._accounts.popitem(last=False)
        self._accounts.move_to_end(account)
        return bucket.take(count, now=now)


class HybridClock:
    """Unix milliseconds that never go back (Kulkarni et al., "Logical Physical Clocks", 2014).

    They date records, and order the heads that one owner signs at one version; nothing is owned or
    deleted by them.
    """

    def __init__(self, wall_offset_s: float) -> None:
        self.wall_offset_s = wall_offset_s
        """Unix time minus the machine's clock; the shell says now and then what it is."""
        self._last = 0

    def unix_s(self, now: float) -> float:
        """Return unix time at `now` on the machine's clock."""
        return now + self.wall_offset_s

    def next(self, now: float) -> int:
        """Return a value above every earlier one."""
        self._last = max(int(self.unix_s(now) * 1000), self._last + 1)
        return self._last

    def is_ahead(self, hlc: int, *, now: float) -> bool:
        """Tell whether another's value is of the future by this node's clock."""
        return hlc > self.unix_s(now) * 1000 + FUTURE_MS
