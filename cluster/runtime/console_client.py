"""The daemon's side of `docker attach`: a client of the console socket of a task's shim."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncGenerator
from pathlib import Path

from cluster.model.task import LogStream
from cluster.runtime.base import TaskRuntimeError
from cluster.runtime.shim import console

_STREAMS = {console.STDOUT: LogStream.STDOUT, console.STDERR: LogStream.STDERR}


async def attach(directory: Path, *, is_watching: bool = True) -> ConsoleClient:
    """Connect to the console of a running task.

    Args:
        directory: The task's directory.
        is_watching: Whether to subscribe to the task's output.

    Raises:
        TaskRuntimeError: If the task is not running or has no console.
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
        raise TaskRuntimeError(f"failed to attach to the task: {error}") from error
    made = ConsoleClient(reader, writer)
    if is_watching:  # subscribe before any input is sent, which could make the task exit
        made.watch()
    return made


class ConsoleClient:
    """A connection to a task's console. Implements `base.Streams`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    def watch(self) -> None:
        """Subscribe to the task's output."""
        self._writer.write(console.HEADER.pack(console.WATCH, 0))

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        """Yield chunks of the task's output, each with its stream, until the task exits."""
        while True:
            try:
                kind, length = console.HEADER.unpack(
                    await self._reader.readexactly(console.HEADER.size)
                )
                yield _STREAMS[kind], await self._reader.readexactly(length)
            except (asyncio.IncompleteReadError, ConnectionError):
                return

    async def write(self, data: bytes) -> None:
        """Send data to the task's standard input."""
        for start in range(0, len(data), console.DATA_BYTES_MAX):
            await self._send(console.INPUT, data[start : start + console.DATA_BYTES_MAX])

    async def close_input(self) -> None:
        """Close the task's standard input. This affects all attached clients."""
        await self._send(console.INPUT_END, b"")

    def resize(self, rows: int, columns: int) -> None:
        """Set the size of the task's terminal, if it has one."""
        size = console.TERMINAL_SIZE.pack(rows, columns)
        self._writer.write(console.HEADER.pack(console.SIZE, len(size)) + size)

    async def close(self) -> None:
        """Detach from the task, which keeps running."""
        self._writer.close()

    async def _send(self, kind: int, data: bytes) -> None:
        try:
            self._writer.write(console.HEADER.pack(kind, len(data)) + data)
            await self._writer.drain()
        except ConnectionError:
            pass  # the task has exited
