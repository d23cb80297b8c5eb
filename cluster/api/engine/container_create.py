"""`docker run`: containers of this node that no service asked for.

Each is a task that managers know (`control.standalone`), so it has addresses and names in the
networks that it is attached to. Created, it is prepared and waits; it runs once, and then only its
output is left, until it is removed.
"""

from __future__ import annotations

import asyncio

from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.docker_json.container import ContainerState, container_state
from cluster.api.docker_json.fields import Fields
from cluster.api.docker_json.formats import check_dns_name, read_moment_untrusted
from cluster.api.docker_json.run_spec import read_run, run_warnings
from cluster.api.engine.containers import (
    POLL_S,
    find_container,
    local_task,
    remove_container,
    wait_until_removed,
)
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
"""For a container to be prepared or started; its image is here already."""


class ContainerCreateRoutes:
    """Makes and starts containers."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the calls that this object answers."""
        return [
            Route("POST", "/containers/create", self.create),
            Route("POST", "/containers/{id}/start", self.start),
            Route("POST", "/containers/prune", self.prune),
        ]

    async def create(self, request: web.Request) -> web.Response:
        """Prepare a container; clients pull its image when they hear that it is not here."""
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
        except NotFoundError as error:  # a network: 404 would have clients pull the image again
            raise InvalidArgumentError(str(error)) from error
        try:
            await self._wait(task_id, TaskState.READY)
        except BaseException:
            await remove_container(self._backend, task_id)
            raise
        return json_response({"Id": container_id(task_id), "Warnings": run_warnings(body)}, 201)

    async def start(self, request: web.Request) -> web.Response:
        """Start a container that was created."""
        _, task = find_container(self._backend, request.match_info["id"])
        match container_state(task):
            case ContainerState.RUNNING:
                return web.Response(status=304)
            case ContainerState.EXITED:
                raise UnimplementedError(
                    "a container runs once: create another one (`docker run`), or a service"
                )
            case _:
                await self._backend.change_container(StartContainer(task.id))
                await self._wait(task.id, TaskState.RUNNING)
                await self._check_started(task.id)
                return web.Response(status=204)

    async def prune(self, request: web.Request) -> web.Response:
        """Remove the containers that have ended; those of services are their history."""
        filters = read_filters_untrusted(request.query.get("filters", ""), _PRUNE_FILTERS)
        now = self._backend.now()
        before = [read_moment_untrusted(text, now) for text in filters.values("until")]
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
        """Raise Invalid for a container that has ended without a start; the text says why."""
        local, task = self._backend.local_tasks(), local_task(self._backend, task_id)
        if local is None or task is None or task.status.state is not TaskState.FAILED:
            return
        try:
            await local.runtime.wait(task_id)
        except TaskRuntimeError:
            raise InvalidArgumentError(task.status.error) from None

    async def _wait(self, task_id: TaskId, state: TaskState) -> None:
        """Return once a task has come so far.

        Raises:
            Invalid: it cannot; the text says why. Unavailable: it takes too long.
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
                        return  # it has ended, and was removed at once
                    last = task
                    if task is not None and task.status.state is TaskState.REJECTED:
                        raise InvalidArgumentError(task.status.error)
                    if task is not None and (task.status.state >= state or task.status.pid):
                        return
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            reason = "no manager gives it to this node: is that drained?"
            if last is not None:
                reason = last.status.error or last.status.message
            raise UnavailableError(
                f"the container is not ready after {READY_TIMEOUT_S:g} s: {reason}"
            ) from None
