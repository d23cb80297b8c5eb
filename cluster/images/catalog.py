"""Which names lead to which image here: one small file per name.

A name with a tag may move to another image; one with a digest never does. When a file was last
touched is when its image was last used.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from cluster.images.reference import Reference, parse_reference
from cluster.linux.atomic_file import write_private
from cluster.model.errors import InvalidArgumentError

_SUFFIX = ".json"


class Entry(msgspec.Struct, frozen=True):
    """What a name leads to."""

    name: str
    """The whole reference, with a tag or with a digest."""
    digest: str
    """What the registry calls the image."""
    manifest: str
    """Digest of the manifest for this machine's processor."""
    config: str
    """Digest of the configuration, which is the image's id."""

    @property
    def reference(self) -> Reference:
        """Return the name, read."""
        return parse_reference(self.name)


class Catalog:
    """The names in one directory."""

    def __init__(self, directory: Path) -> None:
        """Use `directory`, which exists."""
        self._directory = directory

    def find(self, reference: Reference) -> Entry | None:
        """Return what a name leads to."""
        return _read(self._path(reference))

    def entries(self) -> Iterator[tuple[Entry, float]]:
        """Yield every name and the Unix time of its last use."""
        for path in sorted(self._directory.glob(f"*{_SUFFIX}")):
            entry = _read(path)
            if entry is not None:
                with contextlib.suppress(FileNotFoundError):
                    yield entry, path.stat().st_mtime

    def add(self, entry: Entry) -> None:
        """Let a name lead to an image, from now on."""
        write_private(self._path(entry.reference), msgspec.json.encode(entry))

    def touch(self, reference: Reference) -> None:
        """Note that a name is used now."""
        with contextlib.suppress(FileNotFoundError):
            os.utime(self._path(reference))

    def remove(self, reference: Reference) -> None:
        """Forget a name."""
        self._path(reference).unlink(missing_ok=True)

    def _path(self, reference: Reference) -> Path:
        key = hashlib.sha256(str(reference.pinned).encode()).hexdigest()[:32]
        return self._directory / (key + _SUFFIX)


def _read(path: Path) -> Entry | None:
    """Return what a file says; what an earlier version or a broken disk left says nothing."""
    try:
        entry = msgspec.json.decode(path.read_bytes(), type=Entry)
        _ = entry.reference
    except (FileNotFoundError, msgspec.MsgspecError, UnicodeDecodeError, InvalidArgumentError):
        return None
    return entry
