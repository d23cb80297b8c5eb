"""Tells whether the image store's file system responds, before an operation accesses it.

The store reads small files on the event loop, and does the rest in the shared thread pool. On a
disk of its own, each operation therefore begins with a probe from a helper process. An operation
that is already in progress when the disk hangs is not protected.

Source: `docs/decisions/0102-paths-and-image-eviction.md`.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from cluster.aio.storage import StorageGuard, StorageTimeoutError
from cluster.model.faults import Fault, FaultBoard, FaultKind

CHECK_INTERVAL_S = 10.0


class StoreDisk:
    """The file system of an image store.

    Attributes:
        is_hung: Whether the latest probe has failed. For code that cannot await another one.
    """

    def __init__(self, directory: Path, storage: StorageGuard | None) -> None:
        """Probe `directory` with `storage`. Without one, the file system is trusted."""
        self.is_hung = False
        self._directory = directory
        self._storage = storage
        self._is_separate = asyncio.Event()

    async def check(self) -> None:
        """Probe the file system, unless the daemon depends on it anyway.

        Raises:
            StorageTimeoutError: If it hangs. This is raised at once if that is already known.
        """
        if self._storage is None:
            return
        try:
            is_separate = await self._storage.check(self._directory)
        except StorageTimeoutError:
            self.is_hung = True
            self._is_separate.set()
            raise
        self.is_hung = False
        if is_separate:
            self._is_separate.set()

    async def responds(self) -> bool:
        """Like `check`, but return the result."""
        try:
            await self.check()
        except StorageTimeoutError:
            return False
        return True

    async def wait(self) -> None:
        """Return once the file system responds."""
        while not await self.responds():  # noqa: ASYNC110  (only a probe shows the recovery)
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def monitor(self, board: FaultBoard) -> None:
        """Report a hang until canceled. This is idle until a check has found a separate disk."""
        while True:
            try:
                await self.check()
            except StorageTimeoutError as error:
                board.set("image store", [Fault(FaultKind.STORAGE_HUNG, error.mount_point)])
            else:
                board.set("image store", [])
            await self._is_separate.wait()
            await asyncio.sleep(CHECK_INTERVAL_S)
