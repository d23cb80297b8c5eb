"""Packs and unpacks the tar streams of `docker cp`, in both the client and the daemon.

`tarfile` reads and writes the format, but its extraction is not used. Its extraction filters
reject the absolute symlinks that are common in containers.

Invariant: `unpack_untrusted` changes nothing outside its boundary, whatever the stream contains.
"""
# ruff: noqa: PTH101, PTH112, PTH115, PTH208 - a `Path` costs as much as a small file's system calls

import errno
import os
import stat
import tarfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO, cast

from cluster.linux.atomic_file import open_regular, replacing, temporary_sibling
from cluster.linux.tar_header import StrictHeader, encode_header

PIECE_BYTES = 256 * 1024
_READ_AHEAD_BYTES = 32 * 1024
"""`tarfile` copies the rest of its buffer for each header, so a large one slows small files."""
_TYPES = {
    stat.S_IFREG: tarfile.REGTYPE,
    stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE,
    stat.S_IFIFO: tarfile.FIFOTYPE,
}


@dataclass(frozen=True, slots=True)
class Destination:
    """The location, boundary and ownership rules for unpacking a tar stream."""

    path: Path
    """Path at which the archive's top-level file or directory is created.

    It must be absolute, and none of its parent directories may be a symlink.
    """
    top: str
    """Expected name of the archive's top-level file or directory.

    Entries outside of it are rejected. The value `.` accepts entries with any name.
    """
    boundary: Path
    """Directory that unpacking must not leave. Symlinks are followed only within it."""
    owner: Callable[[tarfile.TarInfo], tuple[int, int]] | None = None
    """Function that returns the UID and GID to give to an unpacked tar entry.

    If None, all files belong to the current user, and their setuid and setgid bits are cleared.
    """

    def place(self, name: str) -> Path:
        """Return the path at which to create the entry `name`.

        Raises:
            ValueError: If the entry is outside of `top`, or resolves outside of `boundary`.
        """
        relative = PurePosixPath(name.lstrip("/")).relative_to(self.top)
        path = self.path / relative
        path = Path(os.path.realpath(path.parent), path.name)
        # At a symlink loop, realpath stops and leaves the remaining components unresolved.
        is_resolved = ".." not in relative.parts and not any(map(Path.is_symlink, path.parents))
        if not is_resolved or not path.is_relative_to(self.boundary):
            raise ValueError(f"entry {name!r} resolves to a path outside of {self.path}")
        return path


class _Placer:
    """Places the entries of one stream, and resolves a directory once for a run of files in it.

    Invariant: the remembered path consists of real directories within the boundary. Unpacking never
    removes or replaces a directory, so it stays there.
    """

    def __init__(self, destination: Destination) -> None:
        self._destination = destination
        self._parents: dict[str, str] = {}
        """The resolved parent of the previous entry, by its name, if that was a regular file."""

    def place(self, entry: tarfile.TarInfo) -> str:
        """Return the path of an entry, and create the missing parents of a file or link."""
        directory, _, name = entry.name.rpartition("/")
        is_file = entry.isreg() and name not in ("", ".", "..")
        if is_file and directory in self._parents:
            return f"{self._parents[directory]}/{name}"
        self._parents.clear()
        path = self._destination.place(entry.name)
        if entry.isreg() or entry.issym() or entry.islnk():
            path.parent.mkdir(parents=True, exist_ok=True)
        is_below_top = PurePosixPath(directory.lstrip("/")).is_relative_to(self._destination.top)
        if is_file and is_below_top and path.parent.is_relative_to(self._destination.boundary):
            self._parents[directory] = str(path.parent).rstrip("/")
        return str(path)


def top_of(path: str) -> str:
    """Return the name of the top-level tar entry for `path`, following `docker cp`.

    This is the last path component. For `/a/.`, which copies a directory's contents, it is `.`.
    """
    name = path.rstrip("/").rpartition("/")[2]
    return "." if name in ("", "..") else name


def pack(path: str, top: str, stream: IO[bytes]) -> None:
    """Write a file or a directory tree as a tar stream.

    Symlinks are not followed. Devices, sockets, files that are deleted meanwhile, and the contents
    of /proc and /sys are skipped. As with Docker, times are whole seconds, and owners are numbers.

    Args:
        path: The file or directory.
        top: Its name in the archive.
        stream: Receives the archive.

    Raises:
        OSError: If a file cannot be read or the stream cannot be written.
    """
    links: dict[tuple[int, int], str] = {}
    pending = _add(stream, path, top.lstrip("/"), links)
    while pending:
        with suppress(FileNotFoundError):
            pending += _add(stream, *pending.pop(), links)
    stream.write(bytes(2 * tarfile.BLOCKSIZE))


