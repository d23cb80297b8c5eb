"""The `/containers` routes, which present this node's tasks as Docker containers.

Every node, manager or worker, serves its own containers from local state. If a service's task is
stopped or removed through these routes, the service replaces it.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from itertools import takewhile
from math import inf

import msgspec
from aiohttp import web

from cluster.aio.waiting import poll_until
from cluster.api.backend.local_node import LocalNode, LocalTasks, assigned_tasks
from cluster.api.backend.node_context import LocalState
from cluster.api.backend.remote_nodes import TaskLogLine
from cluster.api.backend.starting import wait_while_starting
from cluster.api.docker_json.container import (
    ContainerState,
    add_legacy_aliases,
    container_of,
    container_state,
    container_summary,
    container_view,
    is_active,
)
from cluster.api.engine.containers.events import emit
from cluster.api.engine.containers.filters import FILTERS, ContainerFilter
from cluster.api.engine.hijack import is_docker_cli
from cluster.api.http.access import stream_list
from cluster.api.http.filters import read_filters_untrusted
from cluster.api.http.request import client_version, json_response, query_flag, query_integer
from cluster.api.http.routes import PerServer, RouteTable
from cluster.api.http.streaming import stream
from cluster.api.swarm.logs import read_options_untrusted, stream_logs
from cluster.control.standalone.containers import RemoveContainer
from cluster.formats.engine_api.values import read_time_ns_untrusted, signal_name
from cluster.model.errors import (
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
    UnimplementedError,
)
from cluster.model.ids import NodeId, TaskId
from cluster.model.label_names import CONTAINER_NAME_LABEL
from cluster.model.task import (
    Task,
    TaskState,
    container_id,
    is_ended,
    is_standalone,
    slot_name,
    task_name,
)
from cluster.runtime.base import TaskRuntimeError

GRACE_S_MAX = 24 * 3600
"""The longest grace period that `docker stop` can give a task."""
KILL_GRACE_S = 10.0
REMOVAL_TIMEOUT_S = 10.0
POLL_S = 0.02
"""The polling interval while waiting for a container's state to change."""
_DELIVERIES = PerServer(dict[TaskId, asyncio.Future[bool]])
_CUT = {"Message": "lost the connection to the container: its input or output is incomplete"}
_STATES_WITHOUT_CONTAINERS = (LocalState.INACTIVE, LocalState.JOINING, LocalState.ERROR)

routes = RouteTable()


@routes.get("/containers/json")
async def list_containers(backend: LocalNode, request: web.Request) -> web.StreamResponse:
    """Respond with the containers that match the filters, newest first."""
    filters = read_filters_untrusted(request.query.get("filters", ""), FILTERS)
    selection = ContainerFilter(filters, lambda text: find_container(backend, text)[1])
    limit = query_integer(request, "limit")
    if (agent := backend.agent()) is None:
        _check_has_no_containers(backend, "list containers")
        return json_response([])
    local = agent.local_tasks()
    is_all = query_flag(request, "all") or limit > 0 or bool(filters.values("status"))
    tasks = [task for task in local.assignment.tasks.values() if _is_listed(task, is_all=is_all)]
    tasks.sort(key=lambda task: task.meta.created_at, reverse=True)
    found = [it for it in (container_of(local, task) for task in tasks) if selection.matches(it)]
    now = backend.now()
    summaries = (container_summary(it, now) for it in found[: limit if limit > 0 else None])
    return await stream_list(request, "/containers/json", summaries)


@routes.get("/containers/{id}/json")
async def inspect(backend: LocalNode, request: web.Request) -> web.Response:
    """Respond with the details of a container, for `docker inspect`."""
    local, task = _find(backend, request)
    pid = await local.runtime.main_pid(task.id) if is_active(task) else 0
    view = container_view(container_of(local, task), pid)
    if client_version(request) < (1, 45):
        add_legacy_aliases(view, task)
    return json_response(view)


