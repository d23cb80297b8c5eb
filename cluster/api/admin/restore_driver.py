"""The leader's loops that have the nodes install the copies of restores, and clean up after them.

They act on the cluster state alone (`cluster.control.restores.steps.node_work`), so a new leader
goes on where the last one has stopped.
"""

import asyncio
import logging
from collections.abc import Sequence

from cluster.aio.waiting import wait_for_event
from cluster.api.admin.restore_copies import CheckRequest, CopyRequest
from cluster.api.backend.interfaces import StoreAndRemote
from cluster.api.http.node_client import NodeApi
from cluster.control.restores.plan import storage_in_use
from cluster.control.restores.steps import NodeWork, node_work
from cluster.model.errors import ClusterError, UnavailableError
from cluster.state.changes import AdvanceRestore, RestoreStep

logger = logging.getLogger(__name__)

WATCH_PERIOD_S = 1.0
REQUEST_TIMEOUT_S = 60.0
REQUESTS_MAX = 8
"""The number of requests that one loop has open at a time."""
RETRY_S = 1.0
RETRY_S_MAX = 15.0
ERROR_CHARS_MAX = 500


async def drive_restores(backend: StoreAndRemote) -> None:
    """Run until canceled. A slow deletion delays no installation."""
    async with asyncio.TaskGroup() as group:
        for step in (RestoreStep.INSTALL, RestoreStep.CLEAN):
            group.create_task(_drive(backend, step))


async def _drive(backend: StoreAndRemote, step: RestoreStep) -> None:
    """Perform one kind of work whenever this node is the leader.

    The watch is renewed in each round, because the node may become a manager or join another
    cluster.
    """
    retry_s = RETRY_S
    while True:
        with backend.watch() as changed:
            work = [it for it in node_work(backend.snapshot()) if it.step is step]
            if not work or backend.raft_view().leader != backend.membership().node:
                await wait_for_event(changed, WATCH_PERIOD_S)
                continue
        try:
            await _perform_all(backend, work)
            retry_s = RETRY_S
        except ClusterError as error:
            logger.warning("restore step failed, will retry: step=%s error=%s", step, error)
            await asyncio.sleep(retry_s)
            retry_s = min(2 * retry_s, RETRY_S_MAX)


async def _perform_all(backend: StoreAndRemote, work: Sequence[NodeWork]) -> None:
    slots = asyncio.Semaphore(REQUESTS_MAX)

    async def perform(one: NodeWork) -> str:
        async with slots:
            return await _perform(backend, one)

    async with asyncio.TaskGroup() as group:
        attempts = [group.create_task(perform(it)) for it in work]
    steps: list[AdvanceRestore] = []
    failures: dict[str, AdvanceRestore] = {}
    for one, attempt in zip(work, attempts, strict=True):
        key, number = one.restore.id, one.copy.number
        if error := attempt.result():
            failures.setdefault(key, AdvanceRestore(key, RestoreStep.FAIL, number, error=error))
        else:
            steps.append(AdvanceRestore(key, one.step, number))
    # A failure that repeats itself is written to the Raft log only once.
    known = {(it.restore.id, it.restore.error) for it in work}
    if work[0].step is RestoreStep.INSTALL:
        steps += (it for it in failures.values() if (it.id, it.error) not in known)
    if steps:
        await backend.transact(lambda _: (steps, None))
    for failure in failures.values():
        raise UnavailableError(failure.error)


async def _perform(backend: StoreAndRemote, work: NodeWork) -> str:
    """Send one request, and return the cause of its failure, or ""."""
    node = backend.snapshot().nodes.get(work.copy.node)
    cause = "its node was removed"
    try:
        if node is not None:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                path = CopyRequest.of(work.restore, work.copy).path(work.step)
                in_use = tuple(sorted(storage_in_use(backend.snapshot(), node)))
                await NodeApi(backend, node).post(path, CheckRequest(in_use))
            return ""
    except (ClusterError, OSError) as error:
        cause = str(error) or "its node did not respond"
    return f"failed to {work.step} {work.copy.volume}: {cause}"[:ERROR_CHARS_MAX]
