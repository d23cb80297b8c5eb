"""Prepares the volumes, bind mounts and tmpfs mounts of tasks.

The runtime calls `TaskMounts.prepare` before a task starts, and `TaskMounts.release` when it is
removed. This module resolves paths on the host, and the pure `plan` module orders the mounts.

Docker's well-known paths are redirected: binding the Docker socket mounts the node's API socket,
and binding /var/lib/docker mounts the directory with the node's volumes. A mount of a parent
directory such as /var/run does not include the API socket (see decision 0046).
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from posixpath import normpath

from msgspec.structs import replace

from cluster.model.container import (
    VOLUME_OWNER_LABEL,
    Mount,
    MountKind,
    is_engine_socket,
    numeric_owner,
)
from cluster.model.errors import ForbiddenError, MissingSourceError
from cluster.model.stack.image_volumes import enclosing_volume
from cluster.volumes.catalog import VolumeRequest
from cluster.volumes.path_aliases import aliases_of, is_in
from cluster.volumes.plan import MountPoint, plan, with_volumes_of
from cluster.volumes.store import AttachedVolume, VolumeStore

DOCKER_ROOT = Path("/var/lib/docker")
HOST_SOCKET = Path("/run/docker.sock")
DEPTH_MAX = 16
"""Maximum number of nested directories that are created in a volume for one `VOLUME` path."""
_SHOWN = ("volumes", "containers")
"""Subdirectories that tools expect in `DOCKER_ROOT`. `containers` stays empty: it has no logs."""
_MOUNTINFO = Path("/proc/self/mountinfo")


@dataclass(frozen=True, slots=True)
class ImageFiles:
    """The image data that is needed to create and fill the volumes of a task."""

    layers: tuple[str, ...] = ()
    """Layer directories, topmost first. If there are none, new volumes stay empty."""
    volumes: tuple[str, ...] = ()
    """Paths that the image declares as volumes."""
    owner: tuple[int, int] = (0, 0)
    """UID and GID to set as the owner of a new volume, if the task has no image files to copy."""


class TaskMounts:
    """Prepares and releases the mounts of the tasks on one node."""

    def __init__(self, store: VolumeStore, *, socket: Path, private: Sequence[Path]) -> None:
        """Configure the sources of mounts.

        Args:
            store: The node's volumes.
            socket: The node's API socket, which is mounted in place of the Docker socket.
            private: Host paths that no task may see.
        """
        self._store = store
        self.socket = socket
        self._private = tuple(private)

    async def prepare(
        self, task: str, mounts: Sequence[Mount], image: ImageFiles, slot: str = ""
    ) -> tuple[MountPoint, ...]:
        """Create and fill a task's volumes, check its bind sources, and return the mounts in order.

        Repeating the call for the same task has no further effect.

        Args:
            task: ID of the task.
            mounts: The mounts in the task's spec.
            image: Layers and declared volumes of the task's image.
            slot: The `slot_key` of the task.

        Raises:
            ClusterError: If a mount is invalid or unavailable. The message is Docker's where
                possible.
            OSError: If a disk operation fails.
        """
        mounts = with_volumes_of(image.volumes, mounts, self._store.used_by(task))
        if not mounts:
            return ()
        requested = [_volume_request(it, slot) for it in mounts if it.kind is MountKind.VOLUME]
        volumes = await self._store.attach(task, requested) if requested else {}
        points = await asyncio.to_thread(partial(self._plan, mounts, volumes))
        for mount in mounts:  # copy only after all validation has passed
            if mount.kind is MountKind.VOLUME and not mount.is_not_copied:
                owner = numeric_owner(dict(mount.labels).get(VOLUME_OWNER_LABEL, ""))
                layers = () if owner else image.layers
                volume = volumes[mount.target]
                await self._store.fill(volume, mount.target, layers, owner or image.owner)
        for mount in mounts:
            if mount.kind is MountKind.VOLUME and not mount.is_read_only:
                await self._store.abandon_fill(volumes[mount.target])
        for path in map(normpath, image.volumes):
            if outer := enclosing_volume(path, mounts):
                names = Path(path).relative_to(normpath(outer.target)).parts
                await asyncio.to_thread(_make_directories, volumes[outer.target].path, names)
        return points

    async def release(self, task: str) -> None:
        """Release the volumes of a removed task, and delete its anonymous ones."""
        await self._store.release(task)

    def _plan(
        self, mounts: Sequence[Mount], volumes: Mapping[str, AttachedVolume]
    ) -> tuple[MountPoint, ...]:
        private = self._private_aliases()
        sources = {target: str(volume.path) for target, volume in volumes.items()}
        found = [_as_bind(mount, volumes.get(mount.target)) for mount in mounts]
        for mount in found:
            if mount.kind is MountKind.BIND:
                sources[mount.target] = self._source(mount, private)
        return plan(found, sources, private, str(HOST_SOCKET))

    def _private_aliases(self) -> list[str]:
        """Return the node's private paths, including their aliases through other mounts."""
        mountinfo = _MOUNTINFO.read_text(errors="surrogateescape")
        names = {
            name for path in self._private for name in aliases_of(str(path.resolve()), mountinfo)
        }
        return sorted(
            name for name in names if not any(is_in(name, other) for other in names - {name})
        )

    def _source(self, mount: Mount, private: Sequence[str]) -> str:
        """Return the host path of a bind mount's source, with symlinks resolved.

        Raises:
            MissingSourceError: If the source does not exist.
            ForbiddenError: If it is one of the node's private paths.
        """
        if is_engine_socket(mount):
            return str(self.socket.resolve())
        requested = Path(normpath(mount.source))
        docker_root = self._store.docker_root
        if requested.is_relative_to(DOCKER_ROOT):
            docker_root.mkdir(mode=0o700, parents=True, exist_ok=True)
            for name in _SHOWN:
                (docker_root / name).mkdir(mode=0o711, parents=True, exist_ok=True)
            requested = docker_root / requested.relative_to(DOCKER_ROOT)
        source = requested.resolve()
        is_private = any(is_in(str(source), path) for path in private)
        if is_private and not source.is_relative_to(docker_root):
            raise ForbiddenError(
                f"failed to mount {mount.source}: the path is private to the hivewire daemon"
            )
        if not source.exists():
            if not mount.creates_source:
                raise MissingSourceError(
                    f'invalid mount config for type "{mount.kind}": bind source path does not '
                    f"exist: {mount.source}",
                    mount.source,
                )
            source.mkdir(parents=True)
        return str(source)


