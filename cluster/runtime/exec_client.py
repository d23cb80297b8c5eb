"""The daemon's side of `docker exec`: the command's streams, terminal and exit code.

The command is not a child of the daemon. A separate process (`shim.exec_process`) starts it, and
kills it when the daemon disconnects.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import cast

from cluster.model.task import LogStream
from cluster.runtime.base import TaskRuntimeError
from cluster.runtime.shim import terminal

START_TIMEOUT_S = 30.0
"""Time allowed for a `docker exec` command to start, which normally takes milliseconds."""


class ExecStreams:
    """The pipes or pseudoterminal that connect the daemon to a `docker exec` command.

    Holds both the daemon's descriptors and the descriptors that are passed to the command.
    """

    def __init__(self, *, has_tty: bool, has_input: bool) -> None:
        """Open the streams.

        With neither a terminal nor `has_input`, the command reads EOF immediately.
        """
        self.terminal = -1
        """Master descriptor of the terminal, or -1 if there is none or it was not received yet."""
        self._channel: socket.socket | None = None
        self.ours: list[int] = []
        if has_tty:
            self._channel, theirs = socket.socketpair()
            self.theirs = [theirs.detach(), *(os.open(os.devnull, os.O_RDWR) for _ in range(2))]
            return
        pipes = [os.pipe2(os.O_CLOEXEC) for _ in range(3)]
        self.theirs = [pipes[0][0], pipes[1][1], pipes[2][1]]
        self.ours = [pipes[0][1], pipes[1][0], pipes[2][0]]
        if not has_input:
            os.close(self.ours[0])
            self.ours[0] = -1

    def receive_terminal(self) -> None:
        """Receive the terminal's master end from the started command, if it has a terminal."""
        if self._channel is not None:
            self.terminal = terminal.receive(self._channel)
            self.ours = [os.dup(self.terminal), os.dup(self.terminal)]

    def close_child_ends(self) -> None:
        """Close the daemon's copies of the descriptors that were passed to the command.

        While those copies are open, the daemon would never read EOF from the command's output.
        """
        _close(self.theirs)

    def close(self) -> None:
        """Close all descriptors that are still open."""
        _close(self.theirs)
        _close(self.ours)
        if self.terminal >= 0:
            os.close(self.terminal)
            self.terminal = -1
        if self._channel is not None:
            self._channel.close()


def _close(descriptors: list[int]) -> None:
    for descriptor in descriptors:
        if descriptor >= 0:
            os.close(descriptor)
    descriptors.clear()


_Chunk = tuple[LogStream, bytes, asyncio.ReadTransport]


class _Output(asyncio.Protocol):
    """Reads one output stream, pausing after each chunk until that chunk has been consumed."""

    def __init__(self, stream: LogStream, written: asyncio.Queue[_Chunk | None]) -> None:
        self._stream = stream
        self._written = written
        self._transport: asyncio.ReadTransport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.ReadTransport", transport)

    def data_received(self, data: bytes) -> None:
        self._transport.pause_reading()
        self._written.put_nowait((self._stream, data, self._transport))

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._written.put_nowait(None)


class ExecProcess:
    """Handle of an exec process in the daemon. Implements `base.Exec`."""

    def __init__(
        self,
        streams: ExecStreams,
        control: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        release: Callable[[bool], None],
    ) -> None:
        """Take ownership of the streams and of the connection to the command's parent.

        The first `close` calls `release` with whether the parent has reported the exit code.
        """
        self._release = release
        self.pid = 0
        self._streams = streams
        self._answers, self._control = control
        self._written: asyncio.Queue[_Chunk | None] = asyncio.Queue()
        """Queue with at most one chunk per output stream, and None for each stream at EOF."""
        self._outputs: list[asyncio.ReadTransport] = []
        self._input: asyncio.StreamWriter | None = None
        self._exit: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def start(self) -> None:
        """Wait until the command is running, then connect its streams.

        Raises:
            TaskRuntimeError: If the command fails to start.
        """
        answer = b""
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(START_TIMEOUT_S):
                answer = await self._answers.readline()
        if not answer.strip().isdigit():
            text = answer.decode(errors="replace").strip()
            raise TaskRuntimeError(text or "failed to start the exec process: no response")
        self.pid = int(answer)
        await self._open()

    async def _open(self) -> None:
        loop = asyncio.get_running_loop()
        self._streams.receive_terminal()
        (stdin_fd, *outputs), self._streams.ours = self._streams.ours, []
        for stream, descriptor in zip((LogStream.STDOUT, LogStream.STDERR), outputs, strict=False):
            transport, _ = await loop.connect_read_pipe(
                partial(_Output, stream, self._written), os.fdopen(descriptor, "rb", buffering=0)
            )
            self._outputs.append(transport)
        if stdin_fd >= 0:
            pipe, protocol = await loop.connect_write_pipe(
                lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader()),
                os.fdopen(stdin_fd, "wb", buffering=0),
            )
            self._input = asyncio.StreamWriter(pipe, protocol, None, loop)

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        """Yield output chunks with their stream until EOF.

        With a terminal, all output is STDOUT.
        """
        open_outputs = len(self._outputs)
        while open_outputs:
            chunk = await self._written.get()
            if chunk is None:
                open_outputs -= 1
            else:
                stream, data, transport = chunk
                yield stream, data
                transport.resume_reading()

    async def write(self, data: bytes) -> None:
        """Write to the command's standard input. Data is discarded if the input is closed."""
        if self._input is not None:
            with contextlib.suppress(OSError):
                self._input.write(data)
                await self._input.drain()

    async def close_input(self) -> None:
        """Close the command's standard input.

        Does nothing if the command has a terminal, where the user ends input by typing Ctrl-D.
        """
        if self._input is not None and self._streams.terminal < 0:
            self._input.close()

    def resize(self, rows: int, columns: int) -> None:
        """Set the terminal size, if the command has a terminal."""
        if self._streams.terminal >= 0:
            terminal.resize(self._streams.terminal, rows, columns)

    async def wait(self) -> int:
        """Wait for the command to exit, and return its exit code.

        Returns -1 if the process that supervises the command was killed before it reported the
        code.
        """
        if not self._exit.done():
            answer = await self._answers.readline()
            if not self._exit.done():
                self._exit.set_result(int(answer or -1))
        return self._exit.result()

    async def close(self) -> None:
        """Close the streams and the control connection, which kills a running command."""
        release, self._release = self._release, lambda _: None
        release(self._exit.done() and self._exit.result() >= 0)
        self._control.close()
        for transport in self._outputs:
            transport.close()
        if self._input is not None:
            self._input.close()
        self._streams.close()
