"""Accesses the paths that an operator supplies, whose file systems may stop responding.

A call to such a file system can block forever, and often no signal interrupts it. In a thread, it
would use up a shared pool. It would also keep a stopped daemon's ports and locks from its
successor. These calls therefore run in helper processes, which the daemon can abandon.

Invariants:
- The daemon itself accesses only the root file system, that of its data root, and those in memory.
- A file system that hangs delays only the calls that need it, and each error names its mount point.
- Each mount has at most `HELPERS_MAX` helpers and one probe, including those that cannot be killed.

Source: `docs/design/volumes.md`.
"""

import asyncio
import errno
import os
import pickle  # noqa: TID251  (only between a daemon and its child: no wire, no disk)
import signal
import sys
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple, cast
from weakref import WeakValueDictionary

from cluster.aio.waiting import wait_for_event
from cluster.linux import storage_helper, syscalls
from cluster.linux.confinement import helper_command
from cluster.linux.mount_table import MountEntry, mount_of, read_mounts
from cluster.model.faults import Fault, FaultKind
from dataplane.memfd import memfd_create

CALL_TIMEOUT_S = 30.0
"""Default timeout of a call while its file system still answers probes."""
PROBE_TIMEOUT_S = 10.0
"""Time after which a file system counts as hung. A disk in standby spins up sooner."""
PROBE_INTERVAL_S = 1.0
"""Interval between the probes of a file system while a call waits for it."""
HELPERS_MAX = 8
LINKS_MAX = 40
"""Maximum number of symlinks in a path, as in Linux."""
FULL_BYTES = 32 << 20
FULL_RATIO = 0.1
"""A file system is full if it has less free space than both this share and `FULL_BYTES`.

A program that gets ENOSPC usually deletes its partial file, so some space remains.
"""
_IN_MEMORY = frozenset({"tmpfs", "ramfs", "devtmpfs", "proc", "sysfs", "cgroup", "cgroup2"})
_DISCONNECTED = frozenset({errno.EIO, errno.ENOTCONN, errno.ESTALE, errno.EHOSTDOWN})
"""The errors of a file system that has lost its disk or its server, and does not wait for it."""


class StorageTimeoutError(OSError):
    """The file system at `mount_point` does not respond."""

    def __init__(self, mount_point: str) -> None:
        super().__init__(f"the file system at {mount_point} does not respond")
        self.mount_point = mount_point


class Location(NamedTuple):
    """An absolute path without symlinks, which need not exist, and the mount that holds it."""

    path: str
    mount: MountEntry


