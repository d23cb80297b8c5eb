"""Fetches, verifies and protects the copies that managers assign to this node.

The assigned references are written to a file that protects them from removal (`leases`), so they
stay protected while the daemon is stopped, and until a manager sends a different assignment.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Generator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from cluster.aio.fault_barrier import FaultBarrier
from cluster.aio.storage import StorageTimeoutError
from cluster.aio.task_group import TaskGroup
from cluster.aio.waiting import wait_for_event
from cluster.images.image import ImageError
from cluster.images.peers.fetch import PeerFetcher
from cluster.images.peers.holdings import blobs_of_images, complete_images
from cluster.images.reference import parse_reference
from cluster.images.store import PULLS_MAX, ImageStore
from cluster.model.ids import NodeId
from cluster.model.local_image import digest_of

logger = logging.getLogger(__name__)

RETRY_S_MIN, RETRY_S_MAX = 1.0, 30.0
"""Bounds of the delay after a failed fetch, which doubles with each failure."""
CHECK_S = 30.0
"""Interval between checks that the files of all copies exist."""
FIRST_VERIFY_S, VERIFY_S = 600.0, 86400.0
"""Time until the first check of the copies' content, which reads all blobs, and between checks."""
FETCHES_MAX = PULLS_MAX - 1
"""Maximum concurrent fetches of copies. One slot remains for tasks, which are more urgent."""


class CopyKeeper:
    """Keeps the copies of local images that are assigned to this node."""

    def __init__(self, store: ImageStore, fetcher: PeerFetcher, node: NodeId, record: Path) -> None:
        """Create a keeper that lists the copies of `node` in the file `record`."""
        self._store = store
        self._fetcher = fetcher
        self._node = node
        self._record = record
        self._assigned: frozenset[str] | None = None
        self._protected: frozenset[str] | None = None
        self._changed = asyncio.Event()
        self._slots = asyncio.Semaphore(FETCHES_MAX)
        self._barrier = FaultBarrier("image copies")

    def assign(self, images: Collection[str]) -> None:
        """Set the references of all images to keep."""
        if self._assigned != frozenset(images):
            self._assigned = frozenset(images)
            self._changed.set()

    async def run(self) -> None:
        """Keep the assigned copies until canceled."""
        fetching: dict[str, asyncio.Task[None]] = {}
        async with TaskGroup() as group:
            group.create_task(self._verify_periodically())
            while True:
                has_work = self._assigned or self._protected
                await wait_for_event(self._changed, CHECK_S if has_work else None)
                await self._store.disk.wait()
                self._changed.clear()
                assigned = self._assigned or frozenset()
                for image, task in list(fetching.items()):
                    if task.done() or image not in assigned:
                        fetching.pop(image).cancel()
                with self._skipping("protection"):
                    await self._store.disk.call(self._protect, assigned)
                with self._skipping("check"):
                    for image in await self._store.disk.call(
                        self._missing, assigned - fetching.keys()
                    ):
                        fetching[image] = group.create_task(self._fetch(image))

    @contextmanager
    def _skipping(self, step: str) -> Generator[None]:
        """Skip a step that fails. A disk that hangs is no internal error: the store reports it."""
        with self._barrier(step), suppress(StorageTimeoutError):
            yield

    def _protect(self, images: frozenset[str]) -> None:
        if images != self._protected:
            self._store.copies.set(self._node, self._record, sorted(images))
            self._protected = images

    def _missing(self, images: Collection[str]) -> list[str]:
        """Return the images that are incomplete, or not stored as local images under that name."""
        store, complete = self._store, complete_images(self._store, set(map(digest_of, images)))
        return [
            image
            for image in images
            if not (
                digest_of(image) in complete
                and store.local(parse_reference(image))
                and store.find(image)
            )
        ]

    async def _fetch(self, image: str) -> None:
        retry_s = RETRY_S_MIN
        while True:
            with self._barrier(image):
                try:
                    async with self._slots:
                        await self._store.disk.wait()
                        name = parse_reference(image)
                        fetch = partial(self._fetcher.fetch, name, is_local=True, is_repair=True)
                        await self._store.disk.perform(fetch)
                except (ImageError, StorageTimeoutError) as error:
                    logger.warning(
                        "failed to copy image, will retry: image=%s error=%s", image, error
                    )
                else:
                    return
            await asyncio.sleep(retry_s)
            retry_s = min(2 * retry_s, RETRY_S_MAX)

    async def _verify_periodically(self) -> None:
        """Read one blob at a time, and delete corrupt ones, which `run` then fetches again."""
        await asyncio.sleep(FIRST_VERIFY_S)
        while True:
            await self._store.disk.wait()
            with self._skipping("verification"):
                images = set(map(digest_of, self._assigned or ()))
                for blob in await self._store.disk.call(blobs_of_images, self._store, images):
                    await self._store.disk.wait()
                    with self._skipping(blob):
                        await self._store.disk.call(self._store.remove_if_corrupt, blob)
            await asyncio.sleep(VERIFY_S)
