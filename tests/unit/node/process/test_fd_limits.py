"""Division of the file descriptor limit among the daemon's components."""

import pytest

from cluster.dispatch.connections import PortLimits
from cluster.dispatch.node_objects import INDEX_MAX
from cluster.node.process.fd_limits import divide_fd_limit
from cluster.node.process.open_files import LIMIT_MAX, LIMIT_MIN


@pytest.mark.promise("daemon-shares")
@pytest.mark.parametrize("limit", [LIMIT_MIN, 4096, 20_000, LIMIT_MAX])
def test_shares_do_not_exceed_the_limit(limit: int) -> None:
    budget = divide_fd_limit(limit)
    assert budget.total <= limit
    assert budget.own >= 256
    assert 0 < budget.sessions < budget.port.workers
    assert min(budget.port.handshakes, budget.port.unauthenticated, budget.port.raft) >= 30


def test_limit_of_4096_allows_1000_sessions() -> None:
    assert divide_fd_limit(4096).sessions >= 1000


def test_maximum_limit_allows_the_largest_cluster() -> None:
    budget = divide_fd_limit(LIMIT_MAX)
    assert budget.port == PortLimits()
    assert budget.sessions >= INDEX_MAX
