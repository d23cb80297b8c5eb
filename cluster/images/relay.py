"""Runs skopeo for daemons that reach no registry themselves: those of a local cluster.

`serve` runs where the registries are and listens on a unix socket; `Relay` is the daemon's end.
Both see the same files. One call a connection; who hangs up wants no answer any more.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypeVar

import msgspec

from cluster.aio.task_group import TaskGroup
from cluster.images import skopeo
from cluster.images.image import ImageError
from cluster.images.skopeo import OUTPUT_BYTES_MAX, VERBS, OnLine, SkopeoCall, SkopeoResult

T = TypeVar("T")

CALL_TIMEOUT_S = 10.0
"""For a client that has connected to say what it wants."""
_LENGTH_BYTES = 4
_MESSAGE_BYTES_MAX = 2 * OUTPUT_BYTES_MAX


class _RelayResponse(msgspec.Struct, omit_defaults=True):
    """A line of output, or the end: how the run ended, or why there was none."""

    line: str = ""
    outcome: SkopeoResult | None = None
    failure: str = ""


class Relay:
    """A `skopeo.Runner`: has skopeo run by whoever listens at a socket."""

    def __init__(self, path: Path) -> None:
        """Call at `path`."""
        self._path = path

    async def __call__(self, call: SkopeoCall, on_line: OnLine, lock: int | None) -> SkopeoResult:
        """See `skopeo.Runner`."""
        del lock  # if this daemon is killed, the connection ends, and with it skopeo
        try:
            reader, writer = await asyncio.open_unix_connection(self._path)
        except OSError as error:
            raise ImageError(
                f"this node reaches registries through {self._path}: {error.strerror}"
            ) from None
        try:
            _send(writer, call)
            while True:
                answer = await _receive(reader, _RelayResponse)
                if answer.failure:
                    raise ImageError(answer.failure)
                if answer.outcome is not None:
                    return answer.outcome
                on_line(answer.line)
        except (EOFError, OSError):
            raise ImageError(f"the listener at {self._path} has ended") from None
        finally:
            writer.close()


@asynccontextmanager
async def serve(path: Path) -> AsyncGenerator[None]:
    """Run skopeo for whoever may open the socket `path`, while the context lasts."""
    server = await asyncio.start_unix_server(_handle_connection, sock=_listening_socket(path))
    try:
        yield
    finally:
        server.close()


def _listening_socket(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    path.chmod(0o600)
    return listener


async def _handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        async with asyncio.timeout(CALL_TIMEOUT_S):
            call = await _receive(reader, SkopeoCall)
        if call.verb in VERBS:
            await _run_until_disconnect(call, reader, writer)
        else:
            _send(writer, _RelayResponse(failure=f"skopeo {call.verb} is not offered"))
    except (EOFError, OSError, TimeoutError, msgspec.MsgspecError):
        pass  # there is nobody to answer
    finally:
        writer.close()


async def _run_until_disconnect(
    call: SkopeoCall, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    async with TaskGroup() as group:
        running = group.create_task(_run(call, writer))
        disconnected = group.create_task(reader.read(1))
        await asyncio.wait((running, disconnected), return_when=asyncio.FIRST_COMPLETED)
        running.cancel()
        disconnected.cancel()


async def _run(call: SkopeoCall, writer: asyncio.StreamWriter) -> None:
    try:
        outcome = await skopeo.run(call, lambda line: _send(writer, _RelayResponse(line=line)))
        _send(writer, _RelayResponse(outcome=outcome))
    except ImageError as error:
        _send(writer, _RelayResponse(failure=str(error)))
    with contextlib.suppress(OSError):
        await writer.drain()


def _send(writer: asyncio.StreamWriter, message: msgspec.Struct) -> None:
    encoded = msgspec.msgpack.encode(message)
    writer.write(len(encoded).to_bytes(_LENGTH_BYTES, "big") + encoded)


async def _receive(reader: asyncio.StreamReader, kind: type[T]) -> T:
    size = int.from_bytes(await reader.readexactly(_LENGTH_BYTES), "big")
    if size > _MESSAGE_BYTES_MAX:
        raise EOFError
    return msgspec.msgpack.decode(await reader.readexactly(size), type=kind)
