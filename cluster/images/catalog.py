"""Maps image references to stored images, with one small JSON file per reference.

A tag can move to another image; a digest cannot. A file's modification time records when its image
was last used.
"""

import contextlib
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from cluster.formats.images.reference import Reference, parse_reference
from cluster.linux.atomic_file import sync_directory, write_private
from cluster.linux.damage import read_derived
from cluster.linux.state_version import encode_json
from cluster.model.errors import InvalidArgumentError

_SUFFIX = ".json"


class Entry(msgspec.Struct, frozen=True):
    """An image reference and the digests of the stored image that it resolves to."""

    name: str
    """Fully qualified reference, with either a tag or a digest."""
    digest: str
    """Digest of the image's manifest or multi-platform index in the registry (Docker's RepoDigest).
    """
    manifest: str
    """Digest of the manifest for this host's CPU architecture."""
    config: str
    """Digest of the image configuration, which is the image ID."""
    is_local: bool = False
    """Whether the image was loaded or uploaded under this name, instead of being pulled.

    Such a name is never resolved in a registry, where anyone might own it, until it is pulled
    explicitly.
    """
    is_unconfirmed: bool = False
    """Whether this is a local tag that an archive has chosen, and no operator has named."""
    nested_indexes: tuple[str, ...] = ()
    """Digests of the indexes between `digest` and `manifest`."""

    @property
    def reference(self) -> Reference:
        """The entry's name as a parsed reference."""
        return parse_reference(self.name)


class Catalog:
    """Persistent mapping from image references to stored images."""

    def __init__(self, directory: Path) -> None:
        """Store the entries in `directory`, which must exist before any is added."""
        self._directory = directory

    def find(self, reference: Reference) -> Entry | None:
        """Return the entry for a reference, or None if there is none."""
        return _read(self._path(reference))

    def entries(self) -> Iterator[tuple[Entry, float]]:
        """Yield each entry with the Unix time of its last use."""
        for path in sorted(self._directory.glob(f"*{_SUFFIX}")):
            entry = _read(path)
            if entry is not None:
                with contextlib.suppress(FileNotFoundError):
                    yield entry, path.stat().st_mtime

    def add(self, entry: Entry) -> None:
        """Store an entry atomically, replacing any existing one for the same reference."""
        write_private(self._path(entry.reference), encode_json(entry))

    def touch(self, reference: Reference) -> None:
        """Set the last-used time of a reference to the current time."""
        with contextlib.suppress(FileNotFoundError):
            os.utime(self._path(reference))

    def remove(self, reference: Reference) -> None:
        """Delete the entry for a reference, if it exists."""
        with contextlib.suppress(FileNotFoundError):
            self._path(reference).unlink()
            sync_directory(self._directory)  # or a power loss could restore it without its layers

    def _path(self, reference: Reference) -> Path:
        key = hashlib.sha256(str(reference.pinned).encode()).hexdigest()[:32]
        return self._directory / (key + _SUFFIX)


def _read(path: Path) -> Entry | None:
    """Read an entry, or return None if the file is missing, corrupt or in an obsolete format."""
    return read_derived(path, _decode, InvalidArgumentError)


def _decode(content: bytes) -> Entry:
    entry = msgspec.json.decode(content, type=Entry)
    _ = entry.reference
    return entry
