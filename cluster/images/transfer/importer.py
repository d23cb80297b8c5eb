"""Verifies staged images and adds them to the store: the only way in besides a pull.

Invariants: no name changes unless every image is complete and matches its digests. After a failure,
the blobs and layers that were added are deleted again.
"""

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import msgspec

from cluster.formats.images.image import ImageError, OnProgress
from cluster.formats.images.reference import UNNAMED, Reference
from cluster.images.catalog import Entry
from cluster.images.gc import GarbageCollector
from cluster.images.locks import locked
from cluster.images.staging import Staging
from cluster.images.store import LOCK, ImageStore
from cluster.images.threads import in_thread
from cluster.linux import syscalls
from cluster.linux.free_space import is_disk_full
from cluster.model.local_image import taken_message


@dataclass(frozen=True, slots=True)
class NewImage:
    """An image whose blobs are staged or already stored."""

    manifest: str
    """Digest of the image's manifest, which must not be an index."""
    names: tuple[Reference, ...] = ()
    """Names to store. Each tag is set, and each repository gets a reference by digest.

    That digest is the name's own if it has one, and otherwise `manifest`. If the two differ, the
    caller must have verified that the name's digest is an index that leads to the manifest.
    """
    is_local: bool = True
    """Whether the image is in no registry. See `Entry.is_local`."""
    is_unconfirmed: bool = False
    """Whether an archive has chosen the names. They then replace no other image's."""
    nested_indexes: tuple[str, ...] = ()
    """See `Entry.nested_indexes`."""


async def add_images(
    store: ImageStore,
    staging: Staging,
    images: Sequence[NewImage],
    on_progress: OnProgress = lambda _: None,
) -> list[Entry]:
    """Verify and unpack untrusted images, and then store their names.

    Args:
        staging: The manifests, configurations and layers that the store does not have yet.
        on_progress: Called with `Extracting` and `Pull complete` for the layers.

    Returns:
        For each image, a catalog entry that names it by digest.

    Raises:
        ImageError: If an image is incomplete or invalid, or has an unconfirmed name that belongs to
            another image.
        OSError: If an image does not fit on the disk. The call can be repeated.
    """
    try:
        await in_thread(store.create_directories)
        async with locked(store.directory / LOCK, is_shared=True):
            entries = [await _unpack(store, staging, image, on_progress) for image in images]
            await in_thread(syscalls.sync_file_system, str(store.directory))
            await store.change_names(partial(_add_names, store, images, entries))
            requested = [name for image in images for name in image.names]
            await in_thread(store.remove_placeholders, requested)
    except BaseException as error:
        with contextlib.suppress(OSError):  # the next collection tries again
            await in_thread(GarbageCollector(store).sweep)
        if isinstance(error, OSError) and not is_disk_full(error):
            raise ImageError(f"failed to store image: {error.strerror or error}") from error
        raise
    return [names[0] for names in entries]


def _add_names(
    store: ImageStore, images: Sequence[NewImage], entries: Sequence[Sequence[Entry]]
) -> None:
    """Add the catalog entries of each image, once all of them have been checked."""
    checked = [
        _unconfirmed(store, entry) if image.is_unconfirmed else entry
        for image, names in zip(images, entries, strict=True)
        for entry in names
    ]
    for entry in checked:
        store.catalog.add(entry)


def _unconfirmed(store: ImageStore, entry: Entry) -> Entry:
    """Return the entry to store for a name that an archive chose. A known name keeps its kind."""
    known = store.catalog.find(entry.reference)
    if known is None:
        return msgspec.structs.replace(entry, is_unconfirmed=bool(entry.reference.tag))
    if known.config != entry.config:
        raise ImageError(taken_message(entry.reference.familiar(), "another image has it"))
    if not known.is_local:
        return known
    return msgspec.structs.replace(entry, is_unconfirmed=known.is_unconfirmed)


async def _unpack(
    store: ImageStore, staging: Staging, image: NewImage, on_progress: OnProgress
) -> list[Entry]:
    """Unpack an image, and return the catalog entries to add, those by digest first."""
    await in_thread(staging.publish, image.manifest)
    manifest = await in_thread(store.manifest, image.manifest)
    for digest in (*image.nested_indexes, manifest.config, *manifest.layers):
        await in_thread(staging.publish, digest)
    await store.unpack(image.manifest, on_progress)
    names = [replace(it, digest=it.digest or image.manifest) for it in image.names or (UNNAMED,)]
    references = [(it.pinned, it.digest) for it in names]
    references += [(it.tagged, it.digest) for it in names if it.tag]
    return [
        Entry(
            str(reference),
            digest,
            image.manifest,
            manifest.config,
            image.is_local,
            nested_indexes=image.nested_indexes,
        )
        for reference, digest in dict.fromkeys(references)
    ]
