"""Finds a node's volumes, and runs the confined helpers that read and unpack them."""

import asyncio
import re
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import cast

import msgspec
from aiohttp import web

from cluster.aio.process_exit import kill_and_wait
from cluster.aio.process_output import read_output
from cluster.api.backend.interfaces import Backend
from cluster.api.backend.local_node import LocalNode
from cluster.api.engine.volumes import ended_tasks
from cluster.api.http.routes import BackendHandler, PerServer
from cluster.api.http.streaming import while_connected
from cluster.linux.confinement import helper_command
from cluster.linux.pipes import CHUNK_BYTES_MAX
from cluster.model.errors import ConflictError
from cluster.volumes.catalog import Volume

RESULT_BYTES_MAX = 8 * 1024**2
"""Size limit of a helper's result. The largest is the labels of an archive, as escaped JSON."""
HELPERS_MAX = 64
"""The maximum number of child processes that read or unpack volumes at once.

Further requests are rejected instead of queued. A move needs a process on both of its nodes, so two
moves in opposite directions could otherwise wait for each other forever.
"""
RELEASE_ATTEMPTS_MAX, RELEASE_RETRY_S = 200, 0.05
"""How many times, and at what interval, to check that no task uses a volume.

The node may still be cleaning up a task that the managers have already deleted.
"""

_ERROR_TYPE = re.compile(r"\A\w+Error: (\[Errno \d+\] )?")
_HELPERS = PerServer(lambda: asyncio.Semaphore(HELPERS_MAX))


class Unpacked(msgspec.Struct):
    """The parts of an unpacked archive's manifest that the node reports."""

    labels: dict[str, str]
    is_file: bool
    """Whether the directory only holds a single file, under the name `SINGLE_FILE`."""


def reporting_disk_errors(handler: BackendHandler) -> BackendHandler:
    """Make a route respond to an OSError with a conflict."""

    @wraps(handler)
    async def reporting(backend: Backend, request: web.Request) -> web.StreamResponse:
        try:
            return await handler(backend, request)
        except OSError as error:
            raise ConflictError(str(error)) from error

    return reporting


async def find_volume(backend: LocalNode, name: str) -> Volume:
    """Return a volume, or raise ConflictError if its data is not in its own directory."""
    volume = await backend.volumes.find(name)
    if volume.options:
        raise ConflictError(
            f"volume {volume.name} has driver options, so its data is stored outside the node's "
            "volume directory, and cannot be moved, exported or replaced"
        )
    return volume


async def wait_until_unused(backend: LocalNode, name: str) -> None:
    """Return once no local task uses a volume, or raise ConflictError.

    The check is local because the managers may not know every such task.
    """
    volume = await find_volume(backend, name)
    for _ in range(RELEASE_ATTEMPTS_MAX):
        if set(await backend.volumes.users(volume.name)) <= ended_task_ids(backend):
            return
        await asyncio.sleep(RELEASE_RETRY_S)
    raise ConflictError(f"volume {volume.name} is still in use")


def ended_task_ids(backend: LocalNode) -> set[str]:
    """Return the IDs of the local tasks that no longer run."""
    return {task.id for task in ended_tasks(backend)}


async def unpack_request(
    backend: LocalNode, request: web.Request, directory: Path, measured_bytes: int | None = None
) -> Unpacked:
    """Unpack the archive in a request's body into an empty directory, verify it, and sync it.

    For `measured_bytes`, see `cluster.volumes.archive.main`.

    Raises:
        ConflictError: If the archive is invalid, or cannot be stored.
    """

    async def write(process: Process) -> bytes:
        pipe = cast("asyncio.StreamWriter", process.stdin)
        with suppress(ConnectionError):  # the helper reports the cause
            async for chunk in request.content.iter_any():
                pipe.write(chunk)
                await pipe.drain()
        pipe.close()
        return await helper_result(process)

    limit = "" if measured_bytes is None else str(measured_bytes)
    async with run_helper(backend, request, "cluster.volumes.archive", directory, limit) as process:
        result = await while_connected(request, write(process))
    try:
        return msgspec.json.decode(result, type=Unpacked)
    except (msgspec.MsgspecError, ValueError) as error:
        raise ConflictError(f"invalid volume archive: {error}") from error


@asynccontextmanager
async def run_helper(
    backend: LocalNode, request: web.Request, module: str, path: Path, *arguments: str
) -> AsyncGenerator[Process]:
    """Start the helper in `module` for a path, and kill it after the block."""
    if _HELPERS.of(request).locked():
        raise ConflictError(
            f"{HELPERS_MAX} volumes are already being copied to or from this node, which is "
            "the limit; try again when one has finished"
        )
    command = helper_command(module, str(path), *arguments)
    await backend.volumes.disks.check_path(str(path))  # never copy an empty mount point
    async with _HELPERS.of(request), backend.volumes.storage.watching(path):
        process = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, stderr=PIPE, env={}, limit=CHUNK_BYTES_MAX
        )
        try:
            yield process
        finally:
            await kill_and_wait(process)


async def helper_result(process: Process) -> bytes:
    """Wait for a helper and return its output, or raise ConflictError with its message."""
    output, errors = await read_output(process, RESULT_BYTES_MAX)
    if process.returncode:
        cause = _ERROR_TYPE.sub("", errors.decode(errors="replace").strip())
        raise ConflictError(cause or "the helper process was killed")
    return output
