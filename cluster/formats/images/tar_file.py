"""Decompresses and lists an untrusted image archive within bounds, on the node and in the client.

It imports everything at the top, because `extractor` can import nothing once it is confined.
"""

import contextlib
import io
import posixpath
import tarfile
from collections.abc import Generator, Iterator

from cluster.formats.images.compression import DECOMPRESSION_ERRORS, decompressed
from cluster.linux.tar_header import BoundedHeader

ENTRIES_MAX = 20_000
EXPANSION_MAX = 200
"""Limit on the ratio of an archive's size to its compressed size. Real images have less than 10."""
EXPANSION_FREE_BYTES = 256 * 1024**2
"""Size up to which an archive may have any compression ratio."""
LINKS_MAX = 40
"""Maximum length of a chain of links, as in Linux."""
TRUNCATED = "unexpected end of file: the archive is truncated"
TOO_LARGE = "it expands to too many times its size: if you trust it, decompress it first"
_NAME_CHARS_SHOWN = 255
_CHUNK_BYTES = 1024 * 1024

type Listing = dict[str, tuple[int, int]]
"""The offset and the size in bytes of each file in an archive, by its normalized name."""


class ArchiveError(ValueError):
    """An archive or a layout is malformed, or exceeds a limit."""


def expanded_bytes_max(size_bytes: int) -> int:
    """Return the size to which an archive of `size_bytes` may expand."""
    return EXPANSION_FREE_BYTES + EXPANSION_MAX * size_bytes


def decompress(file: io.BufferedReader, size_bytes_max: int) -> Iterator[bytes]:
    """Yield the uncompressed content of a file.

    Raises:
        ArchiveError: If it is damaged, or exceeds `size_bytes_max`.
    """
    size_bytes = 0
    with _archive_errors():
        content = decompressed(file)
        while chunk := content.read(_CHUNK_BYTES):
            size_bytes += len(chunk)
            if size_bytes > size_bytes_max:
                raise ArchiveError(TOO_LARGE)
            yield chunk


def list_files(file: io.BufferedReader) -> Listing:
    """Return the regular files of an uncompressed archive, and the links that lead to them.

    Raises:
        ArchiveError: If it is invalid, a path leads outside, or it has too many members.
    """
    members: dict[str, tarfile.TarInfo] = {}
    links: dict[str, str] = {}
    with _archive_errors(), tarfile.open(fileobj=file, mode="r:", tarinfo=BoundedHeader) as archive:
        for number, member in enumerate(archive):
            if number >= ENTRIES_MAX:
                raise ArchiveError(f"expected at most {ENTRIES_MAX} entries")
            name = inside(member.name)
            if member.issparse():
                raise ArchiveError("it has a sparse file: create it without `tar --sparse`")
            members[name] = member
            links.pop(name, None)
            if member.issym() or member.islnk():  # Docker links the layers that occur twice
                base = posixpath.dirname(name) if member.issym() else ""
                links[name] = inside(posixpath.join(base, member.linkname))
    return {
        name: (target.offset_data, target.size)
        for name in members
        if (target := members.get(_follow(name, links))) and target.isreg() and target.size >= 0
    }


def _follow(name: str, links: dict[str, str]) -> str:
    for _ in range(LINKS_MAX):
        name = links.get(name, name)
    return name


def inside(path: str) -> str:
    """Normalize a path, and raise ArchiveError if it leads outside the archive."""
    name = posixpath.normpath(path)
    if name.split("/")[0] in ("", ".."):
        raise ArchiveError(
            f"invalid path {path[:_NAME_CHARS_SHOWN]!r}: expected a path inside the archive"
        )
    return name


@contextlib.contextmanager
def _archive_errors() -> Generator[None]:
    """Turn the errors of the parsers into ArchiveError, but not those of system calls."""
    try:
        yield
    except EOFError:
        raise ArchiveError(TRUNCATED) from None
    except tarfile.ReadError as error:
        reason = TRUNCATED if "end of data" in str(error) else "not a tar archive, or truncated"
        raise ArchiveError(reason) from None
    except (
        ValueError, IndexError, OverflowError, RecursionError,
        tarfile.TarError, *DECOMPRESSION_ERRORS,
    ) as error:  # fmt: skip
        if isinstance(error, OSError) and error.errno:
            raise
        raise ArchiveError(str(error)) from None
