"""The routes with which a manager has a node check, unpack, install and clean up a restored copy.

Each takes a `CopyRequest` in the query parameter `copy`, and all but the upload can be repeated.
See `cluster.volumes.restore_staging` for the files.
"""

import asyncio
import errno
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import groupby, product
from pathlib import Path
from urllib.parse import urlencode

import msgspec
from aiohttp import web

from cluster.aio.storage import Location
from cluster.api.admin.volume_helpers import unpack_request
from cluster.api.backend.local_node import LocalNode
from cluster.api.engine.volumes import ended_tasks
from cluster.api.http.node_client import NodeApi
from cluster.api.http.request import json_response, read_typed_body_untrusted
from cluster.api.http.routes import RouteTable
from cluster.control.bindings.host_paths import is_shared_directory, is_within
from cluster.control.restores.plan import UsedStorage
from cluster.control.volumes.removal import VolumeRemoval
from cluster.formats.volumes.driver import check_name
from cluster.formats.volumes.tar_format import SINGLE_FILE
from cluster.linux.free_space import check_space
from cluster.linux.mount_table import read_mountinfo
from cluster.model.errors import ConflictError, InvalidArgumentError, NotFoundError
from cluster.model.label_names import STACK_LABEL
from cluster.model.restore import Restore, RestoredCopy, kept_name
from cluster.model.volume import is_system_path
from cluster.volumes import restore_staging
from cluster.volumes.catalog import Volume
from cluster.volumes.mounts import declared_path
from cluster.volumes.path_aliases import certain_aliases_of

COPIES_PATH = "/hivewire/restored-copies"
CHECK_TIMEOUT_S = 30.0
routes = RouteTable()


class CopyRequest(msgspec.Struct):
    """One copy of a restore, as its node needs to know it."""

    restore: str
    number: int
    target: str
    """A volume's name, or a path. Except for the check, that has no symbolic links."""
    suffix: str = ""
    """See `Restore.suffix`."""
    labels: dict[str, str] = {}
    size_bytes: int = 0
    is_mount_point: bool = False

    @classmethod
    def of(cls, restore: Restore, copy: RestoredCopy) -> CopyRequest:
        """Return the request for a copy of a recorded restore."""
        return cls(
            restore.id,
            copy.number,
            copy.target,
            restore.suffix,
            copy.labels,
            is_mount_point=copy.is_mount_point,
        )

    def path(self, action: str) -> str:
        """Return the path and query of a route."""
        return f"{COPIES_PATH}/{action}?{urlencode({'copy': msgspec.json.encode(self)})}"

    @property
    def is_host_path(self) -> bool:
        """Whether the target is a path of the host, rather than a volume."""
        return self.target.startswith("/")

    @property
    def staging_name(self) -> str:
        """The name of its staging directory, which no volume can have."""
        return f"{restore_staging.PREFIX}{self.restore}-{self.number}"

    @property
    def kept(self) -> str:
        """The name or path that the target's current data gets."""
        return kept_name(self.target, self.suffix, is_mount_point=self.is_mount_point)


class Target(msgspec.Struct):
    """What a node has in the place of a copy."""

    exists: bool
    resolved_path: str = ""
    """See `RestoredCopy.resolved_path`."""
    is_mount_point: bool = False
    stack: str = ""
    """For a volume, the stack that its labels name."""
    overlapping: tuple[UsedStorage, ...] = ()
    """The volumes and paths of the `CheckRequest` that share files with it."""


class CheckRequest(msgspec.Struct):
    """The body of a check or an installation."""

    others: tuple[UsedStorage, ...] = ()
    """The volume names and host paths to compare with the target."""


@routes.post(COPIES_PATH + "/check")
async def check(backend: LocalNode, request: web.Request) -> web.Response:
    """Respond with the `Target`, or with the reason why it cannot be replaced."""
    others = (await read_typed_body_untrusted(request, CheckRequest, "restore check")).others
    async with _reading(backend, request) as (copy, destination):
        describe = _check_host_path if copy.is_host_path else _check_volume
        target = await describe(backend, copy, destination)
        replaced = target.resolved_path or str(destination)
        target.overlapping = await _overlapping(backend, replaced, others)
    return json_response(target)


async def request_check(
    node: NodeApi, target: str, size_bytes: int = 0, others: Iterable[UsedStorage] = ()
) -> Target:
    """Have a node `check` a volume or host path, and raise ConflictError if it refuses or hangs."""
    path = CopyRequest("plan", 0, target, size_bytes=size_bytes).path("check")
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            return await node.call(path, CheckRequest(tuple(sorted(others))), Target)
    except TimeoutError as error:
        raise ConflictError(f"node {node.name} did not respond") from error


