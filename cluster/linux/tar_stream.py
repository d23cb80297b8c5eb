"""Packs and unpacks the tar streams of `cp`, on both of its ends.

`tarfile` reads and writes the format. Its extraction is not used: Debian 12's Python has no
filters, and those of later ones refuse the absolute links that containers are full of.

Invariant: `unpack_untrusted` changes nothing outside its boundary, whatever the stream holds.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import tarfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO

PIECE_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class Destination:
    """Where the entries of a stream go."""

    path: Path
    """What the entry `top` becomes; absolute, and without links above it."""
    top: str
    """All entries are this one or below it; `.`: any."""
    boundary: Path
    """Links are followed as long as they stay in here."""
    owner: Callable[[tarfile.TarInfo], tuple[int, int]] | None = None
    """Gives uid and gid of an entry; None: the caller's, and no set-id bits."""

    def place(self, name: str) -> Path:
        """Return where an entry goes. Raises ValueError: outside."""
        relative = PurePosixPath(name.lstrip("/")).relative_to(self.top)
        path = self.path / relative
        path = Path(os.path.realpath(path.parent), path.name)
        # realpath gives up at a loop of links, and leaves the rest as it is.
        is_resolved = ".." not in relative.parts and not any(map(Path.is_symlink, path.parents))
        if not is_resolved or not path.is_relative_to(self.boundary):
            raise ValueError(f"{name!r} leads out of {self.path}")
        return path


def top_of(path: str) -> str:
    """Return the first entry's name for a path, as Docker has it: `.` for `/a/.`, its content."""
    name = path.rstrip("/").rpartition("/")[2]
    return "." if name in ("", "..") else name


def pack(path: str, top: str, stream: IO[bytes]) -> None:
    """Write a file or a tree under the name `top`. Raises OSError.

    Links stay links. Left out are devices, sockets, files deleted meanwhile, and the content of
    /proc and /sys.
    """
    with tarfile.open(fileobj=stream, mode="w|", bufsize=PIECE_BYTES) as archive:
        pending = _add(archive, path, top)
        while pending:
            with suppress(FileNotFoundError):
                pending += _add(archive, *pending.pop())


def _add(archive: tarfile.TarFile, path: str, name: str) -> list[tuple[str, str]]:
    """Write one entry, and return the paths and names of its children, last first."""
    if stat.S_IFMT(os.lstat(path).st_mode) in (stat.S_IFSOCK, stat.S_IFCHR, stat.S_IFBLK):
        return []
    entry = archive.gettarinfo(path, name)
    if entry.isreg():
        with open(path, "rb", opener=_open_regular) as content:
            archive.addfile(entry, content)
    elif not (entry.ischr() or entry.isblk()):  # it may have been replaced meanwhile
        archive.addfile(entry)
    if not entry.isdir() or os.path.realpath(path) in ("/proc", "/sys"):
        return []
    return [(str(it), f"{name}/{it.name}") for it in sorted(Path(path).iterdir(), reverse=True)]


def _open_regular(path: str, flags: int) -> int:
    """Open a regular file. A task can replace it with a device or a FIFO at any time."""
    descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY, 0o600)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(errno.EINVAL, "not a regular file", path)
    return descriptor


def unpack_untrusted(stream: IO[bytes], destination: Destination) -> None:
    """Unpack files, directories and links; devices and pipes are left out.

    Raises:
        OSError: also for a malformed stream. What came before is there.
    """
    directories: list[tuple[Path, tarfile.TarInfo]] = []
    try:
        with tarfile.open(fileobj=stream, mode="r|*", bufsize=PIECE_BYTES) as archive:
            for entry in archive:
                path = destination.place(entry.name)
                if entry.isdir() and not path.is_dir():
                    path.mkdir(0o700, parents=True)
                    directories.append((path, entry))
                elif entry.isreg() or entry.issym() or entry.islnk():
                    _make(archive, entry, path, destination)
        for path, entry in reversed(directories):  # last: they may be read-only
            _set_attributes(path, entry, destination)
    except (tarfile.TarError, EOFError, ValueError, OverflowError) as error:
        raise OSError(errno.EINVAL, f"invalid tar archive: {error}") from error


def _make(
    archive: tarfile.TarFile, entry: tarfile.TarInfo, path: Path, destination: Destination
) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        if error.errno != errno.EBUSY:  # a mounted file is written in place
            raise
    if entry.islnk():
        os.link(destination.place(entry.linkname), path, follow_symlinks=False)
        return
    if entry.issym():
        path.symlink_to(entry.linkname)
    elif (content := archive.extractfile(entry)) is not None:
        with open(path, "wb", opener=_open_regular) as file:
            shutil.copyfileobj(content, file)
    _set_attributes(path, entry, destination)


def _set_attributes(path: Path, entry: tarfile.TarInfo, destination: Destination) -> None:
    if destination.owner is not None:
        with suppress(OSError):  # a node without root lacks most ids
            os.lchown(path, *destination.owner(entry))
    if not entry.issym():
        path.chmod(entry.mode & (0o777 if destination.owner is None else 0o7777))
    os.utime(path, (entry.mtime, entry.mtime), follow_symlinks=False)
