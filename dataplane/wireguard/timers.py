"""When a peer must be greeted again, or told that its packets arrive (pure).

Methods are named for what has happened; `expired` returns which timers have run out, once each.

Source: the WireGuard whitepaper, 6; names and jitter are those of Linux
(drivers/net/wireguard/timers.c).
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum, auto
from math import inf

from dataplane.wireguard.session import REJECT_AFTER_S

REKEY_TIMEOUT_S = 5.0
"""Between two initiations to a peer, at least."""
KEEPALIVE_TIMEOUT_S = 10.0
HANDSHAKE_ATTEMPT_S = 90.0
ATTEMPTS_MAX = int(HANDSHAKE_ATTEMPT_S / REKEY_TIMEOUT_S)
JITTER_S_MAX = 1 / 3
"""Two sides that began at the same moment must not do so again."""


class Timer(IntEnum):
    """What may run out."""

    RETRY = auto()
    """An initiation was not answered."""
    NEW_HANDSHAKE = auto()
    """Packets were sent, and nothing has come back: the peer may have lost the session."""
    KEEPALIVE = auto()
    """Packets were received, and nothing was sent back."""
    PERSISTENT_KEEPALIVE = auto()
    ERASE_KEYS = auto()


class Timers:
    """The timers of one peer."""

    __slots__ = ("_deadlines", "_jitter_s", "_received_since", "attempts", "keepalive_s", "next_at")

    def __init__(self, jitter_s: Callable[[], float]) -> None:
        """Start none.

        Args:
            jitter_s: returns a random delay, up to `JITTER_S_MAX`.
        """
        self._jitter_s = jitter_s
        self._deadlines: dict[Timer, float] = {}
        self._received_since = False
        """Whether data came after that for which KEEPALIVE runs."""
        self.keepalive_s = 0
        self.attempts = 0
        """Initiations in a row without an answer."""
        self.next_at = inf
        """No timer runs out before."""

    def data_sent(self, now: float) -> None:
        """Note that packets, not only a keepalive, went to the peer."""
        if Timer.NEW_HANDSHAKE not in self._deadlines:
            delay_s = KEEPALIVE_TIMEOUT_S + REKEY_TIMEOUT_S + self._jitter_s()
            self._set(Timer.NEW_HANDSHAKE, now + delay_s)

    def data_received(self, now: float) -> None:
        """Note that packets, not only a keepalive, came from the peer."""
        if Timer.KEEPALIVE in self._deadlines:
            self._received_since = True
        else:
            self._set(Timer.KEEPALIVE, now + KEEPALIVE_TIMEOUT_S)

    def sent(self, now: float) -> None:
        """Note that anything went to the peer."""
        self._deadlines.pop(Timer.KEEPALIVE, None)
        self._traversed(now)

    def received(self, now: float) -> None:
        """Note that anything valid came from the peer."""
        self._deadlines.pop(Timer.NEW_HANDSHAKE, None)
        self._traversed(now)

    def initiation_sent(self, now: float) -> None:
        """Note that this side has begun a handshake."""
        self._set(Timer.RETRY, now + REKEY_TIMEOUT_S + self._jitter_s())

    def handshake_ended(self) -> None:
        """Note that the handshake of this side has led to a session, or is given up."""
        self._deadlines.pop(Timer.RETRY, None)
        self.attempts = 0

    def session_derived(self, now: float) -> None:
        """Note that there are new keys."""
        self._set(Timer.ERASE_KEYS, now + 3 * REJECT_AFTER_S)

    def expired(self, now: float) -> list[Timer]:
        """Return which timers have run out, and stop them."""
        expired = [timer for timer, at in self._deadlines.items() if at <= now]
        for timer in expired:
            del self._deadlines[timer]
        if Timer.KEEPALIVE in expired and self._received_since:
            self._received_since = False
            self._set(Timer.KEEPALIVE, now + KEEPALIVE_TIMEOUT_S)
        self.next_at = min(self._deadlines.values(), default=inf)
        return expired

    def _traversed(self, now: float) -> None:
        if self.keepalive_s:
            self._set(Timer.PERSISTENT_KEEPALIVE, now + self.keepalive_s)

    def _set(self, timer: Timer, at: float) -> None:
        self._deadlines[timer] = at
        self.next_at = min(self.next_at, at)
