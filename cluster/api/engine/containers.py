"""The `/containers` routes, which present this node's tasks as Docker containers.

Every node, manager or worker, serves its own containers from local state. If a service's task is
stopped or removed through these routes, the service replaces it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import msgspec
from aiohttp import web

from cluster.api.backend.local_node import LocalNode, LocalTasks
from cluster.api.backend.remote_nodes import TaskLogLine
from cluster.api.docker_json.container import (
    Container,
    ContainerState,
    container_of,
    container_state,
    container_summary,
    container_view,
    endpoints_of,
    labels_of,
)
from cluster.api.docker_json.formats import read_time_ns_untrusted, signal_name
from cluster.api.http.filters import Filters, read_filters_untrusted
from cluster.api.http.request import Handler, Route, json_response, query_flag, query_integer
from cluster.api.http.streaming import stream
from cluster.api.swarm.logs import FRAME_HEADER_BYTES, content_type, frame, read_options_untrusted
from cluster.control.standalone import RemoveContainer
from cluster.model.errors import (
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    UnimplementedError,
)
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.task import Task, container_id, is_standalone, slot_name, task_name
from cluster.runtime.base import TaskRuntimeError

_FILTERS = frozenset({
    "ancestor", "exited", "health", "id", "is-task", "label", "name", "network", "status",
})  # fmt: skip
GRACE_S_MAX = 24 * 3600
"""The longest grace period that `docker stop` can give a task."""
KILL_GRACE_S = 10.0
REMOVAL_TIMEOUT_S = 10.0
POLL_S = 0.02
"""The polling interval while waiting for a container's state to change."""
_UNSUPPORTED = {
    ("GET", "changes"): "`docker diff` is not supported: inspect files with `docker exec`",
    ("GET", "export"): "`docker export` is not supported: copy files with `docker cp`",
    ("POST", "pause"): "`docker pause` is not supported: use `docker stop`",
    ("POST", "unpause"): "`docker unpause` is not supported: use `docker start`",
    ("POST", "rename"): "`docker rename` is not supported: create a new container",
    ("POST", "update"): "`docker update` is not supported: use `docker service update`",
}


