"""Handles the requests for the logs of a service, a stack or a task.

Each line is sent as one frame: the stream number (1 for stdout, 2 for stderr), three zero bytes,
the length (4 bytes, big endian), and `[timestamp ][details ]line`. The Docker CLI uses the details
to identify the task.

As in Docker, a final frame on stream 3 carries an error, which lists the tasks whose nodes are
unavailable. It also reports lines that were deleted before the client could read them. With the
query parameter `strict` (not in Docker), that includes lines from before the request.

The log of a task with a TTY has no frames. A client that needs them anyway, to tell lines and
errors apart, sets the query parameter `frames` (not in Docker). It also gets the notices about a
service that has no task.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence

from aiohttp import web

from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.backend.remote_nodes import TaskLogLine
from cluster.api.http.lookup import find_service, find_task
from cluster.api.http.request import client_version, fresh_snapshot, is_true, query_flag
from cluster.api.http.routes import PerServer, RouteTable
from cluster.api.http.streaming import stream
from cluster.api.swarm.log_collector import (
    LogCollector,
    LogFollower,
    LogSlots,
    ServiceSelector,
    gap_notices,
    has_output,
    readable_tasks,
    unavailable_nodes,
)
from cluster.formats.engine_api.values import read_time_ns_untrusted, timestamp_ns
from cluster.model import confirmed_stream
from cluster.model.errors import InvalidArgumentError, NotFoundError
from cluster.model.ids import ServiceId
from cluster.model.label_names import STACK_LABEL
from cluster.model.node import node_name
from cluster.model.task import LogOptions, LogStream, Task, slot_name
from cluster.state.snapshot import Snapshot

_MULTIPLEXED = "application/vnd.docker.multiplexed-stream"
_RAW = "application/vnd.docker.raw-stream"
_MULTIPLEXED_SINCE = (1, 42)
_HEADER_BYTES = 8
_ERROR_STREAM = 3
OMITTED_SHOWN_MAX = 20
"""Maximum number of tasks listed in the error at the end of an incomplete stream."""
TAIL_MAX = 1_000_000
"""Upper bound for the `tail` parameter; no task's log retains this many lines."""

_GAP_ERROR = (
    "incomplete log stream: lines were lost to log rotation or a full disk. To retain more, raise "
    "the logging option max-size"
)

LOG_SLOTS = PerServer(LogSlots)
routes = RouteTable()


