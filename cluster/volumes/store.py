"""The asynchronous interface to a node's volumes, built on `catalog`.

The store belongs to the daemon, whether or not the node is in a cluster. Catalog operations run one
at a time in a dedicated thread. Slow operations, such as mounts and copies, block only callers that
need the same volume. All access to a volume's files goes through `cluster.aio.storage`.

Invariants:
- A volume is filled from an image only while it is empty, and before any task sees it.
- An interrupted copy is repeated, unless a task has had write access since.
"""

import asyncio
import os
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

from cluster.aio.local_events import LocalEvents
from cluster.aio.process_exit import kill_and_wait
from cluster.aio.process_output import read_output
from cluster.aio.storage import StorageGuard, StorageTimeoutError
from cluster.formats.volumes.driver import DRIVER, BoundDirectory, FileSystem, backing
from cluster.linux.confinement import helper_command
from cluster.linux.file_tree import measure_tree, remove_tree
from cluster.linux.mount_table import is_in, read_mounts
from cluster.model.errors import ClusterError, FailedPreconditionError
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.model.task import Task
from cluster.volumes.catalog import ANONYMOUS, DIRECTORY_MODE, Catalog, Volume, VolumeRequest
from cluster.volumes.directory_calls import is_empty
from cluster.volumes.disk_records import DiskRecord
from cluster.volumes.task_disks import Records, TaskDisks

MOUNT_TIMEOUT_S = 60.0
"""Timeout for mounting a volume whose server does not respond. Docker has no such timeout."""
_SERVER_IS_DOWN = (
    "timed out", "connection refused", "no route to host", "unreachable", "is down",
    "failed to resolve",
)  # fmt: skip
"""Parts of the errors of `_mount` that a server, rather than the volume's options, may cause."""
COPY_TIMEOUT_S = 3600.0
RECHECK_S = 2.0
"""Interval between checks for unusable volumes, while there are any."""


@dataclass(frozen=True, slots=True)
class AttachedVolume:
    """A volume that is reserved for a task and ready to be mounted."""

    name: str
    path: Path
    """Host directory that holds the volume's files."""
    is_bound: bool = False
    """Whether the volume is backed by an existing host directory, which may have other uses."""
    is_read_only: bool = False


class ServerDownError(FailedPreconditionError):
    """A volume could not be mounted at `mount_point`, because its server does not respond."""

    def __init__(self, message: str, mount_point: str) -> None:
        super().__init__(message)
        self.mount_point = mount_point


