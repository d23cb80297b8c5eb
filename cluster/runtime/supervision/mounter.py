"""Gives a task its mounts, from its preparation to its removal.

`cluster.volumes.mounts` provides the volumes and host paths. This module adds the files in /etc and
the devices, checks the disks before each step, and turns failures into the runtime's errors.

Invariant: a standby gets its volumes only when it starts.
"""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from cluster.aio.monitored_disk import MonitoredDisk
from cluster.aio.storage import StorageGuard, StorageTimeoutError
from cluster.model.container import (
    Mount,
    MountKind,
)
from cluster.model.errors import ClusterError
from cluster.model.task_data import NO_DATA, TaskData
from cluster.runtime import prepare
from cluster.runtime.base import (
    AwaitsStorageError,
    RunSpec,
    TaskRuntimeError,
)
from cluster.runtime.capabilities import needs_user_namespace
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.container import image_of
from cluster.runtime.device_mounts import with_devices
from cluster.runtime.shim.binds import TUN
from cluster.runtime.start_errors import error_reason
from cluster.runtime.supervision.shim_lock import (
    shim_pid,
)
from cluster.volumes.disk_records import DiskUnavailableError
from cluster.volumes.mounts import ImageFiles, MountRequest, TaskMounts
from cluster.volumes.plan import MountPoint
from cluster.volumes.store import ServerDownError


