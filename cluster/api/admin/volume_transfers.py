"""The routes that a manager calls on the nodes of a volume move, export or restore.

The target first unpacks the data into a temporary directory, the staging area. One long-running
request from the manager creates that directory, and it is deleted when the request ends. A manager
that fails therefore leaves no partial copy behind. Tasks can mount the copy only after a separate
`install` request has turned it into a volume.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
from aiohttp import web

from cluster.api.admin.volume_helpers import (
    ended_task_ids,
    find_volume,
    reporting_disk_errors,
    unpack_request,
    wait_until_unused,
)
from cluster.api.admin.volume_snapshots import Session, SnapshotRequest, start_snapshot
from cluster.api.backend.local_node import LocalNode
from cluster.api.http.request import json_response, read_body_untrusted, read_typed_body_untrusted
from cluster.api.http.routes import RouteTable
from cluster.api.http.streaming import (
    stream,
    stream_written,
    while_connected,
)
from cluster.control.volumes.removal import VolumeRemoval
from cluster.formats.engine_api.fields import UINT64_MAX, Fields
from cluster.formats.engine_api.values import parse_bounded_int
from cluster.formats.images.image import AccessDeniedError, ImageError, LoginRequiredError
from cluster.formats.volumes.tar_format import SINGLE_PASS_FORMAT
from cluster.model.errors import ConflictError, InvalidArgumentError, NotFoundError
from cluster.volumes.catalog import ANONYMOUS, Volume
from cluster.volumes.snapshot import Command

EXPORT_PATH = "/hivewire/volume-exports"
STAGING_PATH = "/hivewire/volume-staging"
IMAGE_PATH = "/hivewire/volume-images"

routes = RouteTable()


class ImageRequest(msgspec.Struct):
    """An image to pull: its reference, and its `X-Registry-Auth` value or an empty string."""

    image: str
    auth: str
    is_local: bool = False
    """Whether the image is in no registry, so that it must come from another node."""
    is_granted: bool = False
    """Whether a manager supplies the image to the tasks if the registry denies access."""


@routes.get(EXPORT_PATH + "/{name}")
@reporting_disk_errors
async def describe(backend: LocalNode, request: web.Request) -> web.Response:
    """Respond with a volume's metadata, such as its name and labels."""
    return json_response(await _find(backend, request))


# COMPAT(0.6): its managers begin a move with this request, before they stop any task.
@routes.get(EXPORT_PATH + "/{name}/size")
async def refuse_old_move(_backend: LocalNode, _request: web.Request) -> web.Response:
    """Refuse a volume move that a manager of the previous release runs."""
    raise ConflictError("the manager runs an older release; upgrade it, and then move the volume")


# COMPAT(0.6): its clients export with this route, and check themselves that no task is running.
@routes.get(EXPORT_PATH + "/{name}/archive")
@reporting_disk_errors
async def export_archive(backend: LocalNode, request: web.Request) -> web.StreamResponse:
    """Stream one pass over a volume as an archive of format 1, even if tasks are using it.

    The query parameter `hostnames` is the JSON object of that name in the archive's manifest. Only
    the managers know it.

    Raises:
        InvalidArgumentError: If `hostnames` is invalid.
    """
    try:
        hostnames = msgspec.json.decode(request.query.get("hostnames", "{}"), type=dict[str, str])
    except (ValueError, msgspec.DecodeError) as error:
        raise InvalidArgumentError(f"invalid parameter hostnames: {error}") from error
    wanted = SnapshotRequest((await _find(backend, request)).name, hostnames, is_live=True)

    async def chunks(session: Session) -> AsyncIterator[bytes]:
        for command in (Command.PASS, Command.END):
            async for chunk in session.run(command):
                yield chunk

    async with start_snapshot(backend, request, wanted, SINGLE_PASS_FORMAT) as session:
        return await stream(request, "application/octet-stream", chunks(session))


@routes.get(EXPORT_PATH + "/{name}/users")
@reporting_disk_errors
async def list_users(backend: LocalNode, request: web.Request) -> web.Response:
    """Respond with the IDs of the tasks that mount a volume: `All`, and those that are `Active`."""
    users = set(await backend.volumes.users((await _find(backend, request)).name))
    return json_response({"All": sorted(users), "Active": sorted(users - ended_task_ids(backend))})


@routes.post(EXPORT_PATH + "/{name}/departed")
@reporting_disk_errors
async def set_departed(backend: LocalNode, request: web.Request) -> web.Response:
    """Record that the `Slots` in the body, and no others, now have the volume on another node."""
    slots = Fields(await read_body_untrusted(request)).texts("Slots")
    await backend.volumes.set_departed(request.match_info["name"], list(slots))
    return json_response(None)


