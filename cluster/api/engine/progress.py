"""Streams the progress of a pull, push or load as Docker's JSON messages."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import msgspec
from aiohttp import web

from cluster.aio.task_group import TaskGroup, causes
from cluster.api.docker_json.fields import Json
from cluster.api.http.streaming import stream, while_connected
from cluster.model.errors import ClusterError

_LAYER_CHARS = 12
"""The number of digits of a layer's digest that progress messages show."""

Report = Callable[[Json], None]
_Lines = asyncio.Queue[Json | ClusterError | None]
"""Progress messages, terminated by an error or by None on success."""


async def stream_progress(
    request: web.Request, work: Callable[[Report], Awaitable[None]]
) -> web.StreamResponse:
    """Run `work` and stream the messages that it reports. It is canceled if the client disconnects.

    Raises:
        ClusterError: If `work` raises it before its first message, while the status code can still
            report the error. A later error is the last message of the stream.
    """
    lines = _Lines()

    async def run() -> None:
        try:
            await work(lines.put_nowait)
        except ClusterError as error:
            lines.put_nowait(error)
        else:
            lines.put_nowait(None)

    try:
        async with TaskGroup() as group:
            running = group.create_task(run())
            first = await while_connected(request, lines.get())
            if not isinstance(first, ClusterError):
                response = await stream(request, "application/json", _encoded(first, lines))
                running.cancel()
                return response
    except ExceptionGroup as errors:
        raise causes(errors)[0] from None
    raise first


def layer_message(status: str, digest: str) -> Json:
    """Return a progress message about one layer."""
    return {"status": status, "progressDetail": {}, "id": digest.partition(":")[2][:_LAYER_CHARS]}


async def _encoded(first: Json | None, lines: _Lines) -> AsyncIterator[bytes]:
    line: Json | ClusterError | None = first
    while line is not None:
        if isinstance(line, ClusterError):
            text = str(line)
            yield _line({"errorDetail": {"message": text}, "error": text})
            return
        yield _line(line)
        line = await lines.get()


def _line(value: Json) -> bytes:
    return msgspec.json.encode(value) + b"\r\n"
