"""`/services/{id}/logs`, `/tasks/{id}/logs`: what tasks wrote.

Each line is a frame: stream (1 stdout, 2 stderr), three zeros, length (4 bytes, big endian), then
`[time ][details ]line`. The docker CLI needs the details to tell the tasks apart.

As in Docker, a last frame of stream 3 carries an error: it names the tasks whose nodes are
unavailable.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import partial

from aiohttp import web

from cluster.aio.task_group import TaskGroup
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.backend.remote_nodes import TaskLogLine
from cluster.api.docker_json.formats import read_time_ns_untrusted, timestamp_ns
from cluster.api.http.lookup import find_service, find_task
from cluster.api.http.request import Route, client_version, fresh_snapshot, is_true, query_flag
from cluster.api.http.streaming import stream
from cluster.api.swarm.log_collector import LogCollector, LogSlots
from cluster.api.swarm.log_follow import LogFollower, has_output, unavailable_nodes
from cluster.api.swarm.node_logs import NODE_LOGS_PATH, serve_node_logs
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import NodeId, ServiceId
from cluster.model.logs import LogOptions, LogStream
from cluster.model.node import node_name
from cluster.model.task import Task, slot_name

_MULTIPLEXED = "application/vnd.docker.multiplexed-stream"
_RAW = "application/vnd.docker.raw-stream"
_MULTIPLEXED_SINCE = (1, 42)
FRAME_HEADER_BYTES = 8
_ERROR_STREAM = 3
OMITTED_SHOWN_MAX = 20
"""Most tasks that the error of an incomplete stream names."""
TAIL_MAX = 1_000_000
"""More lines than any task's log keeps."""


class LogRoutes:
    """Streams the output of services and tasks."""

    def __init__(self, backend: StoreLocalAndRemote) -> None:
        self._backend = backend
        self._slots = LogSlots()

    def routes(self) -> list[Route]:
        """Return the calls that this object answers."""
        return [
            Route("GET", "/services/{id}/logs", self.service_logs),
            Route("GET", "/tasks/{id}/logs", self.task_logs),
            Route("POST", NODE_LOGS_PATH, partial(serve_node_logs, self._backend)),
        ]

    async def service_logs(self, request: web.Request) -> web.StreamResponse:
        """Stream what all tasks of a service wrote; `follow`: also what later tasks will write."""
        snapshot = await fresh_snapshot(self._backend)
        service = find_service(snapshot, request.match_info["id"])
        options = read_options_untrusted(request.query)
        if options.follow:
            return await self._follow(request, service.id, options)
        tasks = [t for t in snapshot.tasks.values() if t.service == service.id]
        return await self._read(request, service.id, tasks, options)

    async def task_logs(self, request: web.Request) -> web.StreamResponse:
        """Stream what one task wrote."""
        snapshot = await fresh_snapshot(self._backend)
        task = find_task(snapshot, request.match_info["id"])
        options = read_options_untrusted(request.query)
        return await self._read(request, task.service, [task], options)

    async def _read(
        self, request: web.Request, service: ServiceId, tasks: Sequence[Task], options: LogOptions
    ) -> web.StreamResponse:
        collector = LogCollector(self._backend, self._slots, retries=False)

        async def collect() -> None:
            async with collector.collecting():
                collector.add(filter(has_output, tasks), options)

        def error() -> str:
            nodes = self._backend.snapshot().nodes.values()
            causes = {node.id: f"{node_name(node)} is unavailable" for node in nodes}
            return _omissions(collector.failed, causes | unavailable_nodes(self._backend))

        async with TaskGroup() as group:
            reading = group.create_task(collect())
            response = await _stream(request, collector.lines(), service, error)
            reading.cancel()
        return response

    async def _follow(
        self, request: web.Request, service: ServiceId, options: LogOptions
    ) -> web.StreamResponse:
        collector = LogCollector(self._backend, self._slots, retries=True)
        follower = LogFollower(self._backend, collector, service, options)
        async with TaskGroup() as group:
            reading = group.create_task(follower.run())
            response = await _stream(request, collector.lines(), service)
            reading.cancel()
        return response


def _omissions(tasks: Sequence[Task], unavailable: Mapping[NodeId, str]) -> str:
    """Return an error that names the tasks on unavailable nodes, or an empty string."""
    omitted = sorted(
        f"{slot_name(task)}.{task.id} (node {unavailable[task.node]})"
        for task in tasks
        if task.node is not None and task.node in unavailable
    )
    if len(omitted) > OMITTED_SHOWN_MAX:
        omitted[OMITTED_SHOWN_MAX:] = [f"and {len(omitted) - OMITTED_SHOWN_MAX} more"]
    return f"incomplete log stream: missing {', '.join(omitted)}" if omitted else ""


async def _stream(
    request: web.Request,
    lines: AsyncIterator[TaskLogLine],
    service: ServiceId,
    final_error: Callable[[], str] | None = None,
) -> web.StreamResponse:
    details, timestamps = query_flag(request, "details"), query_flag(request, "timestamps")

    async def frames() -> AsyncIterator[bytes]:
        async for line in lines:
            yield frame(line, service, details=details, timestamps=timestamps)
        if final_error and (error := final_error()):
            yield _framed(_ERROR_STREAM, f"{error}\n".encode())

    return await stream(request, content_type(request), frames())


def frame(
    line: TaskLogLine, service: ServiceId, *, details: bool = False, timestamps: bool = False
) -> bytes:
    """Return one line as the API sends it."""
    text = line.line.data
    if details:
        prefix = (
            f"com.docker.swarm.node.id={line.node},com.docker.swarm.service.id={service},"
            f"com.docker.swarm.task.id={line.task} "
        )
        text = prefix.encode() + text
    if timestamps:
        text = f"{timestamp_ns(line.line.written_at_ns)} ".encode() + text
    return _framed(1 if line.line.stream is LogStream.STDOUT else 2, text)


def _framed(stream_number: int, data: bytes) -> bytes:
    return bytes((stream_number, 0, 0, 0)) + len(data).to_bytes(4) + data


def read_options_untrusted(query: Mapping[str, str]) -> LogOptions:
    """Return which part of the output a query asks for.

    Raises:
        Invalid: it asks for neither stream, or for a time that is none.
    """
    stdout, stderr = is_true(query.get("stdout", "")), is_true(query.get("stderr", ""))
    if not (stdout or stderr):
        raise InvalidArgumentError("Bad parameters: you must choose at least one stream")
    tail = query.get("tail", "all")
    return LogOptions(
        follow=is_true(query.get("follow", "")),
        tail=min(int(tail[:10]), TAIL_MAX) if tail.isascii() and tail.isdecimal() else None,
        since_ns=read_time_ns_untrusted(query.get("since", "")),
        stdout=stdout,
        stderr=stderr,
    )


def content_type(request: web.Request, *, is_raw: bool = False) -> str:
    """Return what a stream of output is for this client; is_raw: without frames, of a terminal."""
    has_frames = client_version(request) >= _MULTIPLEXED_SINCE and not is_raw
    return _MULTIPLEXED if has_frames else _RAW
