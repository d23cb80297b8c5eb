"""Determines whether every node has stopped sending new connections to a task (pure)."""

from __future__ import annotations

from collections.abc import Collection
from collections.abc import Set as AbstractSet

from cluster.agent.endpoints.drain_acks import task_hash
from cluster.agent.endpoints.gossip_view import DecodedRecords
from cluster.model.ids import NodeId, TaskId

ScopeMember = tuple[str, NodeId]
"""A pair of a gossip scope (a network ID, or `ingress`) and a node that subscribes to it."""


def unacknowledged(
    task: TaskId,
    scopes: Collection[str],
    reading: DecodedRecords,
    pending: AbstractSet[ScopeMember] = frozenset(),
) -> frozenset[ScopeMember]:
    """Return the live nodes that may still send new connections to a draining task.

    Each node gossips a list of the draining tasks that it has removed from its load balancers. A
    node that has published no such list has not configured load balancing yet. It is ignored,
    unless it is in `pending`.

    Args:
        task: The draining task.
        scopes: The gossip scopes (network IDs, or `ingress`) in which the task has endpoints.
        reading: The data that the other nodes have gossiped.
        pending: Nodes to wait for even if their list is missing. Their daemon may be restarting
            while the kernel still applies the old load-balancing rules.

    Returns:
        A (scope, node) pair for each scope in which a node has not listed the task yet.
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