@routes.get("/services/{id}/logs")
async def service_logs(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Stream the logs of a service's tasks. With `follow`, include tasks that start later."""
    service = find_service(await fresh_snapshot(backend), request.match_info["id"])

    def select(snapshot: Snapshot) -> set[ServiceId]:
        return snapshot.services.keys() & {service.id}

    return await _of_services(backend, request, select, has_tty=service.spec.task.options.has_tty)


@routes.get("/hivewire/stacks/{name}/logs")
async def stack_logs(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Stream the logs of all services of a stack, with the parameters of a service's logs."""
    name = request.match_info["name"]

    def select(snapshot: Snapshot) -> set[ServiceId]:
        services = snapshot.services.values()
        return {it.id for it in services if it.spec.labels.get(STACK_LABEL) == name}

    if not select(await fresh_snapshot(backend)):
        raise NotFoundError(f"nothing found in stack: {name}")
    return await _of_services(backend, request, select, has_tty=False)


@routes.get("/tasks/{id}/logs")
async def task_logs(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Handle `GET /tasks/{id}/logs`: stream the logs of one task."""
    snapshot = await fresh_snapshot(backend)
    task = find_task(snapshot, request.match_info["id"])
    options = read_options_untrusted(request.query)
    has_tty = task.spec.options.has_tty
    return await _read(backend, request, [task], options, has_tty=has_tty)


async def _of_services(
    backend: StoreLocalAndRemote, request: web.Request, select: ServiceSelector, *, has_tty: bool
) -> web.StreamResponse:
    options = read_options_untrusted(request.query)
    snapshot = backend.snapshot()
    services = select(snapshot)
    notices = gap_notices(snapshot, services, options, backend.now())
    if not query_flag(request, "frames"):  # the Docker CLI fails for a line without a task
        notices = [it for it in notices if it.task]
    if not options.follow:
        tasks = readable_tasks(snapshot, services)
        return await _read(backend, request, tasks, options, notices, has_tty=has_tty)
    collector = LogCollector(backend, LOG_SLOTS.of(request), retries=True)
    async with asyncio.TaskGroup() as group:
        reading = group.create_task(LogFollower(backend, collector, select, options).run())
        response = await stream_logs(request, collector.lines(notices), has_tty=has_tty)
        reading.cancel()
    return response


async def _read(
    backend: StoreLocalAndRemote,
    request: web.Request,
    tasks: Sequence[Task],
    options: LogOptions,
    notices: Sequence[TaskLogLine] = (),
    *,
    has_tty: bool,
) -> web.StreamResponse:
    collector = LogCollector(backend, LOG_SLOTS.of(request), retries=False)

    async def collect() -> None:
        async with collector.collecting():
            collector.add(filter(has_output, tasks), options)

    def error() -> str:
        return describe_omissions(backend, collector.failed)

    async with asyncio.TaskGroup() as group:
        reading = group.create_task(collect())
        response = await stream_logs(request, collector.lines(notices), error, has_tty=has_tty)
        reading.cancel()
    return response


def describe_omissions(backend: StoreLocalAndRemote, tasks: Iterable[Task]) -> str:
    """Return an error that names the tasks on unavailable or removed nodes, or an empty string."""
    nodes = backend.snapshot().nodes.values()
    unavailable = {node.id: f"{node_name(node)} is unavailable" for node in nodes}
    unavailable |= unavailable_nodes(backend)
    omitted = sorted(
        f"{slot_name(task)}.{task.id} (node {unavailable.get(task.node, 'was removed')})"
        for task in tasks
        if task.node is not None
    )
    if len(omitted) > OMITTED_SHOWN_MAX:
        omitted[OMITTED_SHOWN_MAX:] = [f"and {len(omitted) - OMITTED_SHOWN_MAX} more"]
    return f"incomplete log stream: missing {', '.join(omitted)}" if omitted else ""


async def stream_logs(
    request: web.Request,
    batches: AsyncIterator[list[TaskLogLine]],
    final_error: Callable[[], str] | None = None,
    *,
    has_tty: bool,
) -> web.StreamResponse:
    """Respond with the log of a container, task or service, in the format that the client expects.

    Args:
        request: The client's request.
        batches: The lines of the log.
        final_error: Returns the error that ends the stream, or an empty string.
        has_tty: Whether the spec that the client can inspect has a TTY.
    """
    details = query_flag(request, "details")
    timestamps = query_flag(request, "timestamps")
    is_raw = has_tty and not query_flag(request, "frames")
    start = _HEADER_BYTES if is_raw else 0

    async def frames() -> AsyncIterator[bytes]:
        has_gap = False
        async for lines in batches:
            has_gap |= any(it.line.is_gap for it in lines)
            yield b"".join(
                frame(line, details=details, timestamps=timestamps)[start:] for line in lines
            )
        errors = (final_error() if final_error else "", _GAP_ERROR if has_gap else "")
        if error := "\n".join(filter(None, errors)):
            yield confirmed_stream.frame(_ERROR_STREAM, f"{error}\n".encode())[start:]

    return await stream(request, content_type(request, is_raw=is_raw), frames())


def frame(line: TaskLogLine, *, details: bool = False, timestamps: bool = False) -> bytes:
    """Encode one log line as a frame of Docker's multiplexed stream format.

    Args:
        line: The log line and the task that wrote it.
        details: Prefix the line with the node, service and task IDs, if it has a service.
        timestamps: Prefix the line with its RFC 3339 timestamp.
    """
    text = line.line.data
    if details and line.service:
        prefix = (
            f"com.docker.swarm.node.id={line.node},com.docker.swarm.service.id={line.service},"
            f"com.docker.swarm.task.id={line.task} "
        )
        text = prefix.encode() + text
    if timestamps:
        text = f"{timestamp_ns(line.line.written_at_ns)} ".encode() + text
    return confirmed_stream.frame(1 if line.line.stream is LogStream.STDOUT else 2, text)


def read_options_untrusted(query: Mapping[str, str]) -> LogOptions:
    """Parse the query parameters of a logs request.

    Raises:
        InvalidArgumentError: If neither stdout nor stderr is selected, or `since` is not a valid
            time.
    """
    stdout, stderr = is_true(query.get("stdout", "")), is_true(query.get("stderr", ""))
    if not (stdout or stderr):
        raise InvalidArgumentError("Bad parameters: you must choose at least one stream")
    tail = query.get("tail", "all")
    return LogOptions(
        follow=is_true(query.get("follow", "")),
        tail=min(int(tail[:10]), TAIL_MAX) if tail.isascii() and tail.isdecimal() else None,
        since_ns=read_time_ns_untrusted(query.get("since", "")) or 0,
        stdout=stdout,
        stderr=stderr,
        is_strict=is_true(query.get("strict", "")),
    )


def content_type(request: web.Request, *, is_raw: bool = False) -> str:
    """Return the Content-Type of an output stream for the client's API version.

    Args:
        request: The client's request.
        is_raw: Whether the stream is unframed TTY output.
    """
    has_frames = client_version(request) >= _MULTIPLEXED_SINCE and not is_raw
    return _MULTIPLEXED if has_frames else _RAW
