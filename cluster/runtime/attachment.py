"""The daemon's side of a task's console: one client that sees its output and types its input."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncGenerator
from pathlib import Path

from cluster.model.logs import LogStream
from cluster.runtime.base import TaskRuntimeError
from cluster.runtime.shim import console

_STREAMS = {console.STDOUT: LogStream.STDOUT, console.STDERR: LogStream.STDERR}


async def attach(directory: Path, *, is_watching: bool = True) -> Attachment:
    """Return a new client of the task whose directory it is; is_watching: it sees the output.

    Raises:
        RuntimeFailure: the task does not run.
    """
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connection.setblocking(False)
    try:
        opened = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            await asyncio.get_running_loop().sock_connect(connection, console.address(opened))
        finally:
            os.close(opened)
        reader, writer = await asyncio.open_connection(sock=connection)
    except OSError as error:
        connection.close()
        raise TaskRuntimeError(f"nobody can attach to the task: {error}") from error
    made = Attachment(reader, writer)
    if is_watching:  # ahead of all input: the task may end with that
        made.watch()
    return made


class Attachment:
    """See `base.Streams`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def watch(self) -> None:
        """Ask for what the task writes."""
        self._writer.write(console.HEADER.pack(console.WATCH, 0))

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        """Yield what the task has written since this client came, until it has ended."""
        while True:
            try:
                kind, length = console.HEADER.unpack(
                    await self._reader.readexactly(console.HEADER.size)
                )
                yield _STREAMS[kind], await self._reader.readexactly(length)
            except (asyncio.IncompleteReadError, ConnectionError):
                return

    async def write(self, data: bytes) -> None:
        """Type this."""
        for start in range(0, len(data), console.DATA_BYTES_MAX):
            await self._send(console.INPUT, data[start : start + console.DATA_BYTES_MAX])

    async def close_input(self) -> None:
        """End the task's input, for everybody."""
        await self._send(console.INPUT_END, b"")

    def resize(self, rows: int, columns: int) -> None:
        """Set the size of the task's terminal, if it has one."""
        size = console.TERMINAL_SIZE.pack(rows, columns)
        self._writer.write(console.HEADER.pack(console.SIZE, len(size)) + size)

    async def close(self) -> None:
        """Detach; the task goes on."""
        self._writer.close()

    async def _send(self, kind: int, data: bytes) -> None:
        try:
            self._writer.write(console.HEADER.pack(kind, len(data)) + data)
            await self._writer.drain()
        except ConnectionError:
            pass  # the task has ended: nobody reads any more
