"""Drains, rebalances and updates."""

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.scenarios.rollouts import CREATE, UPDATE, wait_for_update
from tests.support.clusters.base import Host
from tests.support.clusters.scenario import (
    AnyLab,
    lab_scenario,
)
from tests.support.deadlines import PROMPT_S


def running_on(manager: Host, service: str) -> list[str]:
    return sorted(it.node for it in manager.tasks(service) if it.state == "running")


@pytest.mark.promise("task-moves")
@lab_scenario(managers=1, workers=2)
def test_drain_and_rebalance_fail_no_request(lab: AnyLab) -> None:
    check_drain_and_rebalance(lab, "start-first", 8080)
    check_drain_and_rebalance(lab, "stop-first", 8081)


def check_drain_and_rebalance(lab: AnyLab, order: str, port: int) -> None:
    m1 = lab["m1"]
    with lab.scheduling_only_on("w1"):
        m1.docker(
            f"{CREATE} --name web --replicas 3 -p {port}:80 --update-order {order} "
            "--restart-condition none nginx sh -c 'sleep 3; exec serve 80'"
        )
        m1.wait_running("web", 3)
    with m1.assert_no_outage(port):
        m1.docker("node update --availability drain w1")
        wait_until("w1 is empty", lambda: "w1" not in running_on(m1, "web"), seconds=90)
        m1.wait_running("web", 3)
        m1.docker("node update --availability active w1")
        assert m1.hivewire("service rebalance web").count("->") == 1
        wait_until(
            "web is spread", lambda: running_on(m1, "web") == ["m1", "w1", "w2"], seconds=PROMPT_S
        )
        assert "nothing to move" in m1.hivewire("service rebalance web")
    m1.docker("service rm web")


@lab_scenario(managers=1, workers=2)
def test_update_completes_in_a_full_subnet(lab: AnyLab) -> None:
    m1 = lab["m1"]
    m1.docker("network create -d overlay --subnet 10.99.0.0/29 small")
    m1.docker(f"{CREATE} --name full --network small --replicas 4 nginx")
    m1.wait_running("full", 4)
    m1.docker("service update --quiet --force --update-parallelism 2 full")
    wait_for_update(m1, "full", "completed")


@pytest.mark.promise("graceful-stop")
@lab_scenario(managers=1, workers=0)
def test_stop_delay_keeps_the_old_task_until_its_service_is_removed(lab: AnyLab) -> None:
    m1 = lab["m1"]
    options = "--constraint node.hostname==m1 --update-order start-first"
    m1.docker(f"{CREATE} --name app {options} nginx")
    m1.wait_running("app", 1)
    m1.docker(f"{UPDATE} --force --update-monitor 5s --label-add hivewire.stop-delay=1h app")
    wait_for_update(m1, "app", "completed")
    old = m1.tasks("app")[0]
    assert (old.state, old.desired_state) == ("running", "shutdown")
    m1.docker("service rm app")
    wait_until("both tasks have stopped", lambda: not m1.containers("app"))