class VolumeStore:
    """Manages the named and anonymous volumes of a node. Methods raise OSError on disk errors."""

    def __init__(
        self,
        data_root: Path,
        now: Callable[[], float],
        events: LocalEvents | None = None,
        storage: StorageGuard | None = None,
    ) -> None:
        """Use the node's state directory, lazily.

        Args:
            data_root: The node's state directory.
            now: Returns the Unix time in seconds.
            events: Receives an event for each volume that is created or deleted.
            storage: Makes the calls to the volumes' file systems. By default, a new one is created.
        """
        self.storage = storage or StorageGuard(data_root)
        self._events = events or LocalEvents()
        self._catalog = Catalog(data_root.resolve(), now)
        self.disks = TaskDisks(self.storage, self._disk_records, self._record_disks)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="volumes")
        self._busy: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """Lock for each volume, held while it is mounted, unmounted or filled."""
        self._replacing: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @property
    def docker_root(self) -> Path:
        """Directory that is mounted in place of /var/lib/docker for tasks that bind that path."""
        return self._catalog.docker_root

    def mount_point(self, volume: Volume) -> Path:
        """Return the host directory that holds a volume's files."""
        return self._catalog.data(volume.name)

    async def report_damage(self, board: FaultBoard) -> None:
        """Report why volumes are unusable, and return once none is."""
        while True:
            try:
                faults = await self._in_thread(self._catalog.faults)
            except StorageTimeoutError as error:
                board.set("volumes", [Fault(FaultKind.STORAGE_HUNG, error.mount_point)])
            except OSError:
                pass
            else:
                board.set("volumes", faults)
                if not faults:
                    return
            await asyncio.sleep(RECHECK_S)

    async def volumes(self) -> Sequence[Volume]:
        """Return all volumes, sorted by name."""
        return await self._in_thread(self._catalog.volumes)

    async def find(self, name: str) -> Volume:
        """Return the volume with the given name.

        Raises:
            NotFoundError: If it does not exist.
        """
        return await self._in_thread(partial(self._catalog.find, name))

    async def users(self, name: str) -> Sequence[str]:
        """Return the IDs of the tasks that use a volume, including exited ones."""
        return await self._in_thread(partial(self._catalog.users, name))

    def used_by(self, task: str) -> dict[str, tuple[str, Path]]:
        """Return the name and the host directory of each of a task's volumes, by mount target.

        The result is empty until the catalog has been read, which this method never waits for.
        """
        names = self._catalog.used_by(task) if self._catalog.is_loaded else {}
        return {target: (name, self._catalog.data(name)) for target, name in names.items()}

    async def names_of(self, task: str) -> Mapping[str, str]:
        """Return the names of the volumes that a task already has, by mount target."""
        return await self._in_thread(partial(self._catalog.used_by, task))

    async def keep(self, labels: Mapping[str, Mapping[str, str]]) -> None:
        """Turn anonymous volumes into named ones. See `Catalog.keep`."""
        await self._in_thread(partial(self._catalog.keep, labels))

    async def source_path(self, name: str, options: Mapping[str, str]) -> str:
        """Return the host path that tasks mount for a volume, which gets `options` if it is new."""
        return await self._in_thread(partial(self._catalog.source_path, name, options))

    async def has_file_system(self, name: str, options: Mapping[str, str]) -> bool:
        """Return whether this store mounts a file system for a volume. See `source_path`."""
        source = await self._in_thread(partial(self._catalog.backing_of, name, options))
        return isinstance(source, FileSystem)

    async def accept_disk(self, disk: str) -> bool:
        """Give up the data of a missing or replaced disk. Return whether anything waited for it."""
        has_volumes = await self._in_thread(partial(self._catalog.accept_disk, disk))
        return await self.disks.accept(disk) or has_volumes

    async def retain(self, tasks: Sequence[Task]) -> None:
        """Keep the anonymous volumes that tasks have from release 0.4.0. See `Catalog.retain`."""
        with suppress(OSError):  # on a full disk, the change is written with the next one
            await self._in_thread(partial(self._catalog.retain, tasks))

    def retained(self) -> list[Fault]:
        """Return a fault for each volume that `retain` has kept."""
        return self._catalog.retained()

    async def set_kept(self, task: str, *, is_kept: bool) -> None:
        """Set whether a task's anonymous volumes stay when the task is removed."""
        await self._in_thread(partial(self._catalog.set_kept, task, is_kept=is_kept))

    async def create(
        self, name: str, labels: Mapping[str, str], options: Mapping[str, str]
    ) -> Volume:
        """Create a volume, or return the existing one with that name unchanged.

        Args:
            name: Name of the volume. If empty, an anonymous volume with a random name is created.
            labels: Labels of a new volume.
            options: Options of the `local` driver.

        Raises:
            InvalidArgumentError: If the name or the options are invalid.
            UnimplementedError: If the options are not supported.
        """
        backing(options)
        volume = await self._change(partial(self._catalog.create, name, labels, options))
        if not volume.options:
            with suppress(StorageTimeoutError):
                await self._make_directory(self._catalog.data(volume.name))
        return volume

    def replacement_lock(self, name: str) -> asyncio.Lock:
        """Return the lock to hold from asking the managers until a volume is removed or replaced.

        Their permission then cannot apply to a copy that was installed in between.
        """
        return self._replacing.setdefault(name, asyncio.Lock())

    async def remove(self, name: str, ended: Collection[str] = ()) -> None:
        """Remove a volume and delete its files.

        Args:
            name: Name of the volume.
            ended: IDs of exited tasks, whose use of the volume does not prevent its removal.

        Raises:
            NotFoundError: If the volume does not exist.
            ConflictError: If another task uses it.
        """
        await self._change(partial(self._catalog.remove, name, ended))
        await self._delete_files()
        await self._in_thread(self._catalog.save)  # in case the disk was full until now

    @asynccontextmanager
    async def staging(self, move: str, size_bytes: int) -> AsyncGenerator[None]:
        """Accept volume data from another node for the volume move `move`, until the context exits.

        The disk must have space for `size_bytes`. On exit, received copies are deleted unless
        `install` has turned them into volumes.
        """
        try:
            await self._in_thread(partial(self._catalog.open_staging, move, size_bytes))
            yield
        finally:
            await self._in_thread(partial(self._catalog.transit.close, move))
            await self.delete_leftovers()

    async def staged(self, move: str, name: str) -> Path:
        """Return the temporary directory that receives volume `name` when it moves to this node."""
        return await self._in_thread(partial(self._catalog.transit.staged, move, name))

    async def install(self, move: str, volume: Volume) -> None:
        """Atomically turn the copy of a volume received from another node into a local volume.

        `move` is the ID of the volume move. See `Catalog.install`.
        """
        await self._change(partial(self._catalog.install, move, volume))

    async def set_aside(self, name: str, new_name: str, ended: Collection[str]) -> bool:
        """Rename a volume, and return whether it existed. See `Catalog.set_aside`."""
        return await self._change(partial(self._catalog.set_aside, name, new_name, ended))

    async def prepare_directory(self) -> None:
        """See `Catalog.prepare_directory`."""
        await self._in_thread(self._catalog.prepare_directory)

    async def swap(
        self, staged: Path, volume: Volume, kept_as: str, ended: Collection[str]
    ) -> None:
        """Put a directory in the place of a volume, which is renamed. See `Catalog.swap`."""
        await self._change(partial(self._catalog.swap, staged, volume, kept_as, ended))

    async def set_departed(self, name: str, slots: list[str]) -> None:
        """Replace the list of the slots whose data in the volume `name` is now on another node."""
        await self._in_thread(partial(self._catalog.set_departed, name, slots))

    async def delete_leftovers(self) -> None:
        """Try to delete the files that interrupted volume moves and removals left on disk."""
        with suppress(OSError):
            await self._delete_files()

    async def may_hold_data(self, volume: Volume) -> bool:
        """Return whether only a command that names a volume may delete it.

        The answer needs no manager, so it also holds after the node has left its cluster. A volume
        that was mounted counts even if it looks empty, because its disk may be missing.
        """
        if await self._in_thread(partial(self._catalog.was_mounted_by_name, volume.name)):
            return True
        if volume.options or ANONYMOUS in volume.labels:
            return False
        data = self._catalog.data(volume.name)
        try:
            return not await self.storage.call(data, is_empty, str(data))
        except OSError:
            return True

    async def size_bytes(self, name: str) -> int:
        """Return the total size of the files in a volume, or -1 if its file system hangs."""
        data = self._catalog.data(name)
        try:
            return (await self.storage.call(data, measure_tree, data, timeout_s=None)).size_bytes
        except StorageTimeoutError:
            return -1

    async def attach(
        self, task: str, requested: Sequence[VolumeRequest]
    ) -> dict[str, AttachedVolume]:
        """Reserve volumes for a task, create and mount them as needed, and return them by target.

        They stay reserved until `release`. Repeating the call for the same task returns the same
        volumes.

        Raises:
            ClusterError: If a volume is invalid or cannot be mounted.
        """
        volumes = await self._change(partial(self._catalog.attach, task, requested))
        attached: dict[str, AttachedVolume] = {}
        for target, volume in volumes.items():
            async with self._lock_for(volume.name):
                attached[target] = await self._mounted(volume)
        return attached

    async def record_external(self, requested: Sequence[VolumeRequest]) -> None:
        """See `Catalog.record_external`. `attach` does this too."""
        await self._in_thread(partial(self._catalog.record_external, requested))

    async def fill(
        self,
        volume: AttachedVolume,
        target: str,
        layers: Sequence[str],
        owner: tuple[int, int],
        *,
        has_files: bool = True,
    ) -> None:
        """Copy an image's files at `target` into a volume, if the volume is empty.

        Args:
            volume: A volume of a task that has not started yet.
            target: Path in the image.
            layers: Directories of the image, topmost first. If there are none, nothing is copied.
            owner: UID and GID that become the volume's owner if there are no layers.
            has_files: If false, only the owner and mode of the image's directory are copied.

        Raises:
            FailedPreconditionError: If the copy fails.
        """
        async with self._lock_for(volume.name):
            is_being_filled = (await self.find(volume.name)).is_being_filled
            if not is_being_filled and not await self._is_empty(volume):
                return
            if layers:
                await self._copy(volume, target, layers, "files" if has_files else "owner")
            elif not volume.is_bound:  # never change the owner of an existing host directory
                await self.storage.call(volume.path, os.chown, volume.path, *owner)

    async def abandon_fill(self, volume: AttachedVolume) -> None:
        """Cancel the pending retry of an interrupted copy of image files into a volume.

        Call this before a task gets write access to the volume. Otherwise, a later retry of the
        copy would overwrite the data that the task has written.
        """
        async with self._lock_for(volume.name):
            if (await self.find(volume.name)).is_being_filled:
                note = partial(self._catalog.set_being_filled, is_being_filled=False)
                await self._in_thread(partial(note, volume.name))

    async def release(self, task: str) -> None:
        """Release a task's volumes, unmounting unused ones and deleting anonymous ones."""
        for name in await self._change(partial(self._catalog.release, task)):
            async with self._lock_for(name):
                if await self._is_idle_file_system(name):
                    await _unmount((await self.storage.locate(self._catalog.data(name))).path)
        await self._delete_files()

    def close(self) -> None:
        """Shut down the store's worker thread."""
        self._thread.shutdown(wait=False)

    async def _in_thread[T](self, function: Callable[[], T]) -> T:
        """Run a catalog operation. The directory of all volumes may be on a disk that hangs."""
        directory = self._catalog.directory
        if not self._catalog.is_loaded:  # a thread that hangs would keep the daemon from exiting
            with suppress(FileNotFoundError, NotADirectoryError):
                await self.storage.usage((await self.storage.locate(directory)).mount)
        async with self.storage.watching(directory):
            return await asyncio.get_running_loop().run_in_executor(self._thread, function)

    async def _disk_records(self) -> Records:
        if not self._catalog.is_loaded:
            await self.volumes()
        return self._catalog.disks

    async def _record_disks(self, changes: Mapping[str, DiskRecord]) -> None:
        await self._in_thread(partial(self._catalog.record_disks, changes))

    async def _make_directory(self, data: Path) -> None:
        """Create a volume's directory on a disk of its own, which the catalog does not access."""
        await self.storage.call(data, partial(os.makedirs, data, DIRECTORY_MODE, exist_ok=True))

    async def _is_empty(self, volume: AttachedVolume) -> bool:
        return await self.storage.call(volume.path, is_empty, str(volume.path))

    async def _is_idle_file_system(self, name: str) -> bool:
        """Return whether this store has mounted a volume that no task uses any more.

        The operator may mount a disk at the directory of any other volume, which must stay.
        """
        options = {it.name: it.options for it in await self.volumes()}.get(name, {})
        with suppress(ClusterError):  # a volume with invalid options has never been mounted
            if isinstance(backing(options), FileSystem) and not await self.users(name):
                return await self._is_mount_point(self._catalog.data(name))
        return False

    async def _is_mount_point(self, path: Path) -> bool:
        location = await self.storage.locate(path)
        return location.path == location.mount.point

    async def _change[T](self, function: Callable[[], T]) -> T:
        """Run a catalog operation, and report the volumes that it has created or deleted."""

        def names() -> set[str]:
            return {volume.name for volume in self._catalog.volumes()}

        before, result, after = await self._in_thread(lambda: (names(), function(), names()))
        for name in sorted(before ^ after):
            action = "create" if name in after else "destroy"
            self._events.emit("volume", action, name, {"driver": DRIVER})
        return result

    def _lock_for(self, name: str) -> asyncio.Lock:
        return self._busy.setdefault(name, asyncio.Lock())

    async def _mounted(self, volume: Volume) -> AttachedVolume:
        """Mount a volume's file system if it has one, and return the volume's location."""
        data = self._catalog.data(volume.name)
        source = backing(volume.options)
        if isinstance(source, BoundDirectory):
            if not await self.storage.call(source.path, os.path.isdir, source.path):
                raise FailedPreconditionError(
                    f"failed to mount local volume {volume.name}: {source.path} is not a directory"
                )
            return AttachedVolume(volume.name, Path(source.path), True, source.is_read_only)
        if source is None and not await self.storage.call(data, os.path.isdir, data):
            is_given_up = self._catalog.disks.get(str(data)) == DiskRecord()
            if not is_given_up:
                raise self._catalog.lost_error(volume.name)
            await self._make_directory(data)
        if source is not None and not await self._is_mount_point(data):
            failure = await _mount(source, data)
            message = f"failed to mount local volume {volume.name}: {failure}"
            if any(it in failure.lower() for it in _SERVER_IS_DOWN):
                raise ServerDownError(f"{message} (mount point {data})", str(data))
            self.disks.clear_server_down(str(data))
            if failure:
                raise FailedPreconditionError(message)
        return AttachedVolume(volume.name, data)

    async def _copy(
        self, volume: AttachedVolume, target: str, layers: Sequence[str], scope: str
    ) -> None:
        note = partial(self._catalog.set_being_filled, volume.name)
        await self._in_thread(partial(note, is_being_filled=True))
        command = helper_command("cluster.volumes.copier", scope, target, str(volume.path), *layers)
        async with self.storage.watching(volume.path):
            failure = await run(*command, timeout_s=COPY_TIMEOUT_S, environment={})
        if not failure or await self._is_empty(volume):
            await self._in_thread(partial(note, is_being_filled=False))
        if failure:
            raise FailedPreconditionError(
                f"failed to copy {target} from the image to volume {volume.name}: {failure}"
            )

    async def _delete_files(self) -> None:
        for path in await self._in_thread(self._catalog.transit.deleted):
            with suppress(StorageTimeoutError):
                await self._delete_tree(path)

    async def _delete_tree(self, path: Path) -> None:
        """Delete a removed volume's directory, but not the files of a file system mounted in it."""
        top = f"{(await self.storage.locate(path.parent)).path}/{path.name}"

        def mount_points() -> list[str]:
            return [it.point for it in read_mounts() if is_in(it.point, top)]

        for mount_point in reversed(mount_points()):
            await _unmount(mount_point)
        if not mount_points():  # even to find that a directory is a mount point may hang
            remove = partial(remove_tree, path, ignore_errors=True)
            await self.storage.call(path.parent, remove, timeout_s=None)