async def _check_host_path(backend: LocalNode, copy: CopyRequest, destination: Path) -> Target:
    store = backend.volumes
    location = await store.storage.locate(destination)
    path, own = location.path, str(store.docker_root.parent)
    if is_within(path, own) or is_within(own, path):
        raise ConflictError(f"{copy.target} overlaps with the node's data root")
    if is_system_path(path) or is_shared_directory(path):
        raise ConflictError(f"{copy.target} leads to {path}")
    return await _check_path(backend, copy, location)


async def _overlapping(
    backend: LocalNode, path: str, others: Sequence[UsedStorage]
) -> tuple[UsedStorage, ...]:
    """Return the volumes and host paths that lead to a real path, into it, or to a parent of it."""
    if not others:
        return ()
    real_paths: list[tuple[UsedStorage, str]] = []
    for source, uses in groupby(others, lambda it: it.source):
        current, mounted = await _real_paths(backend, source)
        for used in uses:
            real_paths += ((used, it) for it in {current, mounted.get(used.task)} if it)
    volumes = await backend.volumes.storage.locate(backend.volumes.docker_root / "volumes")
    return await asyncio.to_thread(_compare, path, real_paths, volumes.path)


def _compare(
    path: str, real_paths: Iterable[tuple[UsedStorage, str]], all_volumes: str
) -> tuple[UsedStorage, ...]:
    """Return the sources in (source, real path) pairs that share files with the real `path`.

    A parent that many programs share, such as the directory `all_volumes`, is only a view, as
    monitoring and backup agents have it.
    """
    mountinfo = read_mountinfo()
    own_names = certain_aliases_of(path, mountinfo)
    views = certain_aliases_of(all_volumes, mountinfo) if is_within(path, all_volumes) else []
    found = []
    for other, real in real_paths:
        is_view = any(is_shared_directory(it) or is_system_path(it) for it in (other.source, real))
        is_view = is_view or any(is_within(it, real) for it in views)
        pairs = product(own_names, certain_aliases_of(real, mountinfo))
        if any(is_within(it, own) or (is_within(own, it) and not is_view) for own, it in pairs):
            found.append(other)
    return tuple(dict.fromkeys(found))


async def _real_paths(backend: LocalNode, source: str) -> tuple[str, dict[str, str]]:
    """Return where a volume or host path leads now, and where it led for each running task.

    The first is "" if this node cannot mount it.
    """
    store, mounted = backend.volumes, dict[str, str]()
    try:
        name = source if source.startswith("/") else (await store.find(source)).name
        path = await declared_path(store, name)
        mounted = {task: it.mounted_path for task, it in store.disks.mounted(path).items()}
        return (await store.storage.locate(path)).path, mounted
    except NotFoundError:
        return "", mounted
    except OSError as error:
        if error.errno == errno.ELOOP:
            return "", mounted
        raise


async def _check_volume(backend: LocalNode, copy: CopyRequest, directory: Path) -> Target:
    """Describe a volume. One that is on a disk of its own stays there, like a host path."""
    storage, parent = backend.volumes.storage, directory.parent
    volume = await _existing_volume(backend, copy.target)
    stack = volume.labels.get(STACK_LABEL, "") if volume else ""
    data = await storage.locate(directory / "_data")
    is_linked = data.path != str(directory / "_data")
    if is_linked or data.mount != (await storage.locate(parent)).mount:
        return msgspec.structs.replace(await _check_path(backend, copy, data), stack=stack)
    with suppress(FileNotFoundError):  # the node has no volume yet
        await storage.call(parent, check_space, parent, copy.size_bytes)
    return Target(volume is not None, stack=stack)


async def _check_path(backend: LocalNode, copy: CopyRequest, location: Location) -> Target:
    path, is_mount_point = location.path, location.path == location.mount.point
    inspect = partial(restore_staging.check_host_path, is_mount_point=is_mount_point)
    exists = await backend.volumes.storage.call(path, inspect, Path(path), copy.size_bytes)
    return Target(exists, path, is_mount_point)


