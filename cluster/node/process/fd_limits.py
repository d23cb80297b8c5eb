"""The budget of descriptors: how many files and sockets each part of a daemon may hold at a time.

`divide_fd_limit` divides what the process may open (see `open_files`):

| part | share |
|---|---|
| own files, tasks, sandboxes, dial-backs: what no stranger can open | a quarter |
| gossip's handshakes and streams | as `gossip.transport` says |
| clients of the API, and readers of metrics over TCP | as `api.server` says |
| port 2377 | the rest, but no more than `PortLimits` says |

Invariant: the sum is no more than the limit, so no connections keep a daemon from its own files.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from cluster.api.server import CONNECTIONS_MAX, METRICS_CONNECTIONS_MAX
from cluster.dispatch.connections import PortLimits
from gossip.transport import HANDSHAKES_MAX, STREAMS_MAX


@dataclass(frozen=True, slots=True)
class FdBudget:
    """What is not the same on every machine."""

    own: int
    port: PortLimits
    sessions: int
    """Nodes that may have their session with this manager. Below `port.workers`, so that one too
    many can be told to go to another manager."""

    @property
    def total(self) -> int:
        """Return how many descriptors a daemon may come to hold."""
        gossip = 3 * HANDSHAKES_MAX + 2 * STREAMS_MAX
        return self.own + gossip + CONNECTIONS_MAX + METRICS_CONNECTIONS_MAX + self.port.total


def divide_fd_limit(limit: int) -> FdBudget:
    """Return the budget of a process that may have `limit` descriptors, at least 1024."""
    most = PortLimits()
    own = limit // 4
    rest = limit - FdBudget(own, PortLimits(0, 0, 0, 0, 0), 0).total
    port = PortLimits(
        handshakes=min(most.handshakes, rest // 12),
        strangers=min(most.strangers, rest // 12),
        workers=0,
        managers=min(most.managers, rest // 6),
        raft=min(most.raft, rest // 12),
    )
    workers = min(most.workers, rest - port.total)
    return FdBudget(own, replace(port, workers=workers), sessions=workers * 3 // 4)
