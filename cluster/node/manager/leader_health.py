"""Transfers leadership when no majority of managers reports to this leader.

Raft connections are long-lived. A leader whose clock has jumped, or whose firewall blocks new
connections, keeps them but receives nothing else. Without liveness reports from the other managers
it would mark healthy nodes DOWN.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection

from cluster.consensus.members import is_majority
from cluster.model.errors import ClusterError

logger = logging.getLogger(__name__)

REPORT_TIMEOUT_S = 5.0
"""Maximum age of a liveness report. Reports are sent every second; a lost one takes 3 s to fail."""
REPORT_TIMEOUT_S_MAX = 320.0
CHECK_S = 1.0
MISSES_MAX = 2
"""Consecutive failed checks before a transfer. More than one, because reports may still be unread
just after this process was paused.
"""


class LeaderHealthCheck:
    """Transfers leadership when no majority of managers sends liveness reports to this leader.

    The timeout doubles with each transfer until a majority reports again. If two managers cannot
    reach each other, neither can determine which is at fault, and constant leader changes would
    prevent failed nodes from ever being detected.
    """

    def __init__(
        self,
        others: Callable[[], Collection[str]],
        reporting: Callable[[float], Collection[str]],
        hand_over: Callable[[], Awaitable[None]],
    ) -> None:
        """Initialize the check without starting it.

        Args:
            others: Returns the IDs of the other voters.
            reporting: Returns the IDs of the managers that reported within the given number of
                seconds.
            hand_over: Transfers leadership to another manager. May raise ClusterError.
        """
        self._others = others
        self._reporting = reporting
        self._hand_over = hand_over
        self._timeout_s = REPORT_TIMEOUT_S

    async def lead(self) -> None:
        """Run the check until canceled. Call this only while this manager is the leader."""
        await asyncio.sleep(self._timeout_s)
        misses = 0
        while True:
            others = {*self._others()}
            silent = others - {*self._reporting(self._timeout_s)}
            if is_majority_reporting(len(others), len(silent)):
                misses, self._timeout_s = 0, REPORT_TIMEOUT_S
            else:
                misses += 1
            if misses >= MISSES_MAX:
                misses = 0
                self._timeout_s = min(2.0 * self._timeout_s, REPORT_TIMEOUT_S_MAX)
                logger.warning(
                    "no liveness reports from a majority, transferring leadership: silent=%s",
                    ",".join(sorted(silent)),
                )
                try:
                    await self._hand_over()
                except ClusterError as error:
                    logger.warning("failed to transfer leadership: error=%s", error)
            await asyncio.sleep(CHECK_S)


def is_majority_reporting(others: int, silent: int) -> bool:
    """Return whether the leader and the managers that report to it form a majority.

    Args:
        others: Number of voters besides the leader.
        silent: Number of those voters without a recent report.
    """
    return is_majority(1 + others - silent, 1 + others)
