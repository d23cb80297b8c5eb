"""Relays the data of a volume move from its source to its target's staging area, and verifies it.

Each volume is one archive, which the target unpacks as it arrives. Both nodes keep hashes of the
files that they have read, so the last pass and the verification only read files that have changed
recently. The target's first reading is from its disk.

Invariant: if `Relay.finish` returns, each copy is on the target's disk, and equals its original.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager

from cluster.aio.task_group import ungrouped
from cluster.api.admin.snapshot_client import (
    CaptureError,
    SnapshotCopy,
    capture,
    digests,
    open_snapshots,
)
from cluster.api.admin.volume_snapshots import SnapshotRequest
from cluster.api.admin.volume_transfers import STAGING_PATH
from cluster.api.http.node_client import NodeApi
from cluster.model.errors import ConflictError
from cluster.model.volume import VolumeMove
from cluster.volumes.snapshot import Outcome

PROGRESS_PERIOD_S = 0.25

type Report = Callable[[str, int, int], Awaitable[None]]
"""Takes a status, and the bytes of it that are done and expected, which may both be 0."""


class _Upload:
    """The request in which the target receives one archive."""

    def __init__(self, target: NodeApi, path: str, group: asyncio.TaskGroup) -> None:
        self._chunks = asyncio.Queue[bytes](maxsize=1)
        self._response = group.create_task(self._run(target, path))

    async def send(self, chunk: bytes) -> None:
        """Append to the archive."""
        await self._chunks.put(chunk)

    async def end(self) -> None:
        """Wait until the target has unpacked and synced the archive."""
        await self._chunks.put(b"")
        await self._response

    async def _run(self, target: NodeApi, path: str) -> None:
        is_sent = False

        async def body() -> AsyncIterator[bytes]:
            nonlocal is_sent
            while chunk := await self._chunks.get():
                yield chunk
            is_sent = True

        async with target.request("PUT", path, body()):
            if not is_sent:  # `send` would wait forever
                raise ConflictError(f"node {target.name} has not read the whole volume")


class Relay:
    """The copies of one move. Its methods raise ClusterError."""

    def __init__(
        self,
        uploads: dict[SnapshotCopy, _Upload],
        open_staged: Callable[[], Awaitable[Sequence[SnapshotCopy]]],
    ) -> None:
        self._uploads = uploads
        self._copies = list(uploads)
        self._open_staged = open_staged
        self._staged: Sequence[SnapshotCopy] = ()
        self._status = f"Verifying {', '.join(it.source for it in uploads)}"

    async def catch_up(self, report: Report) -> None:
        """Copy the volumes while their tasks run, until few changes are left."""
        for copy in self._copies:
            await self._first_pass(copy, report)
        await report(self._status, 0, 0)
        self._staged = await self._open_staged()
        await digests(self._staged)
        await report("Copying the changes", 0, 0)
        while not all(it.is_caught_up for it in self._copies):
            await self._send_changes()
        await digests(self._staged)
        await self._send_changes()

    async def finish(self, report: Report) -> None:
        """Copy the last changes after the tasks have stopped, and compare both nodes' files."""
        await report("Copying the last changes", 0, 0)
        try:
            await capture(self._copies, is_frozen=True)
        except CaptureError as error:
            if error.outcome is not Outcome.TOO_LARGE:
                raise
            await self._send_changes()
            await capture(self._copies, is_frozen=True)
        for copy, upload in self._uploads.items():
            await _forward(copy.finish(), upload.send)
            await upload.end()
        with ungrouped():
            async with asyncio.TaskGroup() as group:
                originals = group.create_task(digests(self._copies))
                staged = group.create_task(digests(self._staged))
        for copy, expected, found in zip(
            self._copies, originals.result(), staged.result(), strict=True
        ):
            if found != expected:
                raise ConflictError(
                    f"the copy of {copy.source} differs from the original. Check that no other "
                    "process writes to it, and that the target's file system supports its metadata"
                )

    async def _first_pass(self, copy: SnapshotCopy, report: Report) -> None:
        status, size_bytes = f"Copying {copy.source}", max(1, copy.size_bytes)
        clock = asyncio.get_running_loop().time
        copied_bytes, due_at = 0, clock()

        async def send(chunk: bytes) -> None:
            nonlocal copied_bytes, due_at
            if clock() >= due_at:
                await report(status, min(copied_bytes, size_bytes), size_bytes)
                due_at = clock() + PROGRESS_PERIOD_S
            copied_bytes += len(chunk)
            await self._uploads[copy].send(chunk)

        await _forward(copy.next_pass(), send)
        await report(status, size_bytes, size_bytes)

    async def _send_changes(self) -> None:
        for copy, upload in self._uploads.items():
            await _forward(copy.next_pass(), upload.send)


async def _forward(chunks: AsyncGenerator[bytes], send: Callable[[bytes], Awaitable[None]]) -> None:
    async with aclosing(chunks):
        async for chunk in chunks:
            await send(chunk)


@asynccontextmanager
async def open_relay(source: NodeApi, target: NodeApi, move: VolumeMove) -> AsyncGenerator[Relay]:
    """Prepare both nodes. After the block, the target deletes the copies that are not installed."""
    wanted = [SnapshotRequest(name, move=move.id) for name in move.volumes]
    staging = f"{STAGING_PATH}/{move.id}"
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context

        async def open_staged() -> Sequence[SnapshotCopy]:
            staged = [SnapshotRequest(name, move=move.id, is_staged=True) for name in move.volumes]
            return await enter(open_snapshots(target, move.id, staged))

        copies = await enter(open_snapshots(source, move.id, wanted))
        await enter(target.request("POST", f"{staging}?size={sum(it.size_bytes for it in copies)}"))
        group = await enter(asyncio.TaskGroup())
        uploads = {
            copy: _Upload(target, f"{staging}/{copy.source}/archive?size={copy.size_bytes}", group)
            for copy in copies
        }
        yield Relay(uploads, open_staged)
