"""Helper process that does for an image archive what skopeo 1.9 cannot do.

It finds the format. It decompresses a Docker archive, because skopeo fails on gzip. It extracts the
regular files of an OCI archive, because skopeo can neither list its images nor select one that has
no unique name. Decision 0040 has the experiments.

The helper has no capabilities, limited memory, and the directory of the archive as its root.
"""
# ruff: noqa: PTH103, PTH104, PTH123

from __future__ import annotations

import bz2  # noqa: F401  # pyright: ignore[reportUnusedImport]
import gzip  # noqa: F401  # pyright: ignore[reportUnusedImport]
import lzma  # tarfile would import all three on demand, which `confine` prevents
import os
import posixpath
import re
import shutil
import sys
import tarfile
import zlib

from cluster.linux.confinement import confine, image_root
from cluster.linux.free_space import check_space

ENTRIES_MAX = 20_000
ARCHIVE = "archive"
DOCKER, OCI = "docker", "oci"
TRUNCATED = "unexpected end of file: the archive is truncated"
TOO_LARGE = "it expands to too many times its size: if you trust it, decompress it first"
_LAYOUT_FILE = re.compile(r"index\.json|blobs/sha256/[0-9a-f]{64}")
_NAME_CHARS_SHOWN = 255
_CHUNK_BYTES = 1024 * 1024


def main(directory: str, size_bytes_max: str) -> None:
    """Print the format of `directory`/archive. Decompress or extract it there.

    Args:
        directory: Contains only the archive: plain, or compressed with gzip, bzip2 or xz.
        size_bytes_max: Limit on the total size of the files in the archive.
    """
    os.umask(0o022)
    confine(image_root(directory), 0)
    try:
        print(_prepare(int(size_bytes_max)))  # noqa: T201
    except EOFError:
        sys.exit(f"invalid image archive: {TRUNCATED}")
    except tarfile.ReadError as error:
        reason = TRUNCATED if "end of data" in str(error) else "not a tar archive, or truncated"
        sys.exit(f"invalid image archive: {reason}")
    except (ValueError, OSError, tarfile.TarError, zlib.error, lzma.LZMAError) as error:
        if isinstance(error, OSError) and error.errno:
            sys.exit(f"failed to store image archive: {error.strerror}")
        sys.exit(f"invalid image archive: {error}")


def _prepare(size_bytes_max: int) -> str:
    with open(ARCHIVE, "rb") as raw, tarfile.open(fileobj=raw) as archive:
        files: dict[str, tarfile.TarInfo] = {}
        size_bytes = 0
        for number, member in enumerate(archive):
            if number >= ENTRIES_MAX:
                raise ValueError(f"expected at most {ENTRIES_MAX} entries")
            name = _checked_name(member)
            check_space("/", member.size)
            size_bytes += abs(member.size)
            if size_bytes > size_bytes_max:
                raise ValueError(TOO_LARGE)
            if member.isreg():
                files[name] = member
        # Docker writes both indexes. Only its own is present in every version.
        if "manifest.json" in files:
            if archive.fileobj is not raw:
                _decompress(archive, size_bytes_max)
            return DOCKER
        if "index.json" not in files:
            raise ValueError(
                "it has neither manifest.json nor index.json: it is truncated, or was not written "
                "by `docker save` or as an OCI layout"
            )
        os.makedirs("blobs/sha256")
        for name in filter(_LAYOUT_FILE.fullmatch, files):
            check_space("/", files[name].size)
            with open(name, "xb") as file:
                if content := archive.extractfile(files[name]):
                    shutil.copyfileobj(content, file)
        return OCI


def _decompress(archive: tarfile.TarFile, size_bytes_max: int) -> None:
    archive.fileobj.seek(0)
    with open("plain", "xb") as file:
        while chunk := archive.fileobj.read(_CHUNK_BYTES):
            check_space("/")
            if file.tell() + len(chunk) > size_bytes_max:
                raise ValueError(TOO_LARGE)
            file.write(chunk)
    os.rename("plain", ARCHIVE)


def _checked_name(member: tarfile.TarInfo) -> str:
    """Return the normalized name. A path that leads outside is harmless, but never legitimate."""
    name = posixpath.normpath(member.name)
    base = posixpath.dirname(name) if member.issym() else ""
    for path in (name, posixpath.join(base, member.linkname)):
        if posixpath.normpath(path).split("/")[0] in ("", ".."):
            raise ValueError(
                f"invalid path {path[:_NAME_CHARS_SHOWN]!r}: expected a path inside the archive"
            )
    return name
