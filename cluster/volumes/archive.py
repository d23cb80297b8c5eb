"""Packs, unpacks and hashes a whole volume, as a helper process that is confined to it.

A stream is a sequence of records in depth-first order, each one line of JSON. A directory has one
record before its contents and one after them. The record of a regular file is followed by extents
(offset, length, data), and then by an empty one. Tar is not used because `tarfile` cannot write
sparse files, and a confined process cannot execute GNU tar.

Invariants: the unpacker creates each entry exclusively, and only enters directories that it has
created. It fails on a truncated stream, on one that is larger than measured, and on metadata that
it cannot or may not apply.
Source: lseek(2) for holes, xattr(7), syncfs(2).
"""
# ruff: noqa: PTH101, PTH102, PTH115, PTH123, PTH211

from __future__ import annotations

import contextlib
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
from cluster.linux.allowed_calls import file_filter
from cluster.linux.confinement import (
    CAP_SETFCAP,
    CAP_SYS_ADMIN,
    FILE_CAPABILITIES,
    confine,
    image_root,
)
from cluster.linux.file_tree import Entry, TreeUsage, walk
from cluster.linux.free_space import check_space

RECORD_BYTES_MAX = 4 * 1024 * 1024
EXTENT_BYTES_MAX = 256 * 1024
_EXTENT = struct.Struct(">QI")
_BLOCK_BYTES = 512
_PAGE_BYTES = 4096
"""The unit in which disk space is counted."""
_HOST_ATTRIBUTES = (
    "security.selinux", "security.SMACK64", "security.ima", "security.evm", "trusted.SGI_ACL_",
)  # fmt: skip
"""Prefixes of the attributes that are omitted: security modules' labels, and XFS's copy of ACLs."""
_ATTRIBUTES = (
    "security.capability", "system.posix_acl_access", "system.posix_acl_default",
    "system.nfs4_acl", "btrfs.compression",
)  # fmt: skip
"""The extended attributes that are copied, besides `user.*`. Any other fails the move."""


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

    @property
    def usage(self) -> TreeUsage:
        """The record's part of a volume's measured size, without the data of a file."""
        metadata_bytes = len(self._replace(atime_ns=0).encode())  # reading can change the time
        if self.is_leaving or (self.hard_link and not stat.S_ISDIR(self.mode)):
            return TreeUsage(0, metadata_bytes, 0)
        has_page = stat.S_ISDIR(self.mode) or bool(self.symlink or self.attributes)
        size_bytes = self.size_bytes if self.has_data else 0
        return TreeUsage(size_bytes, metadata_bytes + has_page * _PAGE_BYTES, 1)

    def check_attributes(self) -> None:
        """Raise ValueError if an extended attribute may not be copied to another node."""
        for key in self.attributes:
            if key not in _ATTRIBUTES and not key.startswith("user."):
                raise ValueError(
                    f"a volume with the extended attribute {key!r} (on {self.name!r}) cannot be "
                    "moved: only `user.*`, ACLs and file capabilities are copied"
                )

    def encode(self) -> bytes:
        """Serialize the record as one line of JSON."""
        return json.dumps(self).encode() + b"\n"


class _Allowance:
    """The part of a volume's measured size that its stream has not used yet."""

    def __init__(self, usage: TreeUsage) -> None:
        self._left = usage

    def spend(self, usage: TreeUsage) -> None:
        """Subtract `usage`, and raise ValueError if that is more than is left."""
        self._left = TreeUsage(*(left - it for left, it in zip(self._left, usage, strict=True)))
        if min(self._left) < 0:
            raise ValueError("the volume is larger than measured after its tasks had stopped")


def main(verb: str, directory: str, *usage: str) -> None:
    """Run `measure`, `pack`, `unpack` or `digest` on a volume, using the standard streams.

    `measure` prints the numbers of a `TreeUsage` as JSON. `unpack` takes them as its limit `usage`.
    """
    digest = hashlib.sha256()  # OpenSSL may read files on first use
    # Without CAP_SYS_ADMIN, readers would not see `trusted.*` attributes, and lose them silently.
    capabilities = FILE_CAPABILITIES | (CAP_SETFCAP if verb == "unpack" else CAP_SYS_ADMIN)
    confine(
        image_root(directory, is_read_only=verb != "unpack"), capabilities, seccomp=file_filter()
    )
    if verb == "measure":
        sys.stdout.write(json.dumps(_measure()))
    elif verb == "pack":
        sys.stdout.buffer.writelines(_pack())
    elif verb == "unpack":
        unpack_untrusted(sys.stdin.buffer, TreeUsage(*map(int, usage)))
        syscalls.sync_file_system("/")
    else:
        for piece in _canonical_form():
            digest.update(piece)
        sys.stdout.write(json.dumps(digest.hexdigest()))


def unpack_untrusted(stream: IO[bytes], usage: TreeUsage) -> None:
    """Unpack a volume's files from `stream` into `/`, up to the measured `usage`.

    The process must already have made the empty destination directory its root directory.

    Raises:
        OSError: If an entry cannot be created, or the disk is nearly full.
        ValueError, TypeError, OverflowError, AttributeError: If the stream is malformed or too
            large.
    """
    check_space(".", usage.allocated_bytes, usage.inodes)
    allowance = _Allowance(usage)
    if not stat.S_ISDIR(_read_record(stream, allowance).mode):  # the root exists already
        raise ValueError("invalid volume data: the root is not a directory")
    for name in _attributes("."):  # such as an inherited default ACL
        os.removexattr(".", name)
    depth = 1
    while depth:
        record = _read_record(stream, allowance)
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
            _create(record, stream, allowance)
            _set_metadata(record.name, record)


