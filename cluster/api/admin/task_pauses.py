"""The routes with which a manager pauses the tasks that write to some of a node's data.

One long-running request holds a pause. Its response has two `PauseEvent` lines: one when the
writers are frozen, and one after their thaw, which a second request asks for. `hold_pause` is the
manager's side.

Invariant: the second line has no error only if no task could write to the data between both lines.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Annotated

import msgspec
from aiohttp import web

from cluster.aio.task_group import ungrouped
from cluster.aio.waiting import wait_for_event
from cluster.api.backend.local_node import LocalNode, require_agent
from cluster.api.http.node_client import NodeApi
from cluster.api.http.request import json_response, read_typed_body_untrusted
from cluster.api.http.routes import PerServer, RouteTable
from cluster.api.http.streaming import Write, lines, stream_written
from cluster.control.volumes.exports import is_system_source
from cluster.formats.volumes.pause import PAUSE_S_MAX
from cluster.model.container import MountKind
from cluster.model.errors import ClusterError, ConflictError, UnavailableError
from cluster.model.ids import TaskId
from cluster.model.syntax.text import loggable
from cluster.model.task import Task, is_standalone, task_name
from cluster.model.templates import expand, is_template, values_of
from cluster.model.volume import mounts_of
from cluster.runtime.base import PauseError
from cluster.volumes.mounts import declared_path
from cluster.volumes.task_disks import Source

PAUSE_PATH = "/hivewire/task-pauses"
EXCUSE_MARGIN_S = 5.0
"""How much longer than its limit a pause may excuse checks. The nodes do not begin at once."""
ABORT_TIMEOUT_S = 1.0
"""The time in which a failed export asks for the thaw, before it leaves that to the disconnect."""

_ENDS = PerServer(dict[str, asyncio.Event])
routes = RouteTable()


class PauseRequest(msgspec.Struct, frozen=True):
    """A node's part in the pause of an export."""

    sources: tuple[str, ...]
    """The volume names and host paths whose writers to freeze."""
    callers: tuple[str, ...]
    """The IDs of further tasks whose checks may fail because of the pause."""
    limit_s: Annotated[float, msgspec.Meta(gt=0, le=PAUSE_S_MAX)]


class PauseEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """A line of the response."""

    frozen_tasks: Annotated[int, msgspec.Meta(ge=0, le=2**20)] = 0
    error: str = ""
    is_busy: bool = False
    is_expired: bool = False


class PausedElsewhereError(ConflictError):
    """Another export has paused one of the tasks."""


class PauseExpiredError(ConflictError):
    """A pause has reached its limit."""


@routes.post(PAUSE_PATH + "/{id}")
async def pause(backend: LocalNode, request: web.Request) -> web.StreamResponse:
    """Freeze the writers of a `PauseRequest` until `end`, its limit or a disconnect.

    Raises:
        InvalidArgumentError: If the body is not a `PauseRequest`.
    """
    wanted = await read_typed_body_untrusted(request, PauseRequest, "pause request")
    ends, key, has_ended = _ENDS.of(request), request.match_info["id"], asyncio.Event()

    async def run(write: Write) -> None:
        last = PauseEvent()
        try:
            async with _paused(backend, wanted) as count:
                await write(msgspec.json.encode(PauseEvent(count)) + b"\n")
                await wait_for_event(has_ended, wanted.limit_s if count else None)
        except ClusterError as error:
            last = PauseEvent(
                error=str(error),
                is_busy=isinstance(error, PausedElsewhereError),
                is_expired=isinstance(error, PauseExpiredError),
            )
        if not last.error and not has_ended.is_set():
            cause = f"the pause reached its limit, {wanted.limit_s:g} s"
            last = PauseEvent(error=cause, is_expired=True)
        await write(msgspec.json.encode(last) + b"\n")

    if ends.setdefault(key, has_ended) is not has_ended:
        raise ConflictError(f"pause {key} already exists")
    try:
        return await stream_written(request, {"Content-Type": "application/x-ndjson"}, run)
    finally:
        del ends[key]


@routes.post(PAUSE_PATH + "/{id}/end")
async def end(_backend: LocalNode, request: web.Request) -> web.Response:
    """Thaw the tasks of a pause, unless it has already ended."""
    if has_ended := _ENDS.of(request).get(request.match_info["id"]):
        has_ended.set()
    return json_response(None)


@asynccontextmanager
async def _paused(backend: LocalNode, wanted: PauseRequest) -> AsyncGenerator[int]:
    """Freeze the running writers during the block, and yield their number."""
    local = require_agent(backend).local_tasks()
    writers = _Writers(backend, wanted.sources)
    before = await writers.runs()
    running = [key for key, (pid, _) in before.items() if pid]
    with ExitStack() as excuse:
        excuse.enter_context(local.excusing_checks({*running, *wanted.callers}))
        loop = asyncio.get_running_loop()
        due_at = loop.time() + wanted.limit_s
        timer = loop.call_at(due_at + EXCUSE_MARGIN_S, excuse.close)
        excuse.callback(timer.cancel)
        try:
            async with local.runtime.paused(running, wanted.limit_s):
                yield len(running)
                after = await writers.runs()
        except PauseError as error:
            cause = f"task {writers.names[error.task_id]} {error}"
            raise _failure(
                cause, is_busy=error.is_busy, is_expired=loop.time() >= due_at
            ) from error
    if started := [key for key, run in after.items() if any(run) and run != before.get(key)]:
        raise ConflictError(f"task {writers.names[started[0]]} started during the pause")


