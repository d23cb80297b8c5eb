"""Divides the daemon's file descriptor limit among its components.

| use | share |
|---|---|
| files, tasks, sandboxes and reverse tunnels (not openable by remote peers) | a quarter |
| gossip handshakes and streams | the limits in `gossip.transport` |
| API clients and metrics scrapers | `connection_quota`, and the limits in `cluster.api.server` |
| control port (2377) | the rest, up to the defaults of `PortLimits` |

Invariant: the shares never exceed the limit, so incoming connections cannot prevent the daemon from
opening its own files.
"""

from dataclasses import dataclass, replace

from cluster.api.http.connection_quota import connections_within
from cluster.api.server import METRICS_CONNECTIONS_MAX
from cluster.dispatch.connections import PortLimits
from gossip.transport import HANDSHAKES_MAX, STREAMS_MAX


@dataclass(frozen=True, slots=True)
class FdBudget:
    """The number of file descriptors allowed for the daemon's own use and for the control port.

    Both are derived from the open file limit (RLIMIT_NOFILE).
    """

    own: int
    api: int
    """The connections of the Unix socket, including those that are being refused."""
    port: PortLimits
    sessions: int
    """Maximum number of nodes that this manager serves at the same time.

    It is lower than the limit on worker connections (`port.workers`), so that an additional node
    can still connect and be redirected to another manager.
    """

    @property
    def total(self) -> int:
        """The maximum number of file descriptors that the daemon can hold with this budget."""
        gossip = 3 * HANDSHAKES_MAX + 2 * STREAMS_MAX
        return self.own + gossip + self.api + METRICS_CONNECTIONS_MAX + self.port.total


def divide_fd_limit(limit: int) -> FdBudget:
    """Return the budget for a process that may open `limit` file descriptors (at least 1024)."""
    most = PortLimits()
    own = limit // 4
    api = 2 * connections_within(limit)
    rest = limit - FdBudget(own, api, PortLimits(0, 0, 0, 0, 0), 0).total
    port = PortLimits(
        handshakes=min(most.handshakes, rest // 12),
        unauthenticated=min(most.unauthenticated, rest // 12),
        workers=0,
        managers=min(most.managers, rest // 6),
        raft=min(most.raft, rest // 12),
    )
    workers = min(most.workers, rest - port.total)
    return FdBudget(own, api, replace(port, workers=workers), sessions=workers * 3 // 4)
