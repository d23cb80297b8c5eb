"""The images of a node under all their names, and which of them may go (pure)."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from cluster.images.catalog import Entry
from cluster.images.manifest import ImageDescription
from cluster.images.reference import Reference, parse_reference
from cluster.model.errors import InvalidArgumentError, NotFoundError

KEEP_S = 7 * 86400.0
"""How long an image stays after the last task that used it."""
KEEP_WHEN_FULL_S = 3600.0
"""The same on a disk that is nearly full: a service may be just about to start again."""
DISK_FULL_RATIO = 0.85
"""Part of a disk's space in use that makes it nearly full."""
_ALGORITHM = "sha256:"


@dataclass(frozen=True, slots=True)
class Layer:
    """An unpacked layer."""

    name: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class StoredImage:
    """An image of this node."""

    id: str
    """Digest of its configuration, `sha256:…`."""
    names: tuple[Entry, ...]
    """Those with a tag and those with a digest."""
    description: ImageDescription
    layers: tuple[Layer, ...]
    """Lowest first."""
    used_at: float
    """Unix time, seconds, when it was last asked for."""

    @property
    def tags(self) -> tuple[Reference, ...]:
        """Return its names that have a tag."""
        return tuple(it.reference for it in self.names if it.reference.tag)

    @property
    def digests(self) -> tuple[Reference, ...]:
        """Return its names that have a digest: what registries call it."""
        return tuple(it.reference for it in self.names if it.reference.digest)

    @property
    def size_bytes(self) -> int:
        """Return how much all its files hold."""
        return sum(layer.size_bytes for layer in self.layers)


def find(images: Sequence[StoredImage], name: str) -> StoredImage:
    """Return the image of a name, an id or the beginning of an id.

    Raises:
        NotFound: there is none, with Docker's words. Invalid: several ids begin so.
    """
    shown = name
    with contextlib.suppress(InvalidArgumentError):  # 64 hexadecimal digits are an id
        reference = parse_reference(name)
        shown = reference.familiar()
        for image in images:
            if reference.pinned in (*image.tags, *image.digests):
                return image
    prefix = name.removeprefix(_ALGORITHM)
    found = [image for image in images if prefix and image.id.startswith(_ALGORITHM + prefix)]
    if len(found) > 1:
        raise InvalidArgumentError(f"several images have ids that begin with {prefix}")
    if not found:
        raise NotFoundError(f"No such image: {shown}")
    return found[0]


def shared_bytes(images: Sequence[StoredImage]) -> dict[str, int]:
    """Return by id how much of each image is in layers that others have, too."""
    owners = Counter(layer.name for image in images for layer in image.layers)
    return {
        image.id: sum(layer.size_bytes for layer in image.layers if owners[layer.name] > 1)
        for image in images
    }


def total_bytes(images: Sequence[StoredImage]) -> int:
    """Return how much all images hold together."""
    return sum({layer.name: layer.size_bytes for it in images for layer in it.layers}.values())


def expired(
    images: Sequence[StoredImage], used: Collection[str], now: float, disk_used: float
) -> list[StoredImage]:
    """Return the images that have been of no use for too long.

    used: ids of those that tasks need. now: Unix time, seconds. disk_used: part of the disk.
    """
    keep_s = KEEP_WHEN_FULL_S if disk_used > DISK_FULL_RATIO else KEEP_S
    return [it for it in images if it.id not in used and it.used_at < now - keep_s]
