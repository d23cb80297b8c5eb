"""Finds the images in an untrusted Docker archive, OCI archive or OCI layout.

The client and the node both use it, so `hivewire image load` and `docker load` agree. Nothing is
extracted, and layers are verified only when they are unpacked.

Sources: Docker Image Specification 1.3, "Combined Image JSON + Filesystem Changeset Format";
OCI image-spec 1.1, "OCI Image Layout".
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from compression import zstd
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path

import msgspec

from cluster.formats.images import tar_file
from cluster.formats.images.compression import MAGIC_BYTES, Compression, detect
from cluster.formats.images.image import ImageError
from cluster.formats.images.layout import (
    CHUNK_BYTES,
    DOCKER_INDEX,
    IMAGES_MAX,
    OCI_INDEX,
    Listed,
    blob_name,
    decode_untrusted,
    read_index_untrusted,
    read_names_untrusted,
)
from cluster.formats.images.manifest import (
    MANIFEST_BYTES_MAX,
    read_description_untrusted,
    read_manifest_or_index_untrusted,
    read_manifest_untrusted,
)
from cluster.formats.images.reference import Reference
from cluster.formats.images.tar_file import ArchiveError

STORED_COMPRESSIONS = (Compression.GZIP, Compression.ZSTD)
"""The compressions that have an OCI media type. Other layers are compressed anew."""
ZSTD_LEVEL = 1
DOCUMENTS_MAX = 4 * IMAGES_MAX
"""Maximum number of manifests and nested indexes that are read in one archive."""
_BASELINE_VARIANTS = {"amd64": "v1", "arm64": "v8", "arm": "v7"}
"""The variant of each architecture that every supported host runs."""


@dataclass(frozen=True, slots=True)
class Slice:
    """A range of bytes in a file."""

    path: Path
    offset: int
    size_bytes: int
    extents: tar_file.Extents | None = None
    """If the content is sparse, the parts of it that the file has, in a row from `offset`."""

    @classmethod
    def whole(cls, path: Path) -> Slice:
        """Return all of a file."""
        return cls(path, 0, path.stat().st_size)

    def chunks(self) -> Iterator[bytes]:
        """Yield the content, or raise ArchiveError if the file ends before it."""
        extents = ((0, self.size_bytes),) if self.extents is None else self.extents
        if self.offset + sum(size for _, size in extents) > self.path.stat().st_size:
            raise ArchiveError(tar_file.TRUNCATED)
        position = 0
        with self.path.open("rb") as file:
            file.seek(self.offset)
            for start, size_bytes in (*extents, (self.size_bytes, 0)):
                for read, end in ((bytes, start), (file.read, start + size_bytes)):  # a hole first
                    while (count := min(CHUNK_BYTES, min(end, self.size_bytes) - position)) > 0:
                        yield read(count)
                        position += count

    def start(self, size_bytes: int = MANIFEST_BYTES_MAX + 1) -> bytes:
        """Return up to `size_bytes` of the content."""
        return b"".join(replace(self, size_bytes=min(size_bytes, self.size_bytes)).chunks())

    def compression(self) -> Compression | None:
        """Return the compression of the content."""
        return detect(self.start(MAGIC_BYTES))


type Files = Callable[[str], Slice | None]
"""Returns a file of an archive or a layout, or None if it does not exist."""


@dataclass(frozen=True, slots=True)
class SourceImage:
    """An image in an archive or a layout."""

    config: bytes
    layers: tuple[tuple[str, str], ...]
    """The diff ID and the file name of each layer, lowest first. The file may be missing."""
    names: tuple[Reference, ...]
    manifest: bytes = b""
    """The manifest of a saved local image, which must keep its digest. Otherwise empty."""
    pinned: tuple[Reference, ...] = ()
    """The references to `manifest` by digest under which the image was saved."""

    @property
    def id(self) -> str:
        """The image ID."""
        return digest_of([self.config])

    @property
    def kept_blobs(self) -> tuple[str, ...]:
        """The digests of the layer blobs that `manifest` lists, lowest first."""
        return read_manifest_untrusted(self.manifest).layers if self.manifest else ()


class _DockerImage(msgspec.Struct, rename="pascal"):
    config: str
    layers: list[str] | None
    repo_tags: list[str] | None = None


def digest_of(chunks: Iterable[bytes]) -> str:
    """Return the SHA-256 digest of some data, such as `sha256:2c26…`."""
    content = hashlib.sha256()
    for chunk in chunks:
        content.update(chunk)
    return f"sha256:{content.hexdigest()}"


def compress(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the blob in which a node stores an uncompressed layer."""
    compressor = zstd.ZstdCompressor(ZSTD_LEVEL)
    yield from map(compressor.compress, chunks)
    yield compressor.flush()


def check_blob(name: str, digest: str) -> None:
    """Raise ArchiveError if a file of a layout is named after another digest than its own."""
    if name.startswith("blobs/sha256/") and name != blob_name(digest):
        raise ArchiveError(f"{name!r} is corrupt: its content has digest {digest}")


def files_in(archive: Path, listing: tar_file.Listing) -> Files:
    """Return the files of an uncompressed archive, or raise ArchiveError for a bad sparse one."""
    files = {name: Slice(archive, *it) for name, it in listing.items() if not isinstance(it, str)}
    sparse = [it for it in files.values() if it.extents is not None]
    if sum(it.size_bytes for it in sparse) > archive.stat().st_size + tar_file.EXPANSION_FREE_BYTES:
        raise ArchiveError("its sparse files are too large: create it without `tar --sparse`")
    for file in sparse:
        bounds = [0, *(it for at, size in file.extents or () for it in (at, at + size))]
        if any(first > second for first, second in pairwise((*bounds, file.size_bytes))):
            raise ArchiveError("it has a sparse file with an invalid map")
    return lambda name: files.get(tar_file.resolve(listing, name))


