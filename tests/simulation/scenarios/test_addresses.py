"""Hosts with new addresses or names keep their identities and volumes, and run new tasks."""

import json
import signal
import time
from collections.abc import Sequence
from functools import partial
from ipaddress import IPv4Address

import pytest

from tests.e2e.lab import managers, wait_until
from tests.simulation.scenarios.node_steps import is_serving, promote_workers
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.base import Host
from tests.support.clusters.scenario import (
    AnyLab,
    AnyLabNode,
    lab_scenario,
)
from tests.support.clusters.simulated import SimulatedCluster, SimulatedNode
from tests.support.recovery import assert_recovered
from tests.support.remedies import wait_until_ended

pytestmark = pytest.mark.promise("changed-address")


def deploy(m1: Host) -> None:
    """Run a global service with a volume on an encrypted network."""
    m1.docker("network create --driver overlay --opt encrypted safe")
    options = "--mode global --network safe --mount src=data,dst=/data"
    m1.docker(f"service create -d --name db {options} nginx")
    m1.wait_running("db", 3)


def next_address(node: Host) -> str:
    return str(IPv4Address(node.address) + 10)


def boot_elsewhere(nodes: Sequence[AnyLabNode]) -> None:
    """Cut the power of the nodes, and boot each with an address that is higher by 10."""
    for node in nodes:
        node.power_off()
    for node in nodes:
        node.address = next_address(node)
        node.power_on()


def wait_for_addresses(lab: AnyLab) -> None:
    manager, expected = lab["m1"], {node.address for node in lab.nodes}

    def is_registered() -> bool:
        listed = json.loads(manager.api.call("GET", "/nodes"))
        return sorted(node["Status"]["Addr"] for node in listed) == sorted(expected)

    wait_until("all addresses are registered", is_registered)


def assert_moved(lab: AnyLab) -> None:
    """Assert that no node was replaced, and that each runs its task and new ones."""
    wait_for_addresses(lab)
    wait_until("each node runs its task", lambda: all(it.containers("db") for it in lab.nodes))
    assert_recovered(lab, network="safe")


@lab_scenario(managers=1, workers=2)
def test_node_runs_tasks_after_booting_with_a_new_address(lab: AnyLab) -> None:
    deploy(lab["m1"])
    for name in ("w1", "m1"):
        boot_elsewhere([lab[name]])
        assert_moved(lab)


@pytest.mark.remedy("no-manager", "doctor/managers")
@lab_scenario(managers=1, workers=2)
def test_join_reconnects_workers_after_all_addresses_have_changed(lab: AnyLab) -> None:
    deploy(lab["m1"])
    m1, *workers = lab.nodes
    boot_elsewhere(lab.nodes)
    workers[0].wait_for_finding("hivewire swarm join")
    for worker in workers:
        assert "joined a swarm as a worker" in worker.docker(f"swarm join {m1.address}:2377")
        wait_until_ended(worker, "no-manager", "managers")
    assert_moved(lab)


@pytest.mark.slow
@lab_scenario(managers=1, workers=2)
def test_join_rejects_a_manager_that_was_demoted_while_it_was_off(lab: AnyLab) -> None:
    deploy(lab["m1"])
    m1, worker, former = lab.nodes
    promote_workers(lab)
    former.stop_daemon()
    m1.docker("node demote w2 w1")
    record = worker.path(worker.data_root / "node.json")
    wait_until("w1 knows one manager", lambda: len(json.loads(record.read_text())["managers"]) == 1)
    wait_until("w1 is a worker", lambda: 2377 not in worker.listening_ports())
    m1.stop_daemon()
    former.start_daemon()

    def is_rejected() -> bool:
        output = worker.docker(f"swarm join {former.address}:2377", status=1)
        return "was demoted or removed" in output

    wait_until("the former manager is rejected", is_rejected, interval_s=2)
    m1.start_daemon()
    assert_recovered(lab)


@pytest.mark.remedy("no-leader")
@pytest.mark.slow
@lab_scenario(managers=1, workers=2)
def test_join_restores_the_quorum_after_all_addresses_have_changed(lab: AnyLab) -> None:
    deploy(lab["m1"])
    m1, *others = lab.nodes
    promote_workers(lab)
    boot_elsewhere(lab.nodes)
    others[0].wait_for_finding("on w1 with another manager's")
    for node in others:
        node.api.call("POST", "/swarm/join", {"RemoteAddrs": [m1.address]})
    assert_moved(lab)


@lab_scenario(managers=1, workers=1)
def test_node_keeps_its_identity_and_tasks_under_a_new_hostname(lab: AnyLab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    with lab.scheduling_only_on("w1"):
        m1.docker("service create -d --name kept nginx")
        (before,) = m1.wait_running("kept", 1)

    def is_named(name: str) -> bool:
        return m1.tasks("kept")[0].node == name

    for name in ("renamed", "w1"):
        w1.stop_daemon()
        w1.change_hostname(name)
        w1.start_daemon()
        wait_until("the name is shown", partial(is_named, name))
    assert_recovered(lab)
    assert [task.id for task in m1.wait_running("kept", 1)] == [before.id]


@pytest.mark.slow
@lab_scenario(managers=3, workers=1)
def test_cluster_recovers_when_all_managers_change_address(lab: AnyLab) -> None:
    m1, *_, w1 = lab.nodes
    m1.docker("service create -d --name web --replicas 3 -p 8080:80 nginx")
    m1.wait_running("web", 3)
    moving = lab.nodes[:3]
    for node in moving:
        node.stop_daemon(signal.SIGKILL)
    for node in moving:
        node.change_address(next_address(node))
        node.start_daemon()
    wait_until("all managers are back", lambda: managers(m1.api) == {"m1", "m2", "m3"})
    wait_for_addresses(lab)
    wait_until("all replicas answer", lambda: is_serving(lab, w1))
    assert_recovered(lab)


@simulated
def test_managers_that_move_right_after_a_join_meet_through_the_new_node(world: World) -> None:
    moving = world.form_cluster(managers=3, workers=0)
    worker = world.add_machine("w1")
    world.join(worker, moving[0], "Worker")
    time.sleep(0.025)  # virtual time for a disk write that has already begun
    lab = SimulatedCluster([SimulatedNode(it) for it in (*moving, worker)], world)
    boot_elsewhere(lab.nodes[:3])
    wait_until("all managers are back", lambda: managers(lab["m1"].api) == {"m1", "m2", "m3"})
    wait_for_addresses(lab)
    assert_recovered(lab)


@pytest.mark.slow
@simulated
def test_join_reconnects_a_moved_manager_that_has_missed_the_only_worker(world: World) -> None:
    moving = world.form_cluster(managers=3, workers=0)
    moving[2].kill_daemon()
    worker = world.add_machine("w1")
    world.join(worker, moving[0], "Worker")
    lab = SimulatedCluster([SimulatedNode(it) for it in (*moving, worker)], world)
    boot_elsewhere(lab.nodes[:3])
    wait_until("the quorum is back", lambda: lab["m1"].api.call("GET", "/nodes"))
    lab["m3"].wait_for_finding("swarm join")
    lab["m3"].api.call("POST", "/swarm/join", {"RemoteAddrs": [lab["m1"].address]})
    wait_for_addresses(lab)
    assert_recovered(lab)
