"""The `docker cp` routes, which copy files to and from running containers as tar streams."""

import asyncio
import base64
import errno
from asyncio.subprocess import PIPE
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import PurePosixPath
from typing import cast

from aiohttp import web

from cluster.aio.process_exit import kill_and_wait
from cluster.aio.process_output import read_output
from cluster.aio.storage import StorageTimeoutError
from cluster.api.backend.local_node import LocalNode
from cluster.api.engine.containers.routes import find_container
from cluster.api.engine.stats import first_pid
from cluster.api.http.request import query_flag
from cluster.api.http.routes import PerServer, RouteTable
from cluster.api.http.streaming import read_chunks, stream, while_connected
from cluster.linux.pipes import CHUNK_BYTES_MAX
from cluster.model.container import MountKind
from cluster.model.errors import (
    ForbiddenError,
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
)
from cluster.model.task import Task
from cluster.runtime.archiver import Verb, command

PATH = "/containers/{id}/archive"
STAT_HEADER = "X-Docker-Container-Path-Stat"
COPIES_MAX = 16
"""The maximum number of concurrent copies, each of which is a process. Further requests wait."""
CLEANUP_S = 5.0
"""The time in which an interrupted upload can delete its partial file."""
_ERRORS = {errno.ENOENT: NotFoundError, errno.EROFS: ForbiddenError, errno.EACCES: ForbiddenError}

_COPIES = PerServer(lambda: asyncio.Semaphore(COPIES_MAX))
routes = RouteTable()


class _Archiver:
    """The pipes of a running `cluster.runtime.archiver` process."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._input = cast("asyncio.StreamWriter", process.stdin)
        self._output = cast("asyncio.StreamReader", process.stdout)

    async def headers(self) -> dict[str, str]:
        line = await self._output.readline()
        if not line:
            await self.finish()
        return {STAT_HEADER: base64.b64encode(line.strip()).decode()}

    async def read(self) -> AsyncIterator[bytes]:
        async for chunk in read_chunks(self._output):
            yield chunk
        await self.finish()

    async def write(self, chunks: AsyncIterator[bytes]) -> None:
        with suppress(ConnectionError):  # the archiver has finished reading, or has failed
            async for chunk in chunks:
                self._input.write(chunk)
                await self._input.drain()
        await self.finish()

    async def finish(self) -> None:
        self._input.close()
        _, reason = await read_output(self._process)
        if code := self._process.returncode:
            raise _ERRORS.get(code, InvalidArgumentError)(
                f"failed to access the path in the container: {reason.decode(errors='replace')}"
            )


@routes.route("HEAD", PATH)
async def stat(backend: LocalNode, request: web.Request) -> web.Response:
    """Respond with the metadata of a path in the `X-Docker-Container-Path-Stat` header."""
    async with _archiver(backend, request, "stat") as archiver:
        headers = await while_connected(request, archiver.headers())
        await archiver.finish()
    return web.Response(headers=headers)


@routes.get(PATH)
async def download(backend: LocalNode, request: web.Request) -> web.StreamResponse:
    """Stream a file or directory from a container as a tar archive."""
    async with _archiver(backend, request, "pack") as archiver:
        headers = await while_connected(request, archiver.headers())
        return await stream(request, "application/x-tar", archiver.read(), headers=headers)


@routes.put(PATH)
async def upload(backend: LocalNode, request: web.Request) -> web.Response:
    """Extract the tar archive in the request body into a directory of a container.

    A directory never replaces a file, and a file never replaces a directory.
    """
    verb: Verb = "unpack-as-task" if query_flag(request, "copyUIDGID") else "unpack"
    async with _archiver(backend, request, verb) as archiver:
        await while_connected(request, archiver.write(request.content.iter_any()))
    return web.Response()


@asynccontextmanager
async def _archiver(
    backend: LocalNode, request: web.Request, verb: Verb
) -> AsyncGenerator[_Archiver]:
    name, path = request.match_info["id"], request.query.get("path", "")
    if not path or "\0" in path:
        raise InvalidArgumentError(
            f"invalid path {path!r}: expected a non-empty path without NUL characters"
        )
    local, task = find_container(backend, name)
    try:
        async with AsyncExitStack() as stack:
            for source in _sources(backend, task, path, is_recursive=verb == "pack"):
                await stack.enter_async_context(backend.volumes.storage.watching(source))
            await stack.enter_async_context(_COPIES.of(request))
            pid = await first_pid(local, task)
            yield await stack.enter_async_context(_running(pid, verb, path))
    except StorageTimeoutError as error:
        raise UnavailableError(f"failed to access the path in the container: {error}") from error


def _sources(backend: LocalNode, task: Task, path: str, *, is_recursive: bool) -> list[str]:
    """Return the source of the mount that holds a task's path, and optionally of those in it."""
    binds = {it.target: it.source for it in task.spec.mounts if it.kind is MountKind.BIND}
    volumes = {target: str(it) for target, (_, it) in backend.volumes.used_by(task.id).items()}
    sources = binds | volumes
    wanted = PurePosixPath("/", path)
    above = sorted(filter(wanted.is_relative_to, sources), key=len)
    below = [it for it in sources if is_recursive and PurePosixPath(it).is_relative_to(wanted)]
    return [sources[target] for target in {*above[-1:], *below}]


@asynccontextmanager
async def _running(pid: int, verb: Verb, path: str) -> AsyncGenerator[_Archiver]:
    process = await asyncio.create_subprocess_exec(
        *command(pid, verb, path),
        stdin=PIPE,
        stdout=PIPE,
        stderr=PIPE,
        env={},
        limit=CHUNK_BYTES_MAX,
    )
    try:
        yield _Archiver(process)
    finally:
        try:
            if verb != "pack" and process.stdin is not None:
                process.stdin.close()
                with suppress(TimeoutError):
                    async with asyncio.timeout(CLEANUP_S):
                        await process.wait()
        finally:
            await kill_and_wait(process)
