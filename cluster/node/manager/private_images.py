"""Keeps the private images of all services on this manager, for when their logins have expired.

A task may be needed when no other node has its image: after the loss of its only node, for the
first run of a scheduled job, or for a rollback. Workers keep no spares, because they are untrusted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path

from cluster.aio.fault_barrier import FaultBarrier
from cluster.aio.task_group import TaskGroup
from cluster.api.backend.local_node import LocalNode
from cluster.images.image import ImageError
from cluster.images.reference import is_same_registry
from cluster.model.ids import NodeId
from cluster.model.node import Condition, Feature
from cluster.state.local_images import grants_in_use
from cluster.state.snapshot import Snapshot

logger = logging.getLogger(__name__)

RECORD_FILE = "worker/private-images.json"
CHECK_S = 2.0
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
        image: it.spec.task.registry_auth if is_same_registry(it.spec.task.image, image) else ""
        for it in sorted(snapshot.services.values(), key=lambda it: it.meta.updated_at)
        for image in grants_in_use(snapshot, it)
    }


async def keep_private_images(
    backend: LocalNode, snapshot: Callable[[], Snapshot], manager: NodeId, data_root: Path
) -> None:
    """Obtain the `wanted_images`, and protect them from removal until canceled."""
    protect = partial(backend.images.copies.set, f"{manager}.private", data_root / RECORD_FILE)
    barrier = FaultBarrier("private images")
    slot = asyncio.Lock()  # the other pull slots remain for tasks
    pulls: dict[tuple[str, str], asyncio.Task[None]] = {}
    try:
        async with TaskGroup() as group:
            while True:
                with barrier("protection"):
                    wanted = wanted_images(snapshot(), manager)
                    if wanted.items() != pulls.keys():
                        protect(sorted(wanted))
                    for key in pulls.keys() - wanted.items():
                        pulls.pop(key).cancel()
                    for key in wanted.items() - pulls.keys():
                        pulls[key] = group.create_task(_obtain(backend, *key, slot, barrier))
                await asyncio.sleep(CHECK_S)
    finally:
        with barrier("protection"):
            protect(())  # the node may have been demoted


async def _obtain(
    backend: LocalNode, image: str, auth: str, slot: asyncio.Lock, barrier: FaultBarrier
) -> None:
    retry_s = CHECK_S
    while True:
        with barrier(image):
            agent = backend.agent()
            try:
                if agent is not None and (images := agent.local_tasks().images) is not None:
                    async with slot:
                        await images.ensure(image, auth, lambda _: None)
                    return
            except ImageError as error:
                logger.warning("failed to copy image, will retry: image=%s error=%s", image, error)
        await asyncio.sleep(retry_s)
        retry_s = min(2 * retry_s, RETRY_S_MAX)
