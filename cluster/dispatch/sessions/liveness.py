"""Records when each node was last heard, and by which manager (pure).

Every manager notes the nodes that have their session with it. It reports its whole list to the
leader, again and again, so a lost report does no harm; the leader joins the lists. `now` is
monotonic seconds; ages travel, because clocks differ.

Invariant: what another manager reports never makes a node look older than what was seen here.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from cluster.dispatch.requests import LivenessEntry
from cluster.model.ids import NodeId

DISCONNECTED_RETENTION_S = 60.0
"""How long a node without a session is still reported as gone."""
REPORT_INTERVAL_S = 1.0
"""Seconds between two reports to the leader when no session began or ended."""
REPORT_RETENTION_S = 60.0
"""How long the last report of a manager that is silent counts."""


@dataclass(frozen=True, slots=True)
class LastSeen:
    """When a node was last heard of, and whether it has a session."""

    at: float
    is_connected: bool
    is_restarting: bool = False


class LivenessTable:
    """One manager's list, and the latest lists of the others."""

    def __init__(self) -> None:
        self._own: dict[NodeId, LastSeen] = {}
        self._reports: dict[NodeId, tuple[float, dict[NodeId, LastSeen]]] = {}

    def record_contact(self, node: NodeId, now: float, *, is_restarting: bool = False) -> None:
        """Note a message of the node."""
        self._own[node] = LastSeen(now, is_connected=True, is_restarting=is_restarting)

    def record_disconnect(self, node: NodeId, now: float) -> None:
        """Note that the node's session here is over; the node was last heard of before that."""
        seen = self._own.get(node)
        self._own[node] = (
            LastSeen(now, is_connected=False) if seen is None else replace(seen, is_connected=False)
        )

    def report(self, now: float) -> tuple[LivenessEntry, ...]:
        """Return this manager's list, for the leader."""
        self._own = {
            node: seen
            for node, seen in self._own.items()
            if seen.is_connected or now - seen.at < DISCONNECTED_RETENTION_S
        }
        return tuple(
            LivenessEntry(node, max(0.0, now - seen.at), seen.is_connected, seen.is_restarting)
            for node, seen in sorted(self._own.items())
        )

    def receive(self, manager: NodeId, entries: Sequence[LivenessEntry], now: float) -> None:
        """Note the list of another manager in place of its last one."""
        self._reports[manager] = (
            now,
            {s.node: LastSeen(now - s.age_s, s.is_connected, s.is_restarting) for s in entries},
        )

    def reporters(self, since: float) -> set[NodeId]:
        """Return the managers whose last report came since then."""
        return {manager for manager, (at, _) in self._reports.items() if at >= since}

    def merged(self, now: float, nodes: Collection[NodeId]) -> dict[NodeId, LastSeen]:
        """Return what is known of each of `nodes` that anyone has seen.

        A node is connected if it is with any manager.
        """
        self._reports = {
            manager: report
            for manager, report in self._reports.items()
            if now - report[0] < REPORT_RETENTION_S
        }
        merged: dict[NodeId, LastSeen] = {}
        for table in (self._own, *(table for _, table in self._reports.values())):
            for node, seen in table.items():
                known = merged.get(node)
                merged[node] = seen if known is None else _merge(known, seen)
        return {node: seen for node, seen in merged.items() if node in nodes}


def _merge(one: LastSeen, other: LastSeen) -> LastSeen:
    latest = one if one.at >= other.at else other
    return replace(latest, is_connected=one.is_connected or other.is_connected)
