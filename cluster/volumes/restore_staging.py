"""The directories in which a node keeps the copies of a `stack restore` until it installs them.

Unlike the staging area of a move, they outlive the request and the daemon. Each is on the file
system of its destination: among the volumes, or in the nearest existing parent of a host path.

    .restore-ID-N/partial/copy     being unpacked
    .restore-ID-N/verified/copy    complete and synced
    .restore-ID-N/verified         installed, because `copy` has been renamed to its destination

A mount point cannot be renamed. Its staging directory is inside it, and its entries are renamed:

    .restore-ID-N/verified/copy        the old entries move to the directory that keeps them
    .restore-ID-N/verified/entries     the new entries move into the mount point

Invariant: each step is one rename(2), so the layout alone shows what is left to do after a crash.
The functions block, and raise OSError.
"""

import errno
import os
import shutil
from pathlib import Path

from cluster.linux.atomic_file import sync_directory
from cluster.linux.file_tree import remove_tree
from cluster.linux.free_space import check_space
from cluster.linux.mount_table import is_in, read_mounts

PREFIX = ".restore-"
"""The start of the name of each staging directory."""
_PARTIAL, _VERIFIED, _COPY, _ENTRIES = "partial", "verified", "copy", "entries"
_LOST_AND_FOUND = "lost+found"


def check_host_path(path: Path, size_bytes: int, *, is_mount_point: bool) -> bool:
    """Check that a path without symbolic links can be replaced, and return whether it has data."""
    for point in (it.point for it in read_mounts() if is_in(it.point, str(path))):
        if point != str(path) or not path.is_dir():
            raise OSError(f"{point} is a mount point, which would be renamed. Unmount it first")
    check_space(path if is_mount_point else _nearest_parent(path), size_bytes)
    return bool(_data_entries(path)) if is_mount_point else os.path.lexists(path)


def create(destination: Path, name: str, subdirectory: str) -> Path:
    """Create the staging directory `name`, and return the empty directory to unpack into."""
    _check_unlinked(destination.parent)
    staging = _nearest_parent(destination) / name
    staging.mkdir(mode=0o700)  # the files may include setuid programs
    directory = staging / _PARTIAL / _COPY / subdirectory
    directory.mkdir(parents=True)
    return directory


def seal(destination: Path, name: str, only_file: str) -> None:
    """Mark the unpacked and synced files as complete. `only_file` selects one of them, if set."""
    staging = _find(destination, name)
    partial = staging / _PARTIAL
    if only_file:
        file = (partial / _COPY).rename(partial / "unpacked") / only_file
        if file.is_symlink() or not file.is_file():
            raise OSError("invalid volume archive: expected a regular file")
        file.rename(partial / _COPY)
        sync_directory(partial)
    partial.rename(staging / _VERIFIED)
    sync_directory(staging)
    sync_directory(staging.parent)


def uninstalled_copy(destination: Path, name: str) -> Path | None:
    """Return the verified copy, or None if it has been installed."""
    verified = _find(destination, name) / _VERIFIED
    return next((it for it in verified.iterdir() if it.name == _COPY), None)


def install_host_path(destination: Path, name: str, kept: Path) -> None:
    """Put the verified copy in the place of a host path, whose files are renamed to `kept`."""
    _check_unlinked(destination.parent)
    if copy := uninstalled_copy(destination, name):
        destination.parent.mkdir(parents=True, exist_ok=True)
        if os.path.lexists(destination):
            if os.path.lexists(kept):
                raise FileExistsError(errno.EEXIST, "it was created again", str(destination))
            destination.rename(kept)
        copy.rename(destination)
    staging = _find(destination, name)
    created = (it for it in destination.parents if it.is_relative_to(staging.parent))
    for directory in (*created, staging / _VERIFIED):
        sync_directory(directory)


def install_in_mount_point(kept: Path, name: str) -> None:
    """Move the entries of a mount point to its subdirectory `kept`, and the copy's in their place.

    No task may use the mount point until this has returned. It is the `destination.parent` of the
    other functions.
    """
    disk, verified = kept.parent, _find(kept, name) / _VERIFIED
    _check_unlinked(verified / _COPY)
    if copy := uninstalled_copy(kept, name):
        if old := [it for it in _data_entries(disk) if it != kept]:
            kept.mkdir(mode=0o700, exist_ok=True)
            for entry in old:
                entry.rename(kept / entry.name)
            sync_directory(kept)
        os.chown(disk, copy.stat().st_uid, copy.stat().st_gid)
        shutil.copystat(copy, disk)
        sync_directory(disk)
        copy.rename(verified / _ENTRIES)
        sync_directory(verified)
    for entry in list((verified / _ENTRIES).iterdir()):
        entry.rename(disk / entry.name)
    sync_directory(verified / _ENTRIES)
    sync_directory(disk)


def _data_entries(disk: Path) -> list[Path]:
    """Return a mount point's entries, without staging directories and an empty `lost+found`."""
    entries = (it for it in disk.iterdir() if not it.name.startswith(PREFIX))
    return [it for it in entries if it.name != _LOST_AND_FOUND or any(it.glob("*"))]


def delete(destination: Path, name: str) -> None:
    """Delete a staging directory durably, if it exists. Nothing looks for it afterward."""
    for parent in destination.parents:
        if os.path.lexists(parent / name):
            remove_tree(parent / name)
            sync_directory(parent)


def _nearest_parent(path: Path) -> Path:
    return next(filter(Path.exists, path.parents))


def _find(destination: Path, name: str) -> Path:
    for parent in destination.parents:
        if (parent / name).is_dir():
            return parent / name
    raise FileNotFoundError("the unpacked files are gone: run the restore again")


def _check_unlinked(directory: Path) -> None:
    """Refuse a symbolic link that has appeared since the user has seen the plan."""
    if os.path.realpath(directory) != str(directory):
        raise OSError(f"{directory} now leads to {os.path.realpath(directory)}")
