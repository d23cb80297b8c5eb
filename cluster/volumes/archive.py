"""Packs, unpacks and hashes a whole volume, as a helper process that is confined to it.

A stream is a sequence of records in depth-first order, each one line of JSON. A directory has one
record before its contents and one after them. The record of a regular file is followed by extents
(offset, length, data), and then by an empty one. Tar is not used because `tarfile` cannot write
sparse files, and a confined process cannot execute GNU tar.

Invariants: the unpacker creates each entry exclusively, and only enters directories that it has
created. It fails on a truncated stream, and on metadata that it cannot apply.
Source: lseek(2) for holes, xattr(7), syncfs(2).
"""
# ruff: noqa: PTH101, PTH102, PTH115, PTH123, PTH211

from __future__ import annotations

import errno
import hashlib
import json
import os
import stat
import struct
import sys
from collections.abc import Iterator
from typing import IO, NamedTuple

from cluster.linux import syscalls
from cluster.linux.confinement import (
    CAP_SETFCAP,
    CAP_SYS_ADMIN,
    FILE_CAPABILITIES,
    confine,
    image_root,
)
from cluster.linux.file_tree import Entry, walk
from cluster.linux.free_space import check_space

RECORD_BYTES_MAX = 4 * 1024 * 1024
EXTENT_BYTES_MAX = 256 * 1024
_EXTENT = struct.Struct(">QI")
_BLOCK_BYTES = 512
_HOST_ATTRIBUTES = ("security.selinux", "security.SMACK64", "security.ima", "security.evm")
"""Prefixes of the extended attributes that each host's security modules assign."""


class Record(NamedTuple):
    """The metadata of one file or directory in a volume stream."""

    name: str
    mode: int
    uid: int
    gid: int
    atime_ns: int
    mtime_ns: int
    attributes: dict[str, str]
    """Extended attributes, including ACLs, with hexadecimal values."""
    size_bytes: int = 0
    symlink: str = ""
    hard_link: str = ""
    """If this file is a hard link, the absolute path of its target, which is earlier in the stream.
    """
    is_leaving: bool = False

    @property
    def has_data(self) -> bool:
        """Whether the file's contents follow this metadata record in the stream."""
        return stat.S_ISREG(self.mode) and not self.hard_link

    def encode(self) -> bytes:
        """Serialize the record as one line of JSON."""
        return json.dumps(self).encode() + b"\n"


def main(verb: str, directory: str) -> None:
    """Run `measure`, `pack`, `unpack` or `digest` on a volume, using the standard streams."""
    digest = hashlib.sha256()  # OpenSSL may read files on first use
    # Without CAP_SYS_ADMIN, `trusted.*` attributes are invisible and would be lost silently.
    capabilities = FILE_CAPABILITIES | CAP_SETFCAP | CAP_SYS_ADMIN
    confine(image_root(directory, is_read_only=verb != "unpack"), capabilities)
    if verb == "measure":
        sys.stdout.write(str(_measure()))
    elif verb == "pack":
        sys.stdout.buffer.writelines(_pack())
    elif verb == "unpack":
        unpack_untrusted(sys.stdin.buffer)
        syscalls.sync_file_system("/")
    else:
        for piece in _canonical_form():
            digest.update(piece)
        sys.stdout.write(json.dumps(digest.hexdigest()))


def unpack_untrusted(stream: IO[bytes]) -> None:
    """Unpack a volume's files from `stream` into `/`.

    The process must already have made the empty destination directory its root directory.

    Raises:
        OSError: If an entry cannot be created, or the disk is nearly full.
        ValueError, TypeError, OverflowError, AttributeError: If the stream is malformed.
    """
    _read_record(stream)  # the root exists already
    for name in _attributes("."):  # such as an inherited default ACL
        os.removexattr(".", name)
    depth = 1
    while depth:
        record = _read_record(stream)
        if record.is_leaving:
            _set_metadata(".", record)
            os.chdir("..")
            depth -= 1
            continue
        if "/" in record.name:
            raise ValueError(f"invalid file name {record.name!r}")
        check_space(".")
        if stat.S_ISDIR(record.mode):
            os.mkdir(record.name, 0o700)
            os.chdir(record.name)
            depth += 1
        elif record.hard_link:
            os.link(record.hard_link, record.name, follow_symlinks=False)
        else:
            _create(record, stream)
            _set_metadata(record.name, record)


def _read_record(stream: IO[bytes]) -> Record:
    line = stream.readline(RECORD_BYTES_MAX)
    if not line.endswith(b"\n"):
        raise ValueError("truncated record")
    return Record(*json.loads(line.decode()))


def _read_exactly(stream: IO[bytes], size_bytes: int) -> bytes:
    data = stream.read(min(size_bytes, EXTENT_BYTES_MAX))
    if len(data) != size_bytes:
        raise ValueError("invalid volume data: a block of file content is truncated or too large")
    return data


