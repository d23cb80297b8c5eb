"""The `/volumes` routes, which manage the volumes stored on this node."""

from collections.abc import Collection, Sequence
from contextlib import suppress

from aiohttp import web

from cluster.api.backend.local_node import LocalNode, assigned_tasks
from cluster.api.backend.node_context import LocalState
from cluster.api.http.filters import read_filters_untrusted
from cluster.api.http.request import client_version, json_response, query_flag, read_body_untrusted
from cluster.api.http.routes import RouteTable
from cluster.control.volumes.removal import RemovalPermit, VolumeRemoval
from cluster.formats.engine_api.fields import Fields, Json
from cluster.formats.engine_api.request_keys import VOLUME_CREATE, canonical, warnings_field
from cluster.formats.engine_api.values import timestamp
from cluster.formats.volumes.driver import DRIVER, check_driver
from cluster.linux.file_identity import file_identity
from cluster.model.errors import (
    ClusterError,
    ConflictError,
    NotFoundError,
    UnavailableError,
    UnimplementedError,
)
from cluster.model.ids import TaskId
from cluster.model.stack.image_volumes import is_random_name
from cluster.model.task import Task, is_ended, is_standalone, task_name
from cluster.volumes.catalog import ANONYMOUS, Volume, VolumeRequest
from cluster.volumes.store import VolumeStore

_FILTERS = frozenset({"name", "label", "dangling", "driver"})
_PRUNE_FILTERS = frozenset({"label", "label!", "all"})
_NAMED_KEPT_SINCE = (1, 42)
"""The API version from which `prune` keeps named volumes by default, as in Docker."""

routes = RouteTable()


@routes.get("/volumes")
async def list_volumes(backend: LocalNode, request: web.Request) -> web.Response:
    """Respond with the volumes that match the filters."""
    filters = read_filters_untrusted(request.query.get("filters", ""), _FILTERS)
    dangling = filters.flag("dangling")
    found = [
        volume_view(backend.volumes, volume) | await _anonymous_status(backend, volume)
        for volume in await backend.volumes.volumes()
        if filters.pattern("name", volume.name)
        and filters.exact("driver", DRIVER)
        and filters.labels("label", volume.labels)
        and (dangling is None or dangling is not await _is_used(backend, volume))
    ]
    return json_response({"Volumes": found, "Warnings": None})


async def _anonymous_status(backend: LocalNode, volume: Volume) -> Json:
    """Name the tasks of an anonymous volume, whose own name says nothing, in Docker's `Status`."""
    users = await backend.volumes.users(volume.name) if ANONYMOUS in volume.labels else ()
    tasks = assigned_tasks(backend)
    names = sorted(task_name(tasks[it]) for it in map(TaskId, users) if it in tasks)
    return {"Status": {"AnonymousVolumeOf": names}} if names else {}


@routes.get("/volumes/{id}")
async def inspect(backend: LocalNode, request: web.Request) -> web.Response:
    """Respond with the details of a volume, for `docker volume inspect`."""
    volume = await backend.volumes.find(request.match_info["id"])
    return json_response(volume_view(backend.volumes, volume))


@routes.get("/hivewire/file-identity")
async def identify_file(backend: LocalNode, request: web.Request) -> web.Response:
    """Identify this node's file at `path`, so that a client can compare it with its own."""
    path = request.query.get("path", "")
    try:
        identity = await backend.volumes.storage.call(path, file_identity, path)
    except OSError, ValueError:  # the latter is a NUL byte in the path
        identity = ""
    return json_response({"ID": identity})


@routes.post("/volumes/create")
async def create(backend: LocalNode, request: web.Request) -> web.Response:
    """Create a volume, or return the existing volume of that name unchanged.

    If the name is the path of a disk that tasks wait for, give up its data instead. No volume can
    have such a name, so a script that creates its volumes at each boot never does this.

    Raises:
        ConflictError: If the existing volume lacks a requested driver option.
        UnimplementedError: If the request is for a cluster volume or an unsupported driver.
    """
    sent = await read_body_untrusted(request)
    body = Fields(canonical(sent, VOLUME_CREATE))
    if body.has("ClusterVolumeSpec"):
        raise UnimplementedError(
            "cluster volumes (CSI) are not supported: each volume is local to one node"
        )
    check_driver(body.text("Driver"))
    name = body.text("Name")
    if name.startswith("/") and await backend.volumes.accept_disk(name):
        accepted = {"Name": name, "Driver": DRIVER, "Mountpoint": name, "Scope": "local"}
        return json_response(accepted, 201)
    volume = await backend.volumes.create(
        name, body.text_map("Labels"), body.text_map("DriverOpts")
    )
    if not body.text_map("DriverOpts").items() <= volume.options.items():
        raise ConflictError(
            f"volume {volume.name} already exists with other driver options, which cannot be "
            "changed: choose another name, or remove the volume first"
        )
    ignored: list[str] = []
    if not body.text_map("Labels").items() <= volume.labels.items():
        ignored.append(f"Labels has no effect: volume {volume.name} already exists")
    warnings = warnings_field(sent, VOLUME_CREATE, ignored)
    return json_response({**volume_view(backend.volumes, volume), **warnings}, 201)


