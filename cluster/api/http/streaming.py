"""Streams an answer piece by piece until it ends or the client has gone."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import TypeVar

from aiohttp import web

from cluster.aio.task_group import TaskGroup, causes
from cluster.model.errors import ClusterError, UnavailableError

logger = logging.getLogger(__name__)

DISCONNECT_CHECK_PERIOD_S = 1.0
"""How soon a client that went away is noticed while there is nothing to write to it."""
CHUNK_BYTES_MAX = 64 * 1024
LINE_BYTES_MAX = 1024 * 1024
_T = TypeVar("_T")
Write = Callable[[bytes], Awaitable[None]]


class _ClientDisconnectedError(ConnectionResetError):
    """Ends the writing."""


async def stream(
    request: web.Request,
    content_type: str,
    chunks: AsyncIterator[bytes],
    *,
    status: int = 200,
    headers: Mapping[str, str] | None = None,
) -> web.StreamResponse:
    """Write the pieces as they come and return the finished response."""

    async def run(write: Write) -> None:
        async for chunk in chunks:
            await write(chunk)

    fields = {"Content-Type": content_type, **(headers or {})}
    return await stream_written(request, fields, run, status=status)


async def stream_written(
    request: web.Request,
    headers: Mapping[str, str],
    run: Callable[[Write], Awaitable[None]],
    *,
    status: int = 200,
) -> web.StreamResponse:
    """Return the response that `run` has written; it is cancelled when the client goes."""
    response = web.StreamResponse(status=status, headers=headers)
    try:
        await response.prepare(request)
        async with TaskGroup() as group:
            watcher = group.create_task(_raise_on_disconnect(request))
            await run(response.write)
            watcher.cancel()
            await response.write_eof()
    except* ConnectionError:
        logger.debug("client went away path=%s", request.path)
    except* ClusterError as errors:
        # The status line is out: all that is left is to end the stream.
        logger.warning("stream ended path=%s error=%s", request.path, errors.exceptions[0])
    return response


async def read_chunks(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Yield what a reader gets, until its end."""
    while chunk := await reader.read(CHUNK_BYTES_MAX):
        yield chunk


async def abort_on_error(
    request: web.Request, chunks: AsyncIterator[bytes]
) -> AsyncIterator[bytes]:
    """Yield the pieces; if they fail, close the connection, so that half does not look whole."""
    try:
        async for chunk in chunks:
            yield chunk
    except ClusterError:
        if request.transport is not None:
            request.transport.close()
        raise


async def while_connected(request: web.Request, work: Awaitable[_T]) -> _T:
    """Return the result of `work`; raises ConnectionResetError if the client goes before."""
    try:
        async with TaskGroup() as group:
            watcher = group.create_task(_raise_on_disconnect(request))
            result = await work
            watcher.cancel()
    except ExceptionGroup as errors:
        raise causes(errors)[0] from None
    return result


async def lines(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the lines of a stream, without their ends.

    Raises:
        Unavailable: a line that does not end.
    """
    rest = bytearray()
    async for chunk in chunks:
        *ends, unfinished = chunk.split(b"\n")
        for end in ends:
            yield bytes(rest) + end
            rest.clear()
        rest += unfinished
        if len(rest) > LINE_BYTES_MAX:
            raise UnavailableError(f"a line of more than {LINE_BYTES_MAX} bytes")


async def _raise_on_disconnect(request: web.Request) -> None:
    while True:
        if request.transport is None or request.transport.is_closing():
            raise _ClientDisconnectedError
        await asyncio.sleep(DISCONNECT_CHECK_PERIOD_S)
