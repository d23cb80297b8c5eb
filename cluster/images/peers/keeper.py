"""Fetches, verifies and protects the copies that managers assign to this node.

The assigned references are written to a file that protects them from removal (`leases`), so they
stay protected while the daemon is stopped, and until a manager sends a different assignment.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection
from pathlib import Path

from cluster.aio.task_group import TaskGroup
from cluster.images.image import ImageError
from cluster.images.peers.fetch import PeerFetcher
from cluster.images.peers.holdings import complete_images
from cluster.images.reference import parse_reference
from cluster.images.store import ImageStore
from cluster.model.ids import NodeId

logger = logging.getLogger(__name__)

RETRY_S_MIN, RETRY_S_MAX = 1.0, 30.0
"""Bounds of the delay after a failed fetch, which doubles with each failure."""
CHECK_S = 30.0
"""Interval between checks that a copy's files exist."""
VERIFY_S = 3600.0
"""Interval between checks of a copy's content, which read all its blobs."""


class CopyKeeper:
    """Keeps the copies of local images that are assigned to this node."""

    def __init__(self, store: ImageStore, fetcher: PeerFetcher, node: NodeId, record: Path) -> None:
        """Create a keeper that lists the copies of `node` in the file `record`."""
        self._store = store
        self._fetcher = fetcher
        self._node = node
        self._record = record
        self._assigned: frozenset[str] | None = None
        self._changed = asyncio.Event()

    def assign(self, images: Collection[str]) -> None:
        """Set the references of all images to keep."""
        if self._assigned != frozenset(images):
            self._assigned = frozenset(images)
            self._changed.set()

    async def run(self) -> None:
        """Keep the assigned copies until canceled."""
        keeping: dict[str, asyncio.Task[None]] = {}
        async with TaskGroup() as group:
            while True:
                await self._changed.wait()
                self._changed.clear()
                assigned = self._assigned or frozenset()
                try:
                    await asyncio.to_thread(
                        self._store.copies.set, self._node, self._record, sorted(assigned)
                    )
                except OSError as error:
                    logger.warning("failed to protect image copies, will retry: error=%s", error)
                    await asyncio.sleep(RETRY_S_MAX)
                    self._changed.set()
                for image in keeping.keys() - assigned:
                    keeping.pop(image).cancel()
                for image in assigned - keeping.keys():
                    keeping[image] = group.create_task(self._keep(image))

    async def _keep(self, image: str) -> None:
        name, retry_s = parse_reference(image), RETRY_S_MIN
        while True:
            try:
                await self._fetcher.fetch(name, is_local=True, is_repair=True)
            except ImageError as error:
                logger.warning("failed to copy image, will retry: image=%s error=%s", image, error)
                await asyncio.sleep(retry_s)
                retry_s = min(2 * retry_s, RETRY_S_MAX)
                continue
            retry_s = RETRY_S_MIN
            with contextlib.suppress(TimeoutError, OSError):
                async with asyncio.timeout(VERIFY_S):
                    await self._wait_until_incomplete(name.digest)

    async def _wait_until_incomplete(self, digest: str) -> None:
        while True:
            await asyncio.sleep(CHECK_S)
            if not await asyncio.to_thread(complete_images, self._store, (digest,)):
                return
