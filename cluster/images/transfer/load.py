"""Turns an archive or an upload into local images.

Layers are identified by diff ID, so a layer that the store has is used however it was compressed.
The sender's manifest would name other blobs, so the node writes its own. An image that is already
stored keeps its manifest, and therefore its digest: loading it again restarts no service.

The exception is a local image that a node has saved. It brings its manifest, because services and
stack archives refer to it by that digest.
"""

import contextlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from cluster.formats.images.archive import Slice
from cluster.formats.images.compression import Compression
from cluster.formats.images.image import ImageError, OnProgress
from cluster.formats.images.manifest import (
    IMAGE_TYPE,
    MANIFEST_BYTES_MAX,
    ImageDescription,
    read_description_untrusted,
    read_manifest_untrusted,
)
from cluster.formats.images.reference import Reference
from cluster.images.catalog import Entry
from cluster.images.staging import Staging
from cluster.images.store import ImageStore
from cluster.images.transfer.importer import NewImage, add_images
from cluster.model.node import go_architecture

_CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
_LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar"
_SUFFIXES: Mapping[Compression | None, str] = {Compression.GZIP: "+gzip", Compression.ZSTD: "+zstd"}


@dataclass(frozen=True, slots=True)
class StagedImage:
    """An image whose configuration is staged."""

    id: str
    names: tuple[Reference, ...]
    is_confirmed: bool = False
    """Whether the operator has chosen the names, instead of the archive."""
    manifest: bytes = b""
    """The untrusted manifest that the image keeps, or empty if the node chooses one."""
    pinned: tuple[Reference, ...] = ()
    """Further names, which have the digest of `manifest` and no tag."""


def own_architecture() -> str:
    """Return the architecture of the images that this host runs, such as `amd64`."""
    return go_architecture(os.uname().machine)


def stage_stored_layers(
    store: ImageStore, staging: Staging, image_ids: Sequence[str]
) -> dict[str, str]:
    """Stage the layers of some images that the store already has. Blocks.

    Args:
        staging: Holds the images' configurations.
        image_ids: The digests of those configurations.

    Returns:
        For the diff ID of each layer, the digest of its blob, or "" if the layer is missing.

    Raises:
        ImageError: If a configuration is missing, invalid, or for another platform.
    """
    layers = {it: "" for image in image_ids for it in _describe(staging, image).diff_ids}
    for entry in _complete_entries(store):
        with contextlib.suppress(ImageError, FileNotFoundError):  # removed meanwhile
            blobs = store.manifest(entry.manifest).layers
            for diff_id, blob in zip(store.describe(entry).diff_ids, blobs, strict=False):
                if layers.get(diff_id) == "" and staging.reuse(blob):
                    layers[diff_id] = blob
    return layers


async def load(
    store: ImageStore,
    staging: Staging,
    images: Sequence[StagedImage],
    layers: Mapping[str, str],
    on_progress: OnProgress = lambda _: None,
) -> list[Entry]:
    """Verify staged images and store them under local names: all of them, or none.

    Args:
        staging: Holds the configurations, and the layers that the store lacks.
        layers: The digest of the staged blob that is claimed to contain each layer, by diff ID.
        on_progress: Called as layers are unpacked.

    Returns:
        For each image, a catalog entry that names it by digest.

    Raises:
        ImageError: If an image is incomplete, invalid or for another platform.
        DiskFullError: If they do not fit on the disk.
    """

    def prepare() -> list[NewImage]:
        stored = stage_stored_layers(store, staging, [image.id for image in images])
        blobs = {diff_id: blob or layers.get(diff_id, "") for diff_id, blob in stored.items()}
        entries = _complete_entries(store)
        return [
            NewImage(
                _kept_manifest(staging, image)
                or _stored_manifest(store, staging, [it for it in entries if it.config == image.id])
                or _new_manifest(staging, image.id, blobs),
                (*image.names, *image.pinned),
                is_unconfirmed=bool(image.names or image.pinned) and not image.is_confirmed,
            )
            for image in images
        ]

    prepared = await store.space.retrying_in_thread(prepare)
    return await store.space.retrying(partial(add_images, store, staging, prepared, on_progress))


def oci_manifest(staging: Staging, config: str, layers: Sequence[str]) -> bytes:
    """Return an OCI manifest for staged blobs, which are given by digest."""

    def descriptor(digest: str, media_type: str) -> dict[str, object]:
        size_bytes = staging.path(digest).stat().st_size
        return {"mediaType": media_type, "digest": digest, "size": size_bytes}

    return msgspec.json.encode(
        {
            "schemaVersion": 2,
            "mediaType": IMAGE_TYPE,
            "config": descriptor(config, _CONFIG_TYPE),
            "layers": [descriptor(it, _layer_type(staging, it)) for it in layers],
        }
    )


def _layer_type(staging: Staging, digest: str) -> str:
    return _LAYER_TYPE + _SUFFIXES.get(Slice.whole(staging.path(digest)).compression(), "")


def _complete_entries(store: ImageStore) -> list[Entry]:
    """Return one entry for each manifest of an unpacked image, in a stable order, local first."""
    entries = sorted((it for it, _ in store.catalog.entries()), key=lambda it: it.is_local)
    unique = {entry.manifest: entry for entry in entries}.values()
    return sorted(filter(store.image, unique), key=lambda it: (not it.is_local, it.manifest))


def _kept_manifest(staging: Staging, image: StagedImage) -> str:
    """Stage the manifest that an image brings, and return its digest, or "" if it has none."""
    if not image.manifest:
        return ""
    if read_manifest_untrusted(image.manifest).config != image.id:
        raise ImageError(f"invalid image {image.id}: its manifest lists another configuration")
    return staging.put(image.manifest)


def _stored_manifest(store: ImageStore, staging: Staging, entries: Sequence[Entry]) -> str:
    """Stage the first of the entries' manifests whose blobs are all stored, and return it or ""."""
    for entry in entries:
        with contextlib.suppress(ImageError, FileNotFoundError):
            if all(map(staging.reuse, store.blobs_of(entry, with_layers=True))):
                return entry.manifest
    return ""


def _new_manifest(staging: Staging, image_id: str, blobs: Mapping[str, str]) -> str:
    diff_ids = _describe(staging, image_id).diff_ids
    for diff_id in diff_ids:
        if not blobs[diff_id] or not staging.path(blobs[diff_id]).exists():
            raise ImageError(f"incomplete image {image_id}: layer {diff_id} is missing")
    return staging.put(oci_manifest(staging, image_id, [blobs[it] for it in diff_ids]))


def _describe(staging: Staging, image_id: str) -> ImageDescription:
    try:
        image = read_description_untrusted(_read(staging, image_id))
    except FileNotFoundError:
        raise ImageError(f"incomplete image {image_id}: its configuration is missing") from None
    platform, own = f"{image.os}/{image.architecture}", f"linux/{own_architecture()}"
    if platform != own:
        raise ImageError(
            f"image {image_id} is for platform {platform[:50]!r}, but this node runs {own}: "
            f"build it with `--platform {own}`"
        )
    return image


def _read(staging: Staging, digest: str) -> bytes:
    with staging.path(digest).open("rb") as file:
        return file.read(MANIFEST_BYTES_MAX + 1)
