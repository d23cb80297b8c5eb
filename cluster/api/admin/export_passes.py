"""Orders the passes and the pause of an export, so that its copies on all nodes show one moment.

    first passes ─► catch up ─► freeze all nodes ─► on each node: capture, thaw ─► send the rest
                       ▲                                     │
                       └──── too many changes, or busy ──────┘

This module does no I/O of its own, so tests can fail each step of a `Site`.

Invariants:
- No node captures until all have frozen their writers, and each one confirms that its writers were
  frozen until after its capture. All copies thus show the moment of the last freeze.
- Nothing is sent during the pause, so a slow client cannot extend it.
- A pause is repeated only until the failed ones add up to the limit, so a node that keeps asking
  for another cannot hold the tasks of other nodes frozen for more than twice that time.
- No copy gets its checksum unless the pause has succeeded on all nodes.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from random import Random
from typing import Protocol

from cluster.aio.task_group import ungrouped
from cluster.aio.waiting import wait_for_event
from cluster.api.admin.snapshot_client import CaptureError
from cluster.api.admin.task_pauses import PausedElsewhereError
from cluster.formats.volumes.pause import PAUSE_S
from cluster.model.errors import ClusterError
from cluster.volumes.snapshot import Outcome

CAPTURES_MAX = 3
"""The pauses after which an export gives up on writers that change too much between two passes."""
BUSY_ATTEMPTS_MAX = 10
BUSY_DELAY_S = 2.0
"""The longest delay before the next attempt if another export has paused a task."""
CALLERS_TIMEOUT_S = 2.0
"""The time after which the pause begins without the nodes that have no data."""

type Send = Callable[[int, bytes], Awaitable[None]]
"""Sends the next bytes of the copy with a number. No bytes mark the end of a pass."""


class Copy(Protocol):
    """The archive of one volume. See `SnapshotCopy`."""

    @property
    def is_caught_up(self) -> bool:
        """Whether no further pass is needed before the pause."""
        ...

    def next_pass(self) -> AsyncGenerator[bytes]:
        """Yield all files or, after that, their latest changes."""
        ...

    def finish(self) -> AsyncGenerator[bytes]:
        """Yield the captured changes and the checksum."""
        ...


class Site(Protocol):
    """One node's part in an export. Its methods raise ClusterError."""

    def paused(self) -> AbstractAsyncContextManager[int]:
        """Freeze the writers during the block, and yield their number. See `hold_pause`."""
        ...

    async def capture(self, *, is_frozen: bool) -> None:
        """Read the last changes of all of its copies into memory."""
        ...


@dataclass(frozen=True, slots=True)
class Pause:
    """The pause that has succeeded."""

    tasks: int
    duration_s: float


@dataclass(frozen=True, slots=True)
class Export:
    """One export: call `send_pass`, `capture_moment` and `send_rest`.

    A live export omits the second.
    """

    copies: Sequence[Copy]
    sites: Sequence[Site]
    """The nodes of the copies."""
    callers: Sequence[Site]
    """Nodes without data, which only excuse the checks of their tasks. They may fail."""
    send: Send
    rng: Random
    limit_s: float = PAUSE_S

    async def send_pass(self) -> None:
        """Send one pass of each copy. They go one by one, so that their bytes are reproducible."""
        for number, copy in enumerate(self.copies):
            await self._send_all(number, copy.next_pass())

    async def capture_moment(self) -> Pause:
        """Catch up with the writers, and capture the last changes while they are frozen.

        Raises:
            ClusterError: If a node fails, or a task or another process could write meanwhile.
        """
        clock = asyncio.get_running_loop().time
        captures = busy_attempts = 0
        left_s = self.limit_s
        while True:
            await self.send_pass()
            if not all(it.is_caught_up for it in self.copies):
                continue
            began_at = clock()
            try:
                with ungrouped():
                    return await self._pause()
            except CaptureError as error:
                captures += 1
                left_s -= clock() - began_at
                if error.outcome is not Outcome.TOO_LARGE or captures == CAPTURES_MAX or left_s < 0:
                    raise
            except PausedElsewhereError:
                busy_attempts += 1
                left_s -= clock() - began_at
                if busy_attempts == BUSY_ATTEMPTS_MAX or left_s < 0:
                    raise
                await asyncio.sleep(self.rng.uniform(0, BUSY_DELAY_S))

    async def send_rest(self) -> None:
        """Complete the archive of each copy."""
        for number, copy in enumerate(self.copies):
            await self._send_all(number, copy.finish())

    async def _send_all(self, number: int, chunks: AsyncGenerator[bytes]) -> None:
        async with aclosing(chunks):
            async for chunk in chunks:
                await self.send(number, chunk)
        await self.send(number, b"")

    async def _pause(self) -> Pause:
        clock = asyncio.get_running_loop().time
        counts: list[int] = []
        failures: list[CaptureError] = []
        all_frozen = asyncio.Event()

        async def capture(site: Site) -> None:
            async with site.paused() as count:
                counts.append(count)
                if len(counts) == len(self.sites):
                    all_frozen.set()
                await all_frozen.wait()
                try:
                    await site.capture(is_frozen=any(counts))
                except CaptureError as error:  # a canceled capture would end another node's copies
                    failures.append(error)

        async with _excusing(self.callers):
            began_at = clock()
            async with asyncio.TaskGroup() as captures:
                for site in self.sites:
                    captures.create_task(capture(site))
            duration_s = clock() - began_at
        if failures:
            raise min(failures, key=lambda it: it.outcome is Outcome.TOO_LARGE)
        return Pause(sum(counts), duration_s)


@asynccontextmanager
async def _excusing(callers: Sequence[Site]) -> AsyncGenerator[None]:
    """Excuse the checks on some nodes during the block, as far as those nodes respond."""
    waiting, all_excused = set(range(len(callers))), asyncio.Event()

    def settle(number: int) -> None:
        waiting.discard(number)
        if not waiting:
            all_excused.set()

    async def excuse(number: int) -> None:
        with suppress(ClusterError):
            async with callers[number].paused():
                settle(number)
                await asyncio.Future[None]()
        settle(number)

    async with asyncio.TaskGroup() as group:
        held = [group.create_task(excuse(it)) for it in range(len(callers))]
        if held:
            await wait_for_event(all_excused, CALLERS_TIMEOUT_S)
        yield
        for task in held:
            task.cancel()
