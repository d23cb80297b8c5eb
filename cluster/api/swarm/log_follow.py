"""Follows the logs of a service, including tasks that start later.

Each following client has one `LogFollower`. Its stream ends once the service is deleted and the
tasks have exited. A task whose node is unavailable gets a notice on stderr, and its log resumes
when the node reconnects. No task is read twice.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from dataclasses import replace

from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.backend.remote_nodes import TaskLogLine
from cluster.api.swarm.log_collector import LogCollector
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.logs import LogOptions, LogStream
from cluster.model.node import NodeState, node_name
from cluster.model.task import Task, TaskState
from cluster.runtime.base import LogLine
from gossip.messages import MemberState

WATCH_PERIOD_S = 1.0
"""Longest interval between checks of the cluster state while following a service's logs.

It limits how long the stream stays open after this node has left the cluster.
"""


def has_output(task: Task) -> bool:
    """Return whether a task may have logs, because it has been started on a node."""
    return task.node is not None and task.status.state >= TaskState.STARTING


def unavailable_nodes(backend: StoreLocalAndRemote) -> dict[NodeId, str]:
    """Return the nodes whose logs cannot be fetched, each with a reason such as `w1 is down`."""
    gossip = backend.gossip()
    members = () if gossip is None else gossip.peer.members()
    dead = {member.node_id for member in members if member.state is MemberState.DEAD}
    found: dict[NodeId, str] = {}
    for node in backend.snapshot().nodes.values():
        if node.state in (NodeState.DOWN, NodeState.DISCONNECTED):
            found[node.id] = f"{node_name(node)} is {node.state}"
        elif node.id in dead:
            found[node.id] = f"{node_name(node)} is unreachable"
    return found


class LogFollower:
    """Adds a service's current and future tasks to one client's log stream."""

    def __init__(
        self,
        backend: StoreLocalAndRemote,
        collector: LogCollector,
        service: ServiceId,
        options: LogOptions,
    ) -> None:
        self._backend = backend
        self._collector = collector
        self._service = service
        self._options = options
        self._reported: set[TaskId] = set()

    async def run(self) -> None:
        """Add each task to the collector when it starts, until the service is deleted."""
        known: set[TaskId] = set()
        options = self._options
        async with self._collector.collecting():
            while True:
                with self._backend.watch() as changed:
                    snapshot = self._backend.snapshot()
                    if self._service not in snapshot.services:
                        break
                    tasks = snapshot.tasks.values()
                    started = [t for t in tasks if t.service == self._service and has_output(t)]
                    self._collector.add((t for t in started if t.id not in known), options)
                    known = {task.id for task in started}
                    await self._report_unavailable(started)
                    # All output of a task that starts later is new to the client.
                    options = replace(self._options, tail=None)
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(WATCH_PERIOD_S):
                            await changed.wait()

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
                await self._collector.insert(TaskLogLine(task.id, task.node, line))
