"""Prepares the volumes, bind mounts and tmpfs mounts of tasks.

The runtime calls `TaskMounts.prepare` before a task starts, and `TaskMounts.release` when it is
removed. This module resolves paths on the host, `task_disks` checks that they have their data, and
the pure `plan` module orders the mounts.

Docker's well-known paths are redirected: binding the Docker socket mounts the node's API socket,
and binding /var/lib/docker mounts the directory with the node's volumes. A mount of a parent
directory such as /var/run does not include the API socket (see `docs/design/runtime.md`).
"""

import asyncio
import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from posixpath import normpath

from msgspec.structs import replace

from cluster.linux.mount_table import is_in, read_mountinfo
from cluster.model.container import (
    IMAGE_OWNER,
    VOLUME_OWNER_LABEL,
    Mount,
    MountKind,
    is_engine_socket,
    numeric_owner,
)
from cluster.model.errors import ForbiddenError, MissingSourceError
from cluster.model.stack.image_volumes import enclosing_volume
from cluster.model.task_data import TaskData
from cluster.model.volume import service_of_slot, writes_to_host
from cluster.volumes.catalog import VolumeRequest
from cluster.volumes.directory_calls import make_directories
from cluster.volumes.found_data import anonymous_volumes, host_data, is_on_network
from cluster.volumes.path_aliases import aliases_of, certain_aliases_of, mounted_parts_of
from cluster.volumes.plan import MountPoint, plan, with_volumes_of
from cluster.volumes.store import AttachedVolume, ServerDownError, VolumeStore
from cluster.volumes.task_disks import Source

DOCKER_ROOT = Path("/var/lib/docker")
HOST_SOCKET = Path("/run/docker.sock")
_SHOWN = ("volumes", "containers")
"""Subdirectories that tools expect in `DOCKER_ROOT`. `containers` stays empty: it has no logs."""


@dataclass(frozen=True, slots=True)
class ImageFiles:
    """The image data that is needed to create and fill the volumes of a task."""

    layers: tuple[str, ...] = ()
    """Layer directories, topmost first. If there are none, new volumes stay empty."""
    volumes: tuple[str, ...] = ()
    """Paths that the image declares as volumes."""
    owner: tuple[int, int] = (0, 0)
    """UID and GID to set as the owner of a new volume, if the task has no image files to copy."""


@dataclass(frozen=True, slots=True)
class MountRequest:
    """The mounts of one task."""

    task: str
    mounts: Sequence[Mount]
    slot: str = ""
    """The `slot_key` of the task."""
    bound_targets: Collection[str] = ()
    """The targets of the mounts that hold the data to which the task's replica is bound."""
    stack: str = ""
    """Name of the task's stack, if it has one."""
    kept_volumes: Collection[str] = ()
    """The anonymous volumes among `mounts` that belong to the task's replica."""
    prepared: Sequence[MountPoint] = ()
    """The result of `TaskMounts.prepare`, for a task that starts or runs."""


