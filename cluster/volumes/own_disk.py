"""Notices when the directory of all volumes has a disk of its own, and when that disk is missing.

Without its disk, the directory looks as if it had no volumes, and tasks would get empty ones.
"""

from pathlib import Path

from cluster.linux.mount_table import declared_mount_points, mount_of, read_mounts
from cluster.model.faults import FaultKind
from cluster.volumes.disk_records import DiskRecord, DiskUnavailableError, missing_mount_point
from cluster.volumes.volume_directories import VolumeDirectories


def find_disk_error(
    view: VolumeDirectories, record: DiskRecord | None, *, have_all_vanished: bool
) -> DiskUnavailableError | None:
    """Return the error if the directory of all volumes is not on the disk that had them.

    Args:
        view: That directory.
        record: Its record, or None if the catalog is new, or was stored without one.
        have_all_vanished: Whether the catalog lists volumes, and none of them is found.
    """
    if record is None:
        expected = declared_mount_points() if have_all_vanished else []
    else:
        expected = [record.mount_point]
    if missing := missing_mount_point(view.path, view.mount_point, expected):
        return DiskUnavailableError(FaultKind.STORAGE_MISSING, missing, view.path)
    if record and record.mount_point and have_all_vanished:
        return DiskUnavailableError(FaultKind.STORAGE_EMPTY, view.mount_point, view.path)
    return None


def new_disk_record(
    view: VolumeDirectories, record: DiskRecord | None, catalog_file: Path
) -> DiskRecord | None:
    """Return the record to store if the directory of all volumes is not on the catalog's disk."""
    is_separate = view.mount_point != mount_of(str(catalog_file), read_mounts()).point
    recorded = (record or DiskRecord()).mount_point
    if is_separate and not missing_mount_point(view.path, view.mount_point, [recorded]):
        return DiskRecord(view.mount_point)
    return None