@routes.post("/hivewire/external-volumes")
async def record_external(backend: LocalNode, request: web.Request) -> web.Response:
    """Record that a `Stack` declares the volumes with the given `Names` external."""
    body = Fields(await read_body_untrusted(request))
    stack = body.text("Stack")
    requested = [VolumeRequest(target="", name=it, stack=stack) for it in body.texts("Names")]
    await backend.volumes.record_external(requested)
    return json_response({})


@routes.delete("/volumes/{id}")
async def delete(backend: LocalNode, request: web.Request) -> web.Response:
    """Delete a volume that no task or service uses, and end its bindings.

    With the query parameter `offline`, the check with the managers is skipped.

    Raises:
        NotFoundError: If the volume does not exist and `force` is not set.
        ConflictError: If the volume is in use.
        UnavailableError: If the managers cannot be reached.
    """
    name = request.match_info["id"]
    # A completed service keeps its task forever, and would run again if that were replaced.
    ended = _history(backend) if is_random_name(name) else ()
    try:
        await _remove(backend, name, ended, is_offline=query_flag(request, "offline"))
    except NotFoundError:
        if not query_flag(request, "force"):
            raise
    return web.Response(status=204)


@routes.post("/volumes/prune")
async def prune(backend: LocalNode, request: web.Request) -> web.Response:
    """Delete unused anonymous volumes and, with the filter `all=true`, named ones without data.

    If unused volumes remain because of their data, `VolumesKept` has their names.
    """
    filters = read_filters_untrusted(request.query.get("filters", ""), _PRUNE_FILTERS)
    is_all = filters.flag("all") or client_version(request) < _NAMED_KEPT_SINCE
    candidates = [
        volume
        for volume in await backend.volumes.volumes()
        if (is_all or ANONYMOUS in volume.labels) and filters.prunes(volume.labels)
    ]
    return json_response(await _delete_unused(backend, candidates))


async def _delete_unused(backend: LocalNode, candidates: Sequence[Volume]) -> Json:
    deleted: list[str] = []
    kept: list[str] = []
    reclaimed = 0
    for volume in candidates:
        if await _is_used(backend, volume):
            continue
        if await backend.volumes.may_hold_data(volume):
            kept.append(volume.name)
            continue
        size = await backend.volumes.size_bytes(volume.name)
        try:
            await _remove(backend, volume.name, keeps_bound=True)
        except ConflictError, NotFoundError:
            continue
        deleted.append(volume.name)
        reclaimed += max(size, 0)
    backend.local_events.emit("volume", "prune", "", {"reclaimed": str(reclaimed)})
    report: Json = {"VolumesDeleted": deleted or None, "SpaceReclaimed": reclaimed}
    return {**report, "VolumesKept": kept} if kept else report


def _history(backend: LocalNode) -> set[str]:
    """Return the IDs of this node's service tasks that will never start again."""
    return {task.id for task in ended_tasks(backend) if not is_standalone(task)}


async def _remove(
    backend: LocalNode,
    name: str,
    ended: Collection[str] = (),
    *,
    is_offline: bool = False,
    keeps_bound: bool = False,
) -> None:
    skips_managers = is_offline or backend.membership().state is LocalState.INACTIVE
    async with backend.volumes.replacement_lock(name):
        permit = RemovalPermit() if skips_managers else await _permit(backend, name)
        if permit.is_bound and keeps_bound:  # such as a restored volume, even an empty one
            raise ConflictError(f"remove {name}: volume is bound")
        if not (permit.is_stale or permit.is_bound):
            await backend.volumes.remove(name, ended)
            return
        # The tasks that a move stopped remain in the service's history.
        with suppress(NotFoundError):  # the managers may have missed an earlier deletion
            await backend.volumes.remove(name, _history(backend) if permit.is_stale else ended)
    await backend.request_removal(VolumeRemoval(name, is_done=True, version=permit.version))


async def _permit(backend: LocalNode, name: str) -> RemovalPermit:
    try:
        return await backend.request_removal(VolumeRemoval(name))
    except ConflictError:
        raise
    except ClusterError as error:
        raise UnavailableError(
            f"failed to check with the managers whether a service uses volume {name}: {error}. To "
            f"delete it anyway, run `sudo hivewire volume rm --offline {name}` on its node"
        ) from error


async def _is_used(backend: LocalNode, volume: Volume) -> bool:
    return bool(await backend.volumes.users(volume.name))


def ended_tasks(backend: LocalNode) -> list[Task]:
    """Return this node's tasks and standalone containers that are in a terminal state."""
    return [task for task in assigned_tasks(backend).values() if is_ended(task.status.state)]


def volume_view(store: VolumeStore, volume: Volume) -> Json:
    """Return a volume in the JSON format of `docker volume inspect`."""
    return {
        "CreatedAt": timestamp(volume.created_at),
        "Driver": DRIVER,
        "Labels": volume.labels or None,
        "Mountpoint": str(store.mount_point(volume)),
        "Name": volume.name,
        "Options": volume.options or None,
        "Scope": "local",
    }