def _create(record: Record, stream: IO[bytes]) -> None:
    if stat.S_ISLNK(record.mode):
        os.symlink(record.symlink, record.name)
    elif not record.has_data:  # a FIFO, a socket or a whiteout: the helper lacks CAP_MKNOD
        os.mknod(record.name, stat.S_IFMT(record.mode))
    else:
        with open(record.name, "xb") as file:
            while True:
                offset, length = _EXTENT.unpack(_read_exactly(stream, _EXTENT.size))
                if not length:
                    break
                check_space(".", length)
                file.seek(offset)
                file.write(_read_exactly(stream, length))
            file.truncate(record.size_bytes)


def _set_metadata(name: str, record: Record) -> None:
    try:
        # do this first, because it clears setuid bits and capabilities
        os.lchown(name, record.uid, record.gid)
    except OSError as error:
        reason = f"failed to set owner {record.uid}:{record.gid} (if rootless, see /etc/subuid)"
        raise OSError(error.errno, reason, record.name) from error
    for key, value in record.attributes.items():
        if not key.startswith(_HOST_ATTRIBUTES):
            os.setxattr(name, key, bytes.fromhex(value), follow_symlinks=False)
    if not stat.S_ISLNK(record.mode):
        os.chmod(name, stat.S_IMODE(record.mode))
    os.utime(name, ns=(record.atime_ns, record.mtime_ns), follow_symlinks=False)


def _measure() -> int:
    """Return the approximate size of the data in bytes. Tasks may still be writing."""
    files = (entry.status for entry, hard_link in _entries() if not hard_link)
    return sum(
        min(it.st_size, it.st_blocks * _BLOCK_BYTES) for it in files if stat.S_ISREG(it.st_mode)
    )


def _pack() -> Iterator[bytes]:
    for record in _records():
        yield record.encode()
        if record.has_data:
            for offset, data in _extents(record.name, is_aligned=False):
                yield _EXTENT.pack(offset, len(data)) + data
            yield _EXTENT.pack(0, 0)


def _canonical_form() -> Iterator[bytes]:
    """Yield the contents without access times, and independently of where the holes are."""
    for record in _records():
        yield record._replace(atime_ns=0).encode()
        for offset, data in _extents(record.name, is_aligned=True) if record.has_data else ():
            if data != bytes(len(data)):
                yield _EXTENT.pack(offset, len(data)) + data


def _entries() -> Iterator[tuple[Entry, str]]:
    """Yield each entry with the path of an earlier hard link to it, or an empty string."""
    parts: list[str] = []
    paths: dict[tuple[int, int], str] = {}
    for entry in walk("/.", _fail):
        parts[entry.depth :] = [entry.name]
        status, path = entry.status, "/" + "/".join(parts[1:])
        if stat.S_ISBLK(status.st_mode) or (stat.S_ISCHR(status.st_mode) and status.st_rdev):
            raise OSError(errno.EPERM, "a volume that contains a device file cannot be moved", path)
        inode = (status.st_dev, status.st_ino)
        yield entry, paths.get(inode, "")
        if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
            paths.setdefault(inode, path)


def _fail(error: OSError) -> None:
    if error.errno == errno.EXDEV:
        raise OSError(
            error.errno, "a volume that contains a mount point cannot be moved", error.filename
        )
    raise error


def _records() -> Iterator[Record]:
    """Yield each record while its parent is the working directory."""
    for (parent, name, status, _, is_leaving), hard_link in _entries():
        os.fchdir(parent)
        yield Record(
            name,
            status.st_mode,
            status.st_uid,
            status.st_gid,
            status.st_atime_ns,
            status.st_mtime_ns,
            _attributes(name),
            status.st_size if stat.S_ISREG(status.st_mode) else 0,
            os.readlink(name) if stat.S_ISLNK(status.st_mode) else "",
            hard_link,
            is_leaving,
        )


def _attributes(name: str) -> dict[str, str]:
    try:
        keys = os.listxattr(name, follow_symlinks=False)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return {}
    return {
        key: os.getxattr(name, key, follow_symlinks=False).hex()
        for key in sorted(keys)
        if not key.startswith(_HOST_ATTRIBUTES)
    }


def _extents(name: str, *, is_aligned: bool) -> Iterator[tuple[int, bytes]]:
    """Yield offsets and data, skipping holes.

    With `is_aligned`, read whole multiples of `EXTENT_BYTES_MAX`, from the disk if possible.
    """
    file = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        if is_aligned:
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
        end = 0
        while True:
            start = os.lseek(file, end, os.SEEK_DATA)
            end = os.lseek(file, start, os.SEEK_HOLE)
            if is_aligned:
                start -= start % EXTENT_BYTES_MAX
                end += -end % EXTENT_BYTES_MAX
            for offset in range(start, end, EXTENT_BYTES_MAX):
                yield offset, os.pread(file, min(EXTENT_BYTES_MAX, end - offset), offset)
    except OSError as error:
        if error.errno != errno.ENXIO:  # no more data
            raise
    finally:
        os.close(file)
