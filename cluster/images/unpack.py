"""Unpacks one layer of an image on top of those below it, as a process of its own.

Run by `layers` with the compressed archive as standard input. It mounts an overlay of the layers
below, with the new one as the writable part, makes that its root, and only then looks at the
archive: no name or link in it can lead out, and the kernel writes whiteouts itself. It prints how
many bytes the layer's files have.

Lean: only the standard library and `cluster.syscalls`, all imported before the root changes.
Source: OCI image-spec 1.0, "Image Layer Filesystem Changeset".
"""
# ruff: noqa: PTH102, PTH108, PTH112, PTH114, PTH116, PTH118, PTH208

from __future__ import annotations

import contextlib
import gzip
import io
import os
import resource
import struct
import sys
import tarfile
from typing import BinaryIO

from cluster import syscalls
from cluster.file_tree import remove_tree

MEMORY_BYTES_MAX = 1024 * 1024 * 1024
"""An archive's headers can ask for any amount."""
SPARE_BYTES_MIN = 256 * 1024 * 1024
"""Left free on the disk: a few bytes can be compressed zeros without end."""
_CHECK_EVERY = 64 * 1024 * 1024
"""Bytes written between two looks at the disk."""
_WHITEOUT = ".wh."
_OPAQUE = ".wh..wh..opq"
_XATTR = "SCHILY.xattr."
_CAPABILITY = "security.capability"
_CAPABILITIES = struct.Struct("<II")
"""Version with flags, and the first half of what is permitted (linux/capability.h)."""
_IN_EFFECT = 1
_CAP_NET_RAW = 13
_USER_NAMESPACE = "/proc/self/ns/user"
_FIRST_USER_NAMESPACE = 0xEFFFFFFD
"""Inode of the machine's own (PROC_USER_INIT_INO in the kernel's proc_ns.h)."""
StrPath = str | bytes | os.PathLike[str] | os.PathLike[bytes]
_GZIP = b"\x1f\x8b"


def main(layer: str, lower: str) -> None:
    """Unpack standard input into `layer`/diff; lower: layers below, topmost first, by `:`."""
    os.umask(0)
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    syscalls.unshare(syscalls.CLONE_NEWNS)
    syscalls.mount("none", "/", "", syscalls.MS_REC | syscalls.MS_PRIVATE)
    os.chdir(layer)
    os.mkdir("diff", 0o755)
    root = _mount(lower) if lower else "diff"
    "".encode("idna")  # tarfile may want codecs: behind the new root there are none to import
    os.chroot(root)
    os.chdir("/")
    # Not mode r|gz: it stops after the first member of a gzip file, and eStargz has thousands.
    blob = os.fdopen(sys.stdin.fileno(), "rb", closefd=False)
    with _Archive.open(fileobj=_Padded(blob), mode="r|") as archive:
        print(_extract(archive))  # noqa: T201


def _mount(lower: str) -> str:
    """Mount the layers below with the new one on top, and return where."""
    os.mkdir("work")
    os.mkdir("merged")
    # Short relative names: the options end at 4096 bytes.
    below = ":".join(f"../{name}" for name in lower.split(":"))
    options = f"lowerdir={below},upperdir=diff,workdir=work"
    if os.stat(_USER_NAMESPACE).st_ino != _FIRST_USER_NAMESPACE:
        # Else the mount succeeds, but directories of lower layers can be neither renamed nor
        # removed (EIO).
        options += ",userxattr"
    syscalls.mount("overlay", "merged", "overlay", 0, options)
    return "merged"


class _Padded(io.RawIOBase):
    """An archive, compressed or not, that goes on with zeros: some tools leave out its end.

    Nothing is lost by that: the blob's digest was checked before.
    """

    def __init__(self, stream: io.BufferedReader) -> None:
        is_gzip = stream.peek(len(_GZIP))[: len(_GZIP)] == _GZIP
        self._stream: BinaryIO | gzip.GzipFile = (
            gzip.GzipFile(fileobj=stream) if is_gzip else stream
        )

    def read(self, size: int = -1) -> bytes:
        """Return exactly `size` bytes."""
        return self._stream.read(size).ljust(size, b"\0")


class _Archive(tarfile.TarFile):
    """Goes on where an ordinary user lacks the right to do what the archive asks."""

    def chown(self, tarinfo: tarfile.TarInfo, targetpath: StrPath, numeric_owner: bool) -> None:
        """Give the file away, where that is possible.

        With a single id it is not, and TarFile would then leave out the mode as well, and with it
        that a program is one.
        """
        with contextlib.suppress(tarfile.ExtractError):
            super().chown(tarinfo, targetpath, numeric_owner)

    def makedev(self, tarinfo: tarfile.TarInfo, targetpath: StrPath) -> None:
        """Make the device, where that is possible: containers get theirs from the runtime."""
        with contextlib.suppress(PermissionError):
            super().makedev(tarinfo, targetpath)


