"""Healthy tasks outlive daemon restarts, partitions and cold starts, with the default timers."""

import asyncio
import json
import signal
import time

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.scenarios.node_steps import is_serving, promote_workers
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.specs import service_spec
from tests.simulation.simulator.world import World
from tests.support.clusters.base import Host, TaskRow
from tests.support.clusters.scenario import (
    AnyLab,
    AnyLabNode,
    lab_scenario,
)
from tests.support.clusters.simulated import SimulatedNode
from tests.support.deadlines import PROMPT_S
from tests.support.recovery import assert_recovered

STACK = """
version: "3.8"
services:
  db: {image: nginx, volumes: ["data:/data"]}
volumes: {data: }
"""
GOSSIP_DEAD_AFTER_S = 12
"""Longer than the time that gossip needs to declare a stopped daemon dead."""


def deploy(lab: AnyLab) -> set[TaskRow]:
    """Start a replicated service, a global one, and a database on w1. Return their tasks."""
    m1 = lab["m1"]
    m1.docker("service create -d --name web --replicas 3 -p 8080:80 nginx")
    m1.docker("service create -d --name agent --mode global nginx")
    m1.wait_running("web", 3)
    m1.wait_running("agent", 3)
    with lab.scheduling_only_on("w1"):
        m1.docker("stack deploy -c - shop", stdin=STACK)
        m1.wait_running("shop_db", 1)
    wait_until("all replicas answer", lambda: all(is_serving(lab, it) for it in lab.nodes))
    return all_tasks(lab)


def state(manager: Host, name: str) -> str:
    return manager.api.nodes()[name].status.state


def wait_for_state(manager: Host, expected: str, *names: str) -> None:
    wait_until(expected, lambda: all(state(manager, it) == expected for it in names), seconds=60)


def all_tasks(lab: AnyLab) -> set[TaskRow]:
    return {task for service in ("web", "agent", "shop_db") for task in lab["m1"].tasks(service)}


def check_planned_restart(lab: AnyLab, node: AnyLabNode, entry: Host) -> None:
    before = all_tasks(lab)
    node.stop_daemon()
    for _ in range(GOSSIP_DEAD_AFTER_S):
        assert is_serving(lab, entry)
        assert is_serving(lab, node)
        time.sleep(1)
    node.start_daemon()
    wait_for_state(lab["m1"], "ready", *(it.name for it in lab.nodes))
    wait_until("all replicas answer", lambda: is_serving(lab, entry))
    assert all_tasks(lab) == before
    assert_recovered(lab)


@pytest.mark.promise("daemon-restart")
@lab_scenario(managers=1, workers=2)
def test_planned_restart_keeps_tasks_and_traffic(lab: AnyLab) -> None:
    deploy(lab)
    for name in ("w1", "m1"):
        check_planned_restart(lab, lab[name], lab["w2"])


@simulated
def test_restart_drops_no_endpoint_although_records_arrive_in_parts(world: World) -> None:
    """A plan that lacks an endpoint resets the connections to it."""
    m1, w1, w2 = machines = world.form_cluster(1, 2)
    cli = SimulatedNode(m1)
    cli.hivewire("network create -d overlay shop")
    cli.hivewire("service create --name web --network shop --replicas 24 nginx")

    async def watch() -> None:
        while True:
            for machine in machines:
                (shop,) = machine.driver.plan.networks
                assert len(shop.remotes) == 16, f"{machine} has {len(shop.remotes)} endpoints"
                await asyncio.sleep(0.002)

    world.start(watch())
    for machine in (w1, w2) * 2:
        with world.impairment(machine, loss=0, delay_s=0.04):
            node = SimulatedNode(machine)
            node.stop_daemon()
            node.start_daemon()
            time.sleep(4)


@simulated
def test_planned_restart_may_take_almost_two_minutes(world: World) -> None:
    m1, w1 = world.form_cluster(1, 1)
    w1.terminate_daemon()
    time.sleep(115)
    assert m1.client.get("/nodes/w1").text("Status.State") == "disconnected"


@simulated
def test_simultaneous_power_losses_are_not_mistaken_for_overload(world: World) -> None:
    """The leader is among them, so the timers start again after the election."""
    m1, m2, m3, w1, w2 = machines = world.form_cluster(3, 2)
    survivors = (m2, m3, w2)
    m1.client.post("/services/create", body=service_spec("web", 5, port=8080))
    world.wait_until("all replicas run", lambda: all(it.runtime.running() for it in machines))
    time.sleep(5)
    m1.power_off()
    w1.power_off()

    time.sleep(10)
    assert all(it.request(8080) for it in survivors for _ in range(5))
    time.sleep(10)
    down = [it for it in machines if m2.client.get(f"/nodes/{it}").text("Status.State") == "down"]
    assert down == [m1, w1]
    time.sleep(20)
    assert sum(len(it.runtime.running()) for it in survivors) == 5