class ContainerRoutes:
    """Handlers that list, inspect, stop and remove this node's containers."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the container routes, including those that report an unsupported operation."""
        return [
            Route("GET", "/containers/json", self.list),
            Route("GET", "/containers/{id}/json", self.inspect),
            Route("GET", "/containers/{id}/logs", self.logs),
            Route("POST", "/containers/{id}/wait", self.wait),
            Route("POST", "/containers/{id}/stop", self.stop),
            Route("POST", "/containers/{id}/restart", self.stop),
            Route("POST", "/containers/{id}/kill", self.kill),
            Route("DELETE", "/containers/{id}", self.remove),
            *(
                Route(method, f"/containers/{{id}}/{verb}", _unsupported_handler(message))
                for (method, verb), message in _UNSUPPORTED.items()
            ),
        ]

    async def list(self, request: web.Request) -> web.Response:
        """Respond with the containers that match the filters, newest first."""
        filters = read_filters_untrusted(request.query.get("filters", ""), _FILTERS)
        limit = query_integer(request, "limit")
        local = self._backend.local_tasks()
        if local is None:
            return json_response([])
        is_all = query_flag(request, "all") or limit > 0 or bool(filters.values("status"))
        tasks = [
            task for task in local.assignment.tasks.values() if _is_listed(task, is_all=is_all)
        ]
        tasks.sort(key=lambda task: task.meta.created_at, reverse=True)
        found = [
            it for it in (container_of(local, task) for task in tasks) if _matches(it, filters)
        ]
        now = self._backend.now()
        return json_response(
            [container_summary(it, now) for it in found[: limit if limit > 0 else None]]
        )

    async def inspect(self, request: web.Request) -> web.Response:
        """Respond with the details of a container, for `docker inspect`."""
        local, task = self._find(request)
        return json_response(container_view(container_of(local, task)))

    async def logs(self, request: web.Request) -> web.StreamResponse:
        """Stream a container's logs, for `docker logs`."""
        local, task = self._find(request)
        options = read_options_untrusted(request.query)
        until_ns = read_time_ns_untrusted(request.query.get("until", ""))
        timestamps, is_raw = query_flag(request, "timestamps"), task.spec.options.has_tty

        async def frames() -> AsyncIterator[bytes]:
            lines = local.runtime.logs(
                task.id, follow=options.follow, tail=options.tail, since_ns=options.since_ns
            )
            async for line in lines:
                if until_ns and line.written_at_ns > until_ns:
                    return
                if options.has(line.stream):
                    shown = TaskLogLine(task.id, NodeId(""), line)
                    framed = frame(shown, ServiceId(""), timestamps=timestamps)
                    yield framed[FRAME_HEADER_BYTES:] if is_raw else framed

        return await stream(request, content_type(request, is_raw=is_raw), frames())

    async def wait(self, request: web.Request) -> web.StreamResponse:
        """Send the response headers immediately, and the exit code once the container exits."""
        local, task = self._find(request)

        async def outcome() -> AsyncIterator[bytes]:
            code = task.status.exit_code
            await wait_for_start(self._backend, task.id)
            if container_state(task) is not ContainerState.EXITED:
                try:
                    code = (await local.runtime.wait(task.id)).code
                except TaskRuntimeError as error:
                    seen = local_task(self._backend, task.id)
                    code = 0 if seen is None else seen.status.exit_code
                    if not code:
                        message = {"StatusCode": 125, "Error": {"Message": str(error)}}
                        yield msgspec.json.encode(message)
                        return
            if request.query.get("condition") == "removed":
                await wait_until_removed(self._backend, task.id)
            yield msgspec.json.encode({"StatusCode": code})

        return await stream(request, "application/json", outcome())

    async def stop(self, request: web.Request) -> web.Response:
        """Stop a container gracefully, by default with its stop signal and grace period.

        This also handles `restart` for a service's task, because the service starts a replacement.

        Raises:
            UnimplementedError: If a standalone container is to be restarted.
        """
        local, task = self._find(request)
        if request.path.endswith("/restart") and is_standalone(task):
            raise UnimplementedError(
                "restarting a standalone container is not supported: create a new one, or use a "
                "service"
            )
        if container_state(task) is not ContainerState.RUNNING:
            return web.Response(status=304)
        grace_s = query_integer(request, "t", int(task.spec.stop_grace_s))
        name = request.query.get("signal", "")
        signal = signal_name(name) if name else task.spec.stop_signal
        grace = GRACE_S_MAX if grace_s < 0 else min(grace_s, GRACE_S_MAX)
        await local.runtime.stop(task.id, signal=signal, grace_s=grace)
        return web.Response(status=204)

    async def kill(self, request: web.Request) -> web.Response:
        """Send a signal to a container, by default SIGKILL.

        Raises:
            ConflictError: If the container is not running.
            UnimplementedError: If the signal is SIGSTOP.
        """
        local, task = self._find(request)
        if container_state(task) is not ContainerState.RUNNING:
            raise ConflictError(f"cannot kill container: {request.match_info['id']}: container "
                           f"{container_id(task.id)} is not running")  # fmt: skip
        match signal_name(request.query.get("signal") or "SIGKILL"):
            case "SIGKILL":
                await local.runtime.stop(task.id, signal="SIGKILL", grace_s=KILL_GRACE_S)
            case "SIGSTOP":
                raise UnimplementedError("SIGSTOP is not supported: containers cannot be paused")
            case signal:
                local.runtime.send_signal(task.id, signal)
        return web.Response(status=204)

    async def remove(self, request: web.Request) -> web.Response:
        """Kill a container, and delete it if it is standalone.

        The files and logs of a service's container are deleted later, together with its task.

        Raises:
            ConflictError: If the container is running and `force` is not set, or if it is an exited
                task of a service.
        """
        local, task = self._find(request)
        is_running = container_state(task) is ContainerState.RUNNING
        if not is_running and not is_standalone(task):
            raise ConflictError(
                f"cannot remove container {task_name(task)}: it is part of the task history "
                f"of service {task.service_name}. See `docker swarm update "
                "--task-history-limit`"
            )
        if is_running and not query_flag(request, "force"):
            raise ConflictError(
                f'cannot remove container "/{task_name(task)}": container is running: stop the '
                "container before removing or force remove"
            )
        await local.runtime.stop(task.id, signal="SIGKILL", grace_s=KILL_GRACE_S)
        if is_standalone(task):
            await remove_container(self._backend, task.id)
            await wait_until_removed(self._backend, task.id)
        return web.Response(status=204)

    def _find(self, request: web.Request) -> tuple[LocalTasks, Task]:
        """Return the local tasks, and the task of the container named in the request's path."""
        return find_container(self._backend, request.match_info["id"])


