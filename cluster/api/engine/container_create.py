"""The `docker run` routes, which create, start and prune standalone containers.

A standalone container is a task without a service. It is registered with the managers (see
`control.standalone`), which give it addresses and DNS names in its networks. It can be started only
once. After it exits, only its logs are kept, until the container is removed.
"""

from __future__ import annotations

import asyncio

from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.docker_json.container import ContainerState, container_state
from cluster.api.docker_json.fields import Fields
from cluster.api.docker_json.formats import check_dns_name, read_until_filter_untrusted
from cluster.api.docker_json.run_spec import read_run, run_warnings
from cluster.api.docker_json.socket_warnings import socket_warnings
from cluster.api.engine.containers import (
    POLL_S,
    find_container,
    local_task,
    remove_container,
    wait_until_removed,
)
from cluster.api.engine.unsupported import reject_builder
from cluster.api.http.filters import read_filters_untrusted
from cluster.api.http.request import Route, json_response, read_body_untrusted
from cluster.control.standalone import CreateContainer, StartContainer
from cluster.model.container import is_container_image
from cluster.model.errors import (
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
    UnimplementedError,
)
from cluster.model.ids import TaskId, new_id
from cluster.model.task import Task, TaskState, container_id, is_ended, is_standalone
from cluster.runtime.base import TaskRuntimeError

_PRUNE_FILTERS = frozenset({"label", "label!", "until"})
READY_TIMEOUT_S = 60.0
"""The time allowed for preparing or starting a container whose image is already present."""


class ContainerCreateRoutes:
    """Handlers that create, start and prune standalone containers on this node."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the create, start and prune routes of containers."""
        return [
            Route("POST", "/containers/create", self.create),
            Route("POST", "/containers/{id}/start", self.start),
            Route("POST", "/containers/prune", self.prune),
        ]

    async def create(self, request: web.Request) -> web.Response:
        """Create a standalone container, and respond with its ID once it is ready to start.

        Raises:
            NotFoundError: If the image is not on this node. Docker clients then pull it and retry.
            InvalidArgumentError: If the request is invalid or the container cannot be prepared.
            UnavailableError: If no manager is available, or the container is not ready in time.
        """
        reject_builder(request.query.get("name", ""))
        body = await read_body_untrusted(request)
        spec = read_run(body)
        if is_container_image(spec.image) and not await self._backend.images.restore(spec.image):
            raise NotFoundError(f"No such image: {spec.image}")
        task_id = TaskId(new_id(self._backend.rng))
        name = request.query.get("name", "").removeprefix("/") or f"run-{task_id[:12]}"
        check_dns_name("--name", name)
        is_removed = Fields(body).fields("HostConfig").flag("AutoRemove")
        try:
            await self._backend.change_container(CreateContainer(task_id, name, spec, is_removed))
        except NotFoundError as error:  # a missing network: 404 would make clients pull the image
            raise InvalidArgumentError(str(error)) from error
        try:
            await self._wait(task_id, TaskState.READY)
        except BaseException:
            await remove_container(self._backend, task_id)
            raise
        warnings = run_warnings(body) + socket_warnings(spec)
        return json_response({"Id": container_id(task_id), "Warnings": warnings}, 201)

    async def start(self, request: web.Request) -> web.Response:
        """Start a created container, or respond with 304 if it is already running.

        Raises:
            UnimplementedError: If the container has already exited.
            InvalidArgumentError: If the container fails to start.
        """
        _, task = find_container(self._backend, request.match_info["id"])
        match container_state(task):
            case ContainerState.RUNNING:
                return web.Response(status=304)
            case ContainerState.EXITED:
                raise UnimplementedError(
                    "restarting an exited container is not supported: create a new one with "
                    "`docker run`, or use a service"
                )
            case _:
                await self._backend.change_container(StartContainer(task.id))
                await self._wait(task.id, TaskState.RUNNING)
                await self._check_started(task.id)
                return web.Response(status=204)

    async def prune(self, request: web.Request) -> web.Response:
        """Remove the exited standalone containers that match the filters.

        Exited service tasks are kept, because they form their service's task history.
        """
        filters = read_filters_untrusted(request.query.get("filters", ""), _PRUNE_FILTERS)
        now = self._backend.now()
        before = [read_until_filter_untrusted(text, now) for text in filters.values("until")]
        local = self._backend.local_tasks()
        tasks = [] if local is None else list(local.assignment.tasks.values())
        ended = [
            task
            for task in tasks
            if is_standalone(task)
            and is_ended(task.status.state)
            and filters.prunes(task.spec.labels)
            and all(task.meta.created_at < moment for moment in before)
        ]
        for task in ended:
            await remove_container(self._backend, task.id)
        for task in ended:
            await wait_until_removed(self._backend, task.id)
        removed = [container_id(task.id) for task in ended]
        return json_response({"ContainersDeleted": removed or None, "SpaceReclaimed": 0})

    async def _check_started(self, task_id: TaskId) -> None:
        """Raise `InvalidArgumentError` with the task's error if it failed before it could start."""
        local, task = self._backend.local_tasks(), local_task(self._backend, task_id)
        if local is None or task is None or task.status.state is not TaskState.FAILED:
            return
        try:
            await local.runtime.wait(task_id)
        except TaskRuntimeError:
            raise InvalidArgumentError(task.status.error) from None

    async def _wait(self, task_id: TaskId, state: TaskState) -> None:
        """Wait until a task has reached the given state.

        Raises:
            InvalidArgumentError: If the task was rejected, or removed before it was ready.
            UnavailableError: If `READY_TIMEOUT_S` expires.
        """
        last: Task | None = None
        try:
            async with asyncio.timeout(READY_TIMEOUT_S):
                while True:
                    task = local_task(self._backend, task_id)
                    if task is None and last is not None:
                        if state is TaskState.READY:
                            reason = "the container was removed before it was ready"
                            raise InvalidArgumentError(last.status.error or reason)
                        return  # it exited and was removed immediately
                    last = task
                    if task is not None and task.status.state is TaskState.REJECTED:
                        raise InvalidArgumentError(task.status.error)
                    if task is not None and (task.status.state >= state or task.status.pid):
                        return
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            reason = "it was not assigned to this node. Check whether the node is drained"
            if last is not None:
                reason = last.status.error or last.status.message
            raise UnavailableError(
                f"the container is not ready after {READY_TIMEOUT_S:g} s: {reason}"
            ) from None
