"""The daemon's side of a further command in a task: its streams, its terminal and its end.

The command itself is below the zygote (`entry`), which kills it when this side hangs up.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncGenerator
from functools import partial
from typing import cast

from cluster.model.logs import LogStream
from cluster.runtime.base import TaskRuntimeError
from cluster.runtime.shim import terminal

START_TIMEOUT_S = 30.0
"""From the request to its exec; it takes milliseconds."""


class ExecStreams:
    """Both ends of a command's standard streams: pipes, or one terminal."""

    def __init__(self, *, has_tty: bool, has_input: bool) -> None:
        """Open them; without input, the command reads an end at once."""
        self.terminal = -1
        """The end of the terminal that we hold; -1: there is none, or not yet."""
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
        """Take our end of the terminal, if the command that runs now has one."""
        if self._channel is not None:
            self.terminal = terminal.receive(self._channel)
            self.ours = [os.dup(self.terminal), os.dup(self.terminal)]

    def close_child_ends(self) -> None:
        """Close what the command has now: else its outputs would never end."""
        _close(self.theirs)

    def close(self) -> None:
        """Close everything that is still here."""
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
    """One of a command's outputs, which is read no further while nobody takes what it was."""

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
    """See `base.Exec`."""

    def __init__(
        self, streams: ExecStreams, control: tuple[asyncio.StreamReader, asyncio.StreamWriter]
    ) -> None:
        """Take over the streams; control: the connection to who waits for the command."""
        self.pid = 0
        self._streams = streams
        self._answers, self._control = control
        self._written: asyncio.Queue[_Chunk | None] = asyncio.Queue()
        """At most one chunk of each output, and None for each that has ended."""
        self._outputs: list[asyncio.ReadTransport] = []
        self._input: asyncio.StreamWriter | None = None
        self._exit: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def start(self) -> None:
        """Wait until the command runs.

        Raises:
            RuntimeFailure: it does not; the text says why.
        """
        answer = b""
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(START_TIMEOUT_S):
                answer = await self._answers.readline()
        if not answer.strip().isdigit():
            text = answer.decode(errors="replace").strip()
            raise TaskRuntimeError(text or "the command did not start")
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
        """See `base.Exec`."""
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
        """See `base.Exec`."""
        if self._input is not None:
            with contextlib.suppress(OSError):
                self._input.write(data)
                await self._input.drain()

    async def close_input(self) -> None:
        """See `base.Exec`; in a terminal, ^D is typed."""
        if self._input is not None and self._streams.terminal < 0:
            self._input.close()

    def resize(self, rows: int, columns: int) -> None:
        """See `base.Exec`."""
        if self._streams.terminal >= 0:
            terminal.resize(self._streams.terminal, rows, columns)

    async def wait(self) -> int:
        """See `base.Exec`; -1: nobody knows, for the zygote was killed."""
        if not self._exit.done():
            answer = await self._answers.readline()
            if not self._exit.done():
                self._exit.set_result(int(answer or -1))
        return self._exit.result()

    async def close(self) -> None:
        """See `base.Exec`."""
        self._control.close()
        for transport in self._outputs:
            transport.close()
        if self._input is not None:
            self._input.close()
        self._streams.close()