def _unsupported_handler(message: str) -> Handler:
    async def handler(_request: web.Request) -> web.Response:
        raise UnimplementedError(message)

    return handler


def find_container(backend: LocalNode, text: str) -> tuple[LocalTasks, Task]:
    """Find a container on this node by ID, name or ID prefix.

    A slot name such as `web.1` matches the running task `web.1.<task ID>`.

    Returns:
        The node's tasks and runtime, and the matching task.

    Raises:
        NotFoundError: If no container matches.
        InvalidArgumentError: If several containers match.
    """
    local = backend.local_tasks()
    if local is None:
        raise NotFoundError(f"No such container: {text}")
    tasks = [task for task in local.assignment.tasks.values() if container_state(task)]
    running = [task for task in tasks if container_state(task) is ContainerState.RUNNING]
    name = text.removeprefix("/")
    found = (
        [task for task in tasks if container_id(task.id) == text]
        or [task for task in tasks if task_name(task) == name]
        or [task for task in running if slot_name(task) == name]
        or [task for task in tasks if text and container_id(task.id).startswith(text)]
    )
    if not found:
        raise NotFoundError(f"No such container: {text}")
    if len(found) > 1:
        raise InvalidArgumentError(f"multiple IDs found with provided prefix: {text}")
    return local, found[0]


async def wait_for_start(backend: LocalNode, task_id: TaskId) -> None:
    """Wait until a local container has left the created state or has been removed."""
    while True:
        task = local_task(backend, task_id)
        if task is None or container_state(task) is not ContainerState.CREATED:
            return
        await asyncio.sleep(POLL_S)


async def remove_container(backend: LocalNode, task_id: TaskId) -> None:
    """Request that the managers remove a standalone container.

    It is not an error if the container was already removed, for example by `--rm`.
    """
    with contextlib.suppress(NotFoundError):
        await backend.change_container(RemoveContainer(task_id))


async def wait_until_removed(backend: LocalNode, task_id: TaskId) -> None:
    """Wait up to `REMOVAL_TIMEOUT_S` for a task to disappear from this node's list of tasks."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(REMOVAL_TIMEOUT_S):
            while True:
                if local_task(backend, task_id) is None:
                    return
                await asyncio.sleep(POLL_S)


def local_task(backend: LocalNode, task_id: TaskId) -> Task | None:
    """Return the current state of a task on this node, or None if it is not assigned here."""
    local = backend.local_tasks()
    return None if local is None else local.assignment.tasks.get(task_id)


def _is_listed(task: Task, *, is_all: bool) -> bool:
    state = container_state(task)
    return state is ContainerState.RUNNING or (is_all and state is not None)


def _matches(container: Container, filters: Filters) -> bool:
    task, endpoints = container.task, endpoints_of(container)
    names = [*endpoints, *(str(it["NetworkID"]) for it in endpoints.values())]
    exited = container.state is ContainerState.EXITED
    return (
        filters.prefix("id", container_id(task.id))
        and filters.pattern("name", task_name(task), f"/{task_name(task)}")
        and filters.labels("label", labels_of(container))
        and filters.exact("status", container.state or "")
        and filters.exact("ancestor", task.spec.image, task.spec.image.partition("@")[0])
        and filters.exact("network", *names)
        and filters.exact("health", container.health.health.value)
        and filters.exact("exited", str(task.status.exit_code) if exited else "")
        and filters.flag("is-task") in (None, not is_standalone(task))
    )
