"""Keeps the callers of the image store from waiting for a file system that hangs.

On a disk of its own, each operation begins with a probe from a helper process, and the probes
continue while it runs. If one fails, the caller gets an error, and the operation is canceled. It
keeps its locks until its call returns (`threads`), and then cleans up.

Source: `docs/reference/volumes.md`.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path

from cluster.aio.monitored_disk import MonitoredDisk
from cluster.aio.storage import StorageGuard, StorageTimeoutError
from cluster.images.threads import in_thread


class StoreDisk(MonitoredDisk):
    """The file system of an image store."""

    def __init__(self, directory: Path, storage: StorageGuard | None) -> None:
        """Probe `directory` with `storage`. Without one, the file system is trusted."""
        super().__init__(directory, storage)
        self._operations: set[asyncio.Task[object]] = set()
        """They belong to no task group, because a group would wait for them."""

    async def perform[*Arguments, T](
        self, operation: Callable[[*Arguments], Coroutine[None, None, T]], *arguments: *Arguments
    ) -> T:
        """Return the result of an operation on the store.

        Raises:
            StorageTimeoutError: If the file system hangs, before or during the operation. A call
                that has begun may still take effect later.
        """
        if self._storage is None or not await self.check():
            return await operation(*arguments)
        running = asyncio.get_running_loop().create_task(operation(*arguments))
        self._operations.add(running)
        running.add_done_callback(self._forget)
        try:
            await self._join(self._storage, running)
        except BaseException:
            running.cancel()
            with suppress(StorageTimeoutError):
                await self._join(self._storage, running)
            raise
        return running.result()

    async def call[*Arguments, T](
        self, function: Callable[[*Arguments], T], *arguments: *Arguments
    ) -> T:
        """Like `perform`, for an operation that is one blocking call."""
        return await self.perform(lambda: in_thread(function, *arguments))

    async def _join[T](self, storage: StorageGuard, running: asyncio.Task[T]) -> None:
        async with storage.watching(self._directory):
            await asyncio.wait((running,))

    def _forget(self, operation: asyncio.Task[object]) -> None:
        self._operations.discard(operation)
        if not operation.cancelled():
            operation.exception()  # its caller may have left, with the hang as its error
