"""Transfers the logs of many tasks from one node to a manager, over one connection.

The manager posts a `NodeLogQuery` to `NODE_LOGS_PATH` of the node's API. The node responds with one
JSON `LogEvent` per line, and ends each task's log with an event that has no log line. Both
sides handle all events that are available as one batch.

Nodes are untrusted: their responses are validated here, and may only cover the requested tasks.
"""

import asyncio
import logging
import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from copy import replace
from dataclasses import dataclass
from http import HTTPStatus
from typing import Protocol

import msgspec
from aiohttp import web

from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.http.node_client import open_node_call
from cluster.api.http.routes import RouteTable
from cluster.api.http.streaming import Write, line_blocks, stream_written
from cluster.model.errors import InvalidArgumentError, UnavailableError
from cluster.model.ids import NodeId, TaskId
from cluster.model.task import LogOptions
from cluster.runtime.base import LogLine, Runtime, TaskRuntimeError

logger = logging.getLogger(__name__)

NODE_LOGS_PATH = "/hivewire/task-logs"
TIME_HEADER = "hivewire-time"
"""Response header with the node's Unix time in nanoseconds, taken before it reads any log."""
LINE_BYTES_MAX = 64 * 1024
"""Maximum length of a log line received from another node. Longer lines are truncated.

This affects only misbehaving nodes, because the container runtime splits lines at 16 KiB.
"""
_TIME_NS_MAX = 2**32 * 10**9

routes = RouteTable()


@dataclass(frozen=True, slots=True)
class NodeLogQuery:
    """The tasks whose logs a node should send, each with its own options."""

    tasks: dict[TaskId, LogOptions]


class LogEvent(msgspec.Struct, frozen=True, gc=False):
    """A log line of a task, or the end of its log."""

    task: TaskId
    line: LogLine | None = None
    """The log line, or None if this event marks the end of the task's log."""
    has_failed: bool = False
    """Whether the log ended early because the node could not read it."""


_ENCODER, _DECODER = msgspec.json.Encoder(), msgspec.json.Decoder(LogEvent)


class LogReceiver(Protocol):
    """The callbacks that receive the task logs that one node sends to a manager."""

    def opened(self, node_time_ns: int) -> None:
        """Handle the start of a node's log stream, given the node's Unix time in nanoseconds."""
        ...

    async def receive(self, events: Sequence[LogEvent]) -> None:
        """Handle the next log lines and ends of logs.

        Further events are read only after this call returns, so a slow receiver slows down the
        sending node.
        """
        ...


