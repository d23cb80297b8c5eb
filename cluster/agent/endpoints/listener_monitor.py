"""Polls the listening sockets of the tasks on dual-stack networks (see `dual_stack`).

A task is polled whenever its phase changes, so the record that announces it as serving is already
correct. It is polled again at growing intervals, because servers open ports mostly at startup.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from cluster.agent.endpoints.dual_stack import PortsByTask, TaskPorts, task_ports
from cluster.endpoint_records.records import Phase
from cluster.model.ids import TaskId
from dataplane.driver import Listener

logger = logging.getLogger(__name__)

POLL_INTERVAL_S_MIN, POLL_INTERVAL_S_MAX = 0.25, 10.0
_BACKOFF = 1.25


@dataclass(slots=True)
class _Schedule:
    phase: Phase
    due_at: float = 0.0
    interval_s: float = POLL_INTERVAL_S_MIN


class ListenerMonitor:
    """Tracks the ports on which tasks listen, by address family."""

    def __init__(
        self, list_sockets: Callable[[TaskId], Iterable[Listener]], on_change: Callable[[], None]
    ) -> None:
        """Create the monitor.

        Args:
            list_sockets: Returns a task's listening sockets. It blocks briefly, and may raise
                OSError.
            on_change: Called when a periodic poll has changed `ports`.
        """
        self._list_sockets = list_sockets
        self._on_change = on_change
        self._schedules: dict[TaskId, _Schedule] = {}
        self._ports: dict[TaskId, TaskPorts] = {}
        self._has_tasks = asyncio.Event()

    @property
    def ports(self) -> PortsByTask:
        """The result of each task's latest successful poll."""
        return self._ports

    def watch(self, phases: Mapping[TaskId, Phase]) -> None:
        """Set the tasks to poll, and poll those that are new or have changed their phase."""
        self._schedules = {task: it for task, it in self._schedules.items() if task in phases}
        self._ports = {task: it for task, it in self._ports.items() if task in phases}
        for task, phase in phases.items():
            if task not in self._schedules or self._schedules[task].phase is not phase:
                self._schedules[task] = _Schedule(phase)
                self._poll(task)
        if phases:
            self._has_tasks.set()
        else:
            self._has_tasks.clear()

    async def run(self) -> None:
        """Poll the tasks until canceled."""
        clock = asyncio.get_running_loop().time
        while True:
            await self._has_tasks.wait()
            await asyncio.sleep(POLL_INTERVAL_S_MIN)
            for task in [task for task, it in self._schedules.items() if it.due_at <= clock()]:
                if task in self._schedules and self._poll(task):
                    self._on_change()
                await asyncio.sleep(0)

    def _poll(self, task: TaskId) -> bool:
        """Poll one task, and return whether its ports have changed."""
        schedule, before = self._schedules[task], self._ports.get(task)
        schedule.due_at = asyncio.get_running_loop().time() + schedule.interval_s
        schedule.interval_s = min(schedule.interval_s * _BACKOFF, POLL_INTERVAL_S_MAX)
        # A stopping server closes its sockets, which must not change what clients are offered.
        if schedule.phase is Phase.DRAINING and before is not None:
            return False
        with contextlib.suppress(OSError):  # the sandbox does not exist yet, or no longer
            found = task_ports(self._list_sockets(task))
            if schedule.phase.is_serving and before is not None and found == TaskPorts():
                return False  # a replica that has stopped listening keeps its AAAA records
            self._ports[task] = found
            if found.ipv4_only and not (before and before.ipv4_only):
                protocol, port = min(found.ipv4_only)
                logger.info(
                    "task listens only on IPv4, omitting its AAAA records: task=%s port=%d/%s",
                    task,
                    port,
                    protocol,
                )
        return self._ports.get(task) != before
