"""Adds a mount point to a bind-mounted host directory without creating a file on the host.

A task that mounts both /run and the Docker socket needs a file at /run/docker.sock, where the host
has either nothing or a symlink. An overlay is unsuitable, because sockets and submounts in its
lower layer do not work.

Used by `binds`, in the task's mount namespace.

Invariant: symlinks are never followed, so the task sees nothing outside of the directory.
"""
# ruff: noqa: PTH102, PTH114, PTH120, PTH208, PTH211

from __future__ import annotations

import contextlib
import os
import stat

from cluster.linux import syscalls
from cluster.runtime.shim.layers import RESTRICTED_FLAGS


def add_placeholder(path: str, spare: str) -> None:
    """Make `path` a file on which another file can be mounted, unless it already is one.

    Args:
        path: The mount point, inside a staged bind mount.
        spare: An unused path in the staging directory.
    """
    if os.path.islink(path):
        _create_file(spare)
        syscalls.attach_mount(syscalls.copy_mount(spare), path)  # covers the link itself
    elif not os.path.lexists(path):
        _mirror(os.path.dirname(path))
        _create_file(path)


def _mirror(directory: str) -> None:
    """Cover a directory with a tmpfs in which each of its current entries is bind-mounted."""
    original = syscalls.open_without_links(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        options = f"mode={stat.S_IMODE(os.fstat(original).st_mode):o},size=4m"
        syscalls.mount("tmpfs", directory, "tmpfs", RESTRICTED_FLAGS, options)
        for name in os.listdir(original):
            with contextlib.suppress(FileNotFoundError):  # it was deleted in the meantime
                _mirror_entry(original, name, f"{directory}/{name}")
    finally:
        os.close(original)


def _mirror_entry(directory: int, name: str, target: str) -> None:
    entry = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
    try:
        mode = os.fstat(entry).st_mode
        if stat.S_ISLNK(mode):
            os.symlink(os.readlink("", dir_fd=entry), target)
            return
        if stat.S_ISDIR(mode):
            os.mkdir(target)
        else:
            _create_file(target)
        syscalls.mount_copy(entry, target, is_recursive=True)  # with the masks of private files
    finally:
        os.close(entry)


def _create_file(path: str) -> None:
    os.close(os.open(path, os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600))
