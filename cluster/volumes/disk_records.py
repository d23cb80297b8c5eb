"""Decides whether a path still leads to the data that a bound replica left there (pure).

A node records the mount point and the identity of each directory in which such a replica starts. A
device number would not do, because it can change at a reboot.

Source: `docs/design/volumes.md`.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from cluster.linux.mount_table import is_in
from cluster.model.errors import FailedPreconditionError
from cluster.model.faults import FaultKind, quoted_path
from cluster.model.problems import KINDS


@dataclass(frozen=True, slots=True)
class DiskRecord:
    """Where a directory's data was last seen. The default record expects nothing."""

    mount_point: str = ""
    identity: str = ""
    """See `directory_calls.Contents`. It is also empty while the directory has no files to lose."""
    has_files: bool = False


class DiskUnavailableError(FailedPreconditionError):
    """A directory's disk is not mounted, or no longer has its data.

    Attributes:
        kind: `STORAGE_MISSING` or `STORAGE_EMPTY`.
        disk: The mount point, or the directory itself if its disk still has other files.
    """

    def __init__(self, kind: FaultKind, disk: str, path: str) -> None:
        is_missing = kind is FaultKind.STORAGE_MISSING
        cause = f"nothing is mounted at {quoted_path(disk)}" if is_missing else "its files are gone"
        remedy = KINDS[kind].remedy.format(node="the task's node", subject=quoted_path(disk))
        super().__init__(f"failed to find the data in {quoted_path(path)}: {cause}. {remedy}")
        self.kind = kind
        self.disk = disk


def missing_mount_point(path: str, mount_point: str, expected: Iterable[str]) -> str | None:
    """Return the outermost of the `expected` mount points that should hold a path, but does not.

    Args:
        path: An absolute path without symlinks.
        mount_point: The mount point that holds it now.
        expected: Any mount points. Empty strings are ignored.
    """
    above = (it for it in expected if is_in(path, it))
    return min((it for it in above if len(it) > len(mount_point)), key=len, default=None)


def has_lost_files(record: DiskRecord, found: DiskRecord) -> bool:
    """Return whether an empty or missing directory has taken the place of the recorded one.

    A directory with files is accepted, because an operator may have copied or restored the data. So
    is the recorded directory itself, whose files the replica may have deleted.
    """
    if found.has_files:
        return False
    if record.identity:
        return found.identity != record.identity
    return record.has_files
