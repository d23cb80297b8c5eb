"""The log on a service's page: a window onto the stream that `service logs --follow` reads.

Invariant: the window has each line at most once, and each task's lines in the order in which they
were written. A line is missing only before the task's first line in the window, or where the stream
has a notice. A note then says so.

Example, with room for three lines: task A delivers lines from the seconds 1 and 4, and then a
slower node delivers those of task B from 2 and 3. The window has B2, B3 and A4, and a note that
earlier lines are not shown.
"""

import asyncio
import heapq
import itertools
from collections.abc import AsyncIterator, Callable

from msgspec import Struct

from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.backend.remote_nodes import TaskLogLine
from cluster.api.dashboard.rows import Tables
from cluster.api.swarm.log_collector import (
    LogCollector,
    LogFollower,
    LogSlots,
    gap_notices,
    readable_tasks,
    unavailable_nodes,
)
from cluster.api.swarm.logs import describe_omissions
from cluster.model.ids import ServiceId, TaskId
from cluster.model.task import LogOptions, Task
from cluster.state.snapshot import Snapshot

LINES_MAX = 300
LINE_LENGTH_MAX = 2000
"""The number of characters after which a line is truncated, with a mark."""
BACKLOG_LINES_MAX = 6000
"""The number of earlier lines that are requested from all tasks together."""
LINES_PER_S_MAX = 2000
"""Limits the CPU time that one page costs. Each further KiB of a line counts as another line."""
BEHIND_S_MAX = 5
"""After this long at `LINES_PER_S_MAX`, the view skips to the newest lines."""
RESTART_DELAY_S = 0.5


class LogRow(Struct, frozen=True):
    """A line in a service's `logs` table. Its key is a number that increases with each line."""

    task: str
    at: float
    text: str
    position: float
    """Orders the lines, before their keys do. It is `at`, unless that would reorder a task's."""
    is_gap: bool = False


class LogWindow:
    """The newest `LINES_MAX` lines of several tasks (pure)."""

    def __init__(self) -> None:
        self._numbers = itertools.count()
        self._heap: list[tuple[float, int, LogRow]] = []
        self.last: dict[str, LogRow] = {}
        """The last line of each task, even if it has left the window."""
        self.has_dropped = False

    def add(self, received: TaskLogLine, now: float) -> None:
        """Insert a line, and drop the oldest one if the window is full."""
        line, previous = received.line, self.last.get(received.task)
        text = line.data.decode(errors="replace").rstrip("\r\n")
        if len(text) > LINE_LENGTH_MAX:
            text = f"{text[:LINE_LENGTH_MAX]}… [{len(text) - LINE_LENGTH_MAX} more characters]"
        # A timestamp in the future would permanently displace the lines of other nodes.
        at = min(line.written_at_ns / 1e9, now)
        position = max(at, previous.position) if previous else at
        row = LogRow(received.task, at, text, position, line.is_gap)
        self.last[received.task] = row
        heapq.heappush(self._heap, (position, next(self._numbers), row))
        if len(self._heap) > LINES_MAX:
            heapq.heappop(self._heap)
            self.has_dropped = True

    def clear(self) -> None:
        """Remove all lines. Their keys are not used again."""
        self._heap = []
        self.last = {}
        self.has_dropped = False

    def rows(self) -> dict[str, LogRow]:
        """Return the lines in order, by key."""
        return {str(number): row for _, number, row in sorted(self._heap)}


class LogView:
    """Follows the log of a service or a standalone container for one viewer."""

    def __init__(
        self,
        backend: StoreLocalAndRemote,
        slots: LogSlots,
        service: ServiceId,
        snapshot: Callable[[], Snapshot],
    ) -> None:
        """Create an empty view, which `run` fills.

        Args:
            backend: The node that serves the dashboard.
            slots: Limits the connections to other nodes. `service logs` shares it.
            service: The ID of the service or the container.
            snapshot: Returns the cluster state, with the tasks whose logs this node can read.
        """
        self._backend = backend
        self._slots = slots
        self._service = service
        self._snapshot = snapshot
        self._window = LogWindow()
        self._start_notes: list[str] = []
        self._failed: list[Task] = []

    async def run(self) -> None:
        """Read the log until canceled."""
        was_behind = False
        while True:
            tasks = readable_tasks(self._snapshot(), {self._service})
            share = 0 if was_behind else BACKLOG_LINES_MAX // max(1, len(tasks))
            # One line more than the window holds reveals that there are earlier ones.
            was_behind = await self._follow(tail=max(1, min(share, LINES_MAX + 1)))
            await asyncio.sleep(RESTART_DELAY_S)

    def last_line(self, task: str) -> str:
        """Return the last line of a task, or an empty string."""
        row = self._window.last.get(task)
        return row.text if row else ""

    def tables(self) -> Tables:
        """Return the tables `logs` and `log_notes`. The notes say which lines are missing."""
        snapshot, window = self._snapshot(), self._window
        window.last = {task: row for task, row in window.last.items() if task in snapshot.tasks}
        away = unavailable_nodes(self._backend)
        unread = {it.id: it for it in readable_tasks(snapshot, {self._service}) if it.node in away}
        unread |= {task.id: task for task in self._failed}
        earlier = [f"only the last {LINES_MAX} lines are shown"] if window.has_dropped else []
        notes = {
            "earlier": "; ".join([*earlier, *self._start_notes]),
            "incomplete": describe_omissions(self._backend, unread.values()),
        }
        return {"logs": window.rows(), "log_notes": {k: text for k, text in notes.items() if text}}

    async def _follow(self, tail: int) -> bool:
        """Refill the window, and return whether that ended because the view fell behind."""
        backend, service, snapshot = self._backend, self._service, self._snapshot()
        options = LogOptions(follow=True, tail=tail)
        collector = LogCollector(backend, self._slots, retries=True, snapshot=self._snapshot)
        self._window.clear()
        self._failed = collector.failed
        self._start_notes = []
        if tail <= LINES_MAX:
            self._start_notes.append(f"earlier lines are limited to {tail} per task")
        if backend.membership().is_manager and service in snapshot.services:
            for notice in gap_notices(snapshot, {service}, options, backend.now()):
                self._start_notes.append(
                    notice.line.data.decode().removeprefix("hivewire: ").strip()
                )
        generation = _generation(snapshot, service)

        def select(current: Snapshot) -> set[ServiceId]:
            is_same = generation is not None and generation == _generation(current, service)
            return {service} if is_same else set()

        async with asyncio.TaskGroup() as group:
            following = group.create_task(LogFollower(backend, collector, select, options).run())
            is_behind = await self._read(collector.lines())
            following.cancel()
        return is_behind

    async def _read(self, batches: AsyncIterator[list[TaskLogLine]]) -> bool:
        clock = asyncio.get_running_loop().time
        began, cost, behind_s = clock(), 0, 0
        async for line in (line async for lines in batches for line in lines):
            self._window.add(line, self._backend.now())
            cost += 1 + len(line.line.data) // 1024
            if cost < LINES_PER_S_MAX:
                continue
            pause_s = max(0.0, began + 1 - clock())
            behind_s = behind_s + 1 if pause_s else 0
            if behind_s > BEHIND_S_MAX:
                return True
            await asyncio.sleep(pause_s)
            began, cost = clock(), 0
        return False


def _generation(snapshot: Snapshot, service: ServiceId) -> float | None:
    """Return a value that changes when a log must be read again, or None if there is no log.

    The stream of a task ends when it exits, but a container restarts as the same task.
    """
    if container := snapshot.tasks.get(TaskId(service)):
        return container.status.timestamp
    return 0.0 if service in snapshot.services else None
