"""Delays a task's start until the access policies on its networks account for it (pure).

A node that runs a restricted task publishes a `known` record in each of that task's networks. It
lists the starting tasks in the plan that the node has applied, and has the format of a drain
acknowledgment. A task starts once it is in the records of all reachable nodes.

Every task on such a network waits, whether or not it is allowed. An allowed task could otherwise
lose its first packets, and any other task could inherit the rights of its address's previous owner.
"""

from __future__ import annotations

from collections.abc import Iterable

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
