"""Checks the file systems of a task's mounts before it starts, and monitors them while it runs.

Invariants:
- No task mounts a directory whose recorded disk is missing, or whose recorded files are gone.
- The directories of a bound replica are recorded before its process starts.
- A check that fails changes no record. Only `accept` gives data up.

Source: `docs/design/volumes.md`.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath

from cluster.aio.storage import Location, StorageGuard, StorageTimeoutError, write_fault
from cluster.aio.waiting import wait_for_event
from cluster.linux.mount_table import (
    MountEntry,
    declared_mount_points,
    is_in,
    mount_of,
    read_mounts,
)
from cluster.model.errors import ClusterError
from cluster.model.faults import Fault, FaultBoard, FaultKind, is_name_of, storage_fault
from cluster.model.node import Resource, ResourceSample
from cluster.volumes.directory_calls import read_contents
from cluster.volumes.disk_records import (
    DiskRecord,
    DiskUnavailableError,
    has_lost_files,
    missing_mount_point,
)

logger = logging.getLogger(__name__)

MONITOR_INTERVAL_S = 5.0
INTERVAL_PER_MOUNT_S = 1.0
"""With many file systems, the interval grows, because each probe starts a process."""
LINGER_S = 30.0
"""Time for which the disks of a task stay monitored after it has ended or was refused.

A fault then lasts through the restart delay of the replica that it breaks.
"""
SERVER_DOWN_S = 120.0
"""Time for which a failed mount stays a fault. It spans the next attempt, which takes a minute."""
_BOARD_SOURCE = "disks of tasks"
_VOLUME_MOUNT_POINT = "docker/volumes/*/_data"
"""Where this node and a Docker Engine mount a volume's file system, but only while it is in use."""
_KERNEL_INTERFACES = frozenset({"proc", "sysfs", "devtmpfs", "cgroup", "cgroup2"})
_VOLATILE = _KERNEL_INTERFACES | {"tmpfs", "ramfs"}
"""File system types that are empty after each reboot."""
_WITHOUT_DATA = _VOLATILE | {"autofs", "devpts", "hugetlbfs", "mqueue", "nsfs", "overlay"}
"""File system types that store no files of their own. Their mounts come and go."""

type Records = Mapping[str, DiskRecord]
"""The records of a node, by `Source.path`."""


@dataclass(frozen=True, slots=True)
class Source:
    """A host path that a task mounts."""

    path: str
    """The normalized path as it was declared, which may contain symlinks."""
    is_written: bool = False
    is_bound: bool = False
    """Whether the task is a replica that is bound to the data in this path."""
    is_volume_directory: bool = False
    """Whether the path is a volume's own directory. The catalog protects it in the data root."""
    is_mounted_on_demand: bool = False
    """Whether the node mounts a file system at the path, such as NFS, only while tasks use it."""
    mounted_path: str = ""
    """Where the path led when the task's mounts were prepared, or "" before that."""

    @property
    def used_path(self) -> str:
        """The directory that the task has, which stays the same if a link in `path` changes."""
        return self.mounted_path or self.path


@dataclass(slots=True)
class _User:
    """A task whose disks are monitored."""

    service: str
    sources: Sequence[Source]
    expires_at: float
    """End of the monitoring on the loop's clock. It is infinite while the task runs."""
    locations: dict[str, Location] = field(default_factory=dict)
    """Where each source was when it was last checked, by its path."""
    hung_at: dict[str, str] = field(default_factory=dict)
    """The mount point at which the last check of a source has timed out, by its path."""
    has_just_ended: bool = False
    """Whether the files that the task has left behind are not recorded yet."""