class StorageGuard:
    """Makes a daemon's calls to file systems that may hang."""

    def __init__(self, data_root: Path, probe_timeout_s: float = PROBE_TIMEOUT_S) -> None:
        """Trust the file system of `data_root`, without which the daemon cannot work anyway."""
        self._data_root = str(data_root.resolve())
        self._probe_timeout_s = probe_timeout_s
        self._probes: WeakValueDictionary[str, _Helper[os.statvfs_result]] = WeakValueDictionary()
        """The latest probe by mount ID. The event loop refers to each one until it exits."""
        self._slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def call[*Arguments, T](
        self,
        path: str | Path,
        function: Callable[[*Arguments], T],
        *arguments: *Arguments,
        timeout_s: float | None = CALL_TIMEOUT_S,
    ) -> T:
        """Return `function(*arguments)`, which may access the file system that holds `path`.

        The function may run in another process. It, its arguments, its result and its exceptions
        must be picklable, and its module should be quick to import.

        Raises:
            StorageTimeoutError: If the file system hangs, or the call exceeds `timeout_s`. A system
                call that has begun may still take effect later.
        """
        mount = (await self.locate(path)).mount
        return await self._call(mount, function, arguments, timeout_s)

    async def call_for[*Arguments, T](
        self, paths: Iterable[str], function: Callable[[*Arguments], T], *arguments: *Arguments
    ) -> T:
        """Like `call`, for a function that may access several paths. Symlink loops are ignored."""
        mounts: list[MountEntry] = []
        for path in paths:
            try:
                mounts.append((await self.locate(path)).mount)
            except StorageTimeoutError:
                raise
            except OSError:
                continue  # the function reports it in its own words
        foreign = [it for it in dict.fromkeys(mounts) if not self._is_trusted(it)]
        if not foreign:
            return await asyncio.to_thread(function, *arguments)
        async with AsyncExitStack() as stack:
            for mount in foreign[1:]:
                await stack.enter_async_context(self._watching(mount, None))
            return await self._call(foreign[0], function, arguments, CALL_TIMEOUT_S)

    async def locate(self, path: str | Path) -> Location:
        """Resolve the symlinks in a path, one file system at a time.

        Raises:
            StorageTimeoutError: If a file system on the way hangs.
            OSError: If the symlinks form a loop.
        """
        current = str(Path(path).absolute())  # noqa: ASYNC240  (no I/O)
        for _ in range(LINKS_MAX):
            location, names = split_at_mount(current, read_mounts())
            if not names:
                return location
            arguments = (location.mount.point, names)
            if self._is_trusted(location.mount):
                followed = storage_helper.follow_first_link(*arguments)
            else:
                followed = await self._call(
                    location.mount, storage_helper.follow_first_link, arguments, CALL_TIMEOUT_S
                )
            if followed is not None:
                current = followed
            elif mount_of(location.path, read_mounts()) == location.mount:  # else, an automount
                return location
        raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))

    @asynccontextmanager
    async def watching(self, path: str | Path) -> AsyncGenerator[None]:
        """Cancel the block if the file system that holds `path` hangs.

        This is for a block that waits for a process of its own, which it must kill when canceled.

        Raises:
            StorageTimeoutError: If the file system hangs.
        """
        mount = (await self.locate(path)).mount
        if self._is_trusted(mount):
            yield
            return
        async with self._watching(mount, None):
            yield

    async def check(self, path: str | Path) -> bool:
        """Probe the file system that holds `path` if it may hang, and return whether it may.

        Raises:
            StorageTimeoutError: If it hangs.
        """
        try:
            mount = (await self.locate(path)).mount
            if self._is_trusted(mount):
                return False
            await self.usage(mount)
        except StorageTimeoutError:
            raise
        except OSError:
            pass  # the caller's own access reports this error
        return True

    async def fault(self, path: str | Path, *, is_written: bool) -> Fault | None:
        """Return the fault of the file system that holds `path`, with its mount point as subject.

        Args:
            path: Any path.
            is_written: Whether a full or read-only file system is a fault too.
        """
        try:
            mount = (await self.locate(path)).mount
            usage = await self.usage(mount)
        except StorageTimeoutError as error:
            return Fault(FaultKind.STORAGE_HUNG, error.mount_point)
        except OSError:
            return None  # the caller's own access reports this error
        kind = write_fault(mount, usage) if is_written else None
        return None if kind is None else Fault(kind, mount.point)

    async def usage(self, mount: MountEntry) -> os.statvfs_result:
        """Probe a file system, and return its usage.

        Raises:
            StorageTimeoutError: If it hangs, or has lost its disk or its server.
        """
        if self._is_trusted(mount):
            return os.statvfs(mount.point)
        probe = self._probe(mount)
        if not await wait_for_event(probe.exited, self._probe_timeout_s - probe.age_s):
            raise StorageTimeoutError(mount.point)
        return probe.result()

    def is_of_data_root(self, mount: MountEntry) -> bool:
        """Return whether a mount belongs to the file system that holds the data root."""
        return mount.device == mount_of(self._data_root, read_mounts()).device

    def _is_trusted(self, mount: MountEntry) -> bool:
        return mount.point == "/" or mount.kind in _IN_MEMORY or self.is_of_data_root(mount)

    async def _call[T](
        self,
        mount: MountEntry,
        function: Callable[..., T],
        arguments: tuple[object, ...],
        timeout_s: float | None,
    ) -> T:
        if self._is_trusted(mount):
            return await asyncio.to_thread(function, *arguments)
        slots = self._slots.setdefault(mount.id, asyncio.Semaphore(HELPERS_MAX))
        async with self._watching(mount, timeout_s):
            await slots.acquire()
            try:
                helper = _Helper(mount, function, arguments, slots.release)
            except BaseException:
                slots.release()
                raise
            try:
                await helper.exited.wait()
            finally:
                helper.kill()
        return helper.result()

    @asynccontextmanager
    async def _watching(self, mount: MountEntry, timeout_s: float | None) -> AsyncGenerator[None]:
        if self._is_hung(mount):
            raise StorageTimeoutError(mount.point)
        loop = asyncio.get_running_loop()
        deadline = asyncio.timeout(timeout_s)
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            if not self._is_hung(mount):
                timer = loop.call_later(PROBE_INTERVAL_S, check)
                with suppress(OSError):  # the next check tries again
                    self._probe(mount)
            elif not deadline.expired():
                deadline.reschedule(loop.time())

        timer = loop.call_later(PROBE_INTERVAL_S, check)
        try:
            async with deadline:
                yield
        except TimeoutError:
            if deadline.expired():
                raise StorageTimeoutError(mount.point) from None
            raise
        finally:
            timer.cancel()

    def _probe(self, mount: MountEntry) -> _Helper[os.statvfs_result]:
        """Return a running probe. None is ever killed, because its exit shows the recovery."""
        probe = self._probes.get(mount.id)
        if probe is None or probe.exited.is_set():
            probe = _Helper(mount, storage_helper.probe, (mount.point,))
            self._probes[mount.id] = probe
        return probe

    def _is_hung(self, mount: MountEntry) -> bool:
        probe = self._probes.get(mount.id)
        if probe is None or probe.exited.is_set():
            return False
        return probe.age_s >= self._probe_timeout_s


