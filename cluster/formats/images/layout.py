"""Parses the untrusted names and indexes of images in archives and OCI layouts.

Source: OCI image-spec 1.0, "OCI Image Layout".
"""

from collections.abc import Iterable
from dataclasses import replace

import msgspec

from cluster.formats.images.image import ImageError
from cluster.formats.images.manifest import MANIFEST_BYTES_MAX, is_digest
from cluster.formats.images.reference import Reference, check_new_tag, parse_reference
from cluster.model.errors import InvalidArgumentError

IMAGES_MAX = 256
"""Maximum number of images in one archive or upload, and of names for one image."""
CHUNK_BYTES = 1024 * 1024
DOCKER_INDEX = "manifest.json"
OCI_INDEX = "index.json"
FULL_NAME = "io.containerd.image.name"
REF_NAME = "org.opencontainers.image.ref.name"
"""Annotation with a full name (Podman, Buildah) or only a tag (Docker, containerd)."""
LOCAL_NAME = "io.hivewire.image.local"
"""Marks a saved local image, which keeps its digest when it is loaded. Services pin that digest.

The value is the repository if the image was saved by digest, and otherwise empty.
"""
_ATTACHMENT_MARKS = ("io.containerd.manifest.subject", "vnd.docker.reference.digest")
"""Annotations of attestations and signatures, which name the image that they belong to."""


class _Platform(msgspec.Struct):
    os: str = ""
    architecture: str = ""
    variant: str = ""


class Listed(msgspec.Struct, rename="camel"):
    """An entry of an OCI index: the descriptor of a manifest or of another index."""

    digest: str
    artifact_type: str = ""
    platform: _Platform | None = None
    annotations: dict[str, str] | None = None

    @property
    def names(self) -> tuple[Reference, ...]:
        """The entry's name, if it has a repository. Raises ImageError if it is invalid."""
        annotations = self.annotations or {}
        name = annotations.get(FULL_NAME) or annotations.get(REF_NAME, "")
        is_tag_only = "/" not in name and ":" not in name
        return () if is_tag_only or "@" in name else read_names_untrusted([name])

    @property
    def is_local(self) -> bool:
        """Whether the entry has the annotation `LOCAL_NAME`."""
        return LOCAL_NAME in (self.annotations or {})

    @property
    def pinned(self) -> tuple[Reference, ...]:
        """The reference by digest under which a local image was saved, if any."""
        repository = (self.annotations or {}).get(LOCAL_NAME)
        return pin_untrusted([repository] if repository else [], self.digest)

    @property
    def is_attachment(self) -> bool:
        """Whether the entry is no image, but an artifact such as an attestation."""
        return bool(self.artifact_type or (self.annotations or {}).keys() & _ATTACHMENT_MARKS)

    def may_run_on(self, architecture: str) -> bool:
        """Return whether the entry is for Linux on an architecture, or states no platform."""
        platform = self.platform
        return not platform or (platform.os, platform.architecture) == ("linux", architecture)

    @property
    def variant(self) -> str:
        """The variant of the CPU architecture, such as `v7`, or empty."""
        return self.platform.variant if self.platform else ""


class _Index(msgspec.Struct):
    manifests: list[Listed] | None = None
    """Docker 25.0 writes null for an image without a name."""


def read_index_untrusted(content: bytes, architecture: str) -> list[Listed]:
    """Return the entries of an OCI index that are not for another platform.

    Raises:
        ImageError: If the index is malformed or too large.
    """
    listed = decode_untrusted(content, _Index, "index").manifests or []
    if len(listed) > IMAGES_MAX:
        raise ImageError(f"invalid image archive: expected at most {IMAGES_MAX} images")
    if not all(is_digest(it.digest) for it in listed):
        raise ImageError("invalid image archive: expected only sha256 digests")
    return [it for it in listed if it.may_run_on(architecture)]


def decode_untrusted[T](content: bytes, kind: type[T], what: str) -> T:
    """Parse a JSON document of an archive.

    Raises:
        ImageError: If it is malformed or too large.
    """
    if len(content) > MANIFEST_BYTES_MAX:
        raise ImageError(f"invalid image archive: {what} is larger than {MANIFEST_BYTES_MAX} bytes")
    try:
        return msgspec.json.decode(content, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ImageError(f"invalid image archive: malformed {what}: {error}") from None


def read_names_untrusted(names: Iterable[str]) -> tuple[Reference, ...]:
    """Parse the tags that an image is to get.

    Raises:
        ImageError: If a name is invalid, has a digest or resembles an ID, or there are too many.
    """
    references: list[Reference] = []
    for name in names:
        try:
            references.append(parse_reference(name))
            check_new_tag(references[-1])
        except InvalidArgumentError as error:
            raise ImageError(f"invalid image name {name[:300]!r}: {error}") from None
        if references[-1].digest:  # it would let any content pose as a pinned image
            raise ImageError(f"invalid image name {name!r}: expected a tag, not a digest")
        if len(references) > IMAGES_MAX:
            raise ImageError(f"invalid image: expected at most {IMAGES_MAX} names")
    return tuple(references)


def pin_untrusted(repositories: Iterable[str], digest: str) -> tuple[Reference, ...]:
    """Return the references to a manifest, whose digest the caller verifies, in some repositories.

    Raises:
        ImageError: If a repository is invalid, or there are too many.
    """
    return tuple(replace(it, tag="", digest=digest) for it in read_names_untrusted(repositories))


def blob_name(digest: str) -> str:
    """Return the name of a blob in an OCI layout."""
    return f"blobs/{digest.replace(':', '/')}"