class Mounter:
    """Prepares and releases the mounts of one runtime's tasks. `directory` is always the task's."""

    def __init__(
        self,
        mounts: TaskMounts | None,
        disk: MonitoredDisk,
        storage: StorageGuard,
        cgroups: Cgroups,
        image_files: Callable[[RunSpec, Path], ImageFiles],
    ) -> None:
        """Create the mounter.

        Args:
            mounts: Provides the mounts that tasks name. If None, those are ignored.
            disk: The disk of the tasks' directories.
            storage: Accesses the paths that tasks name.
            cgroups: The hierarchies that limit access to devices.
            image_files: See `TaskDriver.files`.
        """
        self._mounts = mounts
        self._disk = disk
        self._storage = storage
        self._cgroups = cgroups
        self._image_files = image_files
        self._standbys: set[str] = set()
        """Prepared tasks whose volumes are not attached yet.

        A restarted daemon prepares them again.
        """

    @property
    def socket(self) -> Path | None:
        """The API socket that tasks may mount, or None if their mounts are ignored."""
        return None if self._mounts is None else self._mounts.socket

    async def check_disks(self, run_spec: RunSpec) -> None:
        """Raise an error if the disk of a task's directory or of its mounts is unavailable."""
        await self._disk.check()
        if self._mounts is not None:
            await self._mounts.check(_mount_request(run_spec))

    async def prepare(self, run_spec: RunSpec, directory: Path) -> None:
        """Write a task's files in /etc, attach its volumes, and save the list of its mounts."""
        await self.check_disks(run_spec)  # the pull may have taken long
        for name, text in prepare.etc_files(run_spec).items():
            path = directory / name
            path.write_text(text)
            # readable by all users of the task; the directory's mode keeps it private on the host
            path.chmod(0o644)
        if self._mounts is None:
            return
        task_id = run_spec.task_id
        files = self._image_files(run_spec, directory)
        if run_spec.is_standby:  # a missing bind source or device should still reject it
            others = [it for it in run_spec.mounts if it.kind is not MountKind.VOLUME]
            await self._with_devices(
                run_spec, await self._mounts.prepare(task_id, others, ImageFiles())
            )
            self._standbys.add(task_id)
            return
        async with self.watching_image(directory):  # its files are copied into empty volumes
            mounts = await self._mounts.prepare(
                task_id, _with_tun(run_spec), files, run_spec.slot, run_spec.stack
            )
        complete = await self._with_devices(run_spec, mounts)
        await self._disk.check()
        # They are saved even if there are none, so that a missing file is a loss.
        prepare.save_mounts(directory, complete)
        self._standbys.discard(task_id)

    async def begin(self, run_spec: RunSpec, directory: Path) -> None:
        """Attach a standby's volumes, and check the disks again: `prepare` may be long ago."""
        try:
            await self._disk.check()
            if (image := image_of(directory)) and image.layers:
                await self._storage.check(image.layers[0])
            if run_spec.task_id in self._standbys:
                await self.prepare(replace(run_spec, is_standby=False), directory)
            if self._mounts is not None:
                await self._mounts.begin(_prepared_request(run_spec, directory))
        except (ClusterError, OSError) as error:
            if run_spec.bound_targets:
                raise_if_storage_may_return(error)
            raise TaskRuntimeError(
                f"failed to prepare the mounts of task {run_spec.task_id}: {error}",
                error_reason(error),
            ) from error

    def watching_image(self, directory: Path) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context that raises `StorageTimeoutError` if a container's layers hang."""
        image = image_of(directory)
        if image is None or not image.layers:
            return contextlib.nullcontext()
        return self._storage.watching(image.layers[0])

    async def _with_devices(
        self, run_spec: RunSpec, mounts: Sequence[MountPoint]
    ) -> Sequence[MountPoint]:
        if not (devices := run_spec.options.devices):
            return mounts
        has_cgroup = self._cgroups.device_parent is not None
        paths = [it.source for it in devices] + [it.source for it in mounts if it.source]
        add = partial(with_devices, has_cgroup=has_cgroup)
        return await self._storage.call_for(paths, add, mounts, devices)

    async def find_data(self, run_spec: RunSpec, directory: Path) -> TaskData:
        """See `Runtime.find_data`."""
        if self._mounts is None:
            return NO_DATA
        declared: tuple[str, ...] = ()
        try:
            if run_spec.task_id in self._standbys:  # any other task already has its volumes
                declared = self._image_files(run_spec, directory).volumes
            return await self._mounts.find_data(_mount_request(run_spec), declared)
        except (ClusterError, OSError) as error:
            raise TaskRuntimeError(f"failed to inspect the task's mounts: {error}") from error

    async def keep_data(self, run_spec: RunSpec, directory: Path) -> None:
        """See `Runtime.keep_data`."""
        if self._mounts is None:
            return
        try:
            await self._mounts.keep(_mount_request(run_spec))
            if shim_pid(directory):
                await self._mounts.resume(_prepared_request(run_spec, directory))
        except (ClusterError, OSError) as error:
            raise TaskRuntimeError(f"failed to keep the task's volumes: {error}") from error
        finally:
            if not shim_pid(directory):
                self._mounts.end(run_spec.task_id)

    async def resume(self, run_spec: RunSpec, directory: Path) -> None:
        """Watch the disks of a task that an earlier daemon has started."""
        if self._mounts is not None:
            with contextlib.suppress(ClusterError, OSError):  # the volumes report their own fault
                await self._mounts.resume(_prepared_request(run_spec, directory))
            if not shim_pid(directory):  # it has exited meanwhile
                self._mounts.end(run_spec.task_id)

    async def hangs(self, task_id: str) -> bool:
        """Return whether a disk with a bound replica's data does not respond."""
        return self._mounts is not None and await self._mounts.has_hung_data(task_id)

    def end(self, task_id: str) -> None:
        """Note that a task's process is gone. Its volumes stay reserved."""
        if self._mounts is not None:
            self._mounts.end(task_id)

    async def release(self, task_id: str) -> None:
        """Release a task's volumes."""
        if self._mounts is not None:
            await self._mounts.release(task_id)
        self._standbys.discard(task_id)


def raise_if_storage_may_return(error: Exception) -> None:
    """Raise `AwaitsStorageError` if the cause of a failure is a disk that is missing or hung."""
    if isinstance(error, DiskUnavailableError | ServerDownError | StorageTimeoutError):
        raise AwaitsStorageError(str(error)) from error


def _mount_request(run_spec: RunSpec) -> MountRequest:
    return MountRequest(
        run_spec.task_id,
        run_spec.mounts,
        run_spec.slot,
        run_spec.bound_targets,
        run_spec.stack,
        run_spec.kept_volumes,
    )


def _prepared_request(run_spec: RunSpec, directory: Path) -> MountRequest:
    return replace(_mount_request(run_spec), prepared=prepare.intact_mounts(directory))


def _with_tun(run_spec: RunSpec) -> Sequence[Mount]:
    """Return a task's mounts, with the TUN device if a user namespace keeps it from making one."""
    is_replaced = any(Path(TUN).is_relative_to(mount.target) for mount in run_spec.mounts)
    if is_replaced or not needs_user_namespace(run_spec.options) or not Path(TUN).exists():
        return run_spec.mounts
    return (*run_spec.mounts, Mount(kind=MountKind.BIND, source=TUN, target=TUN))
