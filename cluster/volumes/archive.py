"""Unpacks the archive of a volume, as a helper process that is confined to an empty directory.

Invariants: the unpacker never follows a symlink, and only enters directories that it has created.
It fails on a damaged archive, on a nearly full disk, on metadata that it cannot or may not apply,
and if the source of a move sends far more than it has measured.
Source: xattr(7), acl(5), syncfs(2).
"""
# ruff: noqa: PTH101, PTH102, PTH108, PTH211

import contextlib
import hashlib
import json
import os
import stat
import sys
from collections.abc import Iterable, Iterator

from cluster.formats.volumes.record import Action, Extents, Record
from cluster.formats.volumes.tar_format import ArchiveReader
from cluster.linux import syscalls
from cluster.linux.allowed_calls import file_filter
from cluster.linux.confinement import CAP_SETFCAP, FILE_CAPABILITIES, confine, image_root
from cluster.linux.file_tree import remove_tree
from cluster.linux.free_space import check_space
from cluster.linux.pipes import widen_pipe
from cluster.volumes.source_tree import PAGE_BYTES, entry_bytes, read_attributes, whole_pages

WRITTEN_RATIO_MAX, WRITTEN_SLACK_BYTES = 4, 1024**3
"""All passes of a move may write this multiple of the measured size, and these further bytes.

The volume is measured while its tasks still write, and a later pass may repeat all of it.
"""
_INLINE_BYTES_MAX = 59
"""Longer symlinks and attributes may need a block."""


def main(directory: str, measured_bytes: str = "") -> None:
    """Unpack the archive on standard input, and print its `labels` and `is_file` as JSON.

    Args:
        directory: The destination.
        measured_bytes: For a move, the size that its untrusted source has stated.
    """
    hashlib.sha256()  # OpenSSL may read files on first use
    widen_pipe(0)
    confine(image_root(directory), FILE_CAPABILITIES | CAP_SETFCAP, seccomp=file_filter())
    if os.listdir():  # noqa: PTH208
        raise FileExistsError("the destination is not empty")
    reader = ArchiveReader(sys.stdin.buffer)
    check_space(".", reader.size_bytes)
    members = reader.members_untrusted()
    unpack_untrusted(_limited(members, int(measured_bytes)) if measured_bytes else members)
    sys.stdout.write(json.dumps({"labels": reader.labels, "is_file": reader.is_file}))


