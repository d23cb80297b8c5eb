"""Helpers for streaming responses and for detecting client disconnects."""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

from aiohttp import web

from cluster.aio.task_group import ungrouped
from cluster.linux.pipes import CHUNK_BYTES_MAX
from cluster.model.errors import ClusterError, UnavailableError

logger = logging.getLogger(__name__)

DISCONNECT_CHECK_PERIOD_S = 1.0
"""The interval between checks for a disconnected client while there is nothing to write."""
LINE_BYTES_MAX = 1024 * 1024
type Write = Callable[[bytes], Awaitable[None]]


class _ClientDisconnectedError(ConnectionResetError):
    """Cancels the response when the client has disconnected."""


async def stream(
    request: web.Request,
    content_type: str,
    chunks: AsyncIterator[bytes],
    *,
    status: int = 200,
    headers: Mapping[str, str] | None = None,
) -> web.StreamResponse:
    """Stream a response body until it ends or the client disconnects.

    Args:
        request: The request to respond to.
        content_type: The response's content type.
        chunks: The body. Each chunk is written as soon as it is available.
        status: The HTTP status code.
        headers: Additional response headers.

    Returns:
        The completed response.
    """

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
    """Stream a response whose body is written by a callback.

    Args:
        request: The request to respond to.
        headers: The response headers.
        run: Called with a write function, and canceled if the client disconnects. If it raises
            `ClusterError`, the error is logged and the connection is cut.
        status: The HTTP status code.

    Returns:
        The completed response.
    """
    response = web.StreamResponse(status=status, headers=headers)
    try:
        await response.prepare(request)
        _widen_socket(request)
        async with asyncio.TaskGroup() as group:
            watcher = group.create_task(_raise_on_disconnect(request))
            await run(response.write)
            watcher.cancel()
            await response.write_eof()
    except* ConnectionError:
        logger.debug("client disconnected: path=%s", request.path)
    except* ClusterError as errors:
        # The status line has been sent, so only a cut shows that the body is incomplete.
        if request.transport is not None:
            request.transport.close()
        logger.warning(
            "response stream failed: path=%s error=%s", request.path, errors.exceptions[0]
        )
    return response


async def read_chunks(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Yield chunks of at most `CHUNK_BYTES_MAX` from a reader until EOF."""
    while chunk := await reader.read(CHUNK_BYTES_MAX):
        yield chunk


async def while_connected[T](request: web.Request, work: Awaitable[T]) -> T:
    """Await `work` and return its result, canceling it if the client disconnects.

    Raises:
        ConnectionResetError: If the client disconnects first.
    """
    with ungrouped():
        async with asyncio.TaskGroup() as group:
            watcher = group.create_task(_raise_on_disconnect(request))
            result = await work
            watcher.cancel()
    return result


async def lines(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Split a stream of chunks into lines, without their newline characters.

    Raises:
        UnavailableError: If an unterminated line exceeds `LINE_BYTES_MAX`.
    """
    async for block in line_blocks(chunks):
        for line in block.split(b"\n"):
            yield line


async def line_blocks(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield all lines that each chunk completes, without the last newline. Fails like `lines`."""
    rest = bytearray()
    async for chunk in chunks:
        complete, newline, unfinished = chunk.rpartition(b"\n")
        if newline:
            yield bytes(rest) + complete
            rest.clear()
        rest += unfinished
        if len(rest) > LINE_BYTES_MAX:
            raise UnavailableError(
                f"invalid response from another node: a line is longer than {LINE_BYTES_MAX} bytes"
            )


def _widen_socket(request: web.Request) -> None:
    """Let a Unix socket take a whole chunk in one write. TCP adapts its buffer by itself."""
    connection = request.get_extra_info("socket")
    if connection is not None and connection.family == socket.AF_UNIX:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, CHUNK_BYTES_MAX)


async def _raise_on_disconnect(request: web.Request) -> None:
    while True:
        if request.transport is None or request.transport.is_closing():
            raise _ClientDisconnectedError
        await asyncio.sleep(DISCONNECT_CHECK_PERIOD_S)