def _read_record(stream: IO[bytes], allowance: _Allowance) -> Record:
    line = stream.readline(RECORD_BYTES_MAX)
    if not line.endswith(b"\n"):
        raise ValueError("truncated record")
    record = Record(*json.loads(line.decode()))
    record.check_attributes()
    allowance.spend(record.usage)
    return record


def _read_exactly(stream: IO[bytes], size_bytes: int) -> bytes:
    data = stream.read(min(size_bytes, EXTENT_BYTES_MAX))
    if len(data) != size_bytes:
        raise ValueError("invalid volume data: a block of file content is truncated or too large")
    return data


def _create(record: Record, stream: IO[bytes], allowance: _Allowance) -> None:
    if stat.S_ISLNK(record.mode):
        os.symlink(record.symlink, record.name)
    elif not record.has_data:  # a FIFO, a socket or a whiteout: the helper lacks CAP_MKNOD
        os.mknod(record.name, stat.S_IFMT(record.mode))
    else:
        with open(record.name, "xb") as file:
            file.truncate(record.size_bytes)
            while True:
                offset, length = _EXTENT.unpack(_read_exactly(stream, _EXTENT.size))
                if not length:
                    break
                if offset + length > record.size_bytes:
                    raise ValueError(f"file {record.name!r} is larger than its stated size")
                allowance.spend(TreeUsage(0, _whole_pages(offset % _PAGE_BYTES + length), 0))
                check_space(".", length)
                file.seek(offset)
                file.write(_read_exactly(stream, length))


def _set_metadata(name: str, record: Record) -> None:
    try:
        # do this first, because it clears setuid bits and capabilities
        os.lchown(name, record.uid, record.gid)
    except OSError as error:
        reason = f"failed to set owner {record.uid}:{record.gid} (if rootless, see /etc/subuid)"
        raise OSError(error.errno, reason, record.name) from error
    for key, value in record.attributes.items():
        os.setxattr(name, key, bytes.fromhex(value), follow_symlinks=False)
    if not stat.S_ISLNK(record.mode):
        os.chmod(name, stat.S_IMODE(record.mode))
    os.utime(name, ns=(record.atime_ns, record.mtime_ns), follow_symlinks=False)


def _measure() -> TreeUsage:
    """Return a limit that the volume's stream meets, unless tasks are still writing."""
    total = TreeUsage(0, 0, 0)
    for entry, hard_link in _entries():
        with contextlib.suppress(OSError):  # a task has replaced it; `pack` reports other causes
            record = _record(entry, hard_link)
            data = TreeUsage(0, _data_bytes(entry) if record.has_data else 0, 0)
            total = TreeUsage(*map(sum, zip(total, record.usage, data, strict=True)))
    return total


def _data_bytes(entry: Entry) -> int:
    """Return an upper bound for the total size of a file's extents."""
    # A compressed file has fewer blocks than data. Preallocated blocks count as a hole only until
    # they are in the page cache.
    allocated_bytes = min(entry.status.st_size, entry.status.st_blocks * _BLOCK_BYTES)
    with _opened(entry.name) as file:
        data_bytes = sum(end - start for start, end in _spans(file, _PAGE_BYTES))
    return max(_whole_pages(allocated_bytes), data_bytes)


def _whole_pages(size_bytes: int) -> int:
    return size_bytes + -size_bytes % _PAGE_BYTES


def _pack() -> Iterator[bytes]:
    for record in _records():
        yield record.encode()
        if record.has_data:
            for offset, data in _extents(record.name, _PAGE_BYTES):
                yield _EXTENT.pack(offset, len(data)) + data
            yield _EXTENT.pack(0, 0)


def _canonical_form() -> Iterator[bytes]:
    """Yield the contents without access times, and independently of where the holes are."""
    for record in _records():
        yield record._replace(atime_ns=0).encode()
        for offset, data in _extents(record.name, EXTENT_BYTES_MAX) if record.has_data else ():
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
    return (_record(entry, hard_link) for entry, hard_link in _entries())


def _record(entry: Entry, hard_link: str) -> Record:
    """Return the record of an entry, and make its parent the working directory."""
    parent, name, status, _, is_leaving = entry
    os.fchdir(parent)
    record = Record(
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
    record.check_attributes()
    return record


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


def _extents(name: str, unit_bytes: int) -> Iterator[tuple[int, bytes]]:
    """Yield offsets and data, from the disk if possible. Holes of `unit_bytes` are skipped."""
    with _opened(name) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        for start, end in _spans(file, unit_bytes):
            for offset in range(start, end, EXTENT_BYTES_MAX):
                yield offset, os.pread(file.fileno(), min(EXTENT_BYTES_MAX, end - offset), offset)


def _opened(name: str) -> IO[bytes]:
    return open(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb", buffering=0)


def _spans(file: IO[bytes], unit_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each range with data, extended to multiples of `unit_bytes`."""
    end = 0
    try:
        while True:
            start = file.seek(end, os.SEEK_DATA)
            end = file.seek(start, os.SEEK_HOLE)
            end += -end % unit_bytes
            yield start - start % unit_bytes, end
    except OSError as error:
        if error.errno != errno.ENXIO:  # no more data
            raise
