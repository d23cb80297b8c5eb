"""Connections that stop being HTTP: a client's keyboard and screen for a program in a container.

Docker's clients ask for `Upgrade: tcp`; after the answer 101 all that they send is the program's
input, and they shut their half down at its end. What the program writes comes in frames (stream,
three zeros, length, data), or as it is where the program has a terminal.

Without that header a client gets the output alone, as the body of an ordinary answer.
"""

from __future__ import annotations

import asyncio
import fcntl
import select
import socket
import termios
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, cast

from aiohttp import web

from cluster.aio.task_group import TaskGroup
from cluster.api.http.streaming import read_chunks, stream
from cluster.api.swarm.logs import content_type
from cluster.model.logs import LogStream
from cluster.runtime.base import Streams

if TYPE_CHECKING:
    from aiohttp.http_websocket import WebSocketReader

READ_BYTES_MAX = 64 * 1024
"""Input that is taken from a client before the program has read it."""
DISCONNECT_CHECK_PERIOD_S = 1.0
"""How soon a client that went away is noticed while its program is silent."""
LAST_OUTPUT_S = 1.0
"""For output that is still on its way when a program has ended."""
LAST_OUTPUT_BYTES_MAX = 4 * 1024 * 1024
"""More than its pipes hold: the rest comes from what it has left behind."""
HEAD_PAUSE_S = 0.02
"""Between the answer's head and what follows: docker-py loses what it reads together with the head.
Docker starts the program in that time."""
HEAD_PAUSES_MAX = 100
"""How often that pause is repeated for a client that has not read the headers yet."""
_STREAM_TYPES = {LogStream.STDOUT: 1, LogStream.STDERR: 2}


class _SessionClosedError(Exception):
    """Ends the conversation."""


class _UpgradedProtocol(asyncio.StreamReaderProtocol):
    """A connection after its upgrade; who served it before still hears of its end."""

    def __init__(self, reader: asyncio.StreamReader, before: asyncio.BaseProtocol) -> None:
        super().__init__(reader)
        self._before = before

    def connection_lost(self, exc: Exception | None) -> None:
        """See `asyncio.Protocol`."""
        super().connection_lost(exc)
        self._before.connection_lost(exc)


