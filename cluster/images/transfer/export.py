"""Sends stored images out: as an archive for `docker save`, or to a registry for `docker push`.

The blobs are staged first, so that removing an image does not disturb a transfer in progress.
"""

import contextlib
import tarfile
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from cluster.formats.images.image import ImageError, OnProgress, Progress
from cluster.formats.images.layout import (
    CHUNK_BYTES,
    DOCKER_INDEX,
    FULL_NAME,
    LOCAL_NAME,
    OCI_INDEX,
    REF_NAME,
    blob_name,
)
from cluster.formats.images.manifest import (
    read_manifest_or_index_untrusted,
    read_manifest_untrusted,
)
from cluster.formats.images.reference import UNNAMED, Reference, parse_reference
from cluster.images.catalog import Entry
from cluster.images.inventory import StoredImage, find
from cluster.images.staging import Staging
from cluster.images.store import ImageStore
from cluster.images.threads import entered, in_thread, open_binary
from cluster.images.transfer.load import oci_manifest
from cluster.model.errors import InvalidArgumentError


@dataclass(frozen=True, slots=True)
class Selected:
    """An image to save, with the name that the user gave for it."""

    image: StoredImage
    entry: Entry | None
    """The catalog entry of that tag or digest, or None for an ID."""


def select(images: Sequence[StoredImage], names: Sequence[str]) -> list[Selected]:
    """Return the images that `docker save` writes for its arguments.

    As in Docker, a repository stands for all of its tags, and an ID or a digest for no tag.

    Raises:
        NotFoundError: If a name matches no image.
        InvalidArgumentError: If an ID prefix matches several images.
    """
    selected: dict[tuple[str, str], Selected] = {}
    for name in names:
        tagged = [
            Selected(image, entry)
            for image in images
            for entry in image.names
            if selects(name, entry.reference)
        ]
        for found in tagged or [_untagged(find(images, name), name)]:
            selected[found.image.id, found.entry.name if found.entry else ""] = found
    return list(selected.values())


def _untagged(image: StoredImage, name: str) -> Selected:
    pinned = parse_reference(name).pinned if "@" in name else None
    return Selected(image, next((it for it in image.names if it.reference == pinned), None))


def selects(name: str, tag: Reference) -> bool:
    """Return whether `name` is the tag `tag`, or its repository."""
    try:
        reference = parse_reference(name)
    except InvalidArgumentError:
        return False
    is_repository = ":" not in name.rpartition("/")[2]
    return bool(tag.tag) and tag == (
        replace(reference, tag=tag.tag) if is_repository else reference
    )


async def archive_files(
    store: ImageStore, staging: Staging, images: Sequence[Selected]
) -> dict[str, bytes | Path]:
    """Return the files of an archive that is both a Docker archive and an OCI layout.

    Raises:
        ImageError: If the store no longer has the layer archives of an image.
    """
    files: dict[str, bytes | Path] = {"oci-layout": b'{"imageLayoutVersion":"1.0.0"}'}
    docker_index: dict[str, dict[str, object]] = {}
    oci_index: list[object] = []
    tags: dict[str, list[str]] = {}
    for selected in images:
        image_id = selected.image.id
        entry, manifest = await in_thread(_prepare, store, staging, selected)
        layers = read_manifest_untrusted(manifest).layers
        described = read_manifest_or_index_untrusted(manifest)
        files |= {blob_name(it): staging.path(it) for it in (image_id, *layers)}
        files[blob_name(described.digest)] = manifest
        name = selected.entry.reference if selected.entry else UNNAMED
        annotations: dict[str, str] = {}
        if selected.entry and name.tag:
            annotations = {FULL_NAME: str(name), REF_NAME: name.tag}
            tags.setdefault(image_id, []).append(name.familiar())
        if entry.is_local:
            is_pinned = name.digest == described.digest and name.repository != UNNAMED.repository
            annotations[LOCAL_NAME] = name.repository if is_pinned else ""
        listed = {
            "mediaType": described.media_type,
            "digest": described.digest,
            "size": len(manifest),
        }
        oci_index.append({**listed, "annotations": annotations} if annotations else listed)
        docker_index[image_id] = {
            "Config": blob_name(image_id),
            "RepoTags": tags.get(image_id),
            "Layers": list(map(blob_name, layers)),
        }
    return {
        **dict(sorted(files.items())),
        OCI_INDEX: msgspec.json.encode({"schemaVersion": 2, "manifests": oci_index}),
        DOCKER_INDEX: msgspec.json.encode(list(docker_index.values())),
    }


def _prepare(store: ImageStore, staging: Staging, selected: Selected) -> tuple[Entry, bytes]:
    """Stage the blobs of one image, and return the entry that lists them and a manifest.

    A local image keeps its manifest. A pulled one gets an OCI manifest, which every tool reads.
    """
    entries = sorted(selected.image.names, key=lambda it: it != selected.entry)
    entry = _stage(store, staging, entries)
    if entry.is_local:
        return entry, store.read_blob(entry.manifest)
    return entry, oci_manifest(staging, entry.config, store.manifest(entry.manifest).layers)


async def tar_stream(files: Mapping[str, bytes | Path]) -> AsyncIterator[bytes]:
    """Yield a tar archive of files, each of which is given by its content or its path."""
    for name, source in files.items():
        header = tarfile.TarInfo(name)
        header.size = (
            len(source) if isinstance(source, bytes) else (await in_thread(source.stat)).st_size
        )
        yield header.tobuf()
        if isinstance(source, bytes):
            yield source
        else:
            async with entered(open_binary, source) as file:
                while chunk := await in_thread(file.read, CHUNK_BYTES):
                    yield chunk
        yield bytes(-header.size % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)


async def push(
    store: ImageStore, entry: Entry, auth: str, on_progress: OnProgress
) -> tuple[str, int]:
    """Push a tag to its registry. The blobs are sent as stored, so that no digest changes.

    Args:
        entry: The catalog entry of the tag.
        auth: Credentials, in the format of Docker's X-Registry-Auth header.
        on_progress: Called with `Preparing`, `Pushing` and `Pushed` for each layer.

    Returns:
        The digest of the manifest, and its size in bytes.

    Raises:
        ImageError: If the layer archives are no longer stored, or the registry rejects the image.
        OSError: If the disk is full.
    """
    name = entry.reference
    async with store.staging.temporary() as staging:
        await in_thread(_stage, store, staging, [entry])
        manifest = await in_thread(store.read_blob, entry.manifest)
        layers = (await in_thread(store.manifest, entry.manifest)).layers
        for layer in layers:
            on_progress(Progress("Preparing", layer))
        await store.registry.push(
            staging, manifest, name, auth, lambda layer: on_progress(Progress("Pushing", layer))
        )
    for layer in layers:
        on_progress(Progress("Pushed", layer))
    pinned = replace(name, tag="", digest=entry.manifest)

    def add_digest() -> None:
        if store.catalog.find(name) == entry and store.catalog.find(pinned) is None:
            store.catalog.add(
                msgspec.structs.replace(entry, name=str(pinned), digest=pinned.digest)
            )

    await store.change_names(add_digest)
    return entry.manifest, len(manifest)


def _stage(store: ImageStore, staging: Staging, entries: Sequence[Entry]) -> Entry:
    """Stage the blobs of the first entry that has all of them, and return that entry."""
    for entry in entries:
        with contextlib.suppress(FileNotFoundError):
            if all(map(staging.reuse, store.blobs_of(entry, with_layers=True))):
                return entry
    raise ImageError(
        f"the layer archives of {entries[0].reference.familiar()} were deleted when the disk was "
        "nearly full: remove the image and pull it again"
    )
