"""Tasks restart without the managers. One of the two managers alone has no quorum."""

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.scenarios.crashing_services import PORTS, crash, deploy, wait_for_traffic
from tests.support.clusters.scenario import (
    AnyLab,
    lab_scenario,
)
from tests.support.recovery import assert_recovered

pytestmark = pytest.mark.promise("no-quorum")


@lab_scenario(managers=2, workers=1)
def test_crashed_task_restarts_in_place_without_a_quorum(lab: AnyLab) -> None:
    deploy(lab)
    m1, w1 = lab["m1"], lab["w1"]
    before = {name: m1.wait_running(name, 1) for name in PORTS}
    lab["m2"].disconnect()
    with lab.registry_down("drop"):
        crash(lab, *PORTS)
        wait_for_traffic(lab, m1)
    assert not w1.containers("single")
    lab["m2"].reconnect()
    wait_until("the managers replace the task", lambda: lab.answers(m1, PORTS["single"]))
    assert [name for name in PORTS if m1.wait_running(name, 1) != before[name]] == ["single"]
    assert_recovered(lab)


@lab_scenario(managers=2, workers=1)
def test_rebooted_worker_starts_its_tasks_without_a_manager(lab: AnyLab) -> None:
    deploy(lab)
    m1, w1 = lab["m1"], lab["w1"]
    for node in lab.nodes:
        node.power_off()
    with lab.registry_down("drop"):
        w1.power_on()
        wait_for_traffic(lab, w1)
    assert not w1.containers("single")
    m1.power_on()
    lab["m2"].power_on()
    wait_until("all services respond", lambda: all(lab.answers(m1, it) for it in PORTS.values()))
    wait_until(
        "each service has one container",
        lambda: sum(len(node.containers()) for node in lab.nodes) == len(PORTS),
    )
    assert_recovered(lab)