@routes.post(NODE_LOGS_PATH)
async def serve_node_logs(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Respond to a manager's `NodeLogQuery` with the logs that this node stores.

    Raises:
        InvalidArgumentError: If the request body is not a valid query.
        UnavailableError: If this node's agent is not running.
    """
    try:
        query = msgspec.json.decode(await request.read(), type=NodeLogQuery)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise InvalidArgumentError(f"invalid log query: {error}") from error
    if any(not 0 <= (options.tail or 0) < 2**31 for options in query.tasks.values()):
        raise InvalidArgumentError(
            f"invalid log query: expected a `tail` line count from 0 to {2**31 - 1}"
        )
    runtime = _runtime(backend)

    async def run(write: Write) -> None:
        async def send(events: Sequence[LogEvent]) -> None:
            await write(_ENCODER.encode_lines(events))

        await _read_runtime(runtime, query, send)

    headers = {"Content-Type": "application/x-ndjson", TIME_HEADER: str(_now_ns(backend))}
    return await stream_written(request, headers, run)


async def read_node_logs(
    backend: StoreLocalAndRemote, node: NodeId, query: NodeLogQuery, receiver: LogReceiver
) -> None:
    """Stream the logs of several tasks from one node, until all of them have ended.

    Args:
        backend: Provides the local runtime and the tunnels to other nodes.
        node: The node that runs the tasks. It may be this node.
        query: Selects the tasks and their lines.
        receiver: Receives the log events.

    Raises:
        ClusterError: If the node is unreachable, or its response is invalid or incomplete.
    """
    if node == backend.membership().node:
        runtime = _runtime(backend)
        receiver.opened(_now_ns(backend))
        await _read_runtime(runtime, query, receiver.receive)
        return
    body = msgspec.json.encode(query)

    async def chunks() -> AsyncIterator[bytes]:
        yield body

    async with open_node_call(backend, node) as call:
        await call.send("POST", NODE_LOGS_PATH, {"Content-Length": str(len(body))}, chunks())
        status, headers = await call.read_head_untrusted()
        _check_status(status)
        receiver.opened(_time_ns_untrusted(headers.get(TIME_HEADER, "")))
        unfinished = set(query.tasks)
        async for data in line_blocks(call.body_untrusted()):
            events = decode_events_untrusted(data)
            for event in events:
                if event.task not in unfinished:
                    raise UnavailableError(
                        f"node {node} sent the log of a task that was not requested"
                    )
                if event.line is None:
                    unfinished.remove(event.task)
            await receiver.receive(events)
        if unfinished:
            raise UnavailableError(
                f"the log stream from node {node} ended early, before all requested logs were sent"
            )


def decode_events_untrusted(data: bytes) -> list[LogEvent]:
    """Decode whole lines of a node's response, and truncate the log lines to `LINE_BYTES_MAX`.

    Raises:
        UnavailableError: If the data has an invalid event.
    """
    try:
        events = _DECODER.decode_lines(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise UnavailableError(
            "failed to read task logs from another node: its response has a line that is not a "
            "valid JSON log event"
        ) from error
    return [_validated(event) for event in events]


async def _read_runtime(
    runtime: Runtime, query: NodeLogQuery, send: Callable[[Sequence[LogEvent]], Awaitable[None]]
) -> None:
    """Send the local logs in `query`: followed logs concurrently, and the others one by one.

    Calls to `send` never overlap.
    """
    lock = asyncio.Lock()

    async def read(task: TaskId, options: LogOptions) -> None:
        async with aclosing(_task_events(runtime, task, options)) as batches:
            async for events in batches:
                async with lock:
                    await send(events)

    async with asyncio.TaskGroup() as group:
        for task, options in query.tasks.items():
            if options.follow:
                group.create_task(read(task, options))
            else:
                await read(task, options)


async def _task_events(
    runtime: Runtime, task: TaskId, options: LogOptions
) -> AsyncGenerator[list[LogEvent]]:
    try:
        log = runtime.logs(
            task,
            follow=options.follow,
            tail=options.tail,
            since_ns=options.since_ns,
            is_strict=options.is_strict,
        )
        async with aclosing(log):
            async for lines in log:
                if selected := [it for it in lines if options.has(it.stream) or it.is_gap]:
                    yield [LogEvent(task, line) for line in selected]
    except (TaskRuntimeError, OSError) as error:
        logger.warning("failed to read task log: task=%r error=%s", task, error)
        yield [LogEvent(task, has_failed=True)]
    else:
        yield [LogEvent(task)]


def _validated(event: LogEvent) -> LogEvent:
    if (line := event.line) is None:
        return event
    if not 0 <= line.written_at_ns < _TIME_NS_MAX:
        raise UnavailableError(
            "failed to read task logs from another node: "
            "it sent a log line with an out-of-range timestamp"
        )
    if len(line.data) > LINE_BYTES_MAX:
        return replace(event, line=replace(line, data=line.data[:LINE_BYTES_MAX]))
    return event


def _time_ns_untrusted(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,19}", text):
        raise UnavailableError(
            "failed to read task logs from another node: "
            "its response header has an invalid timestamp"
        )
    return int(text)


def _check_status(status: int) -> None:
    if status != HTTPStatus.OK:
        raise UnavailableError(
            f"failed to read task logs from another node: it responded with HTTP status {status}"
        )


def _runtime(backend: StoreLocalAndRemote) -> Runtime:
    agent = backend.agent()
    if agent is None:
        raise UnavailableError("failed to read task logs: this node's agent is not running")
    return agent.local_tasks().runtime


def _now_ns(backend: StoreLocalAndRemote) -> int:
    return int(backend.now() * 1e9)
