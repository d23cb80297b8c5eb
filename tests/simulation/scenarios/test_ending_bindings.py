"""A binding ends with `volume rm`, or when a spec gives its data up, and in no other way."""

import shutil

import pytest

from cluster.volumes.catalog import data_directory
from tests.e2e.lab import wait_until
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster, SimulatedNode

pytestmark = pytest.mark.promise("bound-replica")
CREATE = "service create --name db --mount src=data,dst=/data nginx"


def database_on_worker(world: World) -> SimulatedCluster:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    with cluster.scheduling_only_on("w1"):
        cluster["m1"].hivewire(CREATE)
    (data_directory(cluster["w1"].data_root, "data") / "rows").write_text("precious")
    return cluster


def is_bound(manager: SimulatedNode) -> bool:
    return "db.1" in manager.hivewire("volume ls")


@simulated
def test_name_of_a_service_is_free_after_its_volume_is_removed(world: World) -> None:
    m1, w1 = database_on_worker(world).nodes
    m1.hivewire("service rm db")
    wait_until("no task uses the volume", lambda: w1.docker("volume ls -q -f dangling=true"))
    assert "without its data" in m1.hivewire("service create --name db nginx", status=1)
    w1.docker("volume rm data")
    assert not is_bound(m1)
    m1.hivewire("service create --name db --mount src=other,dst=/data nginx")


@simulated
def test_missing_volume_stays_bound(world: World) -> None:
    m1, w1 = database_on_worker(world).nodes
    m1.hivewire("service rm db")
    wait_until("no task uses the volume", lambda: w1.docker("volume ls -q -f dangling=true"))
    shutil.rmtree(data_directory(w1.data_root, "data"))
    w1.docker("volume prune --all --force")
    assert "without its data" in m1.hivewire("service create --name db nginx", status=1)


def give_up_data(world: World, change: str) -> None:
    m1, w1 = database_on_worker(world).nodes
    assert "earlier data" not in m1.hivewire(f"service update {change} db")
    wait_until("the binding is released", lambda: not is_bound(m1))
    m1.hivewire("node update --availability drain w1")
    wait_until("db has moved", world.machines["m1"].runtime.running)
    assert (data_directory(w1.data_root, "data") / "rows").read_text() == "precious"


@simulated
def test_label_gives_up_the_data_of_a_running_service(world: World) -> None:
    give_up_data(world, "--label-add hivewire.node-bound=false")


@simulated
def test_tmpfs_gives_up_the_data_of_a_running_service(world: World) -> None:
    give_up_data(world, "--mount-add type=tmpfs,dst=/data")


@simulated
def test_failed_update_to_a_tmpfs_rolls_back_to_the_data(world: World) -> None:
    m1, _ = database_on_worker(world).nodes
    change = "--mount-add type=tmpfs,dst=/data --update-failure-action rollback"
    m1.hivewire(f"service update --detach {change} --args \"sh -c 'exit 1'\" db")
    wait_until("db is back", lambda: "rollback_completed" in m1.docker("service inspect db"))
    assert [it.node for it in m1.wait_running("db", 1)] == ["w1"]
    assert is_bound(m1)
