"""Checks the file systems of the paths in the daemon's configuration.

Invariant: a disk that is late or hung keeps the daemon from starting only if it holds the data
root. Otherwise it is a fault, and affects only the feature that uses its path.

A disk is late if nothing is mounted at a mount point that /etc/fstab declares, or at which the path
was found before.

Source: `docs/reference/volumes.md`.
"""

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from cluster.aio.storage import Location, StorageGuard, StorageTimeoutError, write_fault
from cluster.linux.atomic_file import write_private
from cluster.linux.damage import DamagedFileError
from cluster.linux.mount_table import declared_mount_points
from cluster.linux.state_version import encode_json, read_json
from cluster.model.errors import InvalidArgumentError
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.node.storage.config import NodeConfig
from cluster.node.storage.directories import VERSION_FILE
from cluster.volumes.disk_records import missing_mount_point

RECORD_FILE = "mount-points.json"
CHECK_INTERVAL_S = 10.0


class NotMountedError(OSError):
    """Nothing is mounted at `mount_point`, which should hold a configured path."""

    def __init__(self, mount_point: str) -> None:
        super().__init__(f"nothing is mounted at {mount_point}")
        self.mount_point = mount_point


class _Place(msgspec.Struct, frozen=True):
    """Where a configured path was last found."""

    resolved: str
    mount_point: str


class _Record(msgspec.Struct):
    places: dict[str, _Place]


class ConfiguredPaths:
    """Finds configured paths without waiting for a file system that hangs."""

    def __init__(self, data_root: Path, storage: StorageGuard) -> None:
        self.storage = storage
        self._record = data_root / RECORD_FILE

    async def locate(self, path: Path) -> Location:
        """Return the location of a path, which need not exist, on the disk where it belongs.

        Raises:
            NotMountedError: If its disk is late.
            StorageTimeoutError: If a file system on the way hangs.
        """
        location = await self.storage.locate(path)
        expected = declared_mount_points()
        if place := self._places().get(str(path)):
            expected.append(place.mount_point)
        if missing := missing_mount_point(location.path, location.mount.point, expected):
            raise NotMountedError(missing)
        return location

    async def resolve(self, path: Path) -> Path:
        """Return a path without symlinks. While its disk is unavailable, the last result counts."""
        with suppress(OSError):
            location = await self.locate(path)
            self._remember(path, location)
            return Path(location.path)
        if place := self._places().get(str(path)):
            return Path(place.resolved)
        with suppress(OSError):
            return Path((await self.storage.locate(path)).path)
        return Path(os.path.normpath(path))  # noqa: ASYNC240  (it does no I/O)

    async def monitor(self, board: FaultBoard, source: str, paths: Mapping[Path, bool]) -> None:
        """Record the mount points of paths, and report their faults, until canceled.

        Args:
            source: The name under which the faults are on the board.
            paths: Whether the daemon writes to each path.
        """
        try:
            while paths:
                faults = [await self._fault(it, is_written=paths[it]) for it in paths]
                board.set(source, filter(None, faults))
                await asyncio.sleep(CHECK_INTERVAL_S)
        finally:
            board.set(source, ())

    async def _fault(self, path: Path, *, is_written: bool) -> Fault | None:
        try:
            location = await self.locate(path)
            self._remember(path, location)
            if self.storage.is_of_data_root(location.mount):
                return None  # it has its own monitors
            usage = await self.storage.usage(location.mount)
        except NotMountedError as error:
            return Fault(FaultKind.PATH_NOT_MOUNTED, error.mount_point)
        except StorageTimeoutError as error:
            return Fault(FaultKind.STORAGE_HUNG, error.mount_point)
        except OSError:
            return None  # the path's user reports this error
        kind = write_fault(location.mount, usage) if is_written else None
        return None if kind is None else Fault(kind, location.mount.point)

    def _places(self) -> dict[str, _Place]:
        """Read the record. It is not cached, because an operator resets it by deleting the file."""
        try:
            return read_json(self._record, _Record).places
        except DamagedFileError:
            return {}

    def _remember(self, path: Path, location: Location) -> None:
        places = self._places()
        place = _Place(location.path, location.mount.point)
        if place == places.get(str(path), _Place(str(path), "/")):
            return
        with suppress(OSError):  # the next check tries again
            write_private(self._record, encode_json(_Record(places | {str(path): place})))


def monitored_paths(config: NodeConfig) -> dict[Path, bool]:
    """Return the configured paths that every node uses, and whether it writes to each."""
    hooks = filter(None, (config.address_hook, config.acme_dns_hook))
    read = dict.fromkeys((*hooks, *config.shared, *config.hidden), False)
    return read if config.shared_images is None else read | {config.shared_images: True}


async def check_paths(config: NodeConfig) -> NodeConfig:
    """Check the paths of a new configuration, and return it with their symlinks resolved.

    Raises:
        InvalidArgumentError: If a path is wrong, although its disk is available.
        NotMountedError: If the disk of the data root is late.
    """
    paths = ConfiguredPaths(config.data_root, StorageGuard(config.data_root))
    if not (config.data_root / VERSION_FILE).exists():  # the node would start as a new one
        await paths.locate(config.data_root)
    await _check_program(paths, "address-hook", config.address_hook)
    await _check_program(paths, "acme-dns-hook", config.acme_dns_hook)
    for directory in config.shared:
        await _check_not_a_file(paths, "share", directory)
    if config.backups is not None:
        await _check_not_a_file(paths, "backup-dir", config.backups.directory)
    shared = {it: await paths.resolve(it) for it in config.shared}
    hidden = [await paths.resolve(it) for it in config.hidden]
    image_fault = await paths.storage.fault(config.image_root, is_written=False)
    return replace(
        config,
        shared=tuple(shared.values()),
        shared_links=tuple((name, path) for name, path in shared.items() if name != path),
        hidden=tuple(hidden),
        resolved_images=await _resolve_images(paths, config),
        is_image_root_hung=image_fault is not None,
    )


async def _resolve_images(paths: ConfiguredPaths, config: NodeConfig) -> Path:
    if config.shared_images is not None:
        return await paths.resolve(config.shared_images)
    default = config.data_root.resolve() / config.image_root.name
    # The status of a mount point comes from its file system, but readlink(2) needs none.
    try:
        target = default.parent / default.readlink()
    except OSError:
        return default
    return await paths.resolve(target)


async def _check_program(paths: ConfiguredPaths, key: str, path: Path | None) -> None:
    if path is None:
        return
    with suppress(NotMountedError, StorageTimeoutError):
        await paths.locate(path)
        is_file = await paths.storage.call(path, os.path.isfile, path)
        if not (is_file and await paths.storage.call(path, os.access, path, os.X_OK)):
            raise InvalidArgumentError(f"invalid {key} {str(path)!r}: expected an executable file")


async def _check_not_a_file(paths: ConfiguredPaths, key: str, path: Path) -> None:
    with suppress(StorageTimeoutError):
        if await paths.storage.call(path, os.path.isfile, path):
            raise InvalidArgumentError(f"invalid {key} {str(path)!r}: expected a directory")
