"""Starts a sandboxed registry client, and exchanges messages with it.

Credentials reach the client in memory, never in its arguments or on disk.
"""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Protocol

import msgspec

from cluster.aio.storage import StorageGuard
from cluster.formats.images.image import ImageError
from cluster.images.distribution import sandbox
from cluster.images.distribution.framing import encode, receive_untrusted
from cluster.images.distribution.host_settings import read_settings
from cluster.images.distribution.messages import Call, Reply, Target
from dataplane.memfd import memfd_create

BUFFER_BYTES = 1024 * 1024
_ERROR_BYTES_MAX = 4096


class Channel(Protocol):
    """The connection to the client for one image."""

    def send(self, call: Call) -> None:
        """Begin a call. The previous one must have ended."""
        ...

    async def receive(self) -> Reply:
        """Return the next reply, or raise ImageError if it is invalid or the client has ended."""
        ...


type Connect = Callable[[Target], AbstractAsyncContextManager[Channel]]
"""Provides a client for the duration of a block, or raises ImageError."""


class StreamChannel:
    """A `Channel` over a socket."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        errors: asyncio.StreamReader | None = None,
    ) -> None:
        """Use `errors`, the standard error of the client, to explain its end."""
        self._reader = reader
        self._writer = writer
        self._errors = errors

    def send(self, call: Call) -> None:
        """See `Channel.send`."""
        self._writer.write(encode(call))

    async def receive(self) -> Reply:
        """See `Channel.receive`."""
        try:
            reply: Reply = await receive_untrusted(self._reader, Reply)
        except ValueError as error:
            raise ImageError(f"invalid reply of the registry client: {error!r:.200}") from None
        except EOFError, OSError:
            output = await self._errors.read(_ERROR_BYTES_MAX) if self._errors else b""
            *_, reason = "no message", *output.decode(errors="replace").splitlines()
            raise ImageError(f"the registry client has ended: {reason!r}") from None
        return reply


@asynccontextmanager
async def connect(target: Target, storage: StorageGuard | None = None) -> AsyncGenerator[Channel]:
    """Run a client on this host. Afterward, all its processes have ended. See `Connect`.

    Args:
        storage: Notices that the file system of a setting hangs.
    """
    settings = await read_settings(target, storage)
    command = await asyncio.to_thread(sandbox.command)
    ours, theirs = socket.socketpair()
    with ours:
        with theirs, os.fdopen(memfd_create("settings"), "w+b") as file:
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
            file.write(msgspec.msgpack.encode(settings))
            file.seek(0)
            # aiohttp loads the default CA certificates when it is imported, which takes long.
            environment = {"PATH": os.environ.get("PATH", os.defpath), "SSL_CERT_FILE": os.devnull}
            process = await asyncio.create_subprocess_exec(
                *command, env=environment, stdin=file, stdout=theirs.fileno(),
                stderr=asyncio.subprocess.PIPE, start_new_session=True,
            )  # fmt: skip
        try:
            reader, writer = await asyncio.open_connection(sock=ours, limit=BUFFER_BYTES)
            try:
                yield StreamChannel(reader, writer, process.stderr)
            finally:
                writer.transport.abort()
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            while process.stderr and await process.stderr.read(_ERROR_BYTES_MAX):
                pass  # the pipe closes with the sandbox's last process
            await process.wait()
