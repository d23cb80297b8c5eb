"""Runs the registry client for daemons that cannot reach registries, as in a local cluster.

`serve` runs in a network namespace with access to the registries, and listens on a Unix socket.
`connect` is the daemon's side. Both must see the same file system. Each connection begins with a
`Target`, and then carries the messages of one client. Disconnecting ends that client.
"""

import asyncio
import socket
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

from cluster.aio.task_group import ungrouped
from cluster.formats.images.image import ImageError
from cluster.images.distribution import channel
from cluster.images.distribution.channel import BUFFER_BYTES, Channel, StreamChannel
from cluster.images.distribution.framing import encode, receive_untrusted
from cluster.images.distribution.messages import Call, Cause, Failure, Target

TARGET_TIMEOUT_S = 10.0
"""Time that a daemon has to send its target after connecting."""


@asynccontextmanager
async def connect(path: Path, target: Target) -> AsyncGenerator[Channel]:
    """Have the relay server on the socket `path` run a client. See `channel.Connect`."""
    try:
        reader, writer = await asyncio.open_unix_connection(path, limit=BUFFER_BYTES)
    except OSError as error:
        raise ImageError(
            f"failed to connect to the registry relay at {path}: {error.strerror}"
        ) from None
    with closing(writer):
        writer.write(encode(target))
        yield StreamChannel(reader, writer)


@asynccontextmanager
async def serve(path: Path) -> AsyncGenerator[None]:
    """Run a relay server on the Unix socket `path` (mode 0600) until the context exits."""
    handlers = set[asyncio.Task[object] | None]()

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        handlers.add(task := asyncio.current_task())
        try:
            await _handle_connection(reader, writer)
        finally:
            handlers.remove(task)

    server = await asyncio.start_unix_server(handle, sock=_listening_socket(path))
    try:
        yield
    finally:
        server.close()
        server.abort_clients()
        await asyncio.gather(*filter(None, handlers), return_exceptions=True)  # and their clients


def _listening_socket(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    path.chmod(0o600)
    return listener


async def _handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    # The daemon has disconnected, timed out or sent an invalid message.
    with closing(writer), suppress(EOFError, OSError, ValueError):
        async with asyncio.timeout(TARGET_TIMEOUT_S):
            target = await receive_untrusted(reader, Target)
        call = await receive_untrusted(reader, Call)  # an error is the reply to it
        try:
            with ungrouped():
                async with channel.connect(target) as client, asyncio.TaskGroup() as group:
                    group.create_task(_pass_replies(client, writer))
                    while True:
                        client.send(call)
                        call = await receive_untrusted(reader, Call)
        except ImageError as error:
            writer.write(encode(Failure(Cause.OTHER, str(error))))


async def _pass_replies(client: Channel, writer: asyncio.StreamWriter) -> None:
    while True:
        writer.write(encode(await client.receive()))
        await writer.drain()
