"""Differences of the cluster's facts: a session tells what changed, not the list of nodes (pure).

The list has 220 bytes for each node, and every node is told each change of it.

Invariant: `patch(old, difference(old, new))` is `new`.
"""

from __future__ import annotations

from dataclasses import replace

from cluster.dispatch.messages import ClusterInfoDiff
from cluster.model.assignment import ClusterInfo


def difference(old: ClusterInfo, new: ClusterInfo) -> ClusterInfoDiff:
    """Return what makes `new` of `old`."""
    before, after = ({node.id: node for node in info.nodes} for info in (old, new))
    rest = replace(new, nodes=())
    return ClusterInfoDiff(
        nodes=tuple(node for node in new.nodes if before.get(node.id) != node),
        removed=tuple(node for node in before if node not in after),
        rest=None if rest == replace(old, nodes=()) else rest,
    )


def patch(old: ClusterInfo, change: ClusterInfoDiff) -> ClusterInfo:
    """Return `old` with what has changed."""
    nodes = {node.id: node for node in (*old.nodes, *change.nodes) if node.id not in change.removed}
    return replace(change.rest or old, nodes=tuple(nodes[node] for node in sorted(nodes)))
