"""Finds the images in the files of a Docker archive or an OCI layout, which are untrusted (pure).

Sources: Docker Image Specification 1.3, "Combined Image JSON + Filesystem Changeset Format", and
OCI image-spec 1.0, "OCI Image Layout".
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import TypeVar

import msgspec

from cluster.images.image import ImageError
from cluster.images.manifest import (
    MANIFEST_BYTES_MAX,
    is_digest,
    read_description_untrusted,
    read_manifest_or_index_untrusted,
    read_manifest_untrusted,
)
from cluster.images.reference import Reference, parse_reference
from cluster.images.transfer.archive import ArchiveError, check_named_digest, normalized
from cluster.model.errors import InvalidArgumentError

T = TypeVar("T")

IMAGES_MAX = 256
"""Maximum number of images in one archive or upload, and of names for one image."""
CONFIGS_BYTES_MAX = 64 * 1024**2
"""Limit on the total size of the configurations in one archive."""
NESTING_MAX = 3
"""Maximum number of indexes between `index.json` and a manifest."""
DOCKER_INDEX = "manifest.json"
OCI_INDEX = "index.json"
FULL_NAME = "io.containerd.image.name"
REF_NAME = "org.opencontainers.image.ref.name"
"""Annotation with a full name (Podman, Buildah) or only a tag (Docker, containerd)."""

ReadFile = Callable[[str], bytes | None]
"""Returns up to `MANIFEST_BYTES_MAX` + 1 bytes of a file, or None if it does not exist."""


@dataclass(frozen=True, slots=True)
class ArchivedImage:
    """An image in an archive or a layout."""

    config: bytes
    layers: tuple[tuple[str, str], ...]
    """The diff ID and the file name of each layer, lowest first. The file may be missing."""
    names: tuple[Reference, ...]

    @property
    def id(self) -> str:
        """The image ID."""
        return _digest(self.config)


class _Source(msgspec.Struct):
    urls: list[str] | None = None


class _DockerImage(msgspec.Struct, rename="pascal"):
    config: str
    layers: list[str]
    repo_tags: list[str] | None = None
    layer_sources: dict[str, _Source] | None = None


class _Platform(msgspec.Struct):
    os: str = ""
    architecture: str = ""


class _Listed(msgspec.Struct):
    digest: str
    platform: _Platform | None = None
    annotations: dict[str, str] | None = None


class _Index(msgspec.Struct):
    manifests: list[_Listed]


def read_images_untrusted(read: ReadFile, architecture: str) -> list[ArchivedImage]:
    """Return the images of an archive or a layout, each once with all of its names.

    Args:
        read: Access to the files.
        architecture: The architecture to select from multi-platform images, such as `amd64`.

    Raises:
        ImageError: If there is no image, or an index, manifest or configuration is invalid.
    """
    try:
        return _merged(_images(read, architecture))
    except ArchiveError as error:
        raise ImageError(f"invalid image archive: {error}") from None


def read_names_untrusted(names: Iterable[str]) -> tuple[Reference, ...]:
    """Parse the tags that an image is to get.

    Raises:
        ImageError: If a name is invalid or has a digest, or there are too many.
    """
    references: list[Reference] = []
    for name in names:
        try:
            references.append(parse_reference(name))
        except InvalidArgumentError as error:
            raise ImageError(f"invalid image name {name[:300]!r}: {error}") from None
        if references[-1].digest:  # it would let any content pose as a pinned image
            raise ImageError(f"invalid image name {name!r}: expected a tag, not a digest")
        if len(references) > IMAGES_MAX:
            raise ImageError(f"invalid image: expected at most {IMAGES_MAX} names")
    return tuple(references)


def blob_name(digest: str) -> str:
    """Return the name of a blob in an OCI layout."""
    return f"blobs/{digest.replace(':', '/')}"


def _merged(found: Iterable[ArchivedImage]) -> list[ArchivedImage]:
    images: dict[str, ArchivedImage] = {}
    size_bytes = 0
    for image in found:
        size_bytes += len(image.config)
        if size_bytes > CONFIGS_BYTES_MAX:
            raise ArchiveError(f"expected at most {CONFIGS_BYTES_MAX} bytes of configurations")
        known = images.get(image.id, image)
        images[image.id] = replace(known, names=tuple(dict.fromkeys((*known.names, *image.names))))
    if not images:
        raise ArchiveError("it contains no image for this node's platform")
    return list(images.values())


def _images(read: ReadFile, architecture: str) -> Iterator[ArchivedImage]:
    # Docker writes both indexes. Only its own is present in every version.
    if (content := read(DOCKER_INDEX)) is not None:
        for image in _bounded(_decode(content, list[_DockerImage], DOCKER_INDEX)):
            if any(source.urls for source in (image.layer_sources or {}).values()):
                raise ArchiveError("layers with external `urls` are not supported")
            layers = list(map(normalized, image.layers))
            yield _image(_file(read, normalized(image.config)), layers, image.repo_tags or ())
    elif (content := read(OCI_INDEX)) is not None:
        for listed in _for_platform(content, architecture):
            manifest = read_manifest_untrusted(_manifest(read, listed.digest, architecture))
            config = _file(read, blob_name(manifest.config))
            yield _image(config, list(map(blob_name, manifest.layers)), _names(listed))
    else:
        raise ArchiveError(
            f"it has neither {DOCKER_INDEX} nor {OCI_INDEX}: it is truncated, or was not written "
            "by `docker save` or as an OCI layout"
        )


def _image(config: bytes, layers: list[str], names: Iterable[str]) -> ArchivedImage:
    diff_ids = read_description_untrusted(config).diff_ids
    if len(diff_ids) != len(layers):
        raise ArchiveError("a manifest and its configuration list different numbers of layers")
    pairs = tuple(zip(diff_ids, layers, strict=True))
    return ArchivedImage(config, pairs, read_names_untrusted(names))


def _names(listed: _Listed) -> list[str]:
    annotations = listed.annotations or {}
    name = annotations.get(FULL_NAME) or annotations.get(REF_NAME, "")
    is_tag_only = "/" not in name and ":" not in name
    return [] if is_tag_only or "@" in name else [name]


def _manifest(read: ReadFile, digest: str, architecture: str) -> bytes:
    """Return the manifest that `digest` leads to, through any multi-platform indexes."""
    for _ in range(NESTING_MAX + 1):
        if not is_digest(digest):
            raise ArchiveError("expected only sha256 digests")
        content = _file(read, blob_name(digest))
        if not read_manifest_or_index_untrusted(content).is_index:
            return content
        matching = _for_platform(content, architecture)
        if not matching:
            raise ArchiveError("it contains no image for this node's platform")
        digest = matching[0].digest
    raise ArchiveError(f"expected at most {NESTING_MAX} nested indexes")


def _for_platform(index: bytes, architecture: str) -> list[_Listed]:
    listed = _bounded(_decode(index, _Index, "index").manifests)
    return [it for it in listed if it.platform in (None, _Platform("linux", architecture))]


def _bounded(images: list[T]) -> list[T]:
    if len(images) > IMAGES_MAX:
        raise ArchiveError(f"expected at most {IMAGES_MAX} images")
    return images


def _file(read: ReadFile, name: str) -> bytes:
    content = read(name)
    if content is None:
        raise ArchiveError(f"{name!r} is missing")
    _check_size(content, repr(name))
    check_named_digest(name, _digest(content))
    return content


def _decode(content: bytes, kind: type[T], what: str) -> T:
    _check_size(content, what)
    try:
        return msgspec.json.decode(content, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ArchiveError(f"malformed {what}: {error}") from None


def _check_size(content: bytes, what: str) -> None:
    if len(content) > MANIFEST_BYTES_MAX:
        raise ArchiveError(f"{what} is larger than {MANIFEST_BYTES_MAX} bytes")


def _digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
