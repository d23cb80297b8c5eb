"""Probes the file system of one of the daemon's directories that an operator has put elsewhere.

Source: `docs/reference/volumes.md`.
"""

import asyncio
from pathlib import Path

from cluster.aio.storage import StorageGuard, StorageTimeoutError
from cluster.model.faults import FaultBoard, FaultKind, storage_fault

CHECK_INTERVAL_S = 10.0


class MonitoredDisk:
    """The file system of a directory, which may be another one than that of the data root."""

    def __init__(self, directory: Path, storage: StorageGuard | None) -> None:
        """Probe `directory` with `storage`. Without one, the file system is trusted."""
        self._directory = directory
        self._storage = storage
        self._is_separate = asyncio.Event()

    async def check(self) -> bool:
        """Probe the file system unless the daemon depends on it anyway, and return whether it did.

        Raises:
            StorageTimeoutError: If it hangs. This is raised at once if that is already known.
        """
        if self._storage is None:
            return False
        try:
            is_separate = await self._storage.check(self._directory)
        except StorageTimeoutError:
            self._is_separate.set()
            raise
        if is_separate:
            self._is_separate.set()
        return is_separate

    async def responds(self) -> bool:
        """Like `check`, but return whether the file system responds."""
        try:
            await self.check()
        except StorageTimeoutError:
            return False
        return True

    async def wait(self) -> None:
        """Return once the file system responds."""
        while not await self.responds():  # noqa: ASYNC110  (only a probe shows the recovery)
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def monitor(self, board: FaultBoard, user: str) -> None:
        """Report a hang until canceled.

        Unless the directory is a link, this is idle until a check has found a separate disk.

        Args:
            user: Stands in for the service ID in the `storage_fault`.
        """
        source = f"disk of {user}"
        while True:
            try:
                await self.check()
            except StorageTimeoutError as error:
                board.set(source, [storage_fault(FaultKind.STORAGE_HUNG, error.mount_point, user)])
            else:
                board.set(source, [])
            if not self._may_be_separate():
                await self._is_separate.wait()
            await asyncio.sleep(CHECK_INTERVAL_S)

    def _may_be_separate(self) -> bool:
        # A link's disk may be mounted later. Until then, a check finds only its bare mount point.
        return self._is_separate.is_set() or self._directory.is_symlink()
