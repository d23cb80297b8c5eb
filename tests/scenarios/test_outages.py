"""A manager names an outage within 30 seconds."""

from __future__ import annotations

import time

from tests.clusters.simulated import SimulatedCluster
from tests.simulator.launcher import simulated
from tests.simulator.random_faults.outages import NAMED_S
from tests.simulator.world import World

UNSCHEDULABLE = "service create -d --name web --constraint node.hostname==none nginx"


@simulated
def test_outage_is_named_by_a_manager_whose_clock_is_behind(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, 1, 0).nodes
    machine = world.machines["m1"]
    m1.hivewire(UNSCHEDULABLE)
    time.sleep(2)
    machine.set_clock(-1800)
    time.sleep(NAMED_S - 2)
    assert [it.kind for it in machine.problems()] == ["unschedulable"]


@simulated
def test_outage_is_named_although_updates_replace_the_waiting_task(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, 1, 0).nodes
    machine = world.machines["m1"]
    m1.hivewire(UNSCHEDULABLE)
    for _ in range(3):
        m1.hivewire("service update -d --force web")
        time.sleep(NAMED_S / 3)
    assert [it.kind for it in machine.problems()] == ["unschedulable"]
