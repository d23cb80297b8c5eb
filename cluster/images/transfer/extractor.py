"""Helper process that stages the files of an image archive, each under its digest.

`load` runs it with the archive as standard input. It has no capabilities, limited memory, and the
staging directory as its root.
"""
# ruff: noqa: PTH104, PTH123

from __future__ import annotations

import hashlib
import json
import os
import sys
import tarfile
from collections.abc import Iterator

from cluster.images.transfer.archive import (
    ArchiveError,
    check_named_digest,
    normalized,
    read_files_untrusted,
)
from cluster.linux.confinement import confine, image_root
from cluster.linux.free_space import check_space

_PARTIAL = "extracted.part"


def main(directory: str) -> None:
    """Stage standard input in `directory`, and print a JSON object that maps names to digests."""
    source = os.fdopen(sys.stdin.fileno(), "rb", closefd=False)
    hashlib.sha256()  # initializes OpenSSL, which reads files
    confine(image_root(directory), 0)
    try:
        print(json.dumps(read_files_untrusted(source, _stage)))  # noqa: T201
    except ArchiveError as error:
        sys.exit(f"invalid image archive: {error}")
    except OSError as error:
        sys.exit(f"failed to store image archive: {error.strerror}")


def _stage(member: tarfile.TarInfo, chunks: Iterator[bytes]) -> str:
    check_space("/", member.size)
    content = hashlib.sha256()
    with open(_PARTIAL, "wb") as file:
        for chunk in chunks:
            check_space("/")
            content.update(chunk)
            file.write(chunk)
    digest = f"sha256:{content.hexdigest()}"
    check_named_digest(normalized(member.name), digest)
    os.rename(_PARTIAL, content.hexdigest())
    return digest
