"""Directories that a task sees and cannot change: behind a layer of its own, or read-only.

Used by `mounts`, `machine` and `bundle`, in the task's own mount namespace. Lean: see `config`.
"""
# ruff: noqa: PTH101, PTH103, PTH110, PTH112

from __future__ import annotations

import contextlib
import os

from cluster.linux import syscalls
from cluster.linux.syscalls import MS_BIND, MS_NODEV, MS_NOEXEC, MS_NOSUID, MS_REC

RESTRICTED_FLAGS = MS_NOSUID | MS_NODEV | MS_NOEXEC
"""For what holds neither programs nor devices."""
_USER_NAMESPACE = "/proc/self/ns/user"
_FIRST_USER_NAMESPACE = 0xEFFFFFFD
"""Inode of the machine's own (PROC_USER_INIT_INO in the kernel's proc_ns.h)."""
_OPTION_CHARACTERS = ",:\\"
"""They separate an overlay's options, and older kernels let nobody escape them."""


def is_in_user_namespace() -> bool:
    """Return whether this process is outside of the initial user namespace."""
    return os.stat(_USER_NAMESPACE).st_ino != _FIRST_USER_NAMESPACE  # noqa: PTH116


def try_mount(source: str, target: str, kind: str, flags: int, data: str = "") -> bool:
    """Mount `source` on `target`; False: the kernel refused."""
    try:
        syscalls.mount(source, target, kind, flags, data)
    except OSError:
        return False
    return True


def mount_layered(lower: str, target: str, layer: str) -> bool:
    """Show directory `lower` on `target`; changes go to directory `layer`. False: refused.

    Mounts below `lower` are not shown. In a user namespace the kernel refuses a `lower` that has
    mounts of the machine below it, and everywhere a file system that cannot hold a layer.
    """
    if any(character in lower + layer for character in _OPTION_CHARACTERS):
        return False
    upper, work = f"{layer}/upper", f"{layer}/work"
    os.makedirs(upper, exist_ok=True)
    os.makedirs(work, exist_ok=True)
    # The mounted root has the owner and mode of `upper`.
    like = os.stat(lower)  # noqa: PTH116
    os.chmod(upper, like.st_mode & 0o7777)
    with contextlib.suppress(OSError):  # owners that a user namespace does not know
        os.chown(upper, like.st_uid, like.st_gid)
    return _mount_overlay(target, f"lowerdir={lower},upperdir={upper},workdir={work}")


def mount_image(layers: tuple[str, ...], target: str, layer: str) -> bool:
    """Show the layers of an image, topmost first, as one on `target`; changes go to `layer`.

    False: the kernel refuses, as everywhere for a file system that cannot hold a layer.
    """
    upper, work = f"{layer}/upper", f"{layer}/work"
    os.makedirs(upper, exist_ok=True)
    os.makedirs(work, exist_ok=True)
    os.chmod(upper, 0o755)  # noqa: S103  (the root directory's, whatever the umask)
    # A mount's options end at 4096 bytes and an image may have 127 layers: short, relative names.
    base = os.path.commonpath([os.path.dirname(path) for path in layers])  # noqa: PTH120
    os.chdir(base)
    lower = ":".join(os.path.relpath(path, base) for path in layers)
    try:
        return _mount_overlay(target, f"lowerdir={lower},upperdir={upper},workdir={work}")
    finally:
        os.chdir("/")


def _mount_overlay(target: str, options: str) -> bool:
    # volatile: the layer ends with its task, so nothing need wait until it is on the disk.
    options += ",volatile"
    if is_in_user_namespace():
        # Else the mount succeeds, but directories of `lower` can be neither renamed nor removed.
        # The machine's root does without: before Linux 6.6, a tmpfs has no such attributes.
        options += ",userxattr"
    return try_mount("overlay", target, "overlay", MS_NODEV, options)


def mount_read_only(source: str, target: str) -> None:
    """Show `source`, a directory or a file, and all that is mounted below it, read-only."""
    syscalls.mount(source, target, "", MS_BIND | MS_REC)
    syscalls.make_read_only(target)


def bind_device(device: str, target: str) -> None:
    """Bind a device of the host. Read-only protects its owner and mode; I/O still works."""
    mount_read_only(device, target)


def cover(directory: str, mount_points: tuple[str, ...] = ()) -> None:
    """Replace `directory` with a read-only one that contains only the given mount points.

    Args:
        directory: Absolute path.
        mount_points: Absolute paths of directories. Those outside of `directory` are ignored.
    """
    syscalls.mount("tmpfs", directory, "tmpfs", RESTRICTED_FLAGS, "size=4k,mode=0555")
    for path in mount_points:
        if path.startswith(f"{directory}/"):
            os.makedirs(path, exist_ok=True)
    syscalls.make_read_only(directory)


def hide(path: str) -> None:
    """Show nothing in place of a directory or file, if it is there."""
    if os.path.isdir(path):
        cover(path)
    elif os.path.exists(path):
        bind_device("/dev/null", path)