@routes.get("/containers/{id}/logs")
async def logs(backend: LocalNode, request: web.Request) -> web.StreamResponse:
    """Stream a container's logs, for `docker logs`."""
    local, task = _find(backend, request)
    options = read_options_untrusted(request.query)
    until = request.query.get("until", "")
    until_ns = None if until == "0" else read_time_ns_untrusted(until)  # Docker's default is "0"
    last_ns = inf if until_ns is None else until_ns

    async def selected() -> AsyncIterator[list[TaskLogLine]]:
        batches = local.runtime.logs(
            task.id,
            follow=options.follow,
            tail=options.tail,
            since_ns=options.since_ns,
            is_strict=options.is_strict,
        )
        async for lines in batches:
            timely = list(takewhile(lambda it: it.written_at_ns <= last_ns, lines))
            if wanted := [it for it in timely if options.has(it.stream) or it.is_gap]:
                yield [TaskLogLine(task.id, NodeId(""), line) for line in wanted]
            if len(timely) < len(lines):
                return

    return await stream_logs(request, selected(), has_tty=task.spec.options.has_tty)


def expect_delivery(
    backend: LocalNode, request: web.Request, task_id: TaskId
) -> asyncio.Future[bool]:
    """Return a future for whether an attached client stays connected until the output ends.

    `docker run` and `docker start --attach` take a cut connection for the end of the output. They
    call `wait` right after they attach, so that route reports the cut to them.
    """
    deliveries, delivery = _DELIVERIES.of(request), asyncio.Future[bool]()
    for removed in deliveries.keys() - assigned_tasks(backend).keys():
        del deliveries[removed]
    if is_docker_cli(request):
        deliveries[task_id] = delivery
    return delivery


@routes.post("/containers/{id}/wait")
async def wait(backend: LocalNode, request: web.Request) -> web.StreamResponse:
    """Send the response headers immediately, and the exit code once the container exits."""
    local, task = _find(backend, request)

    condition = request.query.get("condition")
    awaits_next = condition == "next-exit" and is_standalone(task)
    is_attached = is_docker_cli(request) and condition in ("next-exit", "removed")
    delivery = _DELIVERIES.of(request).pop(task.id, None) if is_attached else None

    async def outcome() -> AsyncIterator[bytes]:
        await wait_for_start(backend, task, awaits_next=awaits_next)
        latest = local_task(backend, task.id) or task
        code = latest.status.exit_code
        if container_state(latest) is not ContainerState.EXITED:
            try:
                started_at = local.containers.history(task.id).started_at
                code = (await local.runtime.wait(task.id)).code
                if started_at and is_standalone(task):
                    await _wait_until_recorded(backend, local, task.id, started_at)
            except TaskRuntimeError as error:
                seen = local_task(backend, task.id)
                code = 0 if seen is None else seen.status.exit_code
                if not code and (seen is None or not is_active(seen)):
                    message = {"StatusCode": 125, "Error": {"Message": str(error)}}
                    yield msgspec.json.encode(message)
                    return
        if condition == "removed":
            await wait_until_removed(backend, task.id)
        is_cut = not code and delivery is not None and not await asyncio.shield(delivery)
        yield msgspec.json.encode({"StatusCode": code, **({"Error": _CUT} if is_cut else {})})

    return await stream(request, "application/json", outcome())


