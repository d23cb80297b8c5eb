"""Holds the latest status of each task until a manager has committed it.

Nothing here is lost by a session that ends: what was sent but not acknowledged is sent again in the
next one. Bounded by the number of tasks that the node has.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from itertools import islice

from cluster.dispatch.messages import STATUSES_MAX, StatusReport, is_reportable
from cluster.model.ids import TaskId
from cluster.model.task import TaskStatus, sanitized_status


class StatusOutbox:
    """What is yet to be told."""

    def __init__(self) -> None:
        self._waiting: dict[TaskId, TaskStatus] = {}
        self._has_some = asyncio.Event()
        self._acknowledged = asyncio.Event()

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, statuses: Mapping[TaskId, TaskStatus]) -> None:
        """Tell these, in place of earlier statuses of the same tasks.

        A restarted agent also has statuses that it took from the managers, such as ORPHANED. They
        are dropped: each would end this session, and every later one.
        """
        self._waiting |= {
            task: sanitized_status(s) for task, s in statuses.items() if is_reportable(s)
        }
        if self._waiting:
            self._has_some.set()

    async def next_batch(self) -> tuple[StatusReport, ...]:
        """Return what to send next, once there is something."""
        await self._has_some.wait()
        return tuple(
            StatusReport(task, status)
            for task, status in islice(self._waiting.items(), STATUSES_MAX)
        )

    async def wait_until_committed(self, task: TaskId) -> None:
        """Return once the managers have committed the latest status of a task."""
        while task in self._waiting:
            self._acknowledged.clear()
            await self._acknowledged.wait()

    def acknowledge(self, batch: tuple[StatusReport, ...]) -> None:
        """Forget what is committed, unless a task has a newer status by now."""
        for report in batch:
            if self._waiting.get(report.task) is report.status:
                del self._waiting[report.task]
        self._acknowledged.set()
        if not self._waiting:
            self._has_some.clear()
