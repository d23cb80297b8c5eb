"""The `docker run` routes, which create and prune standalone containers.

A standalone container is a task without a service. It is registered with the managers (see
`control.standalone`), which give it addresses and DNS names in its networks. Its files and logs are
kept until it is removed. The module `changes` starts it.
"""

import asyncio
from dataclasses import replace

from aiohttp import web

from cluster.api.admission.ineffective_settings import check_container_limits
from cluster.api.admission.port_checks import container_port_warnings
from cluster.api.admission.service_warnings import socket_warnings, trust_warnings
from cluster.api.admission.unusable_values import check_usable
from cluster.api.backend.local_node import LocalNode, assigned_tasks
from cluster.api.docker_json.container import container_state
from cluster.api.docker_json.run.settings import read_settings
from cluster.api.docker_json.run.spec import read_run, run_warnings
from cluster.api.engine.containers.routes import (
    local_task,
    next_poll,
    remove_container,
    wait_until_removed,
)
from cluster.api.engine.unsupported import reject_builder
from cluster.api.http.filters import read_filters_untrusted
from cluster.api.http.request import json_response, read_body_untrusted
from cluster.api.http.routes import RouteTable
from cluster.control.standalone.containers import CreateContainer
from cluster.formats.engine_api.fields import Fields
from cluster.formats.engine_api.request_keys import CONTAINER_CREATE, canonical
from cluster.formats.engine_api.values import check_dns_name, read_until_filter_untrusted
from cluster.formats.images.reference import is_id_prefix, is_image_id
from cluster.model.container import is_container_image
from cluster.model.errors import (
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
)
from cluster.model.ids import TaskId
from cluster.model.task import Task, TaskState, container_id, is_standalone, new_task_id
from cluster.state.containers import is_idle

_PRUNE_FILTERS = frozenset({"label", "label!", "until"})
READY_TIMEOUT_S = 60.0
"""The time allowed for preparing a container whose image is already present."""

routes = RouteTable()


@routes.post("/containers/create")
async def create(backend: LocalNode, request: web.Request) -> web.Response:
    """Create a standalone container, and respond with its ID once it is ready to start.

    Raises:
        NotFoundError: If the image is not on this node. Docker clients then pull it and retry.
        InvalidArgumentError: If the request is invalid or the container cannot be prepared.
        UnavailableError: If no manager is available, or the container is not ready in time.
    """
    reject_builder(request.query.get("name", ""))
    body = await read_body_untrusted(request)
    spec = read_run(body)
    check_usable(spec)
    check_container_limits(spec, backend.engine_info())
    is_stored = is_container_image(spec.image)
    store = backend.images
    image = await store.disk.perform(store.restore, spec.image) if is_stored else None
    if is_stored and image is None:
        raise NotFoundError(f"No such image: {spec.image}")
    is_short_id = is_id_prefix(spec.image) and not is_image_id(spec.image)
    if image and is_short_id and await store.disk.call(store.find, spec.image) is None:
        spec = replace(spec, image=image.id)  # the node would pull a short prefix as a name
    task_id = new_task_id(backend.rng)
    name = request.query.get("name", "").removeprefix("/") or f"run-{task_id[:12]}"
    check_dns_name("--name", name)
    config = Fields(canonical(body, CONTAINER_CREATE))
    settings = read_settings(config, () if image is None else image.config.exposed_ports)
    is_removed = config.fields("HostConfig").flag("AutoRemove")
    creation = CreateContainer(task_id, name, spec, is_removed, settings)
    try:
        await backend.change_container(creation)
    except NotFoundError as error:  # a missing network: 404 would make clients pull the image
        raise InvalidArgumentError(str(error)) from error
    try:
        await _finish(backend, creation)
    except BaseException:
        await remove_container(backend, task_id, deletes_volumes=True)
        raise
    warnings = run_warnings(body) + socket_warnings(spec) + trust_warnings(spec)
    hostname = backend.engine_info().hostname
    warnings += container_port_warnings(settings.ports, hostname, backend.board.current())
    return json_response({"Id": container_id(task_id), "Warnings": warnings}, 201)


@routes.post("/containers/prune")
async def prune(backend: LocalNode, request: web.Request) -> web.Response:
    """Remove the created and the exited standalone containers that match the filters.

    Exited service tasks are kept, because they form their service's task history.
    """
    filters = read_filters_untrusted(request.query.get("filters", ""), _PRUNE_FILTERS)
    now = backend.now()
    before = [read_until_filter_untrusted(text, now) for text in filters.values("until")]
    ended = [
        task
        for task in assigned_tasks(backend).values()
        if is_standalone(task)
        and is_idle(task)
        and container_state(task) is not None
        and filters.prunes(task.spec.labels)
        and all(task.meta.created_at < moment for moment in before)
    ]
    for task in ended:
        await remove_container(backend, task.id)
    for task in ended:
        await wait_until_removed(backend, task.id)
    removed = [container_id(task.id) for task in ended]
    backend.local_events.emit("container", "prune", "", {"reclaimed": "0"})
    return json_response({"ContainersDeleted": removed or None, "SpaceReclaimed": 0})


async def _wait_until_ready(backend: LocalNode, task_id: TaskId) -> Task:
    """Wait until this node has prepared a new container, and return it.

    Raises:
        InvalidArgumentError: If the task was rejected, or removed before it was ready.
        UnavailableError: If `READY_TIMEOUT_S` expires.
    """
    last: Task | None = None
    try:
        async with asyncio.timeout(READY_TIMEOUT_S):
            while True:
                task = local_task(backend, task_id)
                if task is None and last is not None:
                    reason = "the container was removed before it was ready"
                    raise InvalidArgumentError(last.status.error or reason)
                last = task
                if task is not None and task.status.state is TaskState.REJECTED:
                    raise InvalidArgumentError(task.status.error)
                if task is not None and task.status.state >= TaskState.READY:
                    return task
                await next_poll(backend)
    except TimeoutError:
        reason = "it was not assigned to this node. Check whether the node is drained"
        if last is not None:
            reason = last.status.error or last.status.message
        raise UnavailableError(
            f"the container is not ready after {READY_TIMEOUT_S:g} s: {reason}"
        ) from None


async def _finish(backend: LocalNode, creation: CreateContainer) -> None:
    task = await _wait_until_ready(backend, creation.id)
    # From now on, only `docker rm --volumes` and `--rm` delete its anonymous volumes.
    await backend.volumes.set_kept(task.id, is_kept=not task.is_removed_at_end)