@routes.put(COPIES_PATH + "/archive")
async def unpack(backend: LocalNode, request: web.Request) -> web.Response:
    """Unpack and verify the volume archive in the request body, or leave nothing behind."""
    storage = backend.volumes.storage
    async with _reading(backend, request) as (copy, destination):
        if not copy.is_host_path:
            await backend.volumes.prepare_directory()
        place = (destination, copy.staging_name)
        subdirectory = "" if copy.is_host_path else "_data"
        directory = await storage.call(destination, restore_staging.create, *place, subdirectory)
        try:
            unpacked = await unpack_request(backend, request, directory)
            only_file = _only_file(copy, is_file=unpacked.is_file)
            await storage.call(destination, restore_staging.seal, *place, only_file, timeout_s=None)
        except BaseException:
            with suppress(OSError):  # the leader asks for it again
                await asyncio.shield(_delete(backend, copy, destination))
            raise
    return json_response(None)


@routes.post(COPIES_PATH + "/install")
async def install(backend: LocalNode, request: web.Request) -> web.Response:
    """Rename the target's data, and put the verified copy in its place, unless that is done."""
    store = backend.volumes
    others = (await read_typed_body_untrusted(request, CheckRequest, "restore check")).others
    async with (
        _reading(backend, request) as (copy, destination),
        store.replacement_lock(copy.target),
    ):
        # A deposed leader may send this after another restore has taken over.
        await backend.request_removal(VolumeRemoval(copy.target, move=copy.restore))
        # The scheduler holds back only the tasks that spell the path as the stack does.
        replaced = copy.target if copy.is_host_path else str(destination)
        for source, _ in await _overlapping(backend, replaced, others):
            raise ConflictError(f"a task or container is using it through {source}. Stop that")
        kept, name = copy.kept, copy.staging_name
        if copy.is_mount_point:
            fill = restore_staging.install_in_mount_point
            await store.storage.call(destination, fill, destination, name, timeout_s=None)
            return json_response(None)
        if copy.is_host_path:
            swap = restore_staging.install_host_path
            await store.storage.call(destination, swap, destination, name, Path(kept))
            return json_response(None)
        find = restore_staging.uninstalled_copy
        if staged := await store.storage.call(destination.parent, find, destination, name):
            await _existing_volume(backend, copy.target)
            volume = Volume(copy.target, backend.now(), copy.labels)
            await store.swap(staged, volume, kept, {it.id for it in ended_tasks(backend)})
    return json_response(None)


@routes.post(COPIES_PATH + "/clean")
async def clean(backend: LocalNode, request: web.Request) -> web.Response:
    """Delete a copy's staging directory, with its files unless they have been installed."""
    async with (
        _reading(backend, request) as (copy, destination),
        backend.volumes.replacement_lock(copy.target),
    ):
        await _delete(backend, copy, destination)
    return json_response(None)


def _only_file(copy: CopyRequest, *, is_file: bool) -> str:
    """Return the name under which the export of a single file is unpacked, or "" for any other."""
    if is_file and (copy.is_mount_point or not copy.is_host_path):
        raise ConflictError(f"a single file cannot replace the directory {copy.target}")
    return SINGLE_FILE if is_file else ""


async def _delete(backend: LocalNode, copy: CopyRequest, destination: Path) -> None:
    await backend.volumes.storage.call(
        destination.parent, restore_staging.delete, destination, copy.staging_name, timeout_s=None
    )


async def _existing_volume(backend: LocalNode, name: str) -> Volume | None:
    with suppress(NotFoundError):
        volume = await backend.volumes.find(name)
        if volume.options:
            raise ConflictError(f"volume {name} has driver options, and cannot be replaced")
        return volume
    return None


@asynccontextmanager
async def _reading(
    backend: LocalNode, request: web.Request
) -> AsyncGenerator[tuple[CopyRequest, Path]]:
    """Yield a request's copy and its staging directory's neighbor. Disk errors become conflicts.

    That neighbor is the path that the copy replaces or, for a mount point, a path inside it.
    """
    try:
        copy = msgspec.json.decode(request.query.get("copy", ""), type=CopyRequest)
    except msgspec.MsgspecError as error:
        raise InvalidArgumentError(f"invalid parameter copy: {error}") from error
    check_name(f"{copy.restore}-{copy.suffix}")
    try:
        if copy.is_host_path:
            yield copy, Path(copy.kept if copy.is_mount_point else copy.target)
        else:
            check_name(copy.target)
            volumes = await backend.volumes.storage.locate(backend.volumes.docker_root / "volumes")
            yield copy, Path(volumes.path) / copy.target
    except OSError as error:
        raise ConflictError(str(error)) from error
