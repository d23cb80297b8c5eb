"""Reads the outer tar archive of `docker save` and of OCI archives, which is untrusted input.

The archive is never extracted. Its names are only keys of a table, and its links are resolved in
that table, so that no name or link reaches the file system.

This module imports only the standard library, because the confined `extractor` uses it.
"""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import posixpath
import re
import tarfile
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from typing import IO, TypeVar, cast

from cluster.images.layer_archive import (
    GZIP_MAGIC,
    HEADER_BYTES_MAX,
    LAYER_BYTES_MAX,
    TRAILER_BYTES_MAX,
    StrictHeader,
)

T = TypeVar("T")

ENTRIES_MAX = 20_000
NAME_CHARS_MAX = 255
EXPANSION_MAX = 200
"""Limit on the ratio of an archive's size to its compressed size. Real images have less than 10."""
EXPANSION_FREE_BYTES = 256 * 1024**2
"""Size up to which an archive may have any compression ratio."""
CHUNK_BYTES = 1024 * 1024
ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_BZIP2_MAGIC = b"BZh"
_XZ_MAGIC = b"\xfd7zXZ\0"
_BLOB = re.compile(r"blobs/sha256/([0-9a-f]{64})")
_TRUNCATED = "unexpected end of file: the archive is truncated"


class ArchiveError(ValueError):
    """An image archive is malformed or exceeds a limit."""


def read_files_untrusted(
    source: io.BufferedIOBase, keep: Callable[[tarfile.TarInfo, Iterator[bytes]], T]
) -> dict[str, T]:
    """Read a tar archive once, from start to end.

    Args:
        source: The archive: plain, or compressed with gzip, bzip2 or xz.
        keep: Called for each regular file with its header and its content.

    Returns:
        The results of `keep` by normalized name. A link has the result of its target.

    Raises:
        ArchiveError: If the archive is malformed, truncated or too large, has a name or link that
            leads outside of it, or has an entry that is not a file, directory or link.
    """
    files: dict[str, T] = {}
    links: dict[str, str] = {}
    try:
        stream = _Expanded(source)
        with tarfile.open(fileobj=stream, mode="r|", tarinfo=StrictHeader) as archive:
            for number, member in enumerate(iter(archive.next, None)):
                vars(archive)["members"].clear()  # tarfile would keep every header in memory
                name = _checked_name(member, number)
                if name in files or name in links:
                    raise ArchiveError(f"duplicate entry {name!r}")
                stream.allow(HEADER_BYTES_MAX + (member.size if member.isreg() else 0))
                if member.issym() or member.islnk():
                    links[name] = _target(member, name)
                elif member.isreg():
                    content = _content(archive, member)
                    files[name] = keep(member, content)
                    deque(content, maxlen=0)  # skip what `keep` has not read
                    stream.allow(HEADER_BYTES_MAX)
        stream.finish()
    except (EOFError, tarfile.ReadError) as error:
        is_cut = isinstance(error, EOFError) or "end of data" in str(error)
        raise ArchiveError(_TRUNCATED if is_cut else f"not a tar archive: {error}") from None
    except (ValueError, tarfile.TarError, zlib.error, lzma.LZMAError, RecursionError) as error:
        raise ArchiveError(str(error)) from None
    return files | {name: files[target] for name, target in links.items() if target in files}


def check_named_digest(name: str, digest: str) -> None:
    """Check that a file of an OCI layout has the digest in its name, if the name has one.

    Raises:
        ArchiveError: If it does not.
    """
    named = _BLOB.fullmatch(name)
    if named and digest != f"sha256:{named[1]}":
        raise ArchiveError(f"{name} is corrupt: its content has digest {digest}")


def normalized(name: str) -> str:
    """Return a path in an archive without `.` and `..` components.

    Raises:
        ArchiveError: If it is too long, or leads outside of the archive.
    """
    path = posixpath.normpath(name)
    if len(name) > NAME_CHARS_MAX or "\0" in name or path.split("/")[0] in ("", ".."):
        raise ArchiveError(
            f"invalid path {name[:NAME_CHARS_MAX]!r}: expected a short path inside the archive"
        )
    return path


