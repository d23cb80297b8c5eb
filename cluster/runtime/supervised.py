"""The production `Runtime`, which runs every container and host task under a shim.

A task's image selects the `TaskDriver` that prepares it. Starting, stopping, adopting and removing
are the same for all tasks. The package `supervision` has the lock that identifies a shim, the
mounts of tasks, and their eviction.

The state of a started task is in its directory and in the kernel, not in this object. A restarted
daemon therefore sees the same state as its predecessor: `adopt` lists the directories, and all
other methods also work on adopted tasks.

A task's directory is named after its ID, has mode 0700, and contains:

    resolv.conf, hosts, hostname   bound into the task's /etc
    output, output.*               the log
    alive                          locked while the shim runs
    exit                           the exit code
    freezer                        the shim's socket for pauses
    durable                        marks a writable layer that must be kept (see `restart`)
    image                          the image of a container (see `container`)

Cgroups are created and removed in threads. The kernel serializes these operations, so under load
they could block the event loop for seconds.

Invariants:
- If a started task is no longer running and has no `exit` file, its shim was killed or the host
  went down.
- Secrets are never written to the directory.
- If the directories have a disk of their own, it is probed before they are changed. The event loop
  and the shared threads thus do not wait for a disk that is already hung.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncGenerator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Protocol

from cluster.aio.monitored_disk import MonitoredDisk
from cluster.aio.storage import StorageGuard
from cluster.formats.images.image import Image
from cluster.linux.atomic_file import sync_directory
from cluster.linux.damage import read_derived
from cluster.linux.file_tree import remove_tree
from cluster.linux.mount_table import mount_of, read_mounts
from cluster.model.container import (
    HOST_IMAGE,
    is_container_image,
    is_engine_socket,
)
from cluster.model.errors import ClusterError
from cluster.model.task import HOST_OUT_OF_MEMORY, OUT_OF_MEMORY
from cluster.model.task_data import TaskData
from cluster.runtime import prepare, restart
from cluster.runtime.base import (
    AwaitsStorageError,
    Exec,
    ExecSpec,
    Exit,
    LogLine,
    RunSpec,
    Streams,
    TaskRuntimeError,
    TaskUsage,
    ignore,
)
from cluster.runtime.capabilities import granted_capabilities, needs_user_namespace
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.console_client import attach
from cluster.runtime.container import ENDED_IMAGE, IMAGE, ContainerDriver, ImageProvider, image_of
from cluster.runtime.host_task import HostTaskDriver
from cluster.runtime.launcher import Launcher, wait_for_exit
from cluster.runtime.logs import read_logs
from cluster.runtime.remount import remount
from cluster.runtime.retirements import Retirements
from cluster.runtime.shim import console
from cluster.runtime.shim import main as shim
from cluster.runtime.shim.config import ShimConfig
from cluster.runtime.shim.layers import is_in_user_namespace
from cluster.runtime.shipped_files import ShippedFiles
from cluster.runtime.start_errors import error_reason
from cluster.runtime.stats import UsageReader, command_pid, processes_of
from cluster.runtime.supervision.apparmor_profile import ProfileLoader
from cluster.runtime.supervision.evictor import Evictor
from cluster.runtime.supervision.mounter import Mounter, raise_if_storage_may_return
from cluster.runtime.supervision.pauser import Pauser
from cluster.runtime.supervision.shim_lock import (
    has_ended,
    kill_lost,
    kill_shim,
    open_shim,
    shim_pid,
    signal_and_wait,
    signal_task,
)
from cluster.volumes.mounts import ImageFiles, TaskMounts

KILL_TIMEOUT_S = 5.0
"""Time that a task's supervisor process (shim) gets to kill the task and exit.

