"""Open and new connections on every path while a node's daemon or host is down."""

import select
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.e2e.lab import wait_until
from tests.support.prerequisites import SOCKET_DESTROY, require
from tests.support.recovery import assert_recovered
from tests.system.applications.lab import Lab, running_lab
from tests.system.applications.paths import ServicePath, deploy, wait_until_balanced

NODES = {"m1", "w1", "w2"}
ROUND = len(NODES) ** 2
"""Number of connections needed to reach every replica, even through two load balancers."""
SETTLE_S = 4.0


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab() as running:
        yield running


@pytest.fixture(scope="module")
def paths(lab: Lab) -> list[ServicePath]:
    return deploy(lab)


@pytest.fixture
def clients(paths: list[ServicePath]) -> Iterator[list[socket.socket]]:
    """Idle connections to w2's replicas, on every path."""
    wait_until_balanced(paths, NODES)
    with ExitStack() as stack:
        opened = [path.connect(stack) for path in paths for _ in range(ROUND)]
        yield [client for client, node in opened if node == "w2"]


def deaths(lab: Lab) -> int:
    return sum(lab[name].log.read_text().count("state=DEAD") for name in ("m1", "w1"))


def assert_open(clients: list[socket.socket]) -> None:
    for client in clients:
        client.sendall(b"ping\n")
    assert not select.select(clients, [], [], 1.0)[0]


def test_connections_survive_a_killed_daemon(
    lab: Lab, paths: list[ServicePath], clients: list[socket.socket]
) -> None:
    for name in ("w2", "m1"):
        lab[name].stop_daemon(signal.SIGKILL)
        time.sleep(2)
        assert all(path.reached_nodes(ROUND) for path in paths)
        lab[name].start_daemon()
        time.sleep(SETTLE_S)
        assert_open(clients)
    assert_recovered(lab)


@pytest.mark.promise("failover")
@pytest.mark.parametrize(
    ("stop", "serving"), [(signal.SIGTERM, NODES), (signal.SIGKILL, NODES - {"w2"})]
)
def test_connections_outlast_a_daemon_that_is_declared_dead(
    lab: Lab, paths: list[ServicePath], clients: list[socket.socket], stop: int, serving: set[str]
) -> None:
    before = deaths(lab)
    lab["w2"].stop_daemon(stop)
    wait_until("both peers declare w2 dead", lambda: deaths(lab) >= before + 2, seconds=60)
    time.sleep(2)
    reached = {path.name: path.reached_nodes(ROUND) for path in paths}
    lab["w2"].start_daemon()
    assert reached == dict.fromkeys(reached, serving)
    time.sleep(SETTLE_S)
    assert_open(clients)
    assert_recovered(lab)


@pytest.mark.promise("failover")
def test_power_cut_resets_idle_connections_on_every_path(
    lab: Lab, paths: list[ServicePath], clients: list[socket.socket]
) -> None:
    require(SOCKET_DESTROY)
    lab["w2"].power_off()
    for client in clients:
        client.settimeout(60)
        with pytest.raises(ConnectionError):
            socket.socket.recv(client, 1)  # below TLS, which may report a reset as EOF
    assert all(path.reached_nodes(ROUND) == NODES - {"w2"} for path in paths)