def _extract(archive: tarfile.TarFile) -> int:
    """Extract everything; return the size of all files."""
    written: set[str] = set()
    times: list[tuple[str, float]] = []
    size = checked = 0
    for member in archive:
        path = os.path.normpath("/" + member.name).lstrip("/")
        directory, name = os.path.split(path)
        if directory and not os.path.isdir(directory):
            _make_directories(directory)
        if name == _OPAQUE:
            _empty(directory, written)
            continue
        if name.startswith(_WHITEOUT):
            _remove_below(directory, name.removeprefix(_WHITEOUT))
            continue
        size += member.size
        if size > checked:
            checked = size + _CHECK_EVERY
            _check_space(member.size)
        _extract_one(archive, member, path or ".")
        written.add(path)
        if member.isdir():
            times.append((path or ".", member.mtime))
    for path, mtime in reversed(times):
        if os.path.isdir(path) and not os.path.islink(path):
            os.utime(path, (mtime, mtime))
    return size


def _extract_one(archive: tarfile.TarFile, member: tarfile.TarInfo, path: str) -> None:
    is_directory = os.path.isdir(path) and not os.path.islink(path)
    if os.path.lexists(path) and not (member.isdir() and is_directory):
        _remove(path)
    member.name = path
    if hasattr(tarfile, "fully_trusted_filter"):
        archive.extract(member, ".", numeric_owner=True, filter="fully_trusted")
    else:  # Debian 12 has Python 3.11.2, which knows no filters; the root is the confinement
        archive.extract(member, ".", numeric_owner=True)
    for key, value in member.pax_headers.items():
        attribute = key.removeprefix(_XATTR)
        is_wanted = attribute == _CAPABILITY or (
            attribute.startswith("user.") and not attribute.startswith("user.overlay.")
        )
        if attribute != key and is_wanted and not member.issym():
            with contextlib.suppress(OSError):  # not every file system has them, nor every user
                raw = value.encode("utf-8", "surrogateescape")
                os.setxattr(path, attribute, _startable(raw) if attribute == _CAPABILITY else raw)


def _startable(capabilities: bytes) -> bytes:
    """Return a file's capabilities so that a task starts the file without CAP_NET_RAW.

    The kernel starts no program whose file has a capability in effect that the task cannot have;
    Debian's `ping` has this one, which tasks lack and `ping` can do without. It may still take it
    where the task has it (capabilities(7), "File capabilities").
    """
    if len(capabilities) < _CAPABILITIES.size:
        return capabilities
    flags, permitted = _CAPABILITIES.unpack_from(capabilities)
    if permitted & 1 << _CAP_NET_RAW:
        flags &= ~_IN_EFFECT
    return _CAPABILITIES.pack(flags, permitted) + capabilities[_CAPABILITIES.size :]


def _make_directories(path: str) -> None:
    """Make a directory that the archive implies; what is in its way goes."""
    done = ""
    for part in path.split("/"):
        done = os.path.join(done, part)
        if not os.path.isdir(done):
            _remove(done)
            os.mkdir(done, 0o755)


def _empty(directory: str, written: set[str]) -> None:
    """Remove what lower layers have in a directory, and leave what this one brought."""
    if not os.path.isdir(directory or "."):
        return
    for entry in os.listdir(directory or "."):
        path = os.path.join(directory, entry)
        if path not in written:
            _remove(path)


def _remove_below(directory: str, name: str) -> None:
    if name in ("", ".", ".."):
        raise ValueError(f"the layer deletes nothing by name: {_WHITEOUT + name!r}")
    _remove(os.path.join(directory, name))


def _remove(path: str) -> None:
    if os.path.isdir(path) and not os.path.islink(path):
        remove_tree(path)
    elif os.path.lexists(path):
        os.unlink(path)


def _check_space(wanted: int) -> None:
    disk = os.statvfs(".")
    if disk.f_bavail * disk.f_frsize < wanted + SPARE_BYTES_MIN:
        raise OSError("no space left on device for this layer")


def run() -> None:
    """Entry point: the layer's directory and those below it are the last two arguments."""
    try:
        main(*sys.argv[-2:])
    except (OSError, EOFError, tarfile.TarError, MemoryError, ValueError) as error:
        sys.exit(f"{type(error).__name__}: {error}")
