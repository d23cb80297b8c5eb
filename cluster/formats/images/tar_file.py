"""Decompresses and lists an untrusted image archive within bounds, on the node and in the client.

It imports everything at the top, because `extractor` can import nothing once it is confined.
"""

import contextlib
import io
import posixpath
import tarfile
from collections.abc import Generator, Iterator
from typing import cast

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
_LINK_DEPTH_MAX = 8
"""Depth down to which links to directories are followed. Blobs have the depth 3."""
_NAME_CHARS_SHOWN = 255
_CHUNK_BYTES = 1024 * 1024

type Extents = tuple[tuple[int, int], ...]
"""The position and the size in bytes of each part of a sparse file that is no hole."""
type Listing = dict[str, tuple[int, int, Extents | None] | str]
"""The members of an archive, by their normalized names.

A file has its offset in the archive, its size in bytes, and its extents if it is sparse. A link has
the normalized name of its target.
"""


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
    """Return the regular files and the links of an uncompressed archive.

    Raises:
        ArchiveError: If it is invalid, a path leads outside, or it has too many members.
    """
    listing: Listing = {}
    with _archive_errors(), tarfile.open(fileobj=file, mode="r:", tarinfo=BoundedHeader) as archive:
        for number, member in enumerate(archive):
            if number >= ENTRIES_MAX:
                raise ArchiveError(f"expected at most {ENTRIES_MAX} entries")
            name = inside(member.name)
            listing.pop(name, None)
            if member.issym() or member.islnk():  # Docker links the layers that occur twice
                base = posixpath.dirname(name) if member.issym() else ""
                listing[name] = inside(posixpath.join(base, member.linkname))
            elif member.isreg() and member.size >= 0:
                sparse = cast("Extents | None", member.sparse)  # typeshed has it as bytes
                extents = None if sparse is None else tuple(it for it in sparse if it[1])
                listing[name] = (member.offset_data, member.size, extents)
    return listing


def resolve(listing: Listing, name: str) -> str:
    """Return a normalized name without the links in it. Each directory may be one."""
    for _ in range(LINKS_MAX):
        parts = name.split("/", _LINK_DEPTH_MAX)
        for count in range(1, len(parts) + 1):
            if isinstance(target := listing.get("/".join(parts[:count])), str):
                name = "/".join((target, *parts[count:])).removeprefix("./")
                break
        else:
            break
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
