"""Splits the stack archive in a request, and sends each of its streams to a node."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import suppress
from datetime import UTC, datetime

from aiohttp import web

from cluster.aio.task_group import ungrouped
from cluster.formats.volumes.stack_archive import (
    ExportFailedError,
    Frame,
    StackDecoder,
    StackManifest,
    Stream,
)
from cluster.model.errors import ConflictError
from cluster.model.syntax.text import loggable

UPLOAD_IDLE_S = 300.0
"""The time without data after which a client is assumed to be gone."""
BATCH_BYTES = 1024 * 1024
"""The amount of data that is worth decoding in a thread."""

type Sink = Callable[[AsyncIterator[bytes]], Coroutine[None, None, None]]
"""Consumes one stream, and returns once it is verified and stored."""


def kept_suffix(restore_id: str, now: float) -> str:
    """Return the end of the names under which a restore keeps the data that it replaces."""
    return f"before-{datetime.fromtimestamp(now, UTC):%Y%m%d}-{restore_id:.6}"


async def read_upload(request: web.Request) -> bytes:
    """Return the next bytes of a request's body, or raise ConflictError if the client stalls."""
    try:
        async with asyncio.timeout(UPLOAD_IDLE_S):
            return await request.content.readany()
    except TimeoutError as error:
        raise ConflictError(f"the client sent no data for {UPLOAD_IDLE_S:g} s") from error


class StackUpload:
    """An untrusted archive. The methods raise ConflictError if it is invalid."""

    def __init__(self, request: web.Request) -> None:
        self._request = request
        self._decoder = StackDecoder()
        self._frames: list[Frame] = []

    async def manifest(self) -> StackManifest:
        """Read the manifest, which is not verified until `distribute` has returned."""
        while self._decoder.manifest is None:
            await self._decode(1)
        return self._decoder.manifest

    async def distribute(self, sinks: Mapping[Stream, Sink]) -> None:
        """Feed each sink its stream, and return once all of them and the archive are verified.

        A stream without a sink is skipped. At most two frames of each are held in memory.
        """
        queues: dict[Stream, asyncio.Queue[bytes]] = {}
        with ungrouped():
            async with asyncio.TaskGroup() as group:
                while self._frames or await self._decode(BATCH_BYTES):
                    frames, self._frames = self._frames, []
                    for stream, data in (it for it in frames if it.stream in sinks):
                        if stream not in queues:
                            queues[stream] = asyncio.Queue(1)
                            group.create_task(_drain(queues[stream], sinks[stream]))
                        with suppress(asyncio.QueueShutDown):  # its sink needs no more
                            await queues[stream].put(data)

    async def _decode(self, size_bytes: int) -> bool:
        """Decode about `size_bytes` more. At the end, verify the archive and return False."""
        batch = bytearray()
        while len(batch) < size_bytes and (chunk := await read_upload(self._request)):
            batch += chunk
        try:
            if batch:
                self._frames += await asyncio.to_thread(self._decoder.feed_untrusted, bytes(batch))
            else:
                self._decoder.finish()
        except ExportFailedError as error:
            raise ConflictError(f"its export has failed: {loggable(str(error))}") from error
        except ValueError as error:
            raise ConflictError(loggable(str(error))) from error
        return bool(batch)


async def _drain(queue: asyncio.Queue[bytes], sink: Sink) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        while data := await queue.get():
            yield data

    try:
        await sink(chunks())
    finally:
        queue.shutdown(immediate=True)
