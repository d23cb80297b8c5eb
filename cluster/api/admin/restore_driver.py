"""The leader's loops that have the nodes install the copies of restores, and clean up after them.

They act on the cluster state alone (`cluster.control.restores.steps.node_work`), so a new leader
goes on where the last one has stopped.
"""

import asyncio
from collections.abc import Sequence
from functools import partial

from cluster.aio.reconcile import reconcile
from cluster.api.admin.restore_copies import CopyRequest
from cluster.api.backend.interfaces import StoreAndRemote
from cluster.api.http.node_client import NodeApi
from cluster.control.restores.steps import NodeWork, node_work
from cluster.model.errors import ClusterError, UnavailableError
from cluster.state.changes import AdvanceRestore, RestoreStep
from cluster.state.snapshot import Snapshot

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
    def decide(snapshot: Snapshot) -> list[NodeWork]:
        work = [it for it in node_work(snapshot) if it.step is step]
        return work if work and backend.raft_view().leader == backend.membership().node else []

    with backend.watch() as changed:
        await reconcile(
            f"restores ({step})",
            changed,
            backend.snapshot,
            decide,
            partial(_perform_all, backend),
            next_wakeup_s=lambda it: RETRY_S if node_work(it) else None,  # for an election
            retry_after_s=RETRY_S,
            retry_after_s_max=RETRY_S_MAX,
        )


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
    # Recording the same failure again would wake this loop at once.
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
                await NodeApi(backend, node).post(path, None)
            return ""
    except (ClusterError, OSError) as error:
        cause = str(error) or "its node did not respond"
    return f"failed to {work.step} {work.copy.volume}: {cause}"[:ERROR_CHARS_MAX]