def find_file(files: Files, name: str) -> Slice:
    """Return a file that must exist.

    Raises:
        ArchiveError: If it does not.
    """
    file = files(tar_file.inside(name))
    if file is None:
        raise ArchiveError(f"{name[:300]!r} is missing")
    return file


def read_images(files: Files, architecture: str) -> list[SourceImage]:
    """Return the images for one architecture, each once with all of its names.

    Raises:
        ArchiveError: If there is no such image, or a file is missing.
        ImageError: If an index, manifest or configuration is invalid.
    """
    images: dict[tuple[str, bytes], SourceImage] = {}
    for image in _Reader(files, architecture).images():
        known = images.get((image.id, image.manifest), image)
        images[image.id, image.manifest] = replace(
            known,
            names=tuple(dict.fromkeys((*known.names, *image.names))),
            pinned=tuple(dict.fromkeys((*known.pinned, *image.pinned))),
        )
    if not images:
        raise ArchiveError(
            f"it contains no image for this node's platform: build or pull the image with "
            f"`--platform linux/{architecture}`, and save it again"
        )
    return list(images.values())


class _Reader:
    """Reads the two indexes of an archive.

    Docker writes both. Only `manifest.json` is right in every version, but it lists one platform
    of each image: that of the computer which saved it.
    """

    def __init__(self, files: Files, architecture: str) -> None:
        self._files = files
        self._architecture = architecture
        self._documents = 0

    def images(self) -> list[SourceImage]:
        docker_index, oci_index = self._files(DOCKER_INDEX), self._files(OCI_INDEX)
        if docker_index is None and oci_index is None:
            raise ArchiveError(
                f"it has neither {DOCKER_INDEX} nor {OCI_INDEX}: it is truncated, or was not "
                "written by `docker save` or as an OCI layout"
            )
        listed = read_index_untrusted(oci_index.start(), self._architecture) if oci_index else []
        if docker_index and not any(it.is_local for it in listed):
            images = self._docker_images(docker_index.start())
            if not listed or (images and all(map(self._is_own, images))):
                return images
        return [image for entry in listed if (image := self._oci_image(entry))]

    def _is_own(self, image: SourceImage) -> bool:
        described = read_description_untrusted(image.config)
        return (described.os, described.architecture) == ("linux", self._architecture)

    def _docker_images(self, index: bytes) -> list[SourceImage]:
        listed = decode_untrusted(index, list[_DockerImage], DOCKER_INDEX)
        if len(listed) > IMAGES_MAX:
            raise ArchiveError(f"expected at most {IMAGES_MAX} images")
        return [
            _image(
                self._read(one.config), one.layers or (), read_names_untrusted(one.repo_tags or ())
            )
            for one in listed
        ]

    def _oci_image(self, entry: Listed) -> SourceImage | None:
        """Return the image of an entry of `index.json`, or None if it has none for this node.

        A single manifest is returned whatever its platform, so that the node can name that.
        """
        if entry.is_attachment:
            return None
        content = self._document(entry)
        if read_manifest_or_index_untrusted(content).is_index:
            return self._select(content, entry.names)
        image = self._manifest_image(content, entry.names)
        return replace(image, manifest=content, pinned=entry.pinned) if entry.is_local else image

    def _select(self, index: bytes, names: tuple[Reference, ...]) -> SourceImage | None:
        """Return this node's image in an index. Docker saves only the platforms that it has."""
        pending = self._candidates(index)
        while pending:
            content = self._document(pending.pop(0))
            if read_manifest_or_index_untrusted(content).is_index:
                pending += self._candidates(content)
            elif self._is_own(image := self._manifest_image(content, names)):
                return image
        return None

    def _candidates(self, index: bytes) -> list[Listed]:
        portable = ("", _BASELINE_VARIANTS.get(self._architecture))
        listed = read_index_untrusted(index, self._architecture)
        saved = (it for it in listed if self._files(blob_name(it.digest)) and not it.is_attachment)
        return sorted(saved, key=lambda it: it.variant not in portable)

    def _manifest_image(self, content: bytes, names: tuple[Reference, ...]) -> SourceImage:
        manifest = read_manifest_untrusted(content)
        config = self._read(blob_name(manifest.config))
        return _image(config, list(map(blob_name, manifest.layers)), names)

    def _document(self, entry: Listed) -> bytes:
        self._documents += 1
        if self._documents > DOCUMENTS_MAX:
            raise ArchiveError(f"expected at most {DOCUMENTS_MAX} manifests and indexes")
        return self._read(blob_name(entry.digest))

    def _read(self, name: str) -> bytes:
        content = find_file(self._files, name).start()
        if len(content) > MANIFEST_BYTES_MAX:
            raise ArchiveError(f"{name[:300]!r} is larger than {MANIFEST_BYTES_MAX} bytes")
        check_blob(name, digest_of([content]))
        return content


def _image(config: bytes, layers: Sequence[str], names: tuple[Reference, ...]) -> SourceImage:
    diff_ids = read_description_untrusted(config).diff_ids
    if len(diff_ids) != len(layers):
        raise ImageError("invalid image: its manifest and configuration list different layers")
    return SourceImage(config, tuple(zip(diff_ids, layers, strict=True)), names)
