"""The `docker attach` routes, which connect a client to a container's standard streams.

A client may attach before the container starts, as `docker run` does, and then receives all output.
If the container has neither a TTY nor an open stdin, the client follows its log instead.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from functools import partial

from aiohttp import web

from cluster.api.backend.local_node import LocalNode, LocalTasks
from cluster.api.docker_json.container import ContainerState, container_state
from cluster.api.engine.containers.events import emit
from cluster.api.engine.containers.routes import expect_delivery, find_container, wait_for_start
from cluster.api.engine.execs import read_terminal_size
from cluster.api.engine.hijack import (
    attach_streams,
    is_connected,
    is_docker_cli,
    is_upgrade,
    wants_confirmation,
)
from cluster.api.http.request import query_flag
from cluster.api.http.routes import RouteTable
from cluster.model.errors import ConflictError
from cluster.model.task import LogStream, Task, is_standalone
from cluster.runtime.base import Streams, TaskRuntimeError

CUT_START_TIMEOUT_S = 300.0
"""Time within which a container must start to get the EOF of a client that was cut off earlier."""

routes = RouteTable()


@routes.post("/containers/{id}/attach")
async def attach(backend: LocalNode, request: web.Request) -> web.StreamResponse:
    """Attach a client to a container until the container exits or the client disconnects."""
    local, task = find_container(backend, request.match_info["id"])
    options = task.spec.options
    since_ns = 0
    state, wants_logs = container_state(task), query_flag(request, "logs")
    # `docker start --attach` attaches before it starts the container again.
    awaits_next = state is ContainerState.EXITED and is_standalone(task) and not wants_logs
    awaits_next = awaits_next and query_flag(request, "stream")
    if state is ContainerState.CREATED or awaits_next:
        await local.runtime.announce_client(task.id)
    if state is not ContainerState.CREATED and not wants_logs:
        since_ns = int(backend.now() * 1e9)
    emit(backend, task, "attach")
    attached = _ContainerStreams(
        backend,
        local,
        task,
        awaits_next=awaits_next,
        since_ns=since_ns,
        has_input=query_flag(request, "stdin") and is_upgrade(request),
        is_strict=wants_confirmation(request),
    )
    delivery = expect_delivery(backend, request, task.id)

    async def wait_for_exit() -> None:
        await attached.wait_for_exit()
        delivery.set_result(is_connected(request))

    try:
        response = await attach_streams(
            request,
            attached,
            is_raw=options.has_tty,
            has_output=query_flag(request, "stdout"),
            has_errors=query_flag(request, "stderr"),
            wait_for_exit=wait_for_exit,
        )
    finally:
        if not delivery.done():
            delivery.set_result(False)
        await attached.close()
    # This client stays for the output, so an earlier disconnect means that it was cut off.
    is_piped = query_flag(request, "stdin") and query_flag(request, "stdout")
    if is_docker_cli(request) and is_piped and not options.has_tty:
        await attached.end_cut_input()
    return response


@routes.post("/containers/{id}/resize")
async def resize(backend: LocalNode, request: web.Request) -> web.Response:
    """Resize a container's terminal, if it has one.

    Raises:
        ConflictError: If the container is not running.
    """
    local, task = find_container(backend, request.match_info["id"])
    rows, columns = read_terminal_size(request)
    if container_state(task) is not ContainerState.RUNNING:
        raise ConflictError(f"container {request.match_info['id']} is not running")
    with contextlib.suppress(TaskRuntimeError):  # no terminal, or it has just exited
        console = await local.runtime.attach(task.id, is_watching=False)
        console.resize(rows, columns)
        await console.close()
    emit(backend, task, "resize", height=str(rows), width=str(columns))
    return web.Response(status=200)


class _ContainerStreams:
    """A container's standard streams (`runtime.base.Streams`), usable before it has started."""

    def __init__(
        self,
        backend: LocalNode,
        local: LocalTasks,
        task: Task,
        *,
        awaits_next: bool,
        since_ns: int,
        has_input: bool,
        is_strict: bool,
    ) -> None:
        self._local = local
        self._task = task.id
        self._wait_for_start = partial(wait_for_start, backend, task, awaits_next=awaits_next)
        self._since_ns = since_ns
        self._has_input = has_input
        self._console: Streams | None = None
        self._is_strict = is_strict
        self._is_open = asyncio.Event()
        self._is_drained = asyncio.Event()

    async def output(self) -> AsyncGenerator[tuple[LogStream, bytes]]:
        """Wait for the container to start, and yield its output until it exits."""
        await self._wait_for_start()
        with contextlib.suppress(TaskRuntimeError):  # no console, or it is already closed
            self._console = await self._local.runtime.attach(self._task, is_strict=self._is_strict)
        self._is_open.set()
        if self._console is not None:
            async for chunk in self._console.output():
                yield chunk
        elif self._is_strict:
            raise ConnectionResetError("the task has already exited")
        else:
            batches = self._local.runtime.logs(
                self._task, follow=True, tail=None, since_ns=self._since_ns
            )
            async for lines in batches:
                for line in lines:
                    yield line.stream, line.data
        self._is_drained.set()

    async def write(self, data: bytes) -> None:
        """Write to the container's stdin once it is running, if the client attached to stdin."""
        if self._has_input:
            await self._is_open.wait()
            if self._console is not None:
                await self._console.write(data)

    async def close_input(self) -> None:
        """Close the container's stdin once it is running, if the client attached to stdin."""
        if self._has_input:
            await self._is_open.wait()
            if self._console is not None:
                await self._console.close_input()
            self._has_input = False

    def resize(self, rows: int, columns: int) -> None:
        """Resize the container's terminal, if it has one."""
        if self._console is not None:
            self._console.resize(rows, columns)

    async def close(self) -> None:
        """Detach from the container's console, and kill it if confirmed input was cut short."""
        if self._is_strict and self._has_input and not self._is_drained.is_set():
            self._local.runtime.send_signal(self._task, "SIGKILL")  # EOF would look like success
        if self._console is not None:
            await self._console.close()

    async def end_cut_input(self) -> None:
        """After `close`, close stdin, also if the client was cut off before the start."""
        if self._is_drained.is_set():
            return
        with contextlib.suppress(TaskRuntimeError, TimeoutError):
            if not self._is_open.is_set():
                async with asyncio.timeout(CUT_START_TIMEOUT_S):
                    await self._wait_for_start()
            console = await self._local.runtime.attach(self._task, is_watching=False)
            await console.close_input()
            await console.close()

    async def wait_for_exit(self) -> None:
        """Wait until the container has exited, and its output has been read."""
        await self._wait_for_start()
        with contextlib.suppress(TaskRuntimeError):
            await self._local.runtime.wait(self._task)
        await self._is_drained.wait()
