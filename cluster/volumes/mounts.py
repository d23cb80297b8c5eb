"""Makes ready what a task mounts: volumes, directories of the machine, memory.

Driven by the runtimes: `prepare` before a task starts, `release` when it is removed. `plan` says
what is mounted; here it learns what it must know of the machine.

Docker's paths mean this node's own: its socket is the node's API, /var/lib/docker has our volumes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from posixpath import normpath

from msgspec.structs import replace

from cluster.model.container import Mount, MountKind, is_engine_socket
from cluster.model.errors import ForbiddenError, NotFoundError
from cluster.volumes.catalog import VolumeRequest
from cluster.volumes.path_aliases import aliases_of, is_in
from cluster.volumes.plan import MountPoint, plan, with_volumes_of
from cluster.volumes.store import AttachedVolume, VolumeStore

DOCKER_ROOT = Path("/var/lib/docker")
_SHOWN = ("volumes", "containers")
"""What programs expect below DOCKER_ROOT; there are no logs of containers in the second."""
_MOUNTINFO = Path("/proc/self/mountinfo")


@dataclass(frozen=True, slots=True)
class ImageFiles:
    """What a task's mounts take from its image."""

    layers: tuple[str, ...] = ()
    """Its directories, topmost first; none: new volumes stay empty."""
    volumes: tuple[str, ...] = ()
    """Where it wants volumes."""
    owner: tuple[int, int] = (0, 0)
    """User and group that get an empty volume where there are no layers."""


class TaskMounts:
    """What the tasks of one node mount."""

    def __init__(self, store: VolumeStore, *, socket: Path, private: Sequence[Path]) -> None:
        """Use the node's volumes.

        socket: the node's API, for tasks that ask for Docker's. private: what no task may see.
        """
        self._store = store
        self.socket = socket
        self._private = tuple(private)

    async def prepare(
        self, task: str, mounts: Sequence[Mount], image: ImageFiles
    ) -> tuple[MountPoint, ...]:
        """Make ready what a task mounts, and return it in order; asked again, it does no more.

        Raises:
            ClusterError: something cannot be mounted; the text is for people, in Docker's words.
            OSError: the disk's trouble.
        """
        mounts = with_volumes_of(image.volumes, mounts)
        if not mounts:
            return ()
        requested = [_volume_request(mount) for mount in mounts if mount.kind is MountKind.VOLUME]
        volumes = await self._store.attach(task, requested) if requested else {}
        points = await asyncio.to_thread(partial(self._plan, mounts, volumes))
        for mount in mounts:  # after all that can be refused
            if mount.kind is MountKind.VOLUME and not mount.is_not_copied:
                volume = volumes[mount.target]
                await self._store.fill(volume, mount.target, image.layers, image.owner)
        for mount in mounts:
            if mount.kind is MountKind.VOLUME and not mount.is_read_only:
                await self._store.abandon_fill(volumes[mount.target])
        return points

    async def release(self, task: str) -> None:
        """Let a removed task's volumes go, and delete those that nobody named."""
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
        return plan(found, sources, private)

    def _private_aliases(self) -> list[str]:
        """Return what no task may see, under all its names."""
        mountinfo = _MOUNTINFO.read_text(errors="surrogateescape")
        names = {
            name for path in self._private for name in aliases_of(str(path.resolve()), mountinfo)
        }
        return sorted(
            name for name in names if not any(is_in(name, other) for other in names - {name})
        )

    def _source(self, mount: Mount, private: Sequence[str]) -> str:
        """Return the path, without links, of what is bound.

        Raises:
            NotFound: it does not exist. Forbidden: it is the node's own.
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
            raise ForbiddenError(f"{mount.source} cannot be mounted: it is the node's own")
        if not source.exists():
            if not mount.creates_source:
                raise NotFoundError(
                    f'invalid mount config for type "{mount.kind}": bind source path does not '
                    f"exist: {mount.source}"
                )
            source.mkdir(parents=True)
        return str(source)


def _volume_request(mount: Mount) -> VolumeRequest:
    return VolumeRequest(mount.target, mount.source, dict(mount.labels), dict(mount.driver_options))


def _as_bind(mount: Mount, volume: AttachedVolume | None) -> Mount:
    """Return a volume that is a directory of the machine as what it is; other mounts unchanged."""
    if volume is None or not volume.is_bound:
        return mount
    is_read_only = mount.is_read_only or volume.is_read_only
    source = str(volume.path)
    return replace(mount, kind=MountKind.BIND, source=source, is_read_only=is_read_only)