def _checked_name(member: tarfile.TarInfo, number: int) -> str:
    name = normalized(member.name)
    if number >= ENTRIES_MAX:
        raise ArchiveError(f"expected at most {ENTRIES_MAX} entries")
    is_file = member.isreg() and not member.issparse()
    if not (is_file or member.isdir() or member.issym() or member.islnk()):
        raise ArchiveError(f"invalid entry {name!r}: expected a file, directory or link")
    if not 0 <= member.size <= LAYER_BYTES_MAX:
        raise ArchiveError(f"invalid size of {name!r}: expected at most {LAYER_BYTES_MAX} bytes")
    return name


def _target(link: tarfile.TarInfo, name: str) -> str:
    """Return the target of a link. Docker links the layers that occur more than once."""
    base = posixpath.dirname(name) if link.issym() else ""
    return normalized(posixpath.join(base, link.linkname))


def _content(archive: tarfile.TarFile, member: tarfile.TarInfo) -> Iterator[bytes]:
    file = archive.extractfile(member)
    while file is not None and (chunk := file.read(CHUNK_BYTES)):
        yield chunk


class _Counted(io.RawIOBase):
    """Counts the bytes of a stream, and reads ahead far enough to recognize its format."""

    def __init__(self, source: io.BufferedIOBase) -> None:
        self._source = source
        self.start = source.read(len(_XZ_MAGIC))
        self._unread = io.BytesIO(self.start)
        self.read_bytes = 0

    def read(self, size: int = -1) -> bytes:
        """Return up to `size` bytes."""
        content = self._unread.read(size) or self._source.read(size)
        self.read_bytes += len(content)
        return content


class _Expanded(io.RawIOBase):
    """Decompresses an archive within the limits that the reader sets for each part of it."""

    def __init__(self, source: io.BufferedIOBase) -> None:
        self._source = _Counted(source)
        self._stream = _decompressed(self._source)
        self._read_bytes = 0
        self._limit_bytes = HEADER_BYTES_MAX

    def allow(self, size_bytes: int) -> None:
        """Fail if more than `size_bytes` are read before the next call."""
        self._limit_bytes = self._read_bytes + size_bytes

    def read(self, size: int = -1) -> bytes:
        """Return up to `size` uncompressed bytes."""
        try:
            content = self._stream.read(size)
        except OSError as error:
            if error.errno is not None:
                raise
            raise ArchiveError(f"failed to decompress: {error}") from None
        self._read_bytes += len(content)
        if self._read_bytes > self._limit_bytes:
            raise ArchiveError("a tar header or the padding is too large")
        if self._read_bytes > EXPANSION_FREE_BYTES + EXPANSION_MAX * self._source.read_bytes:
            raise ArchiveError(
                f"it expands to more than {EXPANSION_MAX} times its size: "
                "if you trust it, decompress it first"
            )
        return content

    def finish(self) -> None:
        """Read the padding, which also verifies the checksum of a compressed archive."""
        self.allow(TRAILER_BYTES_MAX)
        while self.read(CHUNK_BYTES):
            pass
        if self._read_bytes % tarfile.BLOCKSIZE:
            raise ArchiveError(_TRUNCATED)


def _decompressed(source: _Counted) -> io.RawIOBase | io.BufferedIOBase:
    # Not tarfile's r|*, which decompresses each block of input without a size limit.
    if source.start.startswith(GZIP_MAGIC):
        return gzip.GzipFile(fileobj=source, mode="rb")
    if source.start.startswith(_BZIP2_MAGIC):
        return bz2.BZ2File(source)
    if source.start.startswith(_XZ_MAGIC):
        return lzma.LZMAFile(cast("IO[bytes]", source))
    if source.start.startswith(ZSTD_MAGIC):
        raise ArchiveError(
            "zstd is not supported for the whole archive: pipe it through `zstd -dc`"
        )
    return source
