"""The directories in which a node keeps the copies of a `stack restore` until it installs them.

Unlike the staging area of a move, they outlive the request and the daemon. Each is on the file
system of its destination: among the volumes, or in the nearest existing parent of a host path.

    .restore-ID-N/partial/copy     being unpacked
    .restore-ID-N/verified/copy    complete and synced
    .restore-ID-N/verified         installed, because `copy` has been renamed to its destination

Invariant: each step is one rename(2), so the layout alone shows what is left to do after a crash.
The functions block, and raise OSError.
"""

import errno
import os
from pathlib import Path

from cluster.linux.atomic_file import sync_directory
from cluster.linux.file_tree import remove_tree
from cluster.linux.free_space import check_space
from cluster.linux.mount_table import is_in, read_mounts

_PARTIAL, _VERIFIED, _COPY = "partial", "verified", "copy"


def resolve_host_path(path: str, size_bytes: int) -> str:
    """Return a host path without symbolic links, after checking that it can be replaced."""
    resolved = os.path.realpath(path)
    for mount in read_mounts():
        if is_in(mount.point, resolved):
            raise OSError(f"{path} cannot be replaced, because {mount.point} is a mount point")
    check_space(_nearest_parent(Path(resolved)), size_bytes)
    return resolved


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


def delete(destination: Path, name: str) -> None:
    """Delete a staging directory, if it exists."""
    for parent in destination.parents:
        if os.path.lexists(parent / name):
            remove_tree(parent / name)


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
