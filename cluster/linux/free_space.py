"""Keeps images from filling the disk when they are pulled, unpacked or copied into volumes."""

from __future__ import annotations

import errno
import os

SPARE_BYTES_MIN = 256 * 1024 * 1024
SPARE_INODES_MIN = 4096


def check_space(
    path: str | os.PathLike[str], needed_bytes: int = 0, needed_inodes: int = 0
) -> None:
    """Check that writing `needed_bytes` to the file system of `path` leaves a safety margin.

    Raises:
        OSError: ENOSPC if too few bytes or inodes would remain.
    """
    disk = os.statvfs(path)
    if disk.f_bavail * disk.f_frsize < needed_bytes + SPARE_BYTES_MIN:
        raise OSError(errno.ENOSPC, "no space left on device")
    # Btrfs reports no inode counts.
    if disk.f_files and disk.f_favail < needed_inodes + SPARE_INODES_MIN:
        raise OSError(errno.ENOSPC, "no inodes left on device")
