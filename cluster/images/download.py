"""Downloads the blobs of an image from its registry into the store.

Invariant: a blob is stored only if it matches a digest that the requested digest leads to. The
registry client has no access to the store.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from pathlib import Path

from cluster.aio.task_group import ungrouped
from cluster.formats.images.image import ImageError, OnProgress, Progress
from cluster.formats.images.layer_archive import LAYER_BYTES_MAX
from cluster.formats.images.manifest import (
    MANIFEST_BYTES_MAX,
    read_blob_sizes_untrusted,
    read_manifest_untrusted,
)
from cluster.images.indexes import PlatformManifest
from cluster.images.registry import ARCHITECTURE
from cluster.images.session import Session
from cluster.images.staging import Staging
from cluster.images.threads import in_thread

PROGRESS_S = 0.5
"""Minimum interval between download progress events."""
QUEUED_PARTS_MAX = 2
"""Maximum number of one blob's parts that wait for the disk."""
OPEN_BLOBS_MAX = 16
"""Maximum number of incomplete blobs, which is above what an honest client has."""


class Download:
    """One attempt to add the blobs of an image to the store."""

    def __init__(
        self,
        directory: Path,
        blobs: Path,
        stored: Collection[str],
        on_layer: Callable[[str, Path], object],
    ) -> None:
        """Prepare a download, blocking.

        Args:
            directory: Scratch directory in a private one. The caller deletes it afterward.
            blobs: The store's directory of SHA-256 blobs.
            stored: Digests of stored layers that need not be downloaded.
            on_layer: Called with the digest and a verified copy of each layer as it arrives.
        """
        directory.mkdir(parents=True)
        self._on_layer = on_layer
        self._staging = Staging(directory, blobs)
        self._blobs = blobs
        self._stored = stored
        self._complete: list[str] = []

    async def run(self, session: Session, on_progress: OnProgress) -> PlatformManifest:
        """Download and store the blobs of an image, and return its manifest.

        Raises:
            ImageError: If the download fails or stalls, or its result is invalid.
            OSError: If the disk is nearly full.
        """
        on_progress(Progress("Pulling"))
        found = await session.platform_manifest(ARCHITECTURE)
        content = found.content
        indexes = [await session.manifest(it) for it in found.indexes]
        manifest, sizes = read_manifest_untrusted(content), read_blob_sizes_untrusted(content)
        layers = [it for it in dict.fromkeys(manifest.layers) if it not in self._stored]
        limits = {it: min(sizes[it] or LAYER_BYTES_MAX, LAYER_BYTES_MAX) for it in layers}
        for layer in layers:
            on_progress(Progress("Pulling fs layer", layer))
        try:
            await self._receive(
                session, {**limits, manifest.config: MANIFEST_BYTES_MAX}, layers, on_progress
            )
        except ImageError, OSError:
            with contextlib.suppress(OSError):  # for the next attempt
                await in_thread(self._publish, self._complete)
            raise
        documents = [await in_thread(self._staging.put, it) for it in (content, *indexes)]
        await in_thread(self._publish, [*self._complete, *documents])
        return found

    async def _receive(
        self,
        session: Session,
        limits: Mapping[str, int],
        layers: Collection[str],
        on_progress: OnProgress,
    ) -> None:
        """Stage blobs. `limits` has the maximum size of each in bytes, by digest."""
        clock = asyncio.get_running_loop().time
        received_bytes, reported_at = 0, clock()
        writers: dict[str, tuple[asyncio.Queue[bytes], asyncio.Task[None]]] = {}
        with ungrouped():
            async with asyncio.TaskGroup() as group:
                async for data in session.blobs(limits):
                    blob = data.digest
                    if blob not in writers:
                        if len(writers) == OPEN_BLOBS_MAX:
                            raise ImageError("invalid reply of the registry client: too many blobs")
                        parts = asyncio.Queue[bytes](QUEUED_PARTS_MAX)
                        writing = self._staging.receive(blob, _chunks(parts), limits[blob])
                        writers[blob] = parts, group.create_task(writing)
                    await writers[blob][0].put(data.content)
                    received_bytes += len(data.content)
                    if not data.content:
                        await writers.pop(blob)[1]
                        self._complete.append(blob)
                        if blob in layers:
                            self._on_layer(blob, self._staging.path(blob))
                    if clock() >= reported_at + PROGRESS_S or len(self._complete) == len(limits):
                        reported_at = clock()
                        on_progress(Progress("Downloading", received_bytes=received_bytes))

    def _publish(self, digests: Iterable[str]) -> None:
        for path in map(self._staging.path, digests):
            with path.open("rb") as file:
                os.fsync(file)  # a stored layer is never downloaded again
            link = path.with_suffix(".link")  # `on_layer` may still need the staged name
            link.unlink(missing_ok=True)
            link.hardlink_to(path)
            link.replace(self._blobs / path.name)


async def _chunks(parts: asyncio.Queue[bytes]) -> AsyncIterator[bytes]:
    while chunk := await parts.get():
        yield chunk
