"""Lets the requests that wait for Raft finish before a planned restart of the member.

The restart would fail them, and a client cannot tell whether a failed write has been applied.
"""

import asyncio
from collections.abc import Generator
from contextlib import contextmanager

from cluster.aio.waiting import poll_until

FINISH_S = 10.0
"""Maximum wait for open requests. It covers an election, which another manager's restart causes."""
POLL_S = 0.05
TRANSFER_HOLD_S = 6 * 3600.0
"""Maximum time for which transfers delay a CA rotation, and the age at which one stops counting."""


class OpenRequests:
    """Counts one member's reads and writes of the cluster state, and its long transfers."""

    def __init__(self) -> None:
        self.is_finishing = False
        """Whether the member is about to restart, so that new API requests wait for the next."""
        self._count = 0
        self._transfers: list[float] = []
        """The start of each open transfer, in monotonic seconds."""

    @contextmanager
    def counted(self) -> Generator[None]:
        """Count a request as open for the duration of a block."""
        self._count += 1
        try:
            yield
        finally:
            self._count -= 1

    @contextmanager
    def transfer(self) -> Generator[None]:
        """Count a transfer as open for the duration of a block."""
        started_at = asyncio.get_running_loop().time()
        self._transfers.append(started_at)
        try:
            yield
        finally:
            self._transfers.remove(started_at)

    def has_transfers(self) -> bool:
        """Return whether a transfer is open that may still delay a CA rotation."""
        now = asyncio.get_running_loop().time()
        return any(now - it < TRANSFER_HOLD_S for it in self._transfers)

    async def finish(self) -> None:
        """Set `is_finishing`, and wait until no request is open, or for `FINISH_S`."""
        self.is_finishing = True
        await asyncio.sleep(POLL_S)  # a request that was just admitted has yet to reach Raft
        await poll_until(lambda: not self._count, FINISH_S, POLL_S)
