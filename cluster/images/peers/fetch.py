"""Downloads the missing blobs of an image from other nodes, which are untrusted.

Invariant: only the digest that managers assigned is trusted. It verifies the index or manifest,
which gives the digest and the size of every further blob. Each blob may come from a different node.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Protocol

from cluster.aio.task_group import ungrouped
from cluster.formats.images.image import Image, ImageError, OnProgress, Progress
from cluster.formats.images.manifest import (
    MANIFEST_BYTES_MAX,
    chains,
    read_blob_sizes_untrusted,
    read_description_untrusted,
    read_manifest_untrusted,
)
from cluster.formats.images.reference import Reference
from cluster.images.download import PROGRESS_S
from cluster.images.indexes import PlatformManifest, find_platform_manifest
from cluster.images.layers import LayerSource
from cluster.images.locks import locked
from cluster.images.peers.pace import Download, Pace, paced
from cluster.images.staging import Staging
from cluster.images.store import LOCK, PULLS_MAX, ImageStore
from cluster.images.threads import in_thread, read_start
from cluster.images.transfer.importer import NewImage, add_images
from cluster.model.errors import ClusterError, UnavailableError
from cluster.model.ids import NodeId
from cluster.model.syntax.text import loggable

logger = logging.getLogger(__name__)

PACES = (Pace(5 << 20, 5.0), Pace(1 << 20, 15.0), Pace(32 << 10, 30.0))
"""The minimum rates, from 1 MiB/s down to 1 KiB/s.

A lower rate is accepted only if no node achieves the higher one. A node that stalls on purpose thus
loses to the others, and a slow network still works.
"""


class Peers(Protocol):
    """Access to the images of other nodes. Methods raise `ClusterError`."""

    async def image_sources(self, image: str) -> Sequence[NodeId]:
        """Return the nodes that may have the image with this digest, best first."""
        ...

    async def is_image_granted(self, image: str) -> bool:
        """Return whether this node may fetch an image even if its registry denies access."""
        ...

    def read_blob(self, source: NodeId, image: str, blob: str) -> Download:
        """Return the download of a blob of the image `image` from the node `source`."""
        ...


class PeerFetcher:
    """Adds images from other nodes to a store."""

    def __init__(self, store: ImageStore, peers: Peers, architecture: str) -> None:
        """Create a fetcher for a host whose CPU has Docker's name `architecture`, such as amd64."""
        self._store = store
        self.peers = peers
        self._architecture = architecture
        self._fetches = asyncio.Semaphore(PULLS_MAX)

    async def is_granted(self, reference: Reference) -> bool:
        """Return whether a manager confirms that the registry has granted an image before."""
        try:
            return await self.peers.is_image_granted(reference.digest)
        except ClusterError:
            return False

    async def fetch(
        self,
        reference: Reference,
        on_progress: OnProgress = lambda _: None,
        *,
        is_local: bool,
        is_repair: bool = False,
    ) -> Image:
        """Return an image, after fetching the blobs that are missing or corrupt on this node.

        Args:
            reference: The image, with its digest. The tag is not stored.
            on_progress: Called with the progress of the download.
            is_local: Whether the image is in no registry.
            is_repair: Whether to check the blobs even if the image is ready to run.

        Raises:
            ImageError: If no node provides the image, or it cannot be stored.
        """
        name = reference.pinned
        attempt = partial(self._fetch, name, on_progress, is_local=is_local, is_repair=is_repair)
        try:
            return await self._store.space.retrying(attempt)
        except OSError as error:
            raise ImageError(f"failed to store image {name.familiar()}: {error}") from error

    async def _fetch(
        self, name: Reference, on_progress: OnProgress, *, is_local: bool, is_repair: bool
    ) -> Image:
        store = self._store
        await in_thread(store.create_directories)
        async with locked(store.directory / "pulls" / f"{name.digest}.lock"):
            if not is_repair and (found := await in_thread(store.find, str(name))):
                return found  # another task has fetched it
            async with self._fetches, store.staging.temporary() as staging:
                blobs = _ImageDownload(store, staging, self.peers, name.digest, on_progress)
                manifest = await blobs.stage_image(self._architecture, is_repair=is_repair)
                is_stored = await in_thread(lambda: store.local(name) and store.find(str(name)))
                if blobs.has_received or not is_stored:
                    nested = manifest.indexes[1:]
                    image = NewImage(manifest.digest, (name,), is_local, nested_indexes=nested)
                    await add_images(store, staging, [image], on_progress)
        if blobs.has_received:
            logger.info(
                "image fetched from other nodes: image=%s received_bytes=%d",
                *(name.familiar(), blobs.received_bytes),
            )
        found = await in_thread(store.find, str(name))
        if found is None:
            raise ImageError(f"image {name.familiar()} was removed while it was fetched")
        return found


