"""Delays a task's start until the access policies on its networks account for it (pure).

A node that runs a restricted task publishes a `known` record in each of that task's networks. It
lists the starting tasks in the plan that the node has applied, and has the format of a drain
acknowledgment. A task starts once it is in the records of all reachable nodes.

Every task on such a network waits, whether or not it is allowed. An allowed task could otherwise
lose its first packets, and any other task could inherit the rights of its address's previous owner.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from cluster.agent.drain_acks import APPLIED_TASKS_MAX, task_hash
from cluster.agent.gossip_view import DecodedRecords, Endpoint
from cluster.allocation.records import Phase
from cluster.model.ids import NodeId, TaskId
from cluster.model.task import Task

START_WAIT_S_MAX = 5.0
"""Maximum time that a task waits for other nodes to add it to their access policies."""


def starting_tasks(endpoints: Iterable[Endpoint]) -> list[TaskId]:
    """Return the tasks to acknowledge in one network: the newest ones that are starting."""
    records = (it.record for it in endpoints if it.record.phase is Phase.STARTING)
    newest = sorted(((it.allocation, it.task) for it in records), reverse=True)
    return [task for _, task in newest[:APPLIED_TASKS_MAX]]


def unaware_nodes(task: Task, reading: DecodedRecords) -> frozenset[NodeId]:
    """Return the reachable nodes whose access policies do not account for a task yet."""
    return frozenset(
        node
        for attachment in task.attachments
        for node, hashes in reading.known.get(attachment.network, {}).items()
        if node in reading.live and node not in reading.unresponsive
        if task_hash(task.id) not in hashes
    )


class StartWaits:
    """The deadlines of the tasks that wait for other nodes. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.timeouts = 0
        """The number of waits that have expired."""
        self._deadlines: dict[TaskId, float | None] = {}
        """The deadline of each task, or None once it has expired."""

    def begin(self, task: TaskId, now: float) -> bool:
        """Start a task's wait unless it has one. Return whether it was started."""
        is_new = task not in self._deadlines
        self._deadlines.setdefault(task, now + START_WAIT_S_MAX)
        return is_new

    def expire(self, task: TaskId, now: float) -> bool:
        """End a task's wait if its deadline has passed. Return whether this call ended it."""
        deadline = self._deadlines[task]
        if deadline is None or now < deadline:
            return False
        self._deadlines[task] = None
        self.timeouts += 1
        return True

    def has_expired(self, task: TaskId) -> bool:
        """Return whether a task's wait has ended."""
        return self._deadlines[task] is None

    def retain(self, tasks: Container[TaskId]) -> None:
        """Forget the waits of all other tasks."""
        self._deadlines = {task: at for task, at in self._deadlines.items() if task in tasks}