async def _wait_until_recorded(
    backend: LocalNode, local: LocalTasks, task_id: TaskId, started_at: float
) -> None:
    """Wait until a container's status shows the exit of the process that began at `started_at`.

    A client that starts or removes the container next must not find it running.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(REMOVAL_TIMEOUT_S):
            while (task := local_task(backend, task_id)) is not None:
                is_same = local.containers.history(task_id).started_at == started_at
                if not is_same or container_state(task) is not ContainerState.RUNNING:
                    return
                await next_poll(backend)


@routes.post("/containers/{id}/stop")
async def stop(backend: LocalNode, request: web.Request) -> web.Response:
    """Stop a container gracefully, by default with its stop signal and grace period."""
    return await stop_container(backend, request)


@routes.post("/containers/{id}/kill")
async def kill(backend: LocalNode, request: web.Request) -> web.Response:
    """Send a signal to a container, by default SIGKILL.

    As in Docker, SIGKILL and the container's stop signal suspend its restart policy.

    Raises:
        ConflictError: If the container is not running.
        UnimplementedError: If the signal is SIGSTOP.
    """
    local, task = _find(backend, request)
    if not is_active(task):
        raise ConflictError(f"cannot kill container: {request.match_info['id']}: container "
                       f"{container_id(task.id)} is not running")  # fmt: skip
    signal = signal_name(request.query.get("signal") or "SIGKILL")
    if signal == "SIGSTOP":
        raise UnimplementedError("SIGSTOP is not supported: containers cannot be paused")
    emit(backend, task, "kill", signal=signal)
    if signal == "SIGKILL":
        await local.containers.stop(task.id, signal, KILL_GRACE_S)
    else:
        if signal == stop_signal(local, task):
            await local.containers.cancel_restarts(task.id)
        local.runtime.send_signal(task.id, signal)
    return web.Response(status=204)


@routes.delete("/containers/{id}")
async def remove(backend: LocalNode, request: web.Request) -> web.Response:
    """Kill a container, and delete it if it is standalone.

    The files and logs of a service's container are deleted later, together with its task. A
    standalone container's anonymous volumes are deleted only with the parameter `v` or `--rm`.

    Raises:
        ConflictError: If the container is running and `force` is not set, or if it is an exited
            task of a service.
    """
    local, task = _find(backend, request)
    is_running = is_active(task)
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
    if is_running:
        emit(backend, task, "kill", signal="SIGKILL")
        await local.containers.stop(task.id, "SIGKILL", KILL_GRACE_S)
    if is_standalone(task):
        deletes_volumes = query_flag(request, "v") or task.is_removed_at_end
        await remove_container(backend, task.id, deletes_volumes=deletes_volumes)
        await wait_until_removed(backend, task.id)
    return web.Response(status=204)


def _find(backend: LocalNode, request: web.Request) -> tuple[LocalTasks, Task]:
    """Return the local tasks, and the task of the container named in the request's path."""
    return find_container(backend, request.match_info["id"])


def read_stop_options(request: web.Request, task: Task) -> tuple[str, float]:
    """Return the signal, or "" for the image's, and the grace period of a stop or a restart."""
    grace_s = query_integer(request, "t", int(task.spec.stop_grace_s))
    name = request.query.get("signal", "")
    signal = signal_name(name) if name else task.spec.stop_signal
    return signal, GRACE_S_MAX if grace_s < 0 else min(grace_s, GRACE_S_MAX)


async def stop_container(backend: LocalNode, request: web.Request) -> web.Response:
    """Stop the container that a request names, or respond with 304 if it is not running."""
    local, task = find_container(backend, request.match_info["id"])
    if not is_active(task):
        return web.Response(status=304)
    signal, grace_s = read_stop_options(request, task)
    emit(backend, task, "kill", signal=signal or stop_signal(local, task))
    await local.containers.stop(task.id, signal, grace_s)
    emit(backend, task, "stop")
    return web.Response(status=204)


def stop_signal(local: LocalTasks, task: Task) -> str:
    """Return the name of the signal that stops a container: its own, its image's or SIGTERM."""
    with contextlib.suppress(InvalidArgumentError):
        name = task.spec.stop_signal or container_of(local, task).config.stop_signal
        return signal_name(name or "SIGTERM")
    return "SIGTERM"


def _check_has_no_containers(backend: LocalNode, action: str) -> None:
    """Raise UnavailableError if a node without an agent may have containers that still run."""
    state = backend.membership().state
    if state not in _STATES_WITHOUT_CONTAINERS:
        raise UnavailableError(
            f"failed to {action}: this node's state is '{state}'. Try again when `hivewire info` "
            "shows it as active"
        )