def write_fault(mount: MountEntry, usage: os.statvfs_result) -> FaultKind | None:
    """Return why a file system rejects writes, if it does."""
    if mount.is_read_only or usage.f_flag & os.ST_RDONLY:
        return FaultKind.STORAGE_READ_ONLY
    reserve_bytes = min(FULL_BYTES, FULL_RATIO * usage.f_blocks * usage.f_frsize)
    lacks_space = usage.f_bavail * usage.f_frsize < reserve_bytes
    lacks_inodes = usage.f_files > 0 and usage.f_favail == 0  # some have no fixed number
    return FaultKind.STORAGE_FULL if lacks_space or lacks_inodes else None


def split_at_mount(path: str, mounts: Sequence[MountEntry]) -> tuple[Location, tuple[str, ...]]:
    """Return where an absolute path is if it has no symlinks, and its names below that mount."""
    absolute = PurePosixPath("/", path.lstrip("/"))
    mount = mount_of(str(absolute), mounts)
    return Location(str(absolute), mount), absolute.relative_to(mount.point).parts


class _Helper[T]:
    """One call in a process of its own, which is reaped whenever it exits.

    Attributes:
        exited: Set once `result` is available.
    """

    def __init__(
        self,
        mount: MountEntry,
        function: Callable[..., T],
        arguments: tuple[object, ...],
        on_exit: Callable[[], None] = lambda: None,
    ) -> None:
        self.exited = asyncio.Event()
        self._mount_point = mount.point
        self._on_exit = on_exit
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._outcome = b""
        self._output = memfd_create("outcome")
        try:
            self._pid = _spawn(pickle.dumps((function, arguments)), self._output)
            self._pidfd = syscalls.pidfd_open(self._pid)
        except BaseException:
            os.close(self._output)
            raise
        self._loop.add_reader(self._pidfd, self._reap)

    @property
    def age_s(self) -> float:
        """Time since the call began."""
        return self._loop.time() - self._started_at

    def kill(self) -> None:
        """Kill the process if it still runs. It may not exit until its file system responds."""
        if not self.exited.is_set():
            syscalls.pidfd_send_signal(self._pidfd, signal.SIGKILL)

    def result(self) -> T:
        """Return the result of the call, or raise its exception."""
        try:
            result, error = pickle.loads(self._outcome)  # noqa: S301  (from our own code)
        except EOFError, pickle.UnpicklingError:
            raise OSError(f"failed to access {self._mount_point}: the helper has died") from None
        if isinstance(error, OSError) and error.errno in _DISCONNECTED:
            raise StorageTimeoutError(self._mount_point) from error
        if error is not None:
            raise error
        return cast("T", result)

    def _reap(self) -> None:
        self._loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
        with suppress(ChildProcessError):
            os.waitpid(self._pid, 0)
        with os.fdopen(self._output, "rb") as output:
            output.seek(0)
            self._outcome = output.read()
        self.exited.set()
        self._on_exit()


def _spawn(request: bytes, output: int) -> int:
    """Start a helper that shares no descriptor with the daemon except `output`. Return its PID."""
    command = helper_command(storage_helper.__name__, *filter(None, sys.path))
    with os.fdopen(memfd_create("request"), "w+b") as file:
        file.write(request)
        file.seek(0)
        actions = [
            (os.POSIX_SPAWN_DUP2, file.fileno(), 0),
            (os.POSIX_SPAWN_DUP2, output, 1),
            (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0),
        ]
        return os.posix_spawn(command[0], command, {}, file_actions=actions)