class TaskMounts:
    """Prepares and releases the mounts of the tasks on one node."""

    def __init__(
        self,
        store: VolumeStore,
        *,
        socket: Path,
        private: Sequence[Path],
        state: Sequence[Path] = (),
    ) -> None:
        """Configure the sources of mounts.

        Args:
            store: The node's volumes.
            socket: The node's API socket, which is mounted in place of the Docker socket.
            private: Host paths that no task may see. They are not masked among the volumes, where
                they could cover a task's data.
            state: Those that hold the node's keys and state. A volume with one of them is refused.
        """
        self.storage = store.storage
        self._store = store
        self.socket = socket
        self._private = tuple(private)
        self._state = tuple(state)

    async def check(self, request: MountRequest) -> None:
        """Check that a task would find its data. Nothing is created. See `TaskDisks.check`."""
        sources = await self._sources(request)
        await self._store.disks.check(request.task, service_of_slot(request.slot), sources)

    async def begin(self, request: MountRequest) -> None:
        """Check and record the disks of a task that is about to start. See `TaskDisks.begin`."""
        await self.keep(request)
        sources = await self._sources(request)
        await self._store.disks.begin(request.task, service_of_slot(request.slot), sources)

    async def resume(self, request: MountRequest) -> None:
        """Monitor the disks of a task that a previous daemon has started."""
        if sources := await self._sources(request):
            self._store.disks.resume(request.task, service_of_slot(request.slot), sources)
        # Release 0.5 has left a stack's label on the volumes that the stack declares external.
        volumes = [it for it in request.mounts if it.kind is MountKind.VOLUME]
        if volumes and request.stack:
            requested = [_volume_request(it, request.slot, request.stack) for it in volumes]
            await self._store.record_external(requested)

    async def find_data(self, request: MountRequest, declared: Sequence[str] = ()) -> TaskData:
        """Return the storage of a prepared task that its mounts do not name.

        Args:
            request: The task's mounts.
            declared: The `VOLUME` paths of its image, if it has yet to get their volumes.
        """
        held = await self._store.names_of(request.task)
        found = TaskData(anonymous_volumes(request.task, request.mounts, declared, held))
        for mount in filter(writes_to_host, request.mounts):
            found |= await host_data(self.storage, mount.source, self._redirected(mount))
        for mount in request.mounts:
            if mount.kind is MountKind.VOLUME and mount.source and not mount.is_read_only:
                path = await self._store.source_path(mount.source, dict(mount.driver_options))
                found |= TaskData(is_on_network=is_on_network(await self.storage.locate(path)))
        return found

    async def keep(self, request: MountRequest) -> None:
        """Make the anonymous volumes of a task's replica outlive their tasks."""
        kept = [it for it in request.mounts if it.source in request.kept_volumes]
        if kept:
            await self._store.keep({it.source: dict(it.labels) for it in kept})

    async def has_hung_data(self, task: str) -> bool:
        """See `TaskDisks.has_hung_data`."""
        return await self._store.disks.has_hung_data(task)

    def end(self, task: str) -> None:
        """Note that a task has exited, or has failed to start."""
        self._store.disks.end(task)

    async def prepare(
        self, task: str, mounts: Sequence[Mount], image: ImageFiles, slot: str = "", stack: str = ""
    ) -> tuple[MountPoint, ...]:
        """Create and fill a task's volumes, check its bind sources, and return the mounts in order.

        Call `check` first. Repeating the call for the same task has no further effect.

        Args:
            task: ID of the task.
            mounts: The mounts in the task's spec.
            image: Layers and declared volumes of the task's image.
            slot: The `slot_key` of the task.
            stack: Name of the task's stack, if it has one.

        Raises:
            ClusterError: If a mount is invalid or unavailable. The message is Docker's where
                possible.
            OSError: If a disk operation fails.
        """
        held = (await self._store.names_of(task)).keys() if image.volumes else ()
        mounts = with_volumes_of(image.volumes, mounts, held)
        if not mounts:
            return ()
        volume_mounts = (it for it in mounts if it.kind is MountKind.VOLUME)
        requested = [_volume_request(it, slot, stack) for it in volume_mounts]
        try:
            volumes = await self._store.attach(task, requested) if requested else {}
        except ServerDownError as error:
            self._store.disks.report_server_down(error.mount_point, service_of_slot(slot))
            raise
        points = await self._plan(mounts, volumes)
        for mount in mounts:  # copy only after all validation has passed
            if mount.kind is MountKind.VOLUME and not mount.is_not_copied:
                await self._fill(volumes[mount.target], mount, image)
        for mount in mounts:
            if mount.kind is MountKind.VOLUME and not mount.is_read_only:
                await self._store.abandon_fill(volumes[mount.target])
        for path in map(normpath, image.volumes):
            outer = enclosing_volume(path, mounts)
            if outer and not outer.is_read_only:
                names = Path(path).relative_to(normpath(outer.target)).parts
                directory = str(volumes[outer.target].path)
                await self._store.storage.call(directory, make_directories, directory, names)
        return points

    async def release(self, task: str) -> None:
        """Release the volumes of a removed task, and delete its anonymous ones."""
        self.end(task)
        await self._store.release(task)

    async def _sources(self, request: MountRequest) -> list[Source]:
        """Return the host paths of a task's bind mounts and named volumes."""
        sources: list[Source] = []
        mounted_paths = {it.target: it.source for it in request.prepared}
        for mount in request.mounts:
            has_file_system = False
            if mount.kind is MountKind.VOLUME and mount.source:
                options = dict(mount.driver_options)
                path = await self._store.source_path(mount.source, options)
                has_file_system = await self._store.has_file_system(mount.source, options)
            elif mount.kind is MountKind.BIND and not is_engine_socket(mount):
                path = str(self._redirected(mount))
            else:
                continue
            source = Source(
                path,
                is_written=not mount.is_read_only,
                is_bound=mount.target in request.bound_targets,
                is_volume_directory=is_in(path, str(self._store.docker_root)),
                is_mounted_on_demand=has_file_system,
                mounted_path=mounted_paths.get(normpath(mount.target), ""),
            )
            sources.append(source)
            if mount.is_recursive:
                sources += await self._store.disks.disks_below(source)
        return sources

    async def _fill(self, volume: AttachedVolume, mount: Mount, image: ImageFiles) -> None:
        """Give an empty volume its first owner and, without an owner label, the image's files."""
        label = dict(mount.labels).get(VOLUME_OWNER_LABEL, "")
        owner = numeric_owner(label)
        layers = () if owner else image.layers
        await self._store.fill(
            volume, mount.target, layers, owner or image.owner, has_files=label != IMAGE_OWNER
        )

    async def _plan(
        self, mounts: Sequence[Mount], volumes: Mapping[str, AttachedVolume]
    ) -> tuple[MountPoint, ...]:
        private = await asyncio.to_thread(self._private_aliases)
        found = [_as_bind(mount, volumes.get(mount.target)) for mount in mounts]
        sources: dict[str, str] = {}
        for mount in found:
            if mount.kind is MountKind.BIND:
                sources[mount.target] = await self._source(mount, private)
            elif mount.kind is MountKind.VOLUME:
                sources[mount.target] = await self._volume_source(volumes[mount.target].path)
        await asyncio.to_thread(self._check_no_state, found, sources)
        return plan(found, sources, private, str(HOST_SOCKET))

    def _check_no_state(self, mounts: Sequence[Mount], sources: Mapping[str, str]) -> None:
        """Refuse a volume, or a mount from `DOCKER_ROOT`, that would expose the node's state.

        That happens if a volume, or the directory of all volumes, is mounted from above the state,
        or if a part of the state is mounted inside a volume.
        """
        mountinfo = read_mountinfo()
        docker_root = str(self._store.docker_root)
        aliases = {
            alias: path
            for path in map(str, self._state)
            for alias in (
                *certain_aliases_of(path, mountinfo),
                *mounted_parts_of(path, mountinfo, exempt=docker_root),
            )
        }
        for mount in mounts:
            source = sources.get(mount.target, "")
            if mount.kind is not MountKind.VOLUME and not is_in(source, docker_root):
                continue
            for alias, path in aliases.items():
                # Each volume is inside the data root, and may be inside another alias just as well.
                has_all_volumes = is_in(f"{docker_root}/volumes", alias)
                is_among_volumes = is_in(alias, docker_root) and not has_all_volumes
                if is_in(alias, source) or (is_among_volumes and is_in(source, alias)):
                    raise ForbiddenError(
                        f"failed to mount {mount.source or mount.target}: it would expose {path}, "
                        f"which is private to the hivewire daemon, at {alias}. Keep the volumes "
                        "and the daemon's files in separate directories"
                    )

    async def _volume_source(self, data: Path) -> str:
        """Return the host path of a volume's files, if `volumes` is a link to another disk too.

        A link below `volumes` stays, so the shim refuses it. A task that can write there, such as a
        backup tool, could otherwise give itself any directory of the host.
        """
        volumes = data.parents[1]
        located = await self.storage.locate(volumes)
        return str(Path(located.path, data.relative_to(volumes)))

    def _private_aliases(self) -> list[str]:
        """Return the node's private paths, including their aliases through other mounts."""
        mountinfo = read_mountinfo()
        names = {name for path in self._private for name in aliases_of(str(path), mountinfo)}
        return sorted(
            name for name in names if not any(is_in(name, other) for other in names - {name})
        )

    async def _source(self, mount: Mount, private: Sequence[str]) -> str:
        """Return the host path of a bind mount's source, with symlinks resolved.

        Raises:
            MissingSourceError: If the source does not exist.
            ForbiddenError: If it is one of the node's private paths.
        """
        if is_engine_socket(mount):
            return str(self.socket.resolve())
        storage = self._store.storage
        docker_root = self._store.docker_root
        if Path(normpath(mount.source)).is_relative_to(DOCKER_ROOT):
            await storage.call(docker_root, os.makedirs, docker_root, 0o700, True)
            for name in _SHOWN:
                await storage.call(docker_root / name, os.makedirs, docker_root / name, 0o711, True)
        source = Path((await storage.locate(self._redirected(mount))).path)
        is_private = any(is_in(str(source), path) for path in private)
        if is_private and not source.is_relative_to(docker_root):
            raise ForbiddenError(
                f"failed to mount {mount.source}: the path is private to the hivewire daemon"
            )
        if not await storage.call(source, Path.exists, source):
            if not mount.creates_source:
                raise MissingSourceError(
                    f'invalid mount config for type "{mount.kind}": bind source path does not '
                    f"exist: {mount.source}",
                    mount.source,
                )
            await storage.call(source, os.makedirs, source)
        return str(source)

    def _redirected(self, mount: Mount) -> Path:
        """Return the host path that the source of a bind mount stands for."""
        return redirected(mount.source, self._store.docker_root)


def redirected(source: str, docker_root: Path) -> Path:
    """Return the host path of a bind mount's source, with `docker_root` for `DOCKER_ROOT`."""
    requested = Path(normpath(source))
    if requested.is_relative_to(DOCKER_ROOT):
        return docker_root / requested.relative_to(DOCKER_ROOT)
    return requested


async def declared_path(store: VolumeStore, source: str) -> str:
    """Return the host path of a volume or of a bind mount's source, with its symlinks."""
    if source.startswith("/"):
        return str(redirected(source, store.docker_root))
    return await store.source_path(source, {})


def _volume_request(mount: Mount, slot: str, stack: str) -> VolumeRequest:
    return VolumeRequest(
        mount.target, mount.source, dict(mount.labels), dict(mount.driver_options), slot, stack
    )


def _as_bind(mount: Mount, volume: AttachedVolume | None) -> Mount:
    """Convert a volume that is backed by a host directory to a bind mount; keep other mounts."""
    if volume is None or not volume.is_bound:
        return mount
    is_read_only = mount.is_read_only or volume.is_read_only
    source = str(volume.path)
    return replace(mount, kind=MountKind.BIND, source=source, is_read_only=is_read_only)
