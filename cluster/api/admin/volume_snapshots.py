"""The routes with which a manager copies this node's volumes and host paths while tasks write.

One long-running request holds the sessions of an export or move, each of which is one confined
helper (`cluster.volumes.snapshot`). A manager that fails therefore leaves nothing behind. Further
requests give them commands. The manager's side is `snapshot_client`.

Invariant: a session ends at its first failed or abandoned command, so an archive has no gap.
"""

import asyncio
import hashlib
import os
from asyncio.subprocess import Process
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from pathlib import Path
from typing import cast

import msgspec
from aiohttp import web

from cluster.aio.task_group import ungrouped
from cluster.api.admin.volume_helpers import (
    RESULT_BYTES_MAX,
    find_volume,
    helper_result,
    reporting_disk_errors,
    run_helper,
    wait_until_unused,
)
from cluster.api.backend.local_node import LocalNode
from cluster.api.http.request import json_response, read_typed_body_untrusted
from cluster.api.http.routes import PerServer, RouteTable
from cluster.api.http.streaming import Write, stream, stream_written, while_connected
from cluster.formats.engine_api.values import parse_bounded_int
from cluster.formats.volumes.driver import BoundDirectory, backing
from cluster.formats.volumes.tar_format import FORMAT, read_hostnames_untrusted
from cluster.linux.pipes import CHUNK_BYTES_MAX
from cluster.model.errors import (
    ClusterError,
    ConflictError,
    ForbiddenError,
    InvalidArgumentError,
    NotFoundError,
)
from cluster.volumes.mounts import redirected
from cluster.volumes.snapshot import FRAME, Command, Role

SNAPSHOT_PATH = "/hivewire/volume-snapshots"

routes = RouteTable()


class SnapshotRequest(msgspec.Struct, frozen=True):
    """The source of a copy, and the manifest's fields that only the managers know."""

    source: str
    """The name of a volume, or the absolute path of a directory or regular file of the host."""
    hostnames: dict[str, str] = {}
    label_prefixes: tuple[str, ...] = ("",)
    """Selects the volume's labels that the manifest has."""
    is_live: bool = False
    """Whether one pass is enough, although it shows no single moment."""
    move: str = ""
    """The ID of the volume move, if the copy is for one."""
    is_staged: bool = False
    """Whether to read the copy that this node is receiving for that move."""


class SessionEvent(msgspec.Struct, omit_defaults=True):
    """A JSON line that describes a new session or, after all of those, the first failure."""

    size_bytes: int = 0
    labels: dict[str, str] = {}
    is_file: bool = False
    reads_all_files: bool = False
    """Whether the source's file system has no timestamps that let a pass skip a file."""
    error: str = ""


class Session:
    """A running helper. Its methods raise ConflictError with the helper's message."""

    def __init__(
        self, backend: LocalNode, wanted: SnapshotRequest, path: Path, process: Process
    ) -> None:
        self.description = SessionEvent()
        self.failure = asyncio.Future[str]()
        self._backend = backend
        self._wanted = wanted
        self._path = path
        self._process = process
        self._status: os.stat_result | None = None
        self._is_busy = False

    async def start(self, manifest: object) -> None:
        """Send the manifest, and wait until the helper has measured the source."""
        await self._check_source()
        answer = await _joined(self._exchange(msgspec.json.encode(manifest)))
        self.description = msgspec.json.decode(answer, type=SessionEvent)

    async def run(self, command: Command) -> AsyncGenerator[bytes]:
        """Yield the answer to a command. Unless it is read to its end, the session fails."""
        cause = "the copy was interrupted"
        try:
            if self._is_busy or self.failure.done():
                raise ConflictError(cause)
            self._is_busy = True
            if self._wanted.move and not self._wanted.is_staged and command is not Command.PASS:
                await wait_until_unused(self._backend, self._wanted.source)
            async for chunk in self._exchange(command.encode()):
                yield chunk
            if command is not Command.END:  # by then, the files have been read
                await self._check_source()
            self._is_busy = False
        except (ClusterError, OSError) as error:
            cause = str(error)
            raise ConflictError(cause) from error
        finally:
            if self._is_busy and not self.failure.done():
                self.failure.set_result(cause)

    async def _exchange(self, line: bytes) -> AsyncIterator[bytes]:
        cast("asyncio.StreamWriter", self._process.stdin).write(line + b"\n")
        output = cast("asyncio.StreamReader", self._process.stdout)
        with suppress(asyncio.IncompleteReadError):
            while left_bytes := FRAME.unpack(await output.readexactly(FRAME.size))[0]:
                while chunk := await output.read(min(left_bytes, CHUNK_BYTES_MAX)):
                    left_bytes -= len(chunk)
                    yield chunk
            return
        cause = "the helper process ended early"
        try:
            await helper_result(self._process)
        except ConflictError as error:
            cause = str(error)
        raise ConflictError(f"failed to copy {self._wanted.source}: {cause}")

    async def _check_source(self) -> None:
        """Fail if the source was removed or replaced: the helper would go on with the old one."""
        status = None
        with suppress(FileNotFoundError):
            status = await self._backend.volumes.storage.call(self._path, os.stat, self._path)
        self._status = self._status or status
        if not (status and self._status and os.path.samestat(status, self._status)):
            raise ConflictError(f"{self._wanted.source} was removed or replaced during the copy")


async def _joined(chunks: AsyncIterator[bytes]) -> bytes:
    answer = b""
    async for chunk in chunks:
        answer += chunk[: RESULT_BYTES_MAX - len(answer)]
    return answer


_SESSIONS = PerServer(dict[str, list[Session]])