def _limited(
    members: Iterable[tuple[Record, Extents]], measured_bytes: int
) -> Iterator[tuple[Record, Extents]]:
    """Yield the members, and raise ValueError before they write more than a move may."""
    left_bytes = WRITTEN_RATIO_MAX * measured_bytes + WRITTEN_SLACK_BYTES

    def spend(size_bytes: int) -> None:
        nonlocal left_bytes
        left_bytes -= size_bytes
        if left_bytes < 0:
            raise ValueError(
                "the volume's data and changes are far larger than it was measured. Try again "
                "when its tasks write less, or stop them first"
            )

    def counted(extents: Extents) -> Extents:
        for offset, data in extents:
            spend(whole_pages(offset % PAGE_BYTES + len(data)))
            yield offset, data

    for record, extents in members:
        if not record.is_leaving:
            attributes = record.attributes.items()
            extra_bytes = len(record.symlink) + sum(len(k) + len(v) // 2 for k, v in attributes)
            spend(entry_bytes(record.mode))
            spend(whole_pages(extra_bytes) if extra_bytes > _INLINE_BYTES_MAX else 0)
        yield record, counted(extents)


def unpack_untrusted(members: Iterable[tuple[Record, Extents]]) -> None:
    """Create a volume's files in `/`, and sync them to disk.

    The process must already have made the empty destination directory its root directory.

    Raises:
        OSError: If an entry cannot be created, or the disk is nearly full.
        ValueError, TypeError, OverflowError: If the archive is malformed.
    """
    depth = 0
    for record, extents in members:
        record.check_attributes()
        if record.is_leaving:
            _set_metadata(".", record)
            os.chdir("..")
            depth -= 1
        elif stat.S_ISDIR(record.mode):
            if depth:  # the root exists already
                _enter(record)
            _remove_attributes(".")  # new files would inherit a default ACL
            depth += 1
        elif record.action is Action.DELETE:
            remove_tree(record.name)
        elif record.action is Action.PATCH:
            _patch(record, extents)
        else:
            _add(record, extents)
    syscalls.sync_file_system("/")


def _enter(record: Record) -> None:
    check_space(".")
    try:
        os.mkdir(record.name, 0o700)
    except FileExistsError:
        if record.action is Action.CREATE or not stat.S_ISDIR(os.lstat(record.name).st_mode):
            raise
    os.chdir(record.name)


def _add(record: Record, extents: Extents) -> None:
    check_space(".")
    if record.action is Action.REPLACE:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(record.name)
    if record.hard_link:
        _link(record)
    elif record.has_data:
        _create_file(record, extents)
    else:
        _create_special(record)


def _patch(record: Record, extents: Extents) -> None:
    if not stat.S_ISREG(os.lstat(record.name).st_mode):
        raise ValueError(f"invalid volume archive: {record.name!r} is not a regular file")
    file = os.open(record.name, os.O_WRONLY)
    try:
        os.ftruncate(file, record.size_bytes)
        _write(file, record, extents)
    finally:
        os.close(file)
    _remove_attributes(record.name)
    _set_metadata(record.name, record)


def _remove_attributes(name: str) -> None:
    for key in read_attributes(name):
        os.removexattr(name, key)


def _link(record: Record) -> None:
    """Create a hard link. The path of its target may be longer than PATH_MAX."""
    *directories, name = record.hard_link.split("/")
    parent = os.open("/", os.O_PATH)
    try:
        for directory in filter(None, directories):
            child = os.open(directory, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
            os.close(parent)
            parent = child
        os.link(name, record.name, src_dir_fd=parent, follow_symlinks=False)
    finally:
        os.close(parent)


def _create_special(record: Record) -> None:
    if stat.S_ISLNK(record.mode):
        os.symlink(record.symlink, record.name)
    else:  # a FIFO or a whiteout: the helper lacks CAP_MKNOD
        os.mknod(record.name, stat.S_IFMT(record.mode))
    _set_metadata(record.name, record)


def _create_file(record: Record, extents: Extents) -> None:
    """Create a regular file. For a small one, each system call is a large part of the time."""
    file = os.open(record.name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        if _write(file, record, extents) != record.size_bytes:  # it ends with a hole
            os.ftruncate(file, record.size_bytes)
        _set_metadata(file, record)
    finally:
        os.close(file)


def _write(file: int, record: Record, extents: Extents) -> int:
    """Write the extents, and return the offset at which the last one ends."""
    end = 0
    for offset, data in extents:
        if offset + len(data) > record.size_bytes:
            raise ValueError(f"file {record.name!r} is larger than its stated size")
        check_space(".", len(data))
        written = 0
        while written < len(data):
            written += os.pwrite(file, data[written:], offset + written)
            end = offset + written
    return end


def _set_metadata(file: str | int, record: Record) -> None:
    """Apply a record to a name or a descriptor."""
    follows = isinstance(file, int)  # Python requires this for a descriptor
    try:
        # do this first, because it clears setuid bits and capabilities
        os.chown(file, record.uid, record.gid, follow_symlinks=follows)
    except OSError as error:
        reason = f"failed to set owner {record.uid}:{record.gid} (if rootless, see /etc/subuid)"
        raise OSError(error.errno, reason, record.name) from error
    for key, value in record.attributes.items():
        os.setxattr(file, key, bytes.fromhex(value), follow_symlinks=follows)
    if not stat.S_ISLNK(record.mode):
        os.chmod(file, stat.S_IMODE(record.mode))
    atime_ns = record.mtime_ns if record.atime_ns is None else record.atime_ns
    os.utime(file, ns=(atime_ns, record.mtime_ns), follow_symlinks=follows)
