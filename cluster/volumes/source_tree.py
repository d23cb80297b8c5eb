"""Reads the files of a volume that tasks may be writing. Runs in a helper confined to the volume.

Invariant: an entry that vanishes or changes its type meanwhile is skipped, and is no error. An
entry that a copy cannot include is an error.
Source: lseek(2) for holes, xattr(7).
"""
# ruff: noqa: PTH115

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from cluster.formats.volumes.record import Record
from cluster.linux.file_tree import Entry, walk

CHUNK_BYTES = 1024 * 1024
"""The unit in which files are read."""
OPEN_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
SPANS_MAX = 200_000
"""The number of data ranges in a file after which the remaining holes are read as zeros."""
REPLACED = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ESTALE, errno.ENXIO)
"""The errors that mean that a task has removed or replaced an entry since it was listed."""
_SECTOR_BYTES = 512
_INODE_BYTES = 256
PAGE_BYTES = 4096
_HOST_ATTRIBUTES = (
    "security.selinux", "security.SMACK64", "security.ima", "security.evm", "trusted.SGI_ACL_",
)  # fmt: skip
"""Prefixes of the attributes that are omitted: security modules' labels, and XFS's copy of ACLs."""

type Spans = Sequence[tuple[int, int]]
"""The start and end of each range of a file that has data."""


class Chunk(NamedTuple):
    """A part of a file that starts at a multiple of `CHUNK_BYTES`."""

    offset: int
    content: bytes
    """Its bytes, with zeros for holes."""
    pieces: Sequence[bytes]
    """Its bytes without the holes."""


def entries(on_skip: Callable[[str], object] = len) -> Iterator[Entry]:
    """Yield the entries of the root directory, except sockets, which hold no data.

    Args:
        on_skip: Called with the name of an entry that seems to have been replaced.
    """

    def on_error(error: OSError) -> None:
        _check_error(error)
        on_skip(str(error.filename))

    for entry in walk("/.", on_error):
        mode = entry.status.st_mode
        if stat.S_ISBLK(mode) or (stat.S_ISCHR(mode) and entry.status.st_rdev):
            reason = "a volume that contains a device file cannot be copied"
            raise OSError(errno.EPERM, reason, entry.name)
        if not stat.S_ISSOCK(mode):
            yield entry


def _check_error(error: OSError) -> None:
    if error.errno == errno.EXDEV:
        reason = "a volume that contains a mount point cannot be copied"
        raise OSError(error.errno, reason, error.filename)
    if error.errno not in REPLACED:
        raise error


def estimate_size_bytes() -> int:
    """Return the approximate disk space that a copy needs."""
    size_bytes = 0
    linked: set[int] = set()
    for entry in entries():
        status = entry.status
        if entry.is_leaving:
            continue
        size_bytes += entry_bytes(status.st_mode)
        if stat.S_ISDIR(status.st_mode) or status.st_ino in linked:
            continue
        size_bytes += _data_bytes(entry)
        if status.st_nlink > 1:
            linked.add(status.st_ino)
    return size_bytes


def entry_bytes(mode: int) -> int:
    """Return the approximate disk space of an entry without its data."""
    return PAGE_BYTES if stat.S_ISDIR(mode) else _INODE_BYTES


def _data_bytes(entry: Entry) -> int:
    status = entry.status
    size_bytes = min(status.st_size, status.st_blocks * _SECTOR_BYTES)
    if size_bytes < status.st_size and stat.S_ISREG(status.st_mode):  # sparse, or compressed
        with contextlib.suppress(OSError):  # a pass reports the cause
            file = os.open(entry.name, OPEN_FLAGS, dir_fd=entry.parent)
            try:
                size_bytes = sum(end - start for start, end in find_spans(file, status.st_size))
            finally:
                os.close(file)
    return whole_pages(size_bytes)


def read_record(entry: Entry, file: int | None, *, has_atime: bool) -> Record:
    """Return the metadata of an entry. `file` is its descriptor, if it is a regular file."""
    parent, name, status, _, _ = entry
    symlink = ""
    if file is None:
        os.fchdir(parent)
    if stat.S_ISLNK(status.st_mode):
        try:
            symlink = os.readlink(name)
        except OSError as error:
            if error.errno == errno.EINVAL:  # no longer a symlink
                raise FileNotFoundError(errno.ENOENT, name) from error
            raise
    record = Record(
        name,
        status.st_mode,
        status.st_uid,
        status.st_gid,
        status.st_atime_ns if has_atime else None,
        status.st_mtime_ns,
        read_attributes(name if file is None else file),
        0 if file is None else status.st_size,
        symlink,
    )
    record.check_attributes()
    return record


def read_attributes(file: str | int) -> dict[str, str]:
    """Return the extended attributes of a path or descriptor, with hexadecimal values."""
    follows = isinstance(file, int)  # Python requires this for a descriptor
    try:
        keys = os.listxattr(file, follow_symlinks=follows)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return {}
    attributes = {}
    for key in sorted(keys):
        try:
            if not key.startswith(_HOST_ATTRIBUTES):
                attributes[key] = os.getxattr(file, key, follow_symlinks=follows).hex()
        except OSError as error:
            if error.errno != errno.ENODATA:  # removed meanwhile
                raise
    return attributes


def find_spans(file: int, size_bytes: int) -> Spans:
    """Return the ranges with data in the first `size_bytes` of a file, extended to whole pages."""
    spans: list[tuple[int, int]] = []
    end = 0
    try:
        while end < size_bytes and (start := os.lseek(file, end, os.SEEK_DATA)) < size_bytes:
            end = whole_pages(max(os.lseek(file, start, os.SEEK_HOLE), start + 1))
            end = size_bytes if len(spans) == SPANS_MAX else min(end, size_bytes)
            spans.append((start - start % PAGE_BYTES, end))
    except OSError as error:
        if error.errno != errno.ENXIO:  # no more data
            raise
    return spans


def read_chunks(file: int, spans: Spans, size_bytes: int) -> Iterator[Chunk]:
    """Yield the chunks that have data. If the file has shrunk, zeros stand for the missing data."""
    if size_bytes <= CHUNK_BYTES and spans == [(0, size_bytes)]:  # only faster
        content = os.pread(file, size_bytes, 0).ljust(size_bytes, b"\0")
        yield Chunk(0, content, (content,))
        return
    ranges: list[tuple[int, int]] = []
    for start, end in spans:
        for offset in range(start - start % CHUNK_BYTES, end, CHUNK_BYTES):
            if ranges and ranges[0][0] < offset:
                yield _read_chunk(file, ranges, size_bytes)
                ranges = []
            ranges.append((max(start, offset), min(end, offset + CHUNK_BYTES)))
    if ranges:
        yield _read_chunk(file, ranges, size_bytes)


def _read_chunk(file: int, ranges: Spans, size_bytes: int) -> Chunk:
    pieces = [os.pread(file, end - start, start).ljust(end - start, b"\0") for start, end in ranges]
    offset = ranges[0][0] - ranges[0][0] % CHUNK_BYTES
    length = min(CHUNK_BYTES, size_bytes - offset)
    if len(pieces[0]) == length:
        return Chunk(offset, pieces[0], pieces)
    content = bytearray(length)
    for (start, end), piece in zip(ranges, pieces, strict=True):
        content[start - offset : end - offset] = piece
    return Chunk(offset, bytes(content), pieces)


def whole_pages(size_bytes: int) -> int:
    """Round a size up to the unit in which disk space is counted."""
    return size_bytes + -size_bytes % PAGE_BYTES
