"""Mounts files and directories in a task's root, and makes what they are mounted on if it lacks it.

Used by `mounts`, in the task's own mount namespace. Lean: see `config`; hence os.path and not
pathlib.

Invariants: the machine's file system gets none, nor does an image but where the kernel refuses a
layer; what the node hides stays hidden. A resolved path is used only through descriptors: another
task can replace a directory of a shared volume with a symlink at any time (CVE-2021-30465).
"""
# ruff: noqa: PTH102, PTH103, PTH119, PTH112, PTH110, PTH120

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator

from cluster.linux import syscalls
from cluster.linux.syscalls import MS_BIND, MS_REC
from cluster.runtime.shim.config import HOST_ROOT, ShimConfig
from cluster.runtime.shim.host_rootfs import hide
from cluster.runtime.shim.layers import RESTRICTED_FLAGS, mount_layered
from cluster.runtime.shim.rootfs import StartError, resolve_mount_target


@contextlib.contextmanager
def pinned(path: str) -> Generator[str]:
    """Yield an alias of `path` that cannot be redirected. A symlink in `path` raises OSError."""
    descriptor = syscalls.open_without_links(path)
    try:
        yield f"/proc/self/fd/{descriptor}"
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from error
    finally:
        os.close(descriptor)


def create_directories(path: str) -> None:
    """Create a directory and its missing parents without following symlinks."""
    if not os.path.isdir(path):
        create_directories(os.path.dirname(path))
        with pinned(os.path.dirname(path)) as parent, contextlib.suppress(FileExistsError):
            os.mkdir(f"{parent}/{os.path.basename(path)}")


def create_file(path: str) -> None:
    """Create an empty file, unless `path` exists, without following symlinks."""
    with pinned(os.path.dirname(path)) as parent, contextlib.suppress(FileExistsError):
        os.close(os.open(f"{parent}/{os.path.basename(path)}", os.O_CREAT | os.O_EXCL, 0o644))


class MountPoints:
    """The mount points in one task's root."""

    def __init__(self, config: ShimConfig, root: str) -> None:
        """root: where the root is put together."""
        self._launch = config
        self._root = root
        self._own: list[str] = []
        """Directories of the task's own, whatever else the root is."""
        self._bound: list[str] = []

    def bind(self, source: str, path: str) -> None:
        """Show `source`, a directory or a file, and what is mounted below it, at `path`.

        Raises:
            Unrunnable: there is something of the other kind, or nothing can be made there.
        """
        is_directory = os.path.isdir(source)
        found = self.directory(path) if is_directory else self.file(path)
        with pinned(found) as target:
            syscalls.mount(source, target, "", MS_BIND | MS_REC)
        self._bound.append(found)
        if is_directory:
            self.add_own(found)

    def directory(self, path: str) -> str:
        """Return the machine's path of directory `path` of the root, made if it was missing.

        Raises:
            Unrunnable: it is a file, or nothing can be made there.
        """
        found = resolve_mount_target(self._root, path)
        if not os.path.isdir(found):
            self._make_directory(found, path)
        return found

    def file(self, path: str) -> str:
        """Return the machine's path of file `path` of the root, made if it was missing.

        Raises:
            Unrunnable: it is a directory, or nothing can be made there.
        """
        found = resolve_mount_target(self._root, path)
        if os.path.isdir(found):
            raise StartError(f"{path} is a directory, so no file can be mounted there")
        if not os.path.exists(found):
            self._make_directory(os.path.dirname(found), path)
            create_file(found)
        return found

    def add_own(self, directory: str) -> None:
        """Take note that everything below a directory of the machine is the task's own."""
        self._own.append(f"{directory}/")

    def make_writable(self, directory: str) -> None:
        """Let this task write in a directory of the machine without changing it."""
        is_own = f"{directory}/".startswith(tuple(self._own))
        if is_own or (self._launch.layer and os.access(directory, os.W_OK)):
            return
        cover = f"{self._launch.directory}/cover"
        if not os.path.ismount(cover):
            os.makedirs(cover, exist_ok=True)
            syscalls.mount("tmpfs", cover, "tmpfs", RESTRICTED_FLAGS, "mode=0755,size=4m")
        below = [path for path in self._bound if path.startswith(f"{directory}/")]
        opened = [syscalls.open_without_links(path) for path in below]
        if not mount_layered(directory, directory, f"{cover}/{len(self._own)}"):
            text = "lacks a file that the task needs, and no layer fits on it"
            raise StartError(f"{directory.removeprefix(self._root) or '/'} {text}")
        self.add_own(directory)
        if self._launch.root == HOST_ROOT:
            hide(self._launch, self._root)  # a layer shows what is below other mounts
        for path, descriptor in zip(below, opened, strict=True):
            syscalls.mount_copy(descriptor, path, is_recursive=True)
            os.close(descriptor)

    def _make_directory(self, found: str, path: str) -> None:
        above = found
        while not os.path.exists(above):
            above = os.path.dirname(above)
        if not os.path.isdir(above):
            text = f"{above.removeprefix(self._root)} is no directory"
            raise StartError(f"{path} cannot be mounted: {text}")
        self.make_writable(above)
        create_directories(found)
