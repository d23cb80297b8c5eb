"""Tells whether every node has stopped sending new connections to a task (pure)."""

from __future__ import annotations

from collections.abc import Collection
from collections.abc import Set as AbstractSet

from cluster.agent.drain_acks import task_hash
from cluster.agent.gossip_view import DecodedRecords
from cluster.model.ids import NodeId, TaskId

ScopeMember = tuple[str, NodeId]
"""A scope, and a node that is attached to it."""


def unacknowledged(
    task: TaskId,
    scopes: Collection[str],
    reading: DecodedRecords,
    pending: AbstractSet[ScopeMember] = frozenset(),
) -> frozenset[ScopeMember]:
    """Return the other live nodes, attached to any of `scopes`, that still may connect to `task`.

    A node that is attached without having said so yet has not planned anything either; but one of
    `pending`, if it says nothing now, has a new daemon, which has its old plan in the kernel.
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
