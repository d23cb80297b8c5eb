"""The volumes of a node, for its API and its tasks; the shell around `catalogue`.

The store belongs to the daemon, whether the node is in a cluster or not. A thread of its own does
what waits for the disk, one thing after the other. What takes long, mounts and copies, holds up
those alone who want the same volume.

Invariants: a volume is filled from an image before any task sees it, and while it is empty only; a
copy that was cut off is made again, unless a task has had write access since.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar
from weakref import WeakValueDictionary

from cluster.linux.confinement import helper_command
from cluster.linux.file_tree import measure_tree, remove_tree
from cluster.model.errors import FailedPreconditionError
from cluster.volumes.catalog import Catalog, Volume, VolumeRequest
from cluster.volumes.commands import run
from cluster.volumes.driver import BoundDirectory, FileSystem, backing

MOUNT_TIMEOUT_S = 60.0
"""For a server that does not answer; Docker waits for ever."""
COPY_TIMEOUT_S = 3600.0

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class AttachedVolume:
    """A volume that a task has."""

    name: str
    path: Path
    """Of its files."""
    is_bound: bool = False
    """It is a directory of the machine, which has other uses."""
    is_read_only: bool = False


class VolumeStore:
    """Named and anonymous volumes. Every method may raise OSError: the disk's trouble."""

    def __init__(self, data_root: Path, now: Callable[[], float]) -> None:
        """Use the node's state directory; nothing is made there before it is needed."""
        self._catalog = Catalog(data_root.resolve(), now)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="volumes")
        self._busy: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """Held by who mounts or fills a volume."""

    @property
    def docker_root(self) -> Path:
        """Return what stands for /var/lib/docker."""
        return self._catalog.docker_root

    def mount_point(self, volume: Volume) -> Path:
        """Return where a volume's files are on this machine."""
        return self._catalog.data(volume.name)

    async def volumes(self) -> Sequence[Volume]:
        """Return all volumes, by name."""
        return await self._in_thread(self._catalog.volumes)

    async def find(self, name: str) -> Volume:
        """Return a volume. Raise NotFound: there is none."""
        return await self._in_thread(partial(self._catalog.find, name))

    async def users(self, name: str) -> Sequence[str]:
        """Return the ids of the tasks that have a volume, ended ones included."""
        return await self._in_thread(partial(self._catalog.users, name))

    async def create(
        self, name: str, labels: Mapping[str, str], options: Mapping[str, str]
    ) -> Volume:
        """Return the volume of this name, made if there is none. An empty name: a new one.

        Raises:
            Invalid, Unimplemented: a name or options that no volume can have.
        """
        backing(options)
        return await self._in_thread(partial(self._catalog.create, name, labels, options))

    async def remove(self, name: str, ended: Collection[str] = ()) -> None:
        """Delete a volume and its files. Raise NotFound; Conflict: a task not in `ended` has it."""
        await self._in_thread(partial(self._catalog.remove, name, ended))
        await self._delete_files()
        await self._in_thread(self._catalog.save)  # in case the disk was full until now

    @asynccontextmanager
    async def staging(self, move: str, size_bytes: int) -> AsyncGenerator[None]:
        """Accept incoming copies for a move; on exit, delete those that were not installed."""
        try:
            await self._in_thread(partial(self._catalog.open_staging, move, size_bytes))
            yield
        finally:
            await self._in_thread(partial(self._catalog.close_staging, move))
            await self.delete_leftovers()

    async def staged(self, move: str, name: str) -> Path:
        """See `Catalog.staged`."""
        return await self._in_thread(partial(self._catalog.staged, move, name))

    async def install(self, move: str, volume: Volume) -> None:
        """See `Catalog.install`."""
        await self._in_thread(partial(self._catalog.install, move, volume))

    async def delete_leftovers(self) -> None:
        """Delete the files of interrupted moves and removals, as far as possible."""
        with suppress(OSError):
            await self._delete_files()

    async def size_bytes(self, name: str) -> int:
        """Return how much a volume's files hold."""
        return (await asyncio.to_thread(measure_tree, self._catalog.data(name))).size_bytes

    async def attach(
        self, task: str, requested: Sequence[VolumeRequest]
    ) -> dict[str, AttachedVolume]:
        """Return a volume for each target, with its files in their place.

        They stay until `release`. The same task gets the same ones when it asks again.

        Raises:
            ClusterError: a volume cannot be had, with the words that the user reads.
        """
        volumes = await self._in_thread(partial(self._catalog.attach, task, requested))
        attached: dict[str, AttachedVolume] = {}
        for target, volume in volumes.items():
            async with self._lock_for(volume.name):
                attached[target] = await self._mounted(volume)
        return attached

    async def fill(
        self, volume: AttachedVolume, target: str, layers: Sequence[str], owner: tuple[int, int]
    ) -> None:
        """Bring into an empty volume what an image has at `target`.

        Args:
            volume: held by a task that has not started yet.
            target: path in the image.
            layers: directories of the image, topmost first; none: the volume stays empty.
            owner: user and group that get the volume then.

        Raises:
            FailedPrecondition: it cannot be copied.
        """
        async with self._lock_for(volume.name):
            is_being_filled = (await self.find(volume.name)).is_being_filled
            if not is_being_filled and any(volume.path.iterdir()):
                return
            if layers:
                await self._copy(volume, target, layers)
            elif not volume.is_bound:  # else the directory is somebody's
                os.chown(volume.path, *owner)

    async def abandon_fill(self, volume: AttachedVolume) -> None:
        """Give up an interrupted copy before a task writes: a retry would overwrite its data."""
        async with self._lock_for(volume.name):
            if (await self.find(volume.name)).is_being_filled:
                note = partial(self._catalog.set_being_filled, is_being_filled=False)
                await self._in_thread(partial(note, volume.name))

    async def release(self, task: str) -> None:
        """Take a task's volumes from it, and delete those that it had for itself."""
        for name in await self._in_thread(partial(self._catalog.release, task)):
            async with self._lock_for(name):
                data = self._catalog.data(name)
                if data.is_mount() and not await self.users(name):
                    await run("umount", "--lazy", str(data), timeout_s=MOUNT_TIMEOUT_S)
        await self._delete_files()

    def close(self) -> None:
        """Let go of the thread."""
        self._thread.shutdown(wait=False)

    async def _in_thread(self, function: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, function)

    def _lock_for(self, name: str) -> asyncio.Lock:
        return self._busy.setdefault(name, asyncio.Lock())

    async def _mounted(self, volume: Volume) -> AttachedVolume:
        """Return a volume after mounting it, if it is a file system."""
        data = self._catalog.data(volume.name)
        source = backing(volume.options)
        if isinstance(source, BoundDirectory):
            if not await asyncio.to_thread(os.path.isdir, source.path):
                raise FailedPreconditionError(
                    f"failed to mount local volume {volume.name}: {source.path} is no directory"
                )
            return AttachedVolume(volume.name, Path(source.path), True, source.is_read_only)
        if source is not None and not data.is_mount():
            failure = await _mount(source, data)
            if failure:
                raise FailedPreconditionError(
                    f"failed to mount local volume {volume.name}: {failure}"
                )
        return AttachedVolume(volume.name, data)

    async def _copy(self, volume: AttachedVolume, target: str, layers: Sequence[str]) -> None:
        note = partial(self._catalog.set_being_filled, volume.name)
        await self._in_thread(partial(note, is_being_filled=True))
        command = helper_command("cluster.volumes.copier", target, str(volume.path), *layers)
        failure = await run(*command, timeout_s=COPY_TIMEOUT_S, environment={})
        if not failure or not any(volume.path.iterdir()):
            await self._in_thread(partial(note, is_being_filled=False))
        if failure:
            raise FailedPreconditionError(
                f"cannot copy {target} of the image to volume {volume.name}: {failure}"
            )

    async def _delete_files(self) -> None:
        for path in await self._in_thread(self._catalog.deleted):
            await asyncio.to_thread(remove_tree, path, ignore_errors=True)


async def _mount(system: FileSystem, where: Path) -> str:
    """Mount a volume's file system and return why that failed; empty: it did not."""
    options: list[str] = []
    for word in system.options.split(","):
        name, _, host = word.partition("=")
        # The kernel knows no names; mount(8) would ask a helper, which Docker does not need either.
        options.append(f"addr={await _address(host)}" if name == "addr" else word)
    return await run(
        "mount", "--internal-only", "--types", system.kind, "--options", ",".join(options),
        system.device, str(where), timeout_s=MOUNT_TIMEOUT_S,
    )  # fmt: skip


async def _address(host: str) -> str:
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, None)
    except OSError as error:
        raise FailedPreconditionError(
            f"the server {host!r} of a volume is not found: {error}"
        ) from error
    return str(found[0][4][0])
