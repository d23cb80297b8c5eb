"""Follows the reports of all nodes that this one can ask: on a worker, only its own.

Invariant: `reports` holds nothing older than `SILENCE_S_MAX`; a node that fails has no entry.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Generic

from cluster.aio.task_group import TaskGroup, causes
from cluster.api.backend.interfaces import StoreAndRemote
from cluster.api.dashboard.reports import Report, decode_untrusted
from cluster.api.dashboard.sampling import PERIOD_S_MAX
from cluster.api.http.node_client import open_node_call
from cluster.api.http.streaming import lines
from cluster.model.errors import ClusterError, UnavailableError
from cluster.model.ids import NodeId
from cluster.model.node import NodeState

logger = logging.getLogger(__name__)

CONNECTIONS_MAX = 192
"""To other nodes, for all views together: below `DIAL_BACKS_MAX`, so that `exec` still works."""
NODES_MAX = CONNECTIONS_MAX // 2
"""That one view asks; in a larger cluster the rest is shown without measurements."""
SILENCE_S_MAX = 2 * PERIOD_S_MAX
RETRY_S = 3.0
MEMBERS_PERIOD_S = 1.0
PAUSE_S = 0.25
"""After each report, so that a node that floods is slowed down."""
BYTES_PER_S_MAX = 256 * 1024
"""Of one node's reports: decoding a hostile megabyte takes a tenth of a second."""


class ReportCollector(Generic[Report]):
    """The latest report of each node. `run` it."""

    def __init__(
        self,
        backend: StoreAndRemote,
        connection_slots: asyncio.Semaphore,
        kind: type[Report],
        *,
        path: str,
        report_own: Callable[[Callable[[Report], Awaitable[None]]], Awaitable[None]],
        on_report: Callable[[NodeId, Report], None] = lambda _node, _report: None,
    ) -> None:
        """places: shared by all collectors. path: where others stream what `report_own` sends."""
        self._backend = backend
        self._kind: type[Report] = kind
        self._connection_slots = connection_slots
        self._path = path
        self._report_own: Callable[[Callable[[Report], Awaitable[None]]], Awaitable[None]]
        self._report_own = report_own
        self._on_report: Callable[[NodeId, Report], None] = on_report
        self.reports: dict[NodeId, Report] = {}

    async def run(self) -> None:
        """Follow nodes as they come and go, until cancelled."""
        following: dict[NodeId, asyncio.Task[None]] = {}
        async with TaskGroup() as group:
            while True:
                nodes = self._backend.snapshot().nodes.values()
                selected = set([n.id for n in nodes if n.state is not NodeState.DOWN][:NODES_MAX])
                if own := self._backend.membership().node:
                    selected.add(own)
                for node in following.keys() - selected:
                    following.pop(node).cancel()
                for node in selected - following.keys():
                    following[node] = group.create_task(self._follow(node, is_own=node == own))
                await asyncio.sleep(MEMBERS_PERIOD_S)

    async def _follow(self, node: NodeId, *, is_own: bool) -> None:
        deadline: asyncio.Timeout

        async def take(report: Report) -> None:
            deadline.reschedule(asyncio.get_running_loop().time() + SILENCE_S_MAX)
            self.reports[node] = report
            self._on_report(node, report)

        while True:
            try:
                async with asyncio.timeout(SILENCE_S_MAX) as deadline:
                    await (self._report_own(take) if is_own else self._read(node, take))
            except* (ClusterError, OSError) as errors:
                logger.debug("no report: node=%s error=%r", node, causes(errors)[0])
            finally:
                self.reports.pop(node, None)
            await asyncio.sleep(RETRY_S)

    async def _read(self, node: NodeId, take: Callable[[Report], Awaitable[None]]) -> None:
        async with self._connection_slots, open_node_call(self._backend, node) as call:
            await call.send("GET", self._path)
            status, _ = await call.read_head_untrusted()
            if status != HTTPStatus.OK:
                raise UnavailableError(f"status {status}")
            async for line in lines(call.body_untrusted()):
                await take(decode_untrusted(line, self._kind))
                await asyncio.sleep(max(PAUSE_S, len(line) / BYTES_PER_S_MAX))