def _make_directories(volume: Path, names: Sequence[str]) -> None:
    """Try to create a path in a volume, because an image need not contain its `VOLUME` directory.

    A new directory gets its parent's owner. Tasks control the volume, so no symlink is followed.
    """
    with suppress(OSError), ExitStack() as opened:
        parent = os.open(volume, os.O_DIRECTORY)
        opened.callback(os.close, parent)
        for name in names[:DEPTH_MAX]:
            status = os.fstat(parent)
            is_new = not os.access(name, os.F_OK, dir_fd=parent)
            if is_new:
                os.mkdir(name, dir_fd=parent)
            parent = os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
            opened.callback(os.close, parent)
            if is_new:
                os.fchmod(parent, 0o755)
                os.fchown(parent, status.st_uid, status.st_gid)


def _volume_request(mount: Mount, slot: str) -> VolumeRequest:
    return VolumeRequest(
        mount.target, mount.source, dict(mount.labels), dict(mount.driver_options), slot
    )


def _as_bind(mount: Mount, volume: AttachedVolume | None) -> Mount:
    """Convert a volume that is backed by a host directory to a bind mount; keep other mounts."""
    if volume is None or not volume.is_bound:
        return mount
    is_read_only = mount.is_read_only or volume.is_read_only
    source = str(volume.path)
    return replace(mount, kind=MountKind.BIND, source=source, is_read_only=is_read_only)
