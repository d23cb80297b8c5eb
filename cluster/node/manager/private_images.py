"""Keeps the private images of all services on this manager, for when their logins have expired.

A task may be needed when no other node has its image: after the loss of its only node, for the
first run of a scheduled job, or for a rollback. Workers keep no spares, because they are untrusted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from cluster.aio.fault_barrier import FaultBarrier
from cluster.aio.storage import StorageTimeoutError
from cluster.aio.task_group import TaskGroup, ungrouped
from cluster.api.backend.local_node import LocalNode
from cluster.api.local_images.blobs import BlobRelay
from cluster.control.image_copies import sources
from cluster.images.download import WATCH_S
from cluster.images.gc import GarbageCollector
from cluster.images.image import ImageError
from cluster.images.peers.fetch import PeerFetcher
from cluster.images.peers.provider import ClusterImages
from cluster.images.reference import is_same_registry
from cluster.images.spares import SpareStore
from cluster.images.threads import in_thread
from cluster.model.ids import NodeId
from cluster.model.node import Condition, Feature, go_architecture
from cluster.runtime.eviction import sample_disk
from cluster.state.local_images import grants_in_use
from cluster.state.snapshot import Snapshot

logger = logging.getLogger(__name__)

RECORD_FILE = "worker/private-images.json"
CHECK_S = 2.0
RETRY_S_MAX = 3600.0
"""Limit of the delay after a failed pull, which doubles with each failure."""

_Copy = Callable[[], Coroutine[None, None, object]]


def wanted_images(snapshot: Snapshot, manager: NodeId) -> dict[str, str]:
    """Return the images that a manager should keep, each with its most recent login."""
    node = snapshot.nodes.get(manager)
    if node is None or Feature.IMAGES not in node.description.features:
        return {}
    if Condition.DISK_PRESSURE in node.description.conditions:
        return {}  # the Raft log needs the space more
    return {
        image: service.spec.task.registry_auth
        if is_same_registry(service.spec.task.image, image)
        else ""
        for service in sorted(snapshot.services.values(), key=lambda it: it.meta.updated_at)
        for image in grants_in_use(snapshot, service)
    }


async def keep_private_images(
    backend: LocalNode,
    blobs: BlobRelay,
    snapshot: Callable[[], Snapshot],
    manager: NodeId,
    data_root: Path,
) -> None:
    """Obtain the `wanted_images`, and protect them from removal until canceled."""
    spares, peers = SpareStore(backend.images), _AllNodes(blobs, snapshot, manager)
    architecture = go_architecture(backend.engine_info().architecture)
    images = ClusterImages(spares, PeerFetcher(spares, peers, architecture))
    protect = partial(spares.copies.set, f"{manager}.private", data_root / RECORD_FILE)
    barrier = FaultBarrier("private images")
    slot = asyncio.Lock()  # leaves bandwidth for the pulls of tasks
    pulls: dict[tuple[str, str], asyncio.Task[None]] = {}
    protected: list[str] | None = None  # unknown, because a crash leaves the record behind
    try:
        async with TaskGroup() as group:
            while True:
                with barrier("protection"):
                    wanted = wanted_images(snapshot(), manager)
                    if sorted(wanted) != protected:
                        await spares.disk.wait()
                        await spares.disk.call(protect, sorted(wanted))
                        protected = sorted(wanted)
                    for key in pulls.keys() - wanted.items():
                        pulls.pop(key).cancel()
                    for image, auth in sorted(wanted.items() - pulls.keys()):
                        copy = partial(images.ensure, image, auth, lambda _: None)
                        obtain = _obtain(spares, copy, image, slot, barrier)
                        pulls[image, auth] = group.create_task(obtain)
                await asyncio.sleep(CHECK_S)
    finally:
        with barrier("protection"):
            # The node may have been demoted. This ends the lease even if the store's disk hangs.
            (data_root / RECORD_FILE).unlink(missing_ok=True)


async def _obtain(
    spares: SpareStore, copy: _Copy, image: str, slot: asyncio.Lock, barrier: FaultBarrier
) -> None:
    retry_s = CHECK_S
    while True:
        with barrier(image):
            try:
                async with slot:
                    await spares.disk.wait()
                    if await spares.disk.call(spares.find, image) is None:
                        await spares.disk.perform(_copy_if_it_fits, spares, copy)
                    return
            except (ImageError, StorageTimeoutError) as error:
                logger.warning("failed to copy image, will retry: image=%s error=%s", image, error)
        await asyncio.sleep(retry_s)
        retry_s = min(2 * retry_s, RETRY_S_MAX)


async def _copy_if_it_fits(spares: SpareStore, copy: _Copy) -> None:
    """Run a copy, but raise ImageError before it causes `DiskPressure`, which keeps tasks away."""
    await in_thread(spares.create_directories)
    with ungrouped():
        async with TaskGroup() as group:
            copying = group.create_task(copy())
            while all(it.has_recovered for it in await in_thread(sample_disk, spares.directory)):
                if copying.done():
                    return
                await asyncio.wait((copying,), timeout=WATCH_S)
            copying.cancel()
    await in_thread(GarbageCollector(spares).sweep)
    raise ImageError("this manager is short of disk space")


@dataclass(frozen=True, slots=True)
class _AllNodes:
    """The `Peers` for spares. Unlike a task's downloads, these need no assignment."""

    blobs: BlobRelay
    snapshot: Callable[[], Snapshot]
    manager: NodeId

    async def image_sources(self, image: str) -> Sequence[NodeId]:
        return [self.manager, *sources(self.snapshot(), self.manager, image)]

    async def is_image_granted(self, image: str) -> bool:  # noqa: ARG002
        return True

    @asynccontextmanager
    async def read_blob(
        self, source: NodeId, image: str, blob: str
    ) -> AsyncGenerator[AsyncIterator[bytes]]:
        async with self.blobs.read_blob(source, image, blob, with_spares=True) as chunks:
            yield chunks