class _ImageDownload:
    """Stages the blobs of one image, and remembers which node served it best."""

    def __init__(
        self, store: ImageStore, staging: Staging, peers: Peers, image: str, on_progress: OnProgress
    ) -> None:
        self._store = store
        self._staging = staging
        self._peers = peers
        self._image = image
        self._on_progress = on_progress
        self._attempts: list[tuple[NodeId, Pace]] | None = None
        self._reported_at = 0.0
        self.has_received = False
        self.received_bytes = 0

    async def stage_image(self, architecture: str, *, is_repair: bool) -> PlatformManifest:
        """Stage all blobs, and return the manifest for `architecture`."""
        # Other nodes store only the manifest that they run, and the indexes that lead to it.
        found = await find_platform_manifest(
            self._image, architecture, self._document, skips_unreadable=True
        )
        await self._stage_blobs(found.content, is_repair=is_repair)
        if found.indexes:  # so that this node can pass the image on
            await in_thread(self._staging.publish, self._image)
        return found

    async def _stage_blobs(self, document: bytes, *, is_repair: bool) -> None:
        """Stage the configuration and the layers of a manifest."""
        manifest, sizes = read_manifest_untrusted(document), read_blob_sizes_untrusted(document)
        diff_ids = read_description_untrusted(await self._document(manifest.config)).diff_ids
        # A task does not read the archives of unpacked layers, so it need not wait for their check.
        pairs = () if is_repair else zip(chains(diff_ids), manifest.layers, strict=False)
        is_verified = self._store.layers.is_verified
        unpacked = await in_thread(lambda: {it for name, it in pairs if is_verified(name, it)})
        staged = asyncio.Semaphore(0)
        with ungrouped():
            async with asyncio.TaskGroup() as group:
                if len(diff_ids) == len(manifest.layers):
                    paths = map(self._staging.path, manifest.layers)
                    layers = list(map(LayerSource, manifest.layers, paths, diff_ids, strict=False))
                    group.create_task(_unpack_early(self._store, layers, staged))
                for blob in manifest.layers:
                    if not (blob in unpacked and await in_thread(self._staging.reuse, blob)):
                        await self._stage(blob, sizes[blob])
                    staged.release()

    async def _document(self, digest: str) -> bytes:
        await self._stage(digest, MANIFEST_BYTES_MAX)
        return await read_start(self._staging.path(digest), MANIFEST_BYTES_MAX + 1)

    async def _stage(self, blob: str, size_bytes_max: int) -> None:
        if await in_thread(self._staging.reuse, blob):
            if not await in_thread(self._store.remove_if_corrupt, blob):
                return
            await in_thread(self._staging.path(blob).unlink)
        attempts = await self._load_attempts()
        failed: set[NodeId] = set()
        reason = "no other node that may have it is ready"
        for source, pace in attempts:
            if source in failed:
                continue
            try:
                async with paced(self._peers.read_blob(source, self._image, blob), pace) as chunks:
                    await self._staging.receive(blob, self._counted(chunks), size_bytes_max)
            except TimeoutError:
                reason = f"node {source} is too slow"
            except UnavailableError as error:  # a lost connection is worth another attempt
                reason = loggable(error)
            except (ClusterError, ImageError) as error:
                reason = loggable(error)
                failed.add(source)
            else:
                attempts.remove((source, pace))
                attempts.insert(0, (source, pace))
                self.has_received = True
                return
            logger.info("blob download failed: node=%s blob=%s error=%s", source, blob, reason)
        raise ImageError(f"no reachable node has the image ({reason})")

    async def _load_attempts(self) -> list[tuple[NodeId, Pace]]:
        if self._attempts is None:
            try:
                sources = await self._peers.image_sources(self._image)
            except ClusterError as error:
                raise ImageError(f"failed to locate the image on other nodes: {error}") from error
            self._attempts = [(source, pace) for pace in PACES for source in sources]
        return self._attempts

    async def _counted(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        clock = asyncio.get_running_loop().time
        async for chunk in chunks:
            self.received_bytes += len(chunk)
            if clock() >= self._reported_at + PROGRESS_S:
                self._reported_at = clock()
                self._on_progress(Progress("Fetching from other nodes", "", self.received_bytes))
            yield chunk


async def _unpack_early(
    store: ImageStore, layers: Sequence[LayerSource], staged: asyncio.Semaphore
) -> None:
    """Unpack each layer while the next one downloads. `add_images` then finds them verified.

    `staged` is released once for each layer, lowest first.
    """
    names = chains(tuple(layer.diff_id for layer in layers))
    async with locked(store.directory / LOCK, is_shared=True):  # no name protects the layers yet
        for number, layer in enumerate(layers):
            await staged.acquire()
            await store.layers.add(names[number], names[:number][::-1], layer)
