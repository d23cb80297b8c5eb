"""A restore does not undo the revocations, volume moves and allocations since its backup."""

import pytest

from tests.e2e.lab import states, wait_until
from tests.simulation.scenarios.backups import (
    back_up,
    deploy_db,
    lose_manager,
    nodes_running_db,
    rows,
)
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.random_faults.workloads.specs import Pace
from tests.simulation.simulator.specs import service_spec
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster, SimulatedNode

pytestmark = pytest.mark.promise("recovered-revocations")


def add_user(cluster: SimulatedCluster, name: str, directory: str = "") -> None:
    cluster["m1"].hivewire(f"user add {name} --output {cluster.directory / (directory or name)}")


def admitted_users(manager: SimulatedNode) -> set[str]:
    users = manager.get("/hivewire/users").items()
    return {it.text("Name") for it in users if not it.get("Suspended")}


@simulated
def test_revoked_user_and_node_stay_revoked(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=2)
    m1, _, w2 = cluster.nodes
    for name in ("ann", "bob"):
        add_user(cluster, name)
    restore = back_up(cluster)
    w2.power_off()  # it never learns of its removal
    m1.hivewire("user rm ann")
    m1.hivewire("node rm --force w2")
    lose_manager(cluster)
    w2.power_on()

    assert "Suspended" not in m1.hivewire(restore)

    assert [it.text("Name") for it in m1.get("/hivewire/users").items()] == ["bob"]
    assert admitted_users(m1) == {"bob"}
    assert states(m1.api).keys() == {"m1", "w1"}


@simulated
def test_users_are_suspended_until_added_again_if_no_node_survives(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=0)
    m1 = cluster["m1"]
    for name in ("ann", "bob"):
        add_user(cluster, name)
    restore = back_up(cluster)
    m1.hivewire("user rm ann")
    lose_manager(cluster)

    assert "can confirm their access: user ann, user bob." in m1.hivewire(restore)
    assert not admitted_users(m1)
    assert "(suspended)" in m1.hivewire("user ls")
    add_user(cluster, "bob", "new")
    m1.hivewire("swarm init --force-new-cluster")  # the node's own roster must not admit ann

    assert admitted_users(m1) == {"bob"}


@simulated
def test_replica_follows_a_volume_whose_previous_node_was_unreachable(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=2)
    m1, w1, w2 = cluster.nodes
    deploy_db(cluster, "w1")
    rows(w1).write_text("old")
    w1.sync()
    restore = back_up(cluster)
    m1.hivewire("service scale shop_db=0")
    w1.power_off()
    wait_until("w1 is down", lambda: states(m1.api)["w1"] == "down")
    m1.hivewire("volume release shop_data --node w1", stdin="y\n")
    with cluster.scheduling_only_on("w2"):
        m1.hivewire("service scale shop_db=1")
    rows(w2).write_text("new")
    lose_manager(cluster)
    w1.power_on()

    m1.hivewire(restore)

    def runs_a_new_task() -> bool:
        assert "w1" not in nodes_running_db(world)
        return any(it.state == "running" for it in m1.tasks("shop_db")[1:])

    wait_until("db runs again", runs_a_new_task)
    assert nodes_running_db(world) == {"w2"}
    assert rows(w2).read_text() == "new"


@simulated
def test_replica_does_not_start_empty_if_its_volume_moved_to_the_lost_manager(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=2)
    m1, _, w2 = cluster.nodes
    deploy_db(cluster, "w1")
    w2.hivewire("swarm leave")
    restore = back_up(cluster)
    m1.hivewire("volume move shop_data m1")
    wait_until("db runs on m1", lambda: nodes_running_db(world) == {"m1"})
    m1.power_off()

    assert "this node is paused" in w2.hivewire(restore)

    wait_until("db waits", lambda: w2.tasks("shop_db")[-1].error.count("is on node"))
    assert not nodes_running_db(world)


@simulated
def test_task_that_the_backup_lacks_gives_up_its_address_before_it_stops(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    m1 = cluster["m1"]
    m1.hivewire("network create -d overlay shop")
    spec = service_spec("web", 0, network="shop", **Pace(stop_s=50).container(0))
    m1.api.call("POST", "/services/create", spec)
    restore = back_up(cluster)
    with cluster.scheduling_only_on("w1"):
        m1.hivewire("service scale web=1")
    old = world.machines["w1"]
    (taken,) = (it.address for it in old.driver.plan.sandboxes[0].interfaces)
    lose_manager(cluster)

    m1.hivewire(restore)
    m1.hivewire("node update --availability pause w1")
    m1.hivewire("service scale web=1")

    assert old.runtime.running(), "the task has stopped too early for this test"
    sandboxes = [it for machine in world.machines.values() for it in machine.driver.plan.sandboxes]
    assert [it.address for sandbox in sandboxes for it in sandbox.interfaces] == [taken]