def _check_is_not_being_prepared(local: LocalTasks, name: str) -> None:
    """Raise UnavailableError if a name or ID prefix is that of a container which is not ready.

    After a power loss, a node can prepare a standalone container again whose creation succeeded.
    """
    for task in local.assignment.tasks.values():
        is_pending = task.status.state < TaskState.READY and task.desired_state < TaskState.REMOVE
        is_named = name == task_name(task) or container_id(task.id).startswith(name)
        if name and is_named and is_pending and is_standalone(task):
            raise UnavailableError(f"container {name} is being prepared. Try again in a moment")


def find_container(backend: LocalNode, text: str) -> tuple[LocalTasks, Task]:
    """Find a container on this node by ID, name or ID prefix.

    A slot name such as `web.1` matches the running task `web.1.<task ID>`. So does the hostname
    that a bound replica keeps, because programs use theirs as the ID of their own container.
    A `container_name` matches if the service had it when the task was created.

    Returns:
        The node's tasks and runtime, and the matching task.

    Raises:
        NotFoundError: If no container matches.
        InvalidArgumentError: If several containers match.
        UnavailableError: If the node does not know its containers now, or is preparing this one.
            Clients take the status 404 for proof that a container is gone.
    """
    if (agent := backend.agent()) is None:
        _check_has_no_containers(backend, f"look up container {text}")
        raise NotFoundError(f"No such container: {text}")
    local = agent.local_tasks()
    tasks = [task for task in local.assignment.tasks.values() if container_state(task)]
    running = [task for task in tasks if container_state(task) is ContainerState.RUNNING]
    name = text.removeprefix("/")
    found = (
        [task for task in tasks if container_id(task.id) == text]
        or [task for task in tasks if task_name(task) == name]
        or [task for task in running if slot_name(task) == name]
        or [task for task in running if text and task.kept_hostname == text]
        or [task for task in running if task.service_labels.get(CONTAINER_NAME_LABEL) == name]
        or [task for task in tasks if text and container_id(task.id).startswith(text)]
    )
    if not found:
        _check_is_not_being_prepared(local, name)
        raise NotFoundError(f"No such container: {text}")
    if len(found) > 1:
        raise InvalidArgumentError(f"multiple IDs found with provided prefix: {text}")
    return local, found[0]


async def wait_for_start(backend: LocalNode, task: Task, *, awaits_next: bool = False) -> None:
    """Wait until a local container has left the created state or has been removed.

    With `awaits_next`, a container that has exited in `task` must first be started again.
    """
    run = task.status.run + (awaits_next and is_ended(task.status.state))
    while (latest := local_task(backend, task.id)) is not None:
        if latest.status.run >= run and container_state(latest) is not ContainerState.CREATED:
            return
        await next_poll(backend)


async def remove_container(
    backend: LocalNode, task_id: TaskId, *, deletes_volumes: bool = False
) -> None:
    """Request that the managers remove a standalone container.

    Its anonymous volumes are kept, unless `deletes_volumes` is set.

    It is not an error if the container was already removed, for example by `--rm`.
    """
    with contextlib.suppress(OSError):  # a full disk must not prevent the removal that frees it
        await backend.volumes.set_kept(task_id, is_kept=not deletes_volumes)
    with contextlib.suppress(NotFoundError):
        await backend.change_container(RemoveContainer(task_id))


async def wait_until_removed(backend: LocalNode, task_id: TaskId) -> None:
    """Wait up to `REMOVAL_TIMEOUT_S` for a task to disappear from this node's list of tasks."""

    def is_removed() -> bool:
        return local_task(backend, task_id) is None and not backend.membership().is_starting

    await poll_until(is_removed, REMOVAL_TIMEOUT_S, POLL_S)


async def next_poll(backend: LocalNode) -> None:
    """Pause between two checks of a task. While the agent restarts, it would seem to be removed."""
    await asyncio.sleep(POLL_S)
    await wait_while_starting(backend)


def local_task(backend: LocalNode, task_id: TaskId) -> Task | None:
    """Return the current state of a task on this node, or None if it is not assigned here."""
    return assigned_tasks(backend).get(task_id)


def _is_listed(task: Task, *, is_all: bool) -> bool:
    return is_active(task) or (is_all and container_state(task) is not None)
