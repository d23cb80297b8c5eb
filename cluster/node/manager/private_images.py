"""Keeps the private images of all services on this manager, for when their logins have expired.

A task may be needed when no other node has its image: after the loss of its only node, for the
first run of a scheduled job, or for a rollback. Workers keep no spares, because they are untrusted.
"""

import asyncio
from collections.abc import (
    Callable,
    Collection,
    Mapping,
)
from pathlib import Path

from cluster.aio.fault_barrier import FaultBarrier
from cluster.aio.task_group import ungrouped
from cluster.api.backend.local_node import LocalNode
from cluster.api.local_images.blobs import AllNodes, BlobRelay
from cluster.formats.images.image import ImageError
from cluster.formats.images.reference import is_same_registry
from cluster.images.gc import GarbageCollector
from cluster.images.peers.fetch import PeerFetcher
from cluster.images.peers.keeper import FetchLimits, ImageKeeper
from cluster.images.peers.provider import ClusterImages
from cluster.images.spares import SpareStore
from cluster.images.threads import in_thread
from cluster.model.ids import NodeId
from cluster.model.node import Condition, Feature, go_architecture
from cluster.runtime.eviction import sample_disk
from cluster.state.local_images import grants_in_use
from cluster.state.snapshot import Snapshot

RECORD_FILE = "worker/private-images.json"
CHECK_S = 2.0
"""Interval at which the wanted images are read from the cluster state."""
WATCH_S = 0.05
"""Interval between checks of the free space during a pull."""
PULLS_MAX = 1
"""Maximum concurrent pulls of spares, which leaves bandwidth for those of tasks."""
RETRY_S_MAX = 3600.0
"""Limit of the delay after a failed pull, which doubles with each failure."""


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
    spares, peers = SpareStore(backend.images), AllNodes(blobs, snapshot, manager)
    architecture = go_architecture(backend.engine_info().architecture)
    images = ClusterImages(spares, PeerFetcher(spares, peers, architecture))
    record = data_root / RECORD_FILE
    keeper = _SpareKeeper(
        spares, images, f"{manager}.private", record, lambda: wanted_images(snapshot(), manager)
    )
    try:
        await keeper.run()
    finally:
        with FaultBarrier("private images")("protection"):
            # The node may have been demoted. This ends the lease even if the store's disk hangs.
            record.unlink(missing_ok=True)


class _SpareKeeper(ImageKeeper):
    """Keeps spares, from their registries or from other nodes."""

    def __init__(
        self,
        spares: SpareStore,
        images: ClusterImages,
        holder: str,
        record: Path,
        read_wanted: Callable[[], Mapping[str, str]],
    ) -> None:
        super().__init__(spares, holder, record, FetchLimits(PULLS_MAX, CHECK_S, RETRY_S_MAX))
        self._images = images
        self._read_wanted = read_wanted

    async def _maintain(self) -> None:
        while True:
            with self._skipping("selection"):
                self.keep(self._read_wanted())
            await asyncio.sleep(CHECK_S)

    def _missing(self, images: Collection[str]) -> list[str]:
        return [image for image in images if self._store.find(image) is None]

    async def _fetch(self, image: str, login: str) -> None:
        """Pull an image, but give up before it causes `DiskPressure`, which keeps tasks away."""
        directory = self._store.directory
        await in_thread(self._store.create_directories)
        with ungrouped():
            async with asyncio.TaskGroup() as group:
                copying = group.create_task(self._images.ensure(image, login, lambda _: None))
                while all(it.has_recovered for it in await in_thread(sample_disk, directory)):
                    if copying.done():
                        return
                    await asyncio.wait((copying,), timeout=WATCH_S)
                copying.cancel()
        await in_thread(GarbageCollector(self._store).sweep)
        raise ImageError("this manager is short of disk space")