@pytest.mark.promise("no-false-failure")
@lab_scenario(managers=1, workers=2)
def test_changed_heartbeat_period_marks_no_healthy_node_down(lab: AnyLab) -> None:
    m1, before = lab["m1"], deploy(lab)
    m1.hivewire("swarm update --replacement-delay 31s")
    m1.docker("swarm update --dispatcher-heartbeat 60s")
    spec = json.loads(m1.api.call("GET", "/swarm"))["Spec"]
    assert spec["Orchestration"]["ReplacementDelay"] == 31 * 10**9
    nodes = m1.docker("node inspect --format {{.UpdatedAt}} m1 w1 w2")
    lab["w1"].stop_daemon(signal.SIGKILL)
    time.sleep(17)
    lab["w1"].start_daemon()
    m1.docker("swarm update --dispatcher-heartbeat 5s")
    time.sleep(8)
    assert m1.docker("node inspect --format {{.UpdatedAt}} m1 w1 w2") == nodes
    assert all_tasks(lab) == before


@lab_scenario(managers=1, workers=2)
def test_tasks_are_kept_when_all_nodes_are_partitioned(lab: AnyLab) -> None:
    m1, before = lab["m1"], deploy(lab)
    for node in lab.nodes:
        node.disconnect()
    time.sleep(40)
    assert "volume shop_data is on node w1, which is down" in m1.tasks("shop_db")[-1].error
    assert m1.docker("service ls --format {{.Replicas}}").split() == ["1/1", "0/1", "1/3"]
    for node in lab.nodes:
        node.reconnect()
    wait_until("the same tasks run", lambda: all_tasks(lab) == before)
    wait_for_state(m1, "ready", "w1", "w2")
    assert_recovered(lab)


@lab_scenario(managers=1, workers=2)
def test_replicas_stay_spread_when_workers_boot_late(lab: AnyLab) -> None:
    deploy(lab)
    m1 = lab["m1"]
    for node in lab.nodes:
        node.power_off()
    m1.power_on()
    lab["w2"].power_on()
    wait_for_state(m1, "down", "w1")
    assert "on hold" in m1.docker("node inspect --format {{.Status.Message}} w1")
    old = {task.id for task in m1.tasks("web") if task.node == "w1"}
    lab["w1"].power_on()
    wait_until(
        "w1 reports",
        lambda: old.isdisjoint(it.id for it in m1.wait_running("web", 3)),
        seconds=PROMPT_S,
    )
    assert {task.node for task in m1.wait_running("web", 3)} == {"m1", "w1", "w2"}
    assert_recovered(lab)


@pytest.mark.promise("partial-cluster")
@lab_scenario(managers=1, workers=2)
def test_stack_is_removed_and_replica_replaced_while_a_node_is_down(lab: AnyLab) -> None:
    deploy(lab)
    m1, w1 = lab["m1"], lab["w1"]
    wait_until("the database runs", lambda: w1.containers("shop_db"))
    before = m1.tasks("web")
    w1.disconnect()
    wait_for_state(m1, "down", "w1")
    assert m1.tasks("web") == before
    m1.docker("stack rm shop")
    assert "shop" not in m1.docker("network ls")
    m1.docker("stack deploy -c - shop", stdin=STACK)
    wait_until(
        "the task is pending", lambda: any("to confirm" in it.error for it in m1.tasks("shop_db"))
    )
    wait_until("the replica is replaced", lambda: len(m1.api.running("web")) == 3, seconds=60)
    w1.reconnect()
    assert m1.wait_running("shop_db", 1)[0].node == "w1"
    assert len(w1.containers("shop_db")) == 1
    wait_until("the old replica stops", lambda: not w1.containers("web"))
    assert "Traceback" not in w1.read_log()
    assert_recovered(lab)


@lab_scenario(managers=1, workers=2)
def test_planned_restart_of_the_leader_keeps_tasks_and_traffic(lab: AnyLab) -> None:
    deploy(lab)
    promote_workers(lab)
    check_planned_restart(lab, lab["m1"], lab["w2"])


@lab_scenario(managers=1, workers=2)
def test_late_node_keeps_its_task_after_a_loss_of_quorum(lab: AnyLab) -> None:
    promote_workers(lab)
    m1 = lab["m1"]
    with lab.scheduling_only_on("w1"):
        m1.docker("service create -d --name single nginx")
        before = m1.wait_running("single", 1)
    for node in lab.nodes:
        node.disconnect()
    time.sleep(20)
    m1.reconnect()
    lab["w2"].reconnect()
    wait_for_state(m1, "down", "w1")
    time.sleep(3)
    lab["w1"].reconnect()
    wait_for_state(m1, "ready", "w1")
    assert m1.tasks("single") == before
    assert_recovered(lab)


@pytest.mark.promise("no-false-failure")
@simulated
def test_leader_that_is_cut_off_after_a_stall_releases_its_nodes(world: World) -> None:
    """The stall extends its timeouts, but the next leader knows nothing of that."""
    m1, m2, m3, w1 = machines = world.form_cluster(3, 1)

    def has_session_with_m1() -> bool:
        assert m1.node is not None
        assert w1.agent is not None
        return w1.agent.client.stats().manager == m1.node.membership().node

    while not has_session_with_m1():
        assert w1.agent is not None
        world.run(w1.agent.client.disconnect())
        time.sleep(0.5)
    for machine in machines:
        machine.pause_daemon()
    time.sleep(6)
    for machine in machines:
        machine.resume_daemon()
    time.sleep(1)
    assert m1.is_leader
    assert has_session_with_m1()

    with world.partition([m1], [m2, m3]):
        world.wait_until("w1 leaves m1", lambda: not has_session_with_m1(), within_s=10)
        for _ in range(35):
            time.sleep(1)
            assert m2.client.get("/nodes/w1").text("Status.State") == "ready"