def _failure(cause: str, *, is_busy: bool, is_expired: bool) -> ConflictError:
    if is_busy:
        return PausedElsewhereError(cause)
    return PauseExpiredError(cause) if is_expired else ConflictError(cause)


@dataclass(frozen=True, slots=True)
class _Place:
    """Where a volume name or host path leads."""

    current: PurePosixPath
    """The host path without symlinks, or else the source itself."""
    mounted: Mapping[str, Source]
    """See `TaskDisks.mounted`."""

    def paths(self, task: TaskId) -> Iterator[PurePosixPath]:
        """Yield the directories in which a task writes now, or after a restart."""
        yield self.current
        if source := self.mounted.get(task):
            yield PurePosixPath(source.used_path)


class _Writers:
    """Finds the tasks and containers that can write to some volumes and host paths."""

    def __init__(self, backend: LocalNode, sources: Sequence[str]) -> None:
        self._backend = backend
        self._sources = sources
        self._places: dict[str, _Place] = {}
        self.names: dict[str, str] = {}
        """The name of each writer that was found, by its ID."""

    async def runs(self) -> dict[TaskId, tuple[int, float]]:
        """Return the PID and the latest start of each writer. Both are 0 before its first."""
        if not self._sources:
            return {}
        local = require_agent(self._backend).local_tasks()
        wanted = [(await self._place(it)).current for it in self._sources]
        found: dict[TaskId, tuple[int, float]] = {}
        for task in local.assignment.tasks.values():
            sources = self._written(task, local.volumes(task.id))
            written = [path for it in sources for path in (await self._place(it)).paths(task.id)]
            if any(a.is_relative_to(b) or b.is_relative_to(a) for a in wanted for b in written):
                self.names[task.id] = task_name(task)
                started_at = local.containers.history(task.id).started_at
                found[task.id] = (local.runtime.pid(task.id), started_at)
        return found

    def _written(self, task: Task, volumes: Mapping[str, tuple[str, object]]) -> set[str]:
        """Return the volume names and host paths that a task mounts for writing."""
        info = self._backend.engine_info()

        def expanded(text: str) -> str:
            if is_standalone(task) or not is_template(text):
                return text
            return expand(text, values_of(task, info.hostname, info.architecture))

        mounts = [it for it in mounts_of(task) if it.kind is not MountKind.TMPFS]
        read_only = {PurePosixPath(expanded(it.target)) for it in mounts if it.is_read_only}
        sources = {expanded(it.source) for it in mounts if it.source and not it.is_read_only}
        sources |= {it[0] for path, it in volumes.items() if PurePosixPath(path) not in read_only}
        return {it for it in sources if not is_system_source(it)}

    async def _place(self, source: str) -> _Place:
        if source not in self._places:
            volumes, path, mounted = self._backend.volumes, source, dict[str, Source]()
            with suppress(ClusterError, OSError):  # another task's volume or disk may be missing
                path = await declared_path(volumes, source)
                mounted = volumes.disks.mounted(path)
                path = (await volumes.storage.locate(path)).path
            self._places[source] = _Place(PurePosixPath(path), mounted)
        return self._places[source]


@asynccontextmanager
async def hold_pause(node: NodeApi, pause_id: str, wanted: PauseRequest) -> AsyncGenerator[int]:
    """Pause the writers on a node during the block, and yield their number.

    Raises:
        ClusterError: If they cannot be frozen, or if one could write during the block. The block
            is canceled as soon as the pause reaches its limit.
    """

    async def body() -> AsyncIterator[bytes]:
        yield msgspec.json.encode(wanted)

    async def read_event() -> PauseEvent:
        return _read_event_untrusted(node, await anext(events, b""))

    path = f"{PAUSE_PATH}/{pause_id}"
    async with node.request("POST", path, body(), "application/json") as response:
        events = lines(response)
        count = (await read_event()).frozen_tasks
        with ungrouped():
            async with asyncio.TaskGroup() as group:
                verdict = group.create_task(read_event())
                try:
                    yield count
                except BaseException:
                    with suppress(ClusterError, TimeoutError):
                        async with asyncio.timeout(ABORT_TIMEOUT_S):
                            await node.post(f"{path}/end", {})
                            await asyncio.wait([verdict])
                    raise
                await node.post(f"{path}/end", {})


def _read_event_untrusted(node: NodeApi, line: bytes) -> PauseEvent:
    try:
        event = msgspec.json.decode(line, type=PauseEvent)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise UnavailableError(f"node {node.name} sent an invalid response") from error
    if event.error:
        cause = f"node {node.name}: {loggable(event.error)}"
        raise _failure(cause, is_busy=event.is_busy, is_expired=event.is_expired)
    return event