@routes.post(IMAGE_PATH)
@reporting_disk_errors
async def ensure_image(backend: LocalNode, request: web.Request) -> web.Response:
    """Pull the image of an `ImageRequest`, unless this node already has it.

    Raises:
        InvalidArgumentError: If the body is not an `ImageRequest`.
        ConflictError: If the pull fails.
    """
    image_request = await read_typed_body_untrusted(request, ImageRequest, "image request")
    try:
        await while_connected(request, _obtain(backend, image_request))
    except ImageError as error:
        raise ConflictError(f"failed to pull the image: {error}") from error
    return json_response(None)


async def _obtain(backend: LocalNode, wanted: ImageRequest) -> None:
    if not wanted.is_local:
        ensure = partial(backend.images.ensure, wanted.image, wanted.auth, is_restart=True)
        try:
            await backend.images.disk.perform(ensure)
        except LoginRequiredError, AccessDeniedError:
            if not wanted.is_granted:
                raise
        return
    agent = backend.agent()
    if agent is None or (images := agent.local_tasks().images) is None:
        raise ImageError("this node is still starting")
    await images.ensure(wanted.image, "", lambda _: None, is_local=True)


@routes.post(STAGING_PATH + "/{move}")
@reporting_disk_errors
async def open_staging(backend: LocalNode, request: web.Request) -> web.StreamResponse:
    """Create the temporary directory that receives the volumes of one move.

    The query parameter `size` is their total size in bytes. The response stays open, and the
    directory is deleted when the client disconnects.
    """
    size_bytes = parse_bounded_int(request.query.get("size", ""), UINT64_MAX) or 0
    async with backend.volumes.staging(request.match_info["move"], size_bytes):
        return await stream_written(request, {}, lambda _: asyncio.Future[None]())


@routes.put(STAGING_PATH + "/{move}/{name}/archive")
@reporting_disk_errors
async def receive(backend: LocalNode, request: web.Request) -> web.Response:
    """Unpack the volume archive in the request body into the move's temporary directory.

    For a move, the query parameter `size` is the volume's measured size, which limits the archive.
    The response has the archive's labels. The files are flushed to disk before it.

    Raises:
        ConflictError: If the archive is invalid, or is that of a single file.
    """
    directory = await _staged(backend, request)
    await asyncio.to_thread(directory.mkdir, parents=True, exist_ok=True)
    measured_bytes = parse_bounded_int(request.query.get("size", ""), UINT64_MAX)
    unpacked = await unpack_request(backend, request, directory, measured_bytes)
    if unpacked.is_file:
        raise ConflictError("invalid volume archive: expected a directory, not a single file")
    return json_response(unpacked.labels)


@routes.post(STAGING_PATH + "/{move}/{name}")
@reporting_disk_errors
async def install(backend: LocalNode, request: web.Request) -> web.Response:
    """Turn a copy in the move's temporary directory into a volume that tasks can mount.

    The request body is the original volume's metadata, as returned by `describe`. If the query
    parameter `keep` is set, an existing volume is renamed to its value. The response is whether
    that happened.

    Raises:
        InvalidArgumentError: If the body is not valid volume metadata.
        ConflictError: If the move was aborted or has timed out.
    """
    volume = await read_typed_body_untrusted(request, Volume, "volume metadata")
    # The source is untrusted: driver options would let it mount this node's directories.
    safe = Volume(
        request.match_info["name"],
        backend.now(),
        {key: value for key, value in volume.labels.items() if key != ANONYMOUS},  # no `prune`
        is_being_filled=volume.is_being_filled,
    )
    is_kept = False
    if kept_as := request.query.get("keep"):
        with suppress(NotFoundError):
            await wait_until_unused(backend, safe.name)
    async with backend.volumes.replacement_lock(safe.name):
        # The manager may have hung for longer than its lease before it sent this request.
        await backend.request_removal(VolumeRemoval(safe.name, move=request.match_info["move"]))
        if kept_as:
            await _staged(backend, request)  # fails if the manager has given up
            is_kept = await backend.volumes.set_aside(safe.name, kept_as, ended_task_ids(backend))
        await backend.volumes.install(request.match_info["move"], safe)
    return json_response(is_kept)


async def _find(backend: LocalNode, request: web.Request) -> Volume:
    return await find_volume(backend, request.match_info["name"])


async def _staged(backend: LocalNode, request: web.Request) -> Path:
    match = request.match_info
    return await backend.volumes.staged(match["move"], match["name"])
