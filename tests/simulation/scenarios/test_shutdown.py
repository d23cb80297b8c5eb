"""Graceful shutdowns and reboots, with the default timers."""

import asyncio
import time
from collections.abc import Callable

import pytest

from tests.e2e.lab import leader, wait_until
from tests.simulation.scenarios.shutdowns import POLICY, PORT, deploy, wait_until_back
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.base import Host
from tests.support.clusters.scenario import (
    AnyLab,
    lab_scenario,
)
from tests.support.clusters.simulated import SimulatedCluster
from tests.support.recovery import assert_recovered


def placement(manager: Host, service: str, count: int) -> list[str]:
    return sorted(task.node for task in manager.wait_running(service, count))


@pytest.mark.promise("orderly-shutdown")
@pytest.mark.slow
@lab_scenario(managers=3, workers=0)
def test_replicas_run_and_are_spread_after_all_nodes_reboot(lab: AnyLab) -> None:
    deploy(lab["m1"])
    check_cold_start(lab, lab.shut_down_together)
    # Nodes that have just rebooted take only their share, so the last does not get all replicas.
    check_cold_start(lab, *(node.shut_down for node in lab.nodes))


def check_cold_start(lab: AnyLab, *steps: Callable[[], None]) -> None:
    m1, m2, m3 = lab.nodes
    before = {task.id for task in m1.wait_running("web", 3)}
    for shut_down in steps:
        shut_down()
    m1.power_on()
    m2.power_on()
    wait_until("a replica answers", lambda: lab.answers(m1, PORT))
    time.sleep(10)
    m3.power_on()
    wait_until_back(lab, m1, m3)
    assert placement(m1, "web", 3) == ["m1", "m2", "m3"]
    assert {task.state for task in m1.tasks("web") if task.id in before} <= {"shutdown", "running"}
    assert_recovered(lab)


@pytest.mark.promise("orderly-shutdown")
@lab_scenario(managers=3, workers=0)
def test_last_replicas_move_before_their_node_stops(lab: AnyLab) -> None:
    deploy(lab["m1"])
    m1, m2, _ = lab.nodes
    with lab.scheduling_only_on("m2"):
        m1.docker("service create -d --name pair --replicas 2 -p 8081:80 nginx")
        assert placement(m1, "pair", 2) == ["m2", "m2"]
    with m1.assert_no_outage(8081):
        m2.reboot()
        assert "m2" not in placement(m1, "pair", 2)
    wait_until_back(lab, m1, m2)
    m1.docker("service rm pair")
    assert_recovered(lab)


@simulated
def test_last_replicas_move_although_the_manager_responds_late(world: World) -> None:
    lab = SimulatedCluster.form(world, 1, 2)
    m1, w1, w2 = lab.nodes
    with lab.scheduling_only_on("w1"):
        lab.create_web(2)

    async def stall() -> None:
        with m1.daemon_hung():
            await asyncio.sleep(20)

    with w2.assert_no_outage():
        world.start(stall())
        w1.shut_down()
        assert "w1" not in placement(m1, "web", 2)


@pytest.mark.promise("orderly-shutdown")
@pytest.mark.slow
@lab_scenario(managers=3, workers=0)
def test_leader_hands_over_and_rejoins_when_host_stays_up(lab: AnyLab) -> None:
    deploy(lab["m1"])
    check_handover(lab, "cancel")
    check_handover(lab, "restart")


def check_handover(lab: AnyLab, recovery: str) -> None:
    m1 = lab["m1"]
    m1.docker(f"service create -d --name agent --mode global {POLICY} nginx")
    m1.wait_running("agent", 3)
    old = lab[leader(m1.api)]
    old.hivewire("node shutdown")
    assert leader(m1.api) not in ("", old.name)
    assert not old.containers()
    assert old.name not in placement(m1, "agent", 2)
    if recovery == "cancel":
        old.hivewire("node shutdown --cancel")
    else:
        old.stop_daemon()
        old.start_daemon()
    wait_until_back(lab, m1, old)
    m1.wait_running("agent", 3)
    m1.wait_running("web", 3)
    m1.docker("service rm agent")
    assert "Traceback" not in old.read_log()
    assert_recovered(lab)
