"""Watches skopeo while it writes to the store: progress, stalls and free disk space."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from pathlib import Path

from cluster.aio.task_group import TaskGroup, causes
from cluster.images.image import ImageError, OnProgress, Progress
from cluster.linux.free_space import check_space

STALLED_S = 120.0
"""Time without any received data after which a pull fails."""
PROGRESS_S = 0.5
"""Minimum interval between download progress events."""
WATCH_S = 0.05
"""Interval between free-space checks during a pull. skopeo can write gigabytes per second."""


async def supervise(
    directory: Path,
    copy: Coroutine[None, None, None],
    written: Callable[[], int],
    on_progress: OnProgress,
) -> None:
    """Run a copy by skopeo, and abort it if it stalls or the disk runs low.

    Args:
        directory: The directory whose disk is watched.
        written: Returns the number of bytes copied so far. It is called in a thread.
        on_progress: Called with that number as it grows.

    Raises:
        ImageError: If the copy fails or stalls.
        OSError: If the disk is nearly full.
    """

    def measure() -> int:
        check_space(directory)
        return written()

    failures: list[BaseException] = []
    try:
        async with TaskGroup() as group:
            await _watch(group.create_task(copy), measure, on_progress)
    except* (ImageError, OSError) as failed:
        failures += causes(failed)
    if failures:
        raise failures[0]


async def _watch(
    copying: asyncio.Task[None], received: Callable[[], int], on_progress: OnProgress
) -> None:
    """Report download progress until the copy finishes, and raise ImageError if it stalls."""
    clock = asyncio.get_running_loop().time
    last, last_at = 0, clock()
    while not copying.done():
        await asyncio.wait((copying,), timeout=WATCH_S)
        now = await asyncio.to_thread(received)
        if now != last and (copying.done() or clock() >= last_at + PROGRESS_S):
            last, last_at = now, clock()
            on_progress(Progress("Downloading", received_bytes=now))
        elif clock() > last_at + STALLED_S:
            raise ImageError(
                f"pull stalled: no data received from the registry for {STALLED_S:.0f} s"
            )


def received_bytes(layout: Path, blobs: Path, downloading: list[str]) -> int:
    """Return the number of bytes downloaded so far, including partial blobs."""
    paths = [*layout.glob("*-put-blob*"), *(blobs / it.replace(":", "/") for it in downloading)]
    size = 0
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            size += path.stat().st_size
    return size