After this time, the daemon kills the supervisor itself.
"""
_THREADS = 2
"""Number of threads for slow kernel operations, such as creating cgroups."""
DISK_POLL_S = 1.0
"""Interval between probes of the disks of a bound replica during its grace period."""
_NO_SIGNAL = 0


class TaskDriver(Protocol):
    """Prepares one kind of task, such as containers, and builds its launch parameters."""

    async def prepare(
        self, run_spec: RunSpec, directory: Path, on_progress: Callable[[str], None]
    ) -> None:
        """Validate a task, and fetch everything that it needs in order to start.

        Args:
            run_spec: The task.
            directory: The task's directory, to which the driver may add files.
            on_progress: Called with human-readable progress messages of the image pull.

        Raises:
            TaskRuntimeError: If the task cannot start as specified.
        """
        ...

    def files(self, run_spec: RunSpec, directory: Path) -> ImageFiles:
        """Return the image layers and `VOLUME` paths used to initialize a task's new volumes."""
        ...

    def shim_config(self, run_spec: RunSpec, directory: Path, sandbox: Path | None) -> ShimConfig:
        """Return the launch parameters of a prepared task, except for its cgroups. May block.

        Args:
            run_spec: The task.
            directory: The task's directory.
            sandbox: Path of its network namespace, or None to use the daemon's.

        Raises:
            TaskRuntimeError: If the task cannot start.
        """
        ...

    def exec_config(self, run_spec: RunSpec, directory: Path, spec: ExecSpec) -> ShimConfig:
        """Return the launch parameters of an exec process, based on the task's OCI settings.

        Args:
            run_spec: The running task.
            directory: The task's directory.
            spec: The command to run.

        Raises:
            TaskRuntimeError: If the command cannot start.
        """
        ...


