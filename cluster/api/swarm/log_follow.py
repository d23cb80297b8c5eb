"""Follows the output of a service, with tasks that start later.

Driven by one call of `read` for every client that follows. It ends when the service is deleted and
its tasks have ended; the client may go away earlier (then `read` is cancelled). A task whose node
is unavailable gets one line on stderr that says so.

Invariant: no task is read twice. At most `LINES_MAX` lines wait for a slow client.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Iterable
from dataclasses import replace

from cluster.aio.task_group import TaskGroup
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.backend.remote_nodes import TaskLogLine
from cluster.model.errors import ClusterError
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.logs import LogOptions, LogStream
from cluster.model.node import NodeState, node_name
from cluster.model.task import Task, TaskState
from cluster.runtime.base import LogLine
from gossip.messages import State

logger = logging.getLogger(__name__)

LINES_MAX = 256
"""Then the tasks' nodes are asked for no more until the client has read some."""

WATCH_PERIOD_S = 1.0
"""How late it is noticed that this node has left the cluster."""


def has_output(task: Task) -> bool:
    """Return whether there is a node to ask for what this task wrote."""
    return task.node is not None and task.status.state >= TaskState.STARTING


def unavailable_nodes(backend: StoreLocalAndRemote) -> dict[NodeId, str]:
    """Return the nodes that cannot be asked for logs, each with a phrase such as `w1 is down`."""
    gossip = backend.gossip()
    members = () if gossip is None else gossip.peer.members()
    dead = {member.node_id for member in members if member.state is State.DEAD}
    found: dict[NodeId, str] = {}
    for node in backend.snapshot().nodes.values():
        if node.state in (NodeState.DOWN, NodeState.DISCONNECTED):
            found[node.id] = f"{node_name(node)} is {node.state}"
        elif node.id in dead:
            found[node.id] = f"{node_name(node)} is unreachable"
    return found


class LogFollower:
    """Reads the output of one service for one client."""

    def __init__(
        self, backend: StoreLocalAndRemote, service: ServiceId, options: LogOptions
    ) -> None:
        self._backend = backend
        self.service = service
        self._options = options
        self._reported: set[TaskId] = set()
        self._lines: asyncio.Queue[TaskLogLine | None] = asyncio.Queue(LINES_MAX)

    async def read(self) -> None:
        """Read the output, for `lines` to yield, until there will be no more."""
        known: frozenset[TaskId] = frozenset()
        options = self._options
        async with TaskGroup() as group:
            while True:
                with self._backend.watch() as changed:
                    snapshot = self._backend.snapshot()
                    if self.service not in snapshot.services:
                        break
                    tasks = [t for t in snapshot.tasks.values() if t.service == self.service]
                    started = frozenset(t.id for t in tasks if has_output(t))
                    if started - known:
                        group.create_task(self._read_tasks(sorted(started - known), options))
                    known = started
                    await self._report_unavailable(it for it in tasks if it.id in started)
                    # Whatever a task writes that starts from now on is new to the client.
                    options = replace(self._options, tail=None)
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(WATCH_PERIOD_S):
                            await changed.wait()
        await self._lines.put(None)

    async def lines(self) -> AsyncIterator[TaskLogLine]:
        """Yield the lines as they come: each task's in order, without order among tasks."""
        while (line := await self._lines.get()) is not None:
            yield line

    async def _report_unavailable(self, tasks: Iterable[Task]) -> None:
        nodes = unavailable_nodes(self._backend) if self._options.stderr else {}
        before, self._reported = self._reported, set()
        for task in tasks:
            if task.node is None or task.node not in nodes:
                continue
            self._reported.add(task.id)
            if task.id not in before:
                text = f"hivewire: this task's logs may be incomplete: node {nodes[task.node]}\n"
                line = LogLine(LogStream.STDERR, int(self._backend.now() * 1e9), text.encode())
                await self._lines.put(TaskLogLine(task.id, task.node, line))

    async def _read_tasks(self, tasks: list[TaskId], options: LogOptions) -> None:
        try:
            async for line in self._backend.service_logs(tasks, options):
                await self._lines.put(line)
        except ClusterError as error:
            logger.warning("no logs: service=%s error=%s", self.service, error)
