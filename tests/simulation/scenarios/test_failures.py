"""Recovery when nodes change address, leave, are removed, or all fail at once."""

import json

import pytest

from cluster.linux.atomic_file import next_of
from cluster.model.errors import ClusterError
from tests.e2e.lab import states, wait_until
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.specs import service_spec
from tests.simulation.simulator.world import World
from tests.support.clusters.base import Host
from tests.support.clusters.scenario import (
    AnyCluster,
    cluster_scenario,
    wait_until_served,
)
from tests.support.deadlines import PROMPT_S
from tests.support.recovery import assert_recovered

REPLICAS = 4


def entries(manager: Host, hostname: str) -> list[tuple[str, bool]]:
    """Return the state of each node with a hostname, and whether it is a manager."""
    nodes = json.loads(manager.api.call("GET", "/nodes"))
    named = [it for it in nodes if it["Description"]["Hostname"] == hostname]
    return sorted((it["Status"]["State"], "ManagerStatus" in it) for it in named)


def all_run(manager: Host) -> bool:
    return len(manager.api.running("web")) == REPLICAS


@cluster_scenario(managers=1, workers=1)
def test_node_is_reachable_after_address_change(cluster: AnyCluster) -> None:
    m1, w1 = cluster.nodes
    cluster.create_web(REPLICAS)
    for address in (f"{w1.address.rpartition('.')[0]}.44", w1.address):
        w1.change_address(address)
        w1.wait_until_registered(m1)
        wait_until_served(m1, REPLICAS, m1)
    assert_recovered(cluster)


@cluster_scenario(managers=1, workers=1)
def test_worker_with_tasks_leaves_and_rejoins(cluster: AnyCluster) -> None:
    m1, w1 = cluster.nodes
    cluster.create_web(REPLICAS)
    token = m1.get("/swarm").text("JoinTokens.Worker")
    w1.api.call("POST", "/swarm/leave")
    wait_until("the node is down", lambda: states(m1.api)["w1"] == "down", seconds=PROMPT_S)
    wait_until("the tasks are rescheduled", lambda: all_run(m1), seconds=PROMPT_S)
    assert not w1.task_ids()

    with pytest.raises(ClusterError, match="truncated"):
        w1.join(m1, token[:40])
    w1.join(m1, token)
    wait_until("w1 is ready", lambda: ("ready", False) in entries(m1, "w1"))
    assert_recovered(cluster)


def check_removed_worker_stops_and_rejoins(cluster: AnyCluster) -> None:
    m1, w1 = cluster.nodes
    wait_until("w1 has stopped its tasks", lambda: not w1.task_ids())
    swarm = w1.get("/info").at("Swarm")
    assert swarm.text("LocalNodeState") == "error"
    assert "was removed from the swarm" in swarm.text("Error")
    assert "was removed from the swarm" in w1.hivewire("info")
    assert "removed from the cluster, stopping all tasks" in w1.read_log()

    w1.api.call("POST", "/swarm/leave")
    w1.join(m1, m1.get("/swarm").text("JoinTokens.Worker"))
    wait_until("w1 is ready again", lambda: entries(m1, "w1") == [("ready", False)])
    wait_until("all tasks run", lambda: all_run(m1))
    assert_recovered(cluster)


@cluster_scenario(managers=1, workers=1)
def test_force_removed_node_stops_its_tasks(cluster: AnyCluster) -> None:
    m1, w1 = cluster.nodes
    cluster.create_web(REPLICAS)
    assert w1.task_ids()
    m1.api.call("DELETE", "/nodes/w1?force=1")
    check_removed_worker_stops_and_rejoins(cluster)


@cluster_scenario(managers=1, workers=1)
def test_node_detects_removal_that_happened_while_it_was_down(cluster: AnyCluster) -> None:
    m1, w1 = cluster.nodes
    cluster.create_web(REPLICAS)
    w1.kill_daemon()
    wait_until("the node is down", lambda: states(m1.api)["w1"] != "ready", seconds=PROMPT_S)
    m1.api.call("DELETE", "/nodes/w1?force=1")
    assert w1.task_ids()
    w1.start_daemon()
    check_removed_worker_stops_and_rejoins(cluster)


@cluster_scenario(managers=3, workers=0)
def test_manager_that_leaves_is_down_and_removed_from_raft(cluster: AnyCluster) -> None:
    m1, _, m3 = cluster.nodes
    cluster.create_web(REPLICAS)
    token = m1.get("/swarm").text("JoinTokens.Manager")
    m3.api.call("POST", "/swarm/leave?force=1")
    wait_until("the node is down", lambda: entries(m1, "m3") == [("down", False)], seconds=PROMPT_S)
    wait_until("all tasks run", lambda: all_run(m1), seconds=PROMPT_S)
    m3.join(m1, token)
    wait_until("m3 is a manager", lambda: entries(m1, "m3") == [("down", False), ("ready", True)])
    assert_recovered(cluster)


@cluster_scenario(managers=3, workers=0)
def test_write_fails_without_quorum(cluster: AnyCluster) -> None:
    m1, m2, m3 = cluster.nodes
    cluster.create_web(REPLICAS)
    for node in (m2, m3):
        node.kill_daemon()
    with pytest.raises(ClusterError):
        m1.api.call("POST", "/networks/create", {"Name": "late", "Driver": "overlay"})
    for node in (m2, m3):
        node.start_daemon()
    wait_until("all tasks run", lambda: all_run(m1), seconds=PROMPT_S)
    assert_recovered(cluster)


@cluster_scenario(managers=3, workers=1)
def test_cluster_recovers_when_all_daemons_and_tasks_are_killed(cluster: AnyCluster) -> None:
    cluster.create_web(REPLICAS)
    for node in cluster.nodes:
        node.kill_daemon(with_tasks=True)
    for node in cluster.nodes:
        node.start_daemon()
    wait_until_served(cluster["m1"], REPLICAS, cluster["w1"])
    assert_recovered(cluster)


@pytest.mark.promise("full-disk")
@simulated
def test_replica_leaves_a_node_that_cannot_save_it(world: World) -> None:
    """The disk fills up after the task has been prepared, and stays full."""
    m1, w1 = world.form_cluster(1, 1)
    m1.client.post("/services/create", body=service_spec("first"))
    world.wait_until("a task runs", lambda: m1.runtime.running() or w1.runtime.running())
    healthy, full = (m1, w1) if m1.runtime.running() else (w1, m1)
    full.disk.failing_files = {next_of(full.config.data_root / "worker" / "state")}
    m1.client.post("/services/create", body=service_spec("second"))

    def errors() -> str:
        return " ".join(it.text("Status.Err") for it in m1.client.get("/tasks").items())

    world.wait_until("the task waits", lambda: "failed to save the task" in errors())
    full.set_disk_full(is_full=True)
    world.wait_until("both run", lambda: len(healthy.runtime.running()) == 2, within_s=30)
