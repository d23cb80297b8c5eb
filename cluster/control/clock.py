"""The time of one look, which notes when time alone may change what is decided (pure)."""

from __future__ import annotations

SKEW_S_MAX = 5.0
"""A manager's timestamp that is further in the future comes from a wrong clock, its or ours."""


def wait_start(timestamp: float, now: float) -> float:
    """Return from when to count a wait that began at a manager's `timestamp` (unix seconds).

    How long ago a timestamp in the future was made is unknown. The wait is over then: otherwise it
    would last for as long as a clock was wrong by, which may be years.
    """
    return timestamp if timestamp <= now + SKEW_S_MAX else 0.0


class DeadlineClock:
    """Answers questions about deadlines, and remembers the next of them."""

    def __init__(self, now: float) -> None:
        self.now = now
        self.next_at: float | None = None
        """The earliest moment asked about that is still to come; None: there was none."""

    def is_past(self, moment: float) -> bool:
        """Return whether `moment` (unix seconds) has come."""
        if moment <= self.now:
            return True
        self.next_at = moment if self.next_at is None else min(self.next_at, moment)
        return False