class _BufferedInputParser:
    """Takes what the HTTP server has read of a connection already."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader = reader

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        """Keep it."""
        self._reader.feed_data(data)
        return False, b""

    def feed_eof(self) -> None:
        """Do nothing: who took the connection over has heard of its end."""


class _OutputGracePeriod:
    """Gives the output of an ended program `LAST_OUTPUT_S`, and more while its client is slow."""

    def __init__(self) -> None:
        self._written_bytes = 0
        self._was_slow = False
        self._writing = asyncio.Lock()

    async def write(self, writer: asyncio.StreamWriter, chunk: bytes) -> None:
        async with self._writing:
            writer.write(chunk)
            self._written_bytes += len(chunk)
            is_slow = writer.transport.get_write_buffer_size() > 0
            await writer.drain()
            self._was_slow |= is_slow

    async def wait_until_expired(self) -> None:
        self._written_bytes, self._was_slow = 0, True
        while self._was_slow and self._written_bytes < LAST_OUTPUT_BYTES_MAX:
            self._was_slow = False
            await asyncio.sleep(LAST_OUTPUT_S)
            async with self._writing:
                pass


def output_frame(source: LogStream, data: bytes) -> bytes:
    """Return a piece of output as clients tell streams apart."""
    return bytes((_STREAM_TYPES[source], 0, 0, 0)) + len(data).to_bytes(4) + data


async def attach_streams(
    request: web.Request,
    program: Streams,
    *,
    is_raw: bool,
    wait_for_exit: Callable[[], Awaitable[None]],
) -> web.StreamResponse:
    """Connect a client with a program until the program has ended, or the client goes.

    ended: returns once the program has ended and clients may ask how. What the program has left
    behind may hold its output for ever: the client does not wait for that.
    """

    async def output() -> AsyncIterator[bytes]:
        async with aclosing(program.output()) as chunks:
            async for source, data in chunks:
                yield data if is_raw else output_frame(source, data)

    async def output_to_end() -> AsyncIterator[bytes]:
        async for chunk in output():
            yield chunk
        await wait_for_exit()

    kind = content_type(request, is_raw=is_raw)
    if not is_upgrade(request):
        await program.close_input()
        return await stream(request, kind, output_to_end())
    return await _relay(request, kind, output(), partial(_pass_input, program), wait_for_exit)


async def pass_through(
    request: web.Request, kind: str, output: AsyncIterator[bytes], peer: asyncio.StreamWriter
) -> web.StreamResponse:
    """Connect a client with another connection, until the `output` of that ends or the client goes.

    kind: the answer's content type.
    """

    async def pass_input(reader: asyncio.StreamReader) -> None:
        with suppress(OSError):  # the peer reads no more; its output still counts
            async for data in read_chunks(reader):
                peer.write(data)
                await peer.drain()
            peer.write_eof()

    return await _relay(request, kind, output, pass_input)


async def send_error_output(request: web.Request, text: str, *, is_raw: bool) -> web.StreamResponse:
    """Answer a client that wants to converse with one message, on stderr."""
    kind = content_type(request, is_raw=is_raw)
    data = text.encode() if is_raw else output_frame(LogStream.STDERR, text.encode())
    if not is_upgrade(request):
        return web.Response(body=data, content_type=kind)
    async with _upgraded(request, kind) as (response, _, writer):
        writer.write(data)
    return response


def is_upgrade(request: web.Request) -> bool:
    """Return whether the client wants to go on without HTTP."""
    return request.headers.get("Upgrade", "").lower() == "tcp" and request.transport is not None


async def _relay(
    request: web.Request,
    kind: str,
    output: AsyncIterator[bytes],
    pass_input: Callable[[asyncio.StreamReader], Coroutine[None, None, None]],
    wait_for_exit: Callable[[], Awaitable[None]] | None = None,
) -> web.StreamResponse:
    """Upgrade the connection, and relay data until the output ends or the client disconnects.

    With `wait_for_exit`, the connection stays open until the process has exited, and is closed
    after a grace period even if the output has not ended.
    """
    has_exited, grace_period = asyncio.Event(), _OutputGracePeriod()

    async def watch_exit() -> None:
        if wait_for_exit is None:
            has_exited.set()
            return
        await wait_for_exit()
        has_exited.set()
        await grace_period.wait_until_expired()
        raise _SessionClosedError

    async with _upgraded(request, kind) as (response, reader, writer):
        try:
            async with TaskGroup() as group:
                watching = [
                    group.create_task(_raise_on_disconnect(writer)),
                    group.create_task(pass_input(reader)),
                    group.create_task(watch_exit()),
                ]
                async for chunk in output:
                    await grace_period.write(writer, chunk)
                await has_exited.wait()
                for task in watching:
                    task.cancel()
        except* (_SessionClosedError, ConnectionError):
            pass
    return response


@asynccontextmanager
async def _upgraded(
    request: web.Request, kind: str
) -> AsyncGenerator[tuple[web.StreamResponse, asyncio.StreamReader, asyncio.StreamWriter]]:
    """Lend what the client sends and takes after the HTTP server's last word; then hang up."""
    headers = {"Content-Type": kind, "Connection": "Upgrade", "Upgrade": "tcp"}
    response = web.StreamResponse(status=101, reason="UPGRADED", headers=headers)
    response.force_close()
    await response.prepare(request)
    transport = request.transport
    if transport is None:
        raise ConnectionResetError
    reader = asyncio.StreamReader(READ_BYTES_MAX)
    request.protocol.set_parser(cast("WebSocketReader", _BufferedInputParser(reader)))
    protocol = _UpgradedProtocol(reader, transport.get_protocol())
    transport.set_protocol(protocol)
    protocol.connection_made(transport)
    transport.resume_reading()
    writer = asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())
    try:
        for _ in range(HEAD_PAUSES_MAX):
            await asyncio.sleep(HEAD_PAUSE_S)
            if not _has_unread_output(writer):
                break
        yield response, reader, writer
    finally:
        writer.close()


def _has_unread_output(writer: asyncio.StreamWriter) -> bool:
    """Return whether the socket's send queue holds data (SIOCOUTQ).

    On a Unix socket, data stays in that queue until the peer reads it.
    """
    connection = None if writer.is_closing() else writer.get_extra_info("socket")
    if connection is None or connection.family != socket.AF_UNIX:
        return False
    return any(fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(4)))


async def _pass_input(program: Streams, reader: asyncio.StreamReader) -> None:
    """Give a program what its client types."""
    async for data in read_chunks(reader):
        await program.write(data)
    await program.close_input()


async def _raise_on_disconnect(writer: asyncio.StreamWriter) -> None:
    """Notice a client that has gone, also one that had shut its half down before."""
    poll = select.poll()
    while not writer.is_closing():  # then its socket has no descriptor any more
        poll.register(writer.get_extra_info("socket").fileno(), 0)
        if any(event & select.POLLHUP for _, event in poll.poll(0)):
            break
        await asyncio.sleep(DISCONNECT_CHECK_PERIOD_S)
    raise _SessionClosedError