class TaskDisks:
    """The disks that the tasks of one node use."""

    def __init__(
        self,
        storage: StorageGuard,
        load: Callable[[], Awaitable[Records]],
        save: Callable[[Mapping[str, DiskRecord]], Awaitable[None]],
    ) -> None:
        """Use records that `load` returns. `save` adds or replaces some, and syncs them to disk."""
        self._storage = storage
        self._load = load
        self._save = save
        self._users: dict[str, _User] = {}
        self._refusals: dict[str, tuple[FaultKind, str]] = {}
        """The kind and the disk of the error of each path whose last check has failed."""
        self._down_until: dict[tuple[str, str], float] = {}
        """When the fault of each failed mount expires, by mount point and service."""
        self._changed = asyncio.Event()
        self.usage: dict[str, ResourceSample] = {}
        """The bytes in use on each monitored disk besides that of the data root, by mount point."""

    async def check(self, task: str, service: str, sources: Sequence[Source]) -> None:
        """Check that a task would find its data, and report a failure as a fault of its service.

        Raises:
            DiskUnavailableError: If a disk is missing, or has lost its files.
            StorageTimeoutError: If a file system hangs.
        """
        await self._check_all(task, service, sources)

    async def begin(self, task: str, service: str, sources: Sequence[Source]) -> None:
        """Like `check`, for a task that starts now. Record its disks, and monitor it until `end`.

        Raises:
            OSError: Also if the records cannot be written.
        """
        if found := await self._check_all(task, service, sources):
            await self._save(found)
        if user := self._users.get(task):
            user.expires_at = math.inf

    def resume(self, task: str, service: str, sources: Sequence[Source]) -> None:
        """Monitor a task that a previous daemon has started, and record its disks if necessary."""
        self._users[task] = _User(service, sources, math.inf)
        self._changed.set()

    def end(self, task: str) -> None:
        """Note that a task is not running."""
        user = self._users.get(task)
        if user is not None and user.expires_at == math.inf:
            user.expires_at = _now() + LINGER_S
            user.has_just_ended = any(it.is_bound for it in user.sources)
            if user.has_just_ended:
                self._changed.set()

    def mounted(self, path: str) -> dict[str, Source]:
        """Return the mount of a `Source.path` in each running task that has one, by task ID.

        Of a task's several mounts of that path, it is a writable one.
        """
        return {
            task: source
            for task, user in self._users.items()
            if user.expires_at == math.inf
            for source in sorted(user.sources, key=lambda each: each.is_written)
            if source.path == path
        }

    def report_server_down(self, mount_point: str, service: str) -> None:
        """Report that a volume of a service was not mounted, because its server is down."""
        self._down_until[mount_point, service] = _now() + SERVER_DOWN_S
        self._changed.set()

    def clear_server_down(self, mount_point: str) -> None:
        """End the faults of `report_server_down` for a mount point."""
        self._down_until = {it: at for it, at in self._down_until.items() if it[0] != mount_point}

    async def has_hung_data(self, task: str) -> bool:
        """Probe the disks with a task's bound data, and return whether one does not respond."""
        user = self._users.get(task)
        if user is None or not any(it.is_bound for it in user.sources):
            return False
        used = _mounts_of(user, read_mounts())
        kinds = await self._probe({mount for source, mount in used.items() if source.is_bound})
        return FaultKind.STORAGE_HUNG in kinds.values()

    async def disks_below(self, source: Source) -> list[Source]:
        """Return the disks inside a directory with bound data, which hold a part of that data.

        A disk counts if it is mounted now, or was when a bound replica last started.
        """
        if not (source.is_bound and source.is_written) or source.path == "/":
            return []
        path = source.used_path
        with suppress(OSError):  # the check of the directory itself reports it
            path = (await self._storage.locate(path)).path
        disks = {it.point for it in read_mounts() if _may_hold_data(it)}
        disks |= {it.mount_point for it in (await self._load()).values()}
        below = (it for it in disks if it != path and is_in(it, path))
        lasting = (it for it in below if not PurePosixPath(it).match(_VOLUME_MOUNT_POINT))
        return [Source(it, is_bound=True) for it in sorted(lasting)]

    async def check_path(self, path: str) -> None:
        """Like `check`, for a directory that the daemon itself is about to read."""
        location = await self._storage.locate(path)
        await self._verify(Source(path), location, await self._load())

    async def accept(self, disk: str) -> bool:
        """Let the tasks that were refused because of `disk` start with whatever is there now.

        Args:
            disk: A `DiskUnavailableError.disk`, or the form in which a remedy shows it.

        Returns:
            Whether any task was refused because of it, or would be.
        """
        records = await self._load()
        refusals = await self._recorded_refusals(disk, records) | self._refusals
        changes: dict[str, DiskRecord] = {}
        for path, (kind, refused) in refusals.items():
            if not is_name_of(disk, refused):
                continue
            self._refusals.pop(path, None)
            if kind is FaultKind.STORAGE_MISSING:
                changes = _without_mount_point(records, refused) | changes
            changes[path] = DiskRecord()
        if changes:
            await self._save(changes)
            logger.info("disk accepted without its data: disk=%s", disk)
            self._changed.set()
        return bool(changes)

    async def monitor(self, board: FaultBoard) -> None:
        """Report the faults of the tasks' disks, and keep their records current, until canceled."""
        while True:
            self._changed.clear()
            self._forget_expired()
            if not self._users and not self._down_until:
                board.set(_BOARD_SOURCE, [])
                self.usage = {}
                await self._changed.wait()
                continue
            interval_s = MONITOR_INTERVAL_S
            try:
                mount_count = await self._report(board)
                interval_s = max(interval_s, mount_count * INTERVAL_PER_MOUNT_S)
            except OSError as error:
                logger.warning("failed to check the disks of tasks, retrying: error=%s", error)
            await wait_for_event(self._changed, interval_s)

    async def _recorded_refusals(
        self, disk: str, records: Records
    ) -> dict[str, tuple[FaultKind, str]]:
        """Check the recorded paths of a disk, because a refused task may be long gone."""
        refusals: dict[str, tuple[FaultKind, str]] = {}
        for path, record in records.items():
            if is_name_of(disk, path) or is_name_of(disk, record.mount_point):
                try:
                    await self.check_path(path)
                except DiskUnavailableError as error:
                    refusals[path] = (error.kind, error.disk)
        return refusals

    async def _report(self, board: FaultBoard) -> int:
        """Check all monitored disks once, and return the number of their mounts."""
        users = tuple(self._users.values())
        for user in users:
            await self._refresh(user)
        mounts = read_mounts()
        used = [(user, _mounts_of(user, mounts)) for user in users]
        distinct = {mount for _, of_user in used for mount in of_user.values()}
        kinds = await self._probe(distinct)
        responding = {it.point for it, kind in kinds.items() if kind is not FaultKind.STORAGE_HUNG}
        self.usage = {point: it for point, it in self.usage.items() if point in responding}
        faults = [it for user, of_user in used for it in self._faults(user, of_user, kinds)]
        for mount_point, service in self._down_until:
            faults += [
                storage_fault(FaultKind.STORAGE_HUNG, mount_point, subject)
                for subject in ("", service)
            ]
        board.set(_BOARD_SOURCE, faults)
        return len(distinct)

    async def _check_all(
        self, task: str, service: str, sources: Sequence[Source]
    ) -> dict[str, DiskRecord]:
        """Check a task's sources, and return the records that have changed."""
        if not sources:
            return {}
        if not self._users:
            self._changed.set()
        user = self._users.setdefault(task, _User(service, sources, 0.0))
        user.sources = sources
        user.expires_at = _now() + LINGER_S
        records = await self._load()
        changes: dict[str, DiskRecord] = {}
        refusal: DiskUnavailableError | None = None
        for source in sources:
            try:
                changes |= await self._check(user, source, records)
            except DiskUnavailableError as error:
                refusal = refusal or error  # go on, so that one `accept` covers all sources
        if refusal is not None:
            raise refusal
        return changes

    async def _check(self, user: _User, source: Source, records: Records) -> dict[str, DiskRecord]:
        try:
            location = user.locations[source.path] = await self._storage.locate(source.used_path)
            found = await self._verify(source, location, records)
        except DiskUnavailableError as error:
            self._refusals[source.path] = (error.kind, error.disk)
            raise
        except StorageTimeoutError as error:
            self._refusals.pop(source.path, None)
            user.hung_at[source.path] = error.mount_point
            raise
        self._refusals.pop(source.path, None)
        user.hung_at.pop(source.path, None)
        if found is None or found == records.get(source.path):
            return {}
        return {source.path: found}

    async def _verify(
        self, source: Source, location: Location, records: Records
    ) -> DiskRecord | None:
        """Raise an error unless a source has its data. Return its new record, if it needs one."""
        path, mount = location
        if source.is_mounted_on_demand and mount.point != path:
            return None  # `begin` checks it again, once the node has mounted it
        record = records.get(source.path)
        expected = [it.mount_point for it in records.values()]
        if source.is_bound and record is None:  # no start has recorded its disk
            expected += [it for it in declared_mount_points() if it not in records]
        if missing := missing_mount_point(path, mount.point, expected):
            raise DiskUnavailableError(FaultKind.STORAGE_MISSING, missing, source.path)
        await self._storage.usage(mount)  # also finds a disk that hangs only for writes
        is_in_catalog = source.is_volume_directory and self._storage.is_of_data_root(mount)
        is_recorded = source.is_bound and not is_in_catalog
        if record is None and not is_recorded:
            return None
        contents = await self._storage.call(path, read_contents, path)
        found = DiskRecord(mount.point, contents.identity, contents.has_files)
        if record is not None and has_lost_files(record, found):
            of_disk = await self._storage.call(mount.point, read_contents, mount.point)
            disk = source.path if of_disk.has_files else mount.point
            raise DiskUnavailableError(FaultKind.STORAGE_EMPTY, disk, source.path)
        if not source.is_bound or not contents.exists:
            return None
        if is_in_catalog:
            return DiskRecord()
        return DiskRecord(mount.point) if mount.kind in _VOLATILE else found

    async def _refresh(self, user: _User) -> None:
        """Locate the sources of a running task, and update the records that can be outdated."""
        if user.expires_at < math.inf and not user.has_just_ended:
            return
        user.has_just_ended = False
        for source in user.sources:
            with suppress(OSError, ClusterError):  # `_faults` reports the cause
                if changes := await self._new_records(user, source, await self._load()):
                    await self._save(changes)

    async def _new_records(self, user: _User, source: Source, records: Records) -> Records:
        location = user.locations.get(source.path)
        record = records.get(source.path)
        has_failed = source.path in self._refusals or source.path in user.hung_at
        if location is None or has_failed or (source.is_bound and record is None):
            return await self._check(user, source, records)
        if not source.is_bound or record is None or not record.mount_point:
            return {}
        # The task holds its mount, so no other mount can have taken that ID.
        is_same_mount = mount_of(location.path, read_mounts()).id == location.mount.id
        is_settled = bool(record.identity) and record.has_files
        if is_settled or not is_same_mount or location.mount.kind in _VOLATILE:
            return {}
        contents = await self._storage.call(location.path, read_contents, location.path)
        if not contents.exists or record.identity not in ("", contents.identity):
            return {}  # the task's directory is gone, and may have had files
        has_ended = user.expires_at < math.inf
        if has_ended and not record.identity and not contents.has_files:
            return {}  # the mount is no longer held, so this may be another disk
        # Any directory can take the place of one that is known to have no files.
        identity = contents.identity if contents.has_files else ""
        found = DiskRecord(location.mount.point, identity, contents.has_files)
        return {} if found == record else {source.path: found}

    async def _probe(self, mounts: set[MountEntry]) -> dict[MountEntry, FaultKind | None]:
        """Return the fault of each mount. The data root has its own monitors."""
        kinds: dict[MountEntry, FaultKind | None] = {}

        async def probe(mount: MountEntry) -> None:
            try:
                disk = await self._storage.usage(mount)
            except StorageTimeoutError:
                kinds[mount] = FaultKind.STORAGE_HUNG
            except OSError as error:
                logger.debug("failed to probe file system: path=%s error=%s", mount.point, error)
            else:
                kinds[mount] = write_fault(mount, disk)
                if mount.kind not in _WITHOUT_DATA:
                    size_bytes = disk.f_blocks * disk.f_frsize
                    used_bytes = size_bytes - disk.f_bavail * disk.f_frsize
                    sample = ResourceSample(Resource.DISK_BYTES, used_bytes, size_bytes)
                    self.usage[mount.point] = sample

        storage = (it for it in mounts if it.kind not in _KERNEL_INTERFACES)
        probed = [it for it in storage if not self._storage.is_of_data_root(it)]
        async with asyncio.TaskGroup() as group:
            for mount in probed:
                group.create_task(probe(mount))
        return kinds

    def _faults(
        self,
        user: _User,
        mounts: Mapping[Source, MountEntry],
        kinds: Mapping[MountEntry, FaultKind | None],
    ) -> list[Fault]:
        found = [self._refusals[it.path] for it in user.sources if it.path in self._refusals]
        for source, mount in mounts.items():
            kind = kinds.get(mount)
            if kind is FaultKind.STORAGE_HUNG or (kind and source.is_written):
                found.append((kind, mount.point))
        # The subject without a service sorts first, so the limit on faults hides no disk.
        return [storage_fault(*it, service) for it in found for service in ("", user.service)]

    def _forget_expired(self) -> None:
        self._users = {task: it for task, it in self._users.items() if it.expires_at > _now()}
        self._down_until = {it: at for it, at in self._down_until.items() if at > _now()}
        paths = {source.path for user in self._users.values() for source in user.sources}
        self._refusals = {path: it for path, it in self._refusals.items() if path in paths}


def _may_hold_data(mount: MountEntry) -> bool:
    """Return whether a replica could write to a mount, unlike to a snapshot or a user's sshfs."""
    return not (mount.kind in _WITHOUT_DATA or mount.is_read_only or mount.is_of_other_user)


def _without_mount_point(records: Records, mount_point: str) -> dict[str, DiskRecord]:
    """Return the changes after which neither a record nor /etc/fstab demands a mount point."""
    changed = {
        path: replace(record, mount_point="")
        for path, record in records.items()
        if record.mount_point == mount_point
    }
    return {mount_point: DiskRecord()} | changed


def _mounts_of(user: _User, mounts: Sequence[MountEntry]) -> dict[Source, MountEntry]:
    paths = {path: it.path for path, it in user.locations.items()} | user.hung_at
    return {it: mount_of(paths[it.path], mounts) for it in user.sources if it.path in paths}


def _now() -> float:
    return asyncio.get_running_loop().time()