def _add(
    stream: IO[bytes], path: str, name: str, links: dict[tuple[int, int], str]
) -> list[tuple[str, str]]:
    """Write one entry, and return the paths and names of its children, last first.

    `links` maps the device and inode of each file with several links to its first name.
    """
    status = os.lstat(path)
    if stat.S_IFMT(status.st_mode) not in _TYPES:
        return []
    inode = (status.st_dev, status.st_ino)
    entry = tarfile.TarInfo(name)
    entry.type = tarfile.LNKTYPE if inode in links else _TYPES[stat.S_IFMT(status.st_mode)]
    entry.mode = status.st_mode
    entry.uid = status.st_uid
    entry.gid = status.st_gid
    entry.mtime = status[stat.ST_MTIME]
    entry.linkname = os.readlink(path) if entry.issym() else links.get(inode, "")
    if entry.isreg():
        entry.size = status.st_size
        with open(path, "rb", buffering=0, opener=open_regular) as content:
            stream.write(encode_header(entry))
            stream.writelines(_pieces(content, entry.size))
        stream.write(bytes(-entry.size % tarfile.BLOCKSIZE))
        if status.st_nlink > 1:
            links[inode] = name
    else:
        stream.write(encode_header(entry))
    if not entry.isdir() or os.path.realpath(path) in ("/proc", "/sys"):
        return []
    children = sorted(os.listdir(path), reverse=True)
    return [(f"{path.rstrip('/')}/{it}", f"{name}/{it}") for it in children]


def _pieces(source: IO[bytes], size_bytes: int) -> Iterator[bytes]:
    """Yield the next `size_bytes` of `source`, or raise OSError if it has fewer."""
    while size_bytes > 0:
        piece = source.read(min(size_bytes, PIECE_BYTES))
        if not piece:
            raise OSError(errno.EINVAL, "invalid tar archive: a file is shorter than its header")
        size_bytes -= len(piece)
        yield piece


def unpack_untrusted(stream: IO[bytes], destination: Destination) -> None:
    """Unpack the files, directories and links of a tar stream, skipping devices and FIFOs.

    Raises:
        OSError: If the stream is malformed or an entry cannot be created. Earlier entries remain.
            A file is replaced only by a complete one.
    """
    directories: list[tuple[str, tarfile.TarInfo]] = []
    placer = _Placer(destination)
    try:
        with tarfile.open(
            fileobj=stream, mode="r|*", tarinfo=StrictHeader, bufsize=_READ_AHEAD_BYTES
        ) as archive:
            for entry in archive:
                path = placer.place(entry)
                if entry.isdir() and not os.path.isdir(path):
                    Path(path).mkdir(0o700, parents=True)
                    directories.append((path, entry))
                elif entry.isreg():
                    _write_file(archive, entry, path, destination)
                elif entry.issym() or entry.islnk():
                    _link(entry, Path(path), destination)
        for path, entry in reversed(directories):  # done last, because directories may be read-only
            _set_attributes(path, entry, destination)
    except (tarfile.TarError, EOFError, ValueError, OverflowError) as error:
        raise OSError(errno.EINVAL, f"invalid tar archive: {error}") from error


def _write_file(
    archive: tarfile.TarFile, entry: tarfile.TarInfo, path: str, destination: Destination
) -> None:
    # The data follows the header. Only a sparse file needs tarfile to fill in its holes.
    content = archive.extractfile(entry) if entry.issparse() else archive.fileobj
    pieces: Iterable[bytes] = _pieces(cast("IO[bytes]", content), entry.size)
    if entry.size <= PIECE_BYTES:
        pieces = list(pieces)
        with suppress(FileExistsError):
            _create(b"".join(pieces), entry, path, destination)
            return
    with replacing(Path(path)) as file:
        file.writelines(pieces)
    _set_attributes(path, entry, destination)


def _create(data: bytes, entry: tarfile.TarInfo, path: str, destination: Destination) -> None:
    """Create a new file whose data has arrived. A temporary name would double the cost."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        try:
            while data:
                data = data[os.write(descriptor, data) :]
            _set_attributes(descriptor, entry, destination)
        finally:
            os.close(descriptor)
    except BaseException as error:
        Path(path).unlink()
        if isinstance(error, OSError):
            error.filename = path
        raise


def _link(entry: tarfile.TarInfo, path: Path, destination: Destination) -> None:
    try:
        with temporary_sibling(path) as link:
            if entry.islnk():
                os.link(destination.place(entry.linkname), link, follow_symlinks=False)
            else:
                link.symlink_to(entry.linkname)
            link.replace(path)
    except OSError as error:  # its `filename` may be the link's target
        message = f"failed to link to {entry.linkname!r}: {error.strerror}"
        raise OSError(error.errno, message, str(path)) from error
    if entry.issym():  # a hard link shares the attributes of its target
        _set_attributes(str(path), entry, destination)


def _set_attributes(file: str | int, entry: tarfile.TarInfo, destination: Destination) -> None:
    is_open = isinstance(file, int)  # `follow_symlinks=False` is invalid for a descriptor
    if destination.owner is not None:
        with suppress(OSError):  # most IDs are not mapped on a rootless node
            os.chown(file, *destination.owner(entry), follow_symlinks=is_open)
    if not entry.issym():
        os.chmod(file, entry.mode & (0o777 if destination.owner is None else 0o7777))
    os.utime(file, (entry.mtime, entry.mtime), follow_symlinks=is_open)