@asynccontextmanager
async def start_snapshot(
    backend: LocalNode, request: web.Request, wanted: SnapshotRequest, version: int = FORMAT
) -> AsyncGenerator[Session]:
    """Start a helper for an archive of the format `version`, and kill it after the block."""
    try:
        read_hostnames_untrusted(wanted.hostnames)
    except ValueError as error:
        raise InvalidArgumentError(f"invalid hostnames: {error}") from error
    role = Role.LIVE if wanted.is_live else Role.MOVE if wanted.move else Role.EXPORT
    labels: dict[str, str] = {}
    if wanted.is_staged:
        role = Role.STAGED
        path = await backend.volumes.staged(wanted.move, wanted.source)
        # The request with the archive may not have arrived yet.
        await asyncio.to_thread(path.mkdir, parents=True, exist_ok=True)
    elif wanted.source.startswith("/"):
        path = await _host_path(backend, wanted.source)
    else:
        volume = await backend.volumes.find(wanted.source)
        labels = {k: v for k, v in volume.labels.items() if k.startswith(wanted.label_prefixes)}
        if isinstance(bound := backing(volume.options), BoundDirectory) and not wanted.move:
            path = await _host_path(backend, bound.path)
        else:
            path = backend.volumes.mount_point(await find_volume(backend, wanted.source))
    manifest = {
        "format": version,
        "exported_at": int(backend.now()),
        "name": wanted.source,
        "labels": labels,
        "hostnames": wanted.hostnames,
    }
    # Both nodes of a move need the same seed, in order to compare their digests.
    seed = hashlib.sha256(wanted.move.encode()).digest()[:8] if wanted.move else os.urandom(8)
    arguments = (role, str(int.from_bytes(seed)))
    async with run_helper(backend, request, Role.__module__, path, *arguments) as process:
        session = Session(backend, wanted, path, process)
        await while_connected(request, session.start(manifest))
        yield session


async def _host_path(backend: LocalNode, source: str) -> Path:
    storage = backend.volumes.storage
    declared = redirected(source, backend.volumes.docker_root)
    path = Path((await storage.locate(declared)).path)
    for mount in backend.volumes.disks.mounted(str(declared)).values():
        if mount.is_written and Path(mount.mounted_path or path) != path:
            raise ConflictError(
                f"failed to copy {source}: it leads to {path}, but a running task writes to its "
                f"earlier target {mount.mounted_path}. Change the link back, or restart that task"
            )
    data_root = backend.volumes.docker_root.parent
    if path.is_relative_to(data_root) or data_root.is_relative_to(path):
        raise ForbiddenError(f"failed to copy {source}: it overlaps the daemon's own files")
    if not await storage.call(path, Path.exists, path):
        raise NotFoundError(f"failed to copy {source}: it does not exist")
    return path


class OpenRequest(msgspec.Struct):
    """The sessions that one request holds. Commands name them by their index."""

    copies: list[SnapshotRequest]


@routes.post(SNAPSHOT_PATH + "/{id}")
@reporting_disk_errors
async def open_sessions(backend: LocalNode, request: web.Request) -> web.StreamResponse:
    """Start the copies of an `OpenRequest`, and stream `SessionEvent` lines.

    All of them end when the client disconnects, or after the line with an error.

    Raises:
        InvalidArgumentError: If the body is not an `OpenRequest` with at least one copy.
        ConflictError: If a source cannot be copied.
    """
    copies = (await read_typed_body_untrusted(request, OpenRequest, "snapshot request")).copies
    if not copies:
        raise InvalidArgumentError("invalid snapshot request: expected at least one copy")
    table, key = _SESSIONS.of(request), request.match_info["id"]

    async def report(write: Write) -> None:
        for session in sessions:
            await write(msgspec.json.encode(session.description) + b"\n")
        failures = [session.failure for session in sessions]
        await asyncio.wait(failures, return_when=asyncio.FIRST_COMPLETED)
        cause = next(failure.result() for failure in failures if failure.done())
        await write(msgspec.json.encode(SessionEvent(error=cause)) + b"\n")

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        sessions = [await enter(start_snapshot(backend, request, wanted)) for wanted in copies]
        if table.setdefault(key, sessions) is not sessions:
            raise ConflictError(f"snapshot {key} already exists")
        stack.callback(table.pop, key)
        return await stream_written(request, {"Content-Type": "application/x-ndjson"}, report)


@routes.post(SNAPSHOT_PATH + "/{id}/{command}")
async def run_command(_backend: LocalNode, request: web.Request) -> web.StreamResponse:
    """Give a `Command` to the sessions whose indexes are in the query parameters `copy`.

    A part of an archive is streamed from one session, and a failure cuts the connection. Other
    commands run in all sessions at once, and the response is a JSON array of their answers.

    Raises:
        NotFoundError: If a session or the command does not exist.
    """
    known = _SESSIONS.of(request).get(request.match_info["id"], [])
    indexes = [parse_bounded_int(it, len(known)) for it in request.query.getall("copy", [""])]
    sessions = [known[it] for it in indexes if it is not None and it < len(known)]
    if len(sessions) != len(indexes) or request.match_info["command"] not in Command:
        raise NotFoundError("the copy was interrupted")
    command = Command(request.match_info["command"])
    if command in (Command.PASS, Command.END):
        async with aclosing(sessions[0].run(command)) as chunks:
            return await stream(request, "application/octet-stream", chunks)
    with ungrouped():
        async with asyncio.TaskGroup() as group:
            answers = [group.create_task(_joined(it.run(command))) for it in sessions]
    return json_response([msgspec.Raw(it.result()) for it in answers])
