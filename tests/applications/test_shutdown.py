"""Graceful shutdowns and reboots, with the default timers."""

from __future__ import annotations

import time
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.applications.images import NGINX
from tests.applications.lab import Lab, Node, running_lab
from tests.applications.load import get, http_load
from tests.e2e.lab import wait_until
from tests.recovery import assert_recovered

PORT = 8080
POLICY = "--restart-condition on-failure --restart-max-attempts 1"
GRACE_S = 14
CLEANUP_S = 11
"""Longer than the default grace period."""
RECORDER = (
    f'trap "sleep {CLEANUP_S}; echo SIGINT >>/data/signals" INT;'
    ' trap "echo SIGTERM >>/data/signals" TERM; while :; do sleep 0.1; done'
)
"""Records the signals that it gets, and never exits."""


@pytest.fixture(scope="module")
def lab() -> Generator[Lab]:
    with running_lab(NGINX, managers=3, workers=0) as made:
        made["m1"].docker(f"service create -d --name web --replicas 3 -p {PORT}:80 {POLICY} nginx")
        made["m1"].wait_running("web", 3)
        yield made


def leader(manager: Node) -> str:
    rows = manager.docker("node ls --format '{{.Hostname}} {{.ManagerStatus}}'").splitlines()
    return next(row.split()[0] for row in rows if row.endswith("Leader"))


def placement(manager: Node, service: str, count: int) -> list[str]:
    return sorted(task.node for task in manager.wait_running(service, count))


def wait_until_back(manager: Node, node: Node) -> None:
    status = f"node inspect -f '{{{{.Status.State}}}} {{{{.Status.Message}}}}' {node.name}"
    wait_until(f"{node.name} is back", lambda: manager.docker(status) == "ready")
    wait_until(f"{node.name} forwards", lambda: get(node.address, PORT))


@pytest.mark.parametrize("parallelism", [3, 1], ids=["together", "one-by-one"])
def test_replicas_run_and_are_spread_after_all_nodes_reboot(lab: Lab, parallelism: int) -> None:
    m1, m2, m3 = lab.nodes
    before = {task.id for task in m1.wait_running("web", 3)}
    with ThreadPoolExecutor(parallelism) as executor:
        list(executor.map(Node.shut_down, lab.nodes))
    m1.power_on()
    m2.power_on()
    wait_until("a replica answers", lambda: get(m1.address, PORT))
    time.sleep(10)
    m3.power_on()
    wait_until_back(m1, m3)
    assert placement(m1, "web", 3) == ["m1", "m2", "m3"]
    assert {task.state for task in m1.tasks("web") if task.id in before} <= {"shutdown", "running"}
    assert_recovered(lab)


@pytest.mark.smoke
def test_rolling_reboot_fails_no_request(lab: Lab) -> None:
    for node, entry in zip(lab.nodes, [*lab.nodes[1:], lab.nodes[0]], strict=True):
        with http_load(entry.address, PORT) as results:
            node.reboot()
            wait_until_back(entry, node)
            entry.wait_running("web", 3)
        assert results.failures == []
    assert_recovered(lab)


def test_last_replicas_move_before_their_node_stops(lab: Lab) -> None:
    m1, m2, _ = lab.nodes
    with lab.scheduling_only_on("m2"):
        m1.docker("service create -d --name pair --replicas 2 -p 8081:80 nginx")
        assert placement(m1, "pair", 2) == ["m2", "m2"]
    with http_load(m1.address, 8081) as results:
        m2.reboot()
        assert "m2" not in placement(m1, "pair", 2)
    assert results.failures == []
    wait_until_back(m1, m2)
    m1.docker("service rm pair")
    assert_recovered(lab)


@pytest.mark.smoke
def test_shutdown_honors_stop_signal_and_grace_period(lab: Lab) -> None:
    m1, m2, _ = lab.nodes
    with lab.scheduling_only_on("m2"):
        m1.docker(
            f"service create -d --name db --stop-signal SIGINT --stop-grace-period {GRACE_S}s"
            f" --restart-condition none --mount src=data,dst=/data nginx bash -c '{RECORDER}'"
        )
        (old,) = m1.wait_running("db", 1)
    begun = time.monotonic()
    m2.shut_down()
    assert time.monotonic() - begun >= GRACE_S
    assert "volume data is on node m2" in m1.tasks("db")[-1].error
    m2.power_on()
    (new,) = m1.wait_running("db", 1)
    assert (new.node, new.id != old.id) == ("m2", True)
    assert m2.run(f"cat {m2.data_root}/docker/volumes/data/_data/signals") == "SIGINT"
    m1.docker("service rm db")
    wait_until_back(m1, m2)
    assert_recovered(lab)


@pytest.mark.parametrize("recovery", ["cancel", "restart"])
def test_leader_hands_over_and_rejoins_when_host_stays_up(lab: Lab, recovery: str) -> None:
    m1 = lab["m1"]
    m1.docker(f"service create -d --name agent --mode global {POLICY} nginx")
    m1.wait_running("agent", 3)
    old = lab[leader(m1)]
    old.hivewire("node shutdown")
    assert leader(m1) != old.name
    assert not old.docker("ps --quiet")
    assert old.name not in placement(m1, "agent", 2)
    if recovery == "cancel":
        old.hivewire("node shutdown --cancel")
    else:
        old.stop_daemon()
        old.start_daemon()
    wait_until_back(m1, old)
    m1.wait_running("agent", 3)
    m1.wait_running("web", 3)
    m1.docker("service rm agent")
    assert "Traceback" not in old.log.read_text()
    assert_recovered(lab)