async def _unmount(mount_point: str) -> None:
    """Try to detach a file system, without a request to its server."""
    options = ("--lazy", "--no-canonicalize", "--internal-only")
    await run("umount", *options, mount_point, timeout_s=MOUNT_TIMEOUT_S)


async def _mount(system: FileSystem, where: Path) -> str:
    """Mount a volume's file system. Return an error message, or an empty string on success."""
    options: list[str] = []
    for word in system.options.split(","):
        name, _, host = word.partition("=")
        if name == "nofail":  # mount(8) would report success for a missing export
            continue
        # The kernel needs an IP address. Resolving it here avoids the need for a mount helper, as
        # in Docker.
        try:
            options.append(f"addr={await _address(host)}" if name == "addr" else word)
        except OSError as error:
            return f"failed to resolve volume server {host!r}: {error}"
    return await run(
        "mount", "--internal-only", "--types", system.kind, "--options", ",".join(options),
        "--", system.device, str(where), timeout_s=MOUNT_TIMEOUT_S,
    )  # fmt: skip


async def _address(host: str) -> str:
    found = await asyncio.get_running_loop().getaddrinfo(host, None)
    return str(found[0][4][0])


async def run(*arguments: str, timeout_s: float, environment: dict[str, str] | None = None) -> str:
    """Run a command to completion, killing it on timeout or cancellation.

    Args:
        *arguments: The command line.
        timeout_s: Maximum run time.
        environment: Environment variables, or None to inherit the daemon's.

    Returns:
        An empty string on success. Otherwise an error message, normally the first line of stderr.
    """
    process = await asyncio.create_subprocess_exec(
        *arguments, stdin=DEVNULL, stdout=DEVNULL, stderr=PIPE, env=environment
    )
    try:
        async with asyncio.timeout(timeout_s):
            _, stderr = await read_output(process)
    except TimeoutError:
        return f"{arguments[0]} timed out after {timeout_s:g} s"
    finally:
        await kill_and_wait(process)
    if process.returncode == 0:
        return ""
    words = stderr.decode(errors="replace").strip()
    return words.partition("\n")[0] or f"{arguments[0]} failed with exit code {process.returncode}"
