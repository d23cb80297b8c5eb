"""Determines whether every node has stopped sending new connections to a task (pure)."""

from __future__ import annotations

from collections.abc import Collection
from collections.abc import Set as AbstractSet

from cluster.agent.drain_acks import task_hash
from cluster.agent.gossip_view import DecodedRecords
from cluster.model.ids import NodeId, TaskId

ScopeMember = tuple[str, NodeId]
"""A gossip scope and a node that is attached to it."""


def unacknowledged(
    task: TaskId,
    scopes: Collection[str],
    reading: DecodedRecords,
    pending: AbstractSet[ScopeMember] = frozenset(),
) -> frozenset[ScopeMember]:
    """Return the (scope, node) pairs of live nodes that may still send connections to a task.

    An attached node without an `applied` record has no plan yet, and is ignored unless it is in
    `pending`.

    Args:
        task: The draining task.
        scopes: The gossip scopes in which the task has endpoints.
        reading: The other nodes' records.
        pending: Nodes that must acknowledge even if their record is missing, because their daemon
            may be restarting while its old plan remains in the kernel.
    """
    expected = task_hash(task)
    rows = {
        (scope, node): hashes
        for scope in scopes
        for node, hashes in reading.applied.get(scope, {}).items()
    }
    return frozenset(
        row
        for row in rows.keys() | pending
        if row[1] in reading.live and expected not in rows.get(row, frozenset())
    )