class SupervisedRuntime:
    """The `Runtime` that runs each task under its own supervisor process, called a shim.

    The state of each task is stored in a subdirectory of the runtime's directory.
    """

    def __init__(
        self,
        directory: Path,
        *,
        images: ImageProvider | None = None,
        mounts: TaskMounts | None = None,
        hidden: Sequence[Path] = (),
        shared: Sequence[Path] = (),
        shared_links: Sequence[tuple[Path, Path]] = (),
        is_host_writable: bool = False,
        cgroups: Cgroups | None = None,
        launcher: Launcher | None = None,
        storage: StorageGuard | None = None,
    ) -> None:
        """Create the runtime, and its directory if that is missing.

        Args:
            directory: State directory for the exclusive use of this runtime. It is hidden from
                tasks.
            images: Source of container images. If None, containers cannot run.
            mounts: Prepares volumes and other mounts. If None, the mounts of tasks are ignored.
            hidden: Other private files and directories of the node, which tasks must not see.
                These paths have no symlinks.
            shared: Host directories that `host` tasks may read, also without symlinks.
            shared_links: Paths with symlinks, each with the shared directory that it leads to.
            is_host_writable: Whether `host` tasks can read and write all host files except
                `hidden`.
            cgroups: Hierarchies for the cgroups of tasks. Detected by default.
            launcher: Starts the shims. By default, a new one is created.
            storage: Accesses the paths that tasks name. By default, a new one is created.
        """
        if not directory.is_symlink():  # its disk may not be mounted
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._directory = directory.resolve()
        self._storage = StorageGuard(directory) if storage is None else storage
        self._shipped = ShippedFiles(self._storage)
        self._kept_files: dict[str, str] = {}
        mount = mount_of(str(self._directory), read_mounts())
        # A link's disk may be mounted later, so its current mount proves nothing.
        may_be_separate = directory.is_symlink() or not self._storage.is_of_data_root(mount)
        self._disk = MonitoredDisk(self._directory, self._storage if may_be_separate else None)
        self._processes = HostTaskDriver(
            self._storage,
            hidden=sorted({str(path) for path in (self._directory, *hidden)}),
            shared=[str(path) for path in shared],
            shared_links=[(str(name), str(path)) for name, path in shared_links],
            is_host_writable=is_host_writable,
        )
        self._containers = ContainerDriver(images, self._storage)
        self._cgroups = Cgroups.detect() if cgroups is None else cgroups
        self._pauser = Pauser(self._cgroups)
        self._launcher = Launcher() if launcher is None else launcher
        self._apparmor = ProfileLoader()
        self._threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="runtime")
        self._usage = UsageReader(self._cgroups, self.pid)
        kill = partial(self.stop, signal="SIGKILL", grace_s=KILL_TIMEOUT_S)
        self._evictor = Evictor(self._directory, self._disk, kill)
        self._mounts = Mounter(mounts, self._disk, self._storage, self._cgroups, self._image_files)
        self._retirements = Retirements(self._forbid_restart)
        self._last_execs: dict[str, tuple[tuple[RunSpec, ExecSpec], ShimConfig]] = {}
        """Each task's last exec request and its launch parameters, which health checks repeat."""

    async def watch_disk(self) -> None:
        """Run `eviction` and the retries of `Retirements`, until canceled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._retirements.retry())
            await self._evictor.run()

    async def evict(self, task_id: str, reason: str) -> None:
        """Kill a task if it is running, and report `reason` as its error."""
        await self._evictor.evict(self._task_directory(task_id), reason)

    async def close(self) -> None:
        """Stop the worker threads and the helper process that forks tasks. Tasks keep running."""
        self._threads.shutdown(wait=False, cancel_futures=True)
        await self._launcher.close()

    async def prepare(self, run_spec: RunSpec, on_progress: Callable[[str], None] = ignore) -> None:
        """Create a task's directory, pull its image and prepare its mounts. See `Runtime.prepare`.

        Raises:
            TaskRuntimeError: If the task cannot start as specified. Nothing is left behind.
        """
        directory = self._task_directory(run_spec.task_id)
        if (directory / shim.ALIVE).exists():
            return
        if restart.is_durable(directory):  # a failure must not delete it
            try:
                await self.reset(run_spec)
            except AwaitsStorageError as error:
                raise TaskRuntimeError(str(error)) from error
            return
        prepare.signal_number(run_spec.stop_signal)
        self._check_device_access(run_spec)
        try:
            await self._mounts.check_disks(run_spec)  # before the pull, which a retry would repeat
            directory.mkdir(mode=0o700, exist_ok=True)
            restart.permit(directory)
            await self._driver_for(run_spec).prepare(run_spec, directory, on_progress)
            await self._mounts.prepare(run_spec, directory)
            if run_spec.is_durable:
                await asyncio.to_thread(restart.mark_durable, directory)
        except (ClusterError, OSError, TaskRuntimeError) as error:
            await self._mounts.release(run_spec.task_id)
            if await self._disk.responds():  # otherwise, `remove` deletes it
                remove_tree(directory, ignore_errors=True)
            if run_spec.bound_targets:
                raise_if_storage_may_return(error)
            if isinstance(error, TaskRuntimeError):
                raise
            if isinstance(error, ClusterError):
                raise TaskRuntimeError(str(error), error_reason(error)) from error
            raise TaskRuntimeError(f"failed to prepare the task: {error}") from error

    async def start(self, run_spec: RunSpec, sandbox: Path | None) -> int:
        """Start a prepared task and return its shim's PID, or 0 if it has already exited.

        Raises:
            TaskRuntimeError: If the task is not prepared or fails to start.
        """
        directory = self._task_directory(run_spec.task_id)
        if not directory.is_dir():
            raise TaskRuntimeError(
                f"task {run_spec.task_id} was not prepared: its state directory is missing on "
                "this node"
            )
        if not (directory / shim.ALIVE).exists():
            await self._mounts.begin(run_spec, directory)
            with self._evictor.launching(run_spec.task_id):
                try:
                    await self._launch(run_spec, directory, sandbox)
                except asyncio.CancelledError:
                    await self._abandon(directory)  # `remove` deletes its cgroups later
                    raise
                except TaskRuntimeError:
                    await self._abandon(directory)
                    await self._remove_cgroups(run_spec.task_id)
                    raise
        return shim_pid(directory)

    def kept_file(self, task_id: str) -> str:
        """Return a shipped file that a task's start has not updated. See `Runtime.kept_file`."""
        return self._kept_files.get(task_id, "")

    async def find_data(self, run_spec: RunSpec) -> TaskData:
        """Return the storage that a task's spec does not name. See `Runtime.find_data`."""
        return await self._mounts.find_data(run_spec, self._task_directory(run_spec.task_id))

    async def keep_data(self, run_spec: RunSpec) -> None:
        """Protect the data that a task's replica has been bound to. See `Runtime.keep_data`."""
        await self._mounts.keep_data(run_spec, self._task_directory(run_spec.task_id))

    async def resume(self, run_spec: RunSpec) -> None:
        """Renew a running task's API socket and its record of the image. See `Runtime.resume`.

        Raises:
            TaskRuntimeError: If the socket or the record cannot be replaced.
        """
        directory = self._task_directory(run_spec.task_id)
        await self._mounts.resume(run_spec, directory)
        if is_container_image(run_spec.image) and self.image(run_spec.task_id) is None:
            try:
                await self._disk.check()
                await self._containers.hold_again(run_spec, directory)
            except OSError as error:
                raise TaskRuntimeError(f"failed to record the task's image: {error}") from error
        targets = [mount.target for mount in run_spec.mounts if is_engine_socket(mount)]
        socket = self._mounts.socket
        if not targets or socket is None:
            return
        shim = self.pid(run_spec.task_id)
        processes = await self._in_thread(partial(processes_of, shim))
        for target in targets if processes else ():
            if failure := await remount(processes[0].pid, socket, target):
                raise TaskRuntimeError(f"failed to remount the API socket at {target}: {failure}")

    def pid(self, task_id: str) -> int:
        """Return the PID of the task's shim, or 0 if the task is not running."""
        return shim_pid(self._task_directory(task_id))

    async def main_pid(self, task_id: str) -> int:
        """Return the PID of the task's command, or 0 if the task is not running."""
        directory = self._task_directory(task_id)
        return await self._in_thread(
            lambda: command_pid(shim_pid(directory), directory / shim.ALIVE)
        )

    async def usage(self, task_ids: Sequence[str]) -> dict[str, TaskUsage]:
        """Return the resource usage of running tasks. See `Runtime.usage`."""
        return await self._usage.read(task_ids) if task_ids else {}

    async def wait(self, task_id: str) -> Exit:
        """Wait for a task to exit, and return its exit status.

        From then on, the task no longer protects its image from removal, unless it is durable.

        Raises:
            TaskRuntimeError: If the task was never started, or its files are gone, which kills it.
        """
        directory = self._task_directory(task_id)
        if not (directory / shim.ALIVE).exists():
            await self._in_thread(partial(kill_lost, [task_id]))  # its directory may be gone
            raise TaskRuntimeError(f"task {task_id} has never been started on this node")
        while (pidfd := open_shim(directory)) is not None:
            await wait_for_exit(pidfd)
        self._mounts.end(task_id)
        if not restart.is_durable(directory):
            with contextlib.suppress(OSError):  # it may be renamed already, or the disk unwritable
                await self._disk.check()
                (directory / IMAGE).rename(directory / ENDED_IMAGE)
        return self._exit(task_id)

    async def stop(
        self,
        task_id: str,
        *,
        signal: str,
        grace_s: float,
        awaits_disks: Callable[[], bool] | None = None,
    ) -> None:
        """Send `signal` to the task `task_id`, and kill it after `grace_s`. See `Runtime.stop`."""
        directory = self._task_directory(task_id)
        image = image_of(directory)
        number = prepare.signal_number(signal or (image.config.stop_signal if image else ""))
        left_s = grace_s
        while True:
            step_s = left_s if awaits_disks is None else min(left_s, DISK_POLL_S)
            if await signal_and_wait(directory, number, step_s):
                return
            number = _NO_SIGNAL
            is_paused = (
                awaits_disks is not None and awaits_disks() and await self._mounts.hangs(task_id)
            )
            if not is_paused:
                left_s -= step_s
            if left_s <= 0:
                break
        if not await signal_and_wait(directory, shim.KILL_ALL, KILL_TIMEOUT_S):
            kill_shim(directory)
            await self.wait(task_id)

    def send_signal(self, task_id: str, signal: str) -> None:
        """Send a signal to a task's shim, which forwards it to the main process."""
        number = prepare.signal_number(signal)
        if (pidfd := open_shim(self._task_directory(task_id))) is not None:
            signal_task(pidfd, number)
            os.close(pidfd)

    def paused(
        self, task_ids: Sequence[str], limit_s: float
    ) -> contextlib.AbstractAsyncContextManager[None]:
        """Freeze tasks during a block. See `Runtime.paused`."""
        return self._pauser.paused([self._task_directory(it) for it in task_ids], limit_s)

    async def execute(self, run_spec: RunSpec, spec: ExecSpec) -> Exec:
        """Start an exec process in a running task.

        Raises:
            TaskRuntimeError: If the task is not running, or the command cannot be started.
        """
        directory = self._task_directory(run_spec.task_id)
        shim = open_shim(directory)
        if shim is None:
            raise TaskRuntimeError(f"container {run_spec.task_id} is not running")
        try:
            request, launch = self._last_execs.get(run_spec.task_id, (None, None))
            if launch is None or request != (run_spec, spec):
                launch = self._driver_for(run_spec).exec_config(run_spec, directory, spec)
                if spec.user:
                    launch.groups += tuple(map(str, prepare.device_groups(run_spec, directory)))
                launch.directory = str(directory)
                launch.cgroups = self._cgroups.members_files(run_spec.task_id)
                launch.has_user_namespace = needs_user_namespace(run_spec.options)
                self._last_execs[run_spec.task_id] = (run_spec, spec), launch
            launch.has_apparmor = await self._apparmor.ensure_for_exec()
            async with self._pauser.entering(run_spec.task_id):
                command = await self._launcher.enter(launch, shim, has_input=spec.has_input)
        except OSError as error:
            raise TaskRuntimeError(f"failed to start the exec process: {error}") from error
        finally:
            os.close(shim)
        command.on_exit = self._usage.exec_io(run_spec.task_id).add
        return command

    async def update_dns(self, run_spec: RunSpec) -> None:
        """See `Runtime.update_dns`."""
        directory = self._task_directory(run_spec.task_id)
        await self._disk.wait()
        await self._in_thread(partial(prepare.update_resolv_conf, directory, run_spec))

    async def announce_client(self, task_id: str) -> None:
        """Declare that a client will attach to a task that has not started yet.

        The task's output is then held back until the client attaches, so that the client misses
        none of it.
        """
        await self._disk.wait()
        (self._task_directory(task_id) / console.AWAITED).touch()

    async def attach(
        self, task_id: str, *, is_watching: bool = True, is_strict: bool = False
    ) -> Streams:
        """Attach to the standard streams of a running task. See `Runtime.attach`.

        Raises:
            TaskRuntimeError: If the task is not running or has no console.
        """
        directory = self._task_directory(task_id)
        if has_ended(directory):
            raise TaskRuntimeError(f"container {task_id} is not running")
        return await attach(directory, is_watching=is_watching, is_strict=is_strict)

    async def reset(self, run_spec: RunSpec) -> None:
        """Prepare an exited task for another `start`. See `Runtime.reset`.

        Raises:
            TaskRuntimeError: If the task is running, was evicted, or had its
                restarts disabled by `retire`. Also if its image or a mount is unavailable.
        """
        task_id, directory = run_spec.task_id, self._task_directory(run_spec.task_id)
        is_retired = task_id in self._retirements or not restart.is_permitted(directory)
        if is_retired or self.pid(task_id) or self._evictor.error(task_id) is not None:
            raise TaskRuntimeError(
                f"task {task_id} cannot be restarted: it is still running, was evicted, "
                "or has restarts disabled"
            )
        self._check_device_access(run_spec)
        try:
            await self._mounts.check_disks(run_spec)
            if is_container_image(run_spec.image):
                await self._containers.hold_again(run_spec, directory)
            await self._remove_cgroups(task_id)
            async with self._evictor.resetting(task_id):
                await asyncio.to_thread(restart.clear, directory, keeps_layer=run_spec.keeps_layer)
            if not is_container_image(run_spec.image):
                await self._processes.prepare(run_spec, directory, ignore)
            await self._mounts.prepare(run_spec, directory)
        except (ClusterError, OSError) as error:
            raise_if_storage_may_return(error)
            raise TaskRuntimeError(
                f"failed to prepare task {task_id} for a restart: {error}", error_reason(error)
            ) from error

    async def retire(self, task_id: str) -> None:
        """Prevent a task from being restarted, until `reopen` is called.

        While the disk fails, the change is kept in memory, and `watch_disk` writes it later.
        """
        await self._retirements.add(task_id)

    async def _forbid_restart(self, task_id: str) -> None:
        await self._disk.check()
        await asyncio.to_thread(restart.forbid, self._task_directory(task_id))

    async def reopen(self, task_id: str) -> None:
        """Permit `reset` again. See `Runtime.reopen`."""
        directory = self._task_directory(task_id)
        try:
            await self._disk.check()
            await self._retirements.discard(task_id)
            await asyncio.to_thread(restart.permit, directory)
            await asyncio.to_thread(sync_directory, directory)
        except OSError as error:
            raise TaskRuntimeError(f"failed to prepare the container's files: {error}") from error
        self._evictor.forget(task_id)

    async def remove(self, task_id: str) -> None:
        """Kill a task, release its volumes, and delete its cgroups and its directory."""
        await self.stop(task_id, signal="SIGKILL", grace_s=KILL_TIMEOUT_S)
        await self._remove_cgroups(task_id)
        await self._mounts.release(task_id)
        await self._disk.wait()
        await asyncio.to_thread(remove_tree, self._task_directory(task_id))
        self._evictor.forget(task_id)
        self._kept_files.pop(task_id, None)

    async def adopt(self) -> Sequence[str]:
        """Return the sorted IDs of all tasks that have a directory, whether running or not."""
        paths = self._directory.iterdir() if self._directory.exists() else ()
        task_ids = sorted(path.name for path in paths if path.is_dir())
        self._pauser.thaw_abandoned(task_ids)
        return task_ids

    def image(self, task_id: str) -> Image | None:
        """Return the image of a running or exited container, or None for other tasks."""
        directory = self._task_directory(task_id)
        return image_of(directory) or image_of(directory, ENDED_IMAGE)

    def logs(
        self,
        task_id: str,
        *,
        follow: bool,
        tail: int | None,
        since_ns: int,
        is_strict: bool = False,
    ) -> AsyncGenerator[list[LogLine]]:
        """Yield the log lines of the task `task_id` in batches, oldest first.

        See `Runtime.logs` for `follow`, `tail`, `since_ns` and `is_strict`.
        """
        directory = self._task_directory(task_id)
        return read_logs(
            directory,
            is_ended=lambda: has_ended(directory),
            follow=follow,
            tail=tail,
            since_ns=since_ns,
            is_strict=is_strict,
        )

    def _task_directory(self, task_id: str) -> Path:
        if not prepare.is_task_id(task_id):
            raise TaskRuntimeError(
                f"invalid task ID {task_id!r}: expected letters, digits, '_', '.' or '-'"
            )
        return self._directory / task_id

    def _check_device_access(self, run_spec: RunSpec) -> None:
        """Reject a task that could create a device node in its /dev and open it."""
        can_create = (
            "CAP_MKNOD" in granted_capabilities(run_spec.options) and not is_in_user_namespace()
        )
        if can_create and self._cgroups.device_parent is None:
            raise TaskRuntimeError(
                "failed to grant CAP_MKNOD: this node cannot create device cgroups; "
                "drop the capability, or make /sys/fs/cgroup writable for the daemon"
            )

    def _driver_for(self, run_spec: RunSpec) -> TaskDriver:
        return self._containers if is_container_image(run_spec.image) else self._processes

    def _image_files(self, run_spec: RunSpec, directory: Path) -> ImageFiles:
        return self._driver_for(run_spec).files(run_spec, directory)

    async def _in_thread[T](self, function: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, function)

    async def _remove_cgroups(self, task_id: str) -> None:
        self._last_execs.pop(task_id, None)  # it lists them
        self._usage.forget(task_id)
        await self._in_thread(partial(self._cgroups.remove, task_id))

    async def _launch(self, run_spec: RunSpec, directory: Path, sandbox: Path | None) -> None:
        make = partial(
            self._cgroups.create,
            run_spec.task_id,
            memory_bytes_max=run_spec.memory_bytes_max,
            nano_cpus_max=run_spec.nano_cpus_max,
            pids_max=run_spec.pids_max,
        )
        try:
            granted = [it.device for it in prepare.load_mounts(directory) if it.device]
            await self._in_thread(partial(make, granted=granted))
            await self._containers.pin_user(run_spec, directory)
            run_spec, kept_file = await self._shipped.copy(run_spec, directory)
            self._kept_files[run_spec.task_id] = kept_file
            describe = partial(self._driver_for(run_spec).shim_config, run_spec, directory, sandbox)
            launch = await self._in_thread(describe)
            launch.cgroups = self._cgroups.members_files(run_spec.task_id)
            launch.has_user_namespace = needs_user_namespace(run_spec.options)
            launch.has_apparmor = await self._apparmor.ensure()
            launch.log_forwarding = prepare.log_forwarding(run_spec)
            launch.is_volatile = not run_spec.is_durable
            if run_spec.image == HOST_IMAGE:
                launch.unresponsive = await self._processes.unresponsive_mounts()
            if run_spec.awaits_client:
                await self.announce_client(run_spec.task_id)
            async with self._mounts.watching_image(directory):
                await self._launcher.launch(launch)
            if (directory / console.AWAITED).exists():
                await self._disk.wait()
                (directory / console.AWAITED).unlink(missing_ok=True)  # not for the next start
        except OSError as error:
            raise TaskRuntimeError(f"failed to start the task: {error}") from error

    def _exit(self, task_id: str) -> Exit:
        if reason := self._evictor.error(task_id):
            return Exit(128 + signal.SIGKILL, reason)
        code = read_derived(self._task_directory(task_id) / shim.EXIT, int)
        if code is None:
            return Exit(128 + signal.SIGKILL, "the task was killed together with its shim")
        if self._cgroups.is_out_of_memory(task_id):
            if self._cgroups.has_reached_memory_limit(task_id):
                return Exit(code, OUT_OF_MEMORY, is_out_of_memory=True)
            return Exit(code, HOST_OUT_OF_MEMORY, is_out_of_memory=True, is_host_shortage=True)
        last_signal = self._task_directory(task_id) / shim.LAST_SIGNAL
        return Exit(code, signal=None if code else read_derived(last_signal, int))

    async def _abandon(self, directory: Path) -> None:
        """Clean up after a failed start, except for the task's cgroups."""
        kill_shim(directory)
        self._mounts.end(directory.name)
        # A daemon that stops must not wait for the disk. The task then counts as killed.
        if await self._disk.responds():
            (directory / shim.ALIVE).unlink(missing_ok=True)
