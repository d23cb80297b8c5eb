"""Walks, measures and removes directory trees that an image or a task controls.

`shutil.rmtree` and `os.walk` recurse, are limited by PATH_MAX or by the number of descriptors, and
descend into mounts. Use this module instead. It imports little, because confined helpers use it.

Invariants: a walk handles any depth with a bounded number of descriptors. It never follows a
symbolic link or enters a mount (bind mounts included), even if the tree changes concurrently.
Source: openat2(2); returning through a verified `..` is the technique of fts(3).
"""

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Generator
from typing import NamedTuple

from cluster.linux import syscalls

OPEN_LEVELS_MAX = 32
"""Maximum number of nested directories that a directory walk keeps open at once.

Below this depth, a parent directory is closed, and is reopened through `..` on the way back up.
"""
_BLOCK_BYTES = 512
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY
_CLOSED = -1

type StrPath = str | os.PathLike[str]


class Entry(NamedTuple):
    """A file or directory found by `walk`."""

    parent: int
    """Descriptor of the containing directory, valid until the walk continues."""
    name: str
    status: os.stat_result
    depth: int
    """Nesting level of the entry: 0 for the path where the walk started, 1 for its children."""
    is_leaving: bool = False
    """Whether this is the second visit to a directory, after its contents."""


class TreeUsage(NamedTuple):
    """The size of a tree. A file with several hard links counts once."""

    size_bytes: int
    """Apparent size of everything except directories, as Docker reports it."""
    allocated_bytes: int
    """Disk space in use, as du(1) reports it."""
    inodes: int


class _Level:
    """A directory between the top of the tree and the current position."""

    __slots__ = ("descriptor", "name", "pending", "status")

    def __init__(self, descriptor: int, name: str) -> None:
        self.descriptor = descriptor
        self.name = name
        self.status = os.fstat(descriptor)
        self.pending: list[str] = []

    def close(self) -> None:
        """Release the descriptor, if it is open."""
        if self.descriptor != _CLOSED:
            os.close(self.descriptor)
            self.descriptor = _CLOSED


def walk(path: StrPath, on_error: Callable[[OSError], object]) -> Generator[Entry]:
    """Yield `path` and everything below it, directories both before and after their contents.

    The order depends only on the names.

    Args:
        path: Top of the tree. Its parent directories are trusted. Append `/.` to trust the last
            component too, which may then be a mount point or a link.
        on_error: Called for each entry that cannot be read or entered, with EXDEV for a mount
            point. The walk continues unless it raises. A missing entry is not an error.
    """
    parent, name = os.path.split(path)
    levels: list[_Level] = []
    try:
        with _reporting(on_error):
            levels.append(_Level(os.open(parent or ".", os.O_PATH | os.O_DIRECTORY), parent))
            levels[0].pending.append(name)
        while levels and (levels[-1].pending or len(levels) > 1):
            try:  # `_reporting` would cost as much as the entry's system call
                if levels[-1].pending:
                    yield from _visit_next(levels)
                else:
                    yield _ascend(levels)
            except FileNotFoundError:
                pass
            except OSError as error:
                on_error(error)
    finally:
        for level in levels:
            level.close()


def measure_tree(directory: StrPath) -> TreeUsage:
    """Return the size of a directory, without unreadable entries and the mounts below it."""
    size_bytes = blocks = inodes = 0
    linked: set[tuple[int, int]] = set()
    for entry in walk(f"{os.fspath(directory)}/.", lambda _: None):
        status = entry.status
        if entry.is_leaving or (status.st_dev, status.st_ino) in linked:
            continue
        if not stat.S_ISDIR(status.st_mode):
            size_bytes += status.st_size
            if status.st_nlink > 1:
                linked.add((status.st_dev, status.st_ino))
        blocks += status.st_blocks
        inodes += 1
    return TreeUsage(size_bytes, blocks * _BLOCK_BYTES, inodes)


def remove_tree(path: StrPath, *, ignore_errors: bool = False) -> None:
    """Remove a file or a directory tree, if it exists. Mounts and their contents remain.

    Raises:
        OSError: The first failure, after everything else was removed, unless `ignore_errors`.
    """
    failures: list[OSError] = []

    def keep_first(error: OSError) -> None:
        if not failures:
            failures.append(error)

    for entry in walk(path, keep_first):
        with _reporting(keep_first):
            if entry.is_leaving:
                os.rmdir(entry.name, dir_fd=entry.parent)
            elif not stat.S_ISDIR(entry.status.st_mode):
                os.unlink(entry.name, dir_fd=entry.parent)
            elif not os.access(entry.name, os.R_OK | os.W_OK | os.X_OK, dir_fd=entry.parent):
                _make_accessible(entry)
    if failures and not ignore_errors:
        raise failures[0]


@contextlib.contextmanager
def _reporting(on_error: Callable[[OSError], object]) -> Generator[None]:
    try:
        yield
    except FileNotFoundError:
        pass
    except OSError as error:
        on_error(error)


def _visit_next(levels: list[_Level]) -> Generator[Entry]:
    """Yield the next entry of the current directory, and descend if it is a directory."""
    level = levels[-1]
    name = level.pending.pop()
    status = os.lstat(name, dir_fd=level.descriptor)
    yield Entry(level.descriptor, name, status, len(levels) - 1)
    if stat.S_ISDIR(status.st_mode):
        child = _Level(syscalls.open_in_mount(level.descriptor, name, _DIRECTORY), name)
        if len(levels) > OPEN_LEVELS_MAX:
            level.close()
        levels.append(child)
        child.pending = sorted(os.listdir(child.descriptor))  # noqa: PTH208


def _ascend(levels: list[_Level]) -> Entry:
    """Leave the current directory and return it.

    If it was moved, `..` may be outside the tree. The walk then resumes at an open ancestor.
    """
    with contextlib.closing(levels.pop()) as child:
        parent = levels[-1]
        if parent.descriptor == _CLOSED:
            with contextlib.suppress(OSError):
                parent.descriptor = syscalls.open_in_mount(child.descriptor, "..", _DIRECTORY)
                if not os.path.samestat(os.fstat(parent.descriptor), parent.status):
                    parent.close()
        if parent.descriptor == _CLOSED:
            del levels[OPEN_LEVELS_MAX:]
            raise OSError(
                errno.ESTALE,
                "directory was moved while its contents were being traversed",
                child.name,
            )
        return Entry(parent.descriptor, child.name, child.status, len(levels) - 1, is_leaving=True)


def _make_accessible(entry: Entry) -> None:
    """Let an unprivileged owner empty a directory; overlayfs creates some with mode 0."""
    directory = syscalls.open_in_mount(entry.parent, entry.name, os.O_PATH | os.O_DIRECTORY)
    try:
        with contextlib.suppress(PermissionError):  # an empty one can still be removed
            os.chmod(f"/proc/self/fd/{directory}", stat.S_IRWXU)  # noqa: PTH101
    finally:
        os.close(directory)
