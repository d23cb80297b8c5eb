"""Data stays with its replica even if the spec does not say that there is any."""

import time
from pathlib import Path

import pytest

from cluster.linux.mount_table import mount_of, read_mounts
from cluster.volumes import found_data
from tests.e2e.lab import wait_until
from tests.simulation.scenarios.database import FAILOVER_S, Database
from tests.simulation.simulator.host import IMAGE_WITH_VOLUME
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster
from tests.support.remedies import printed_commands, wait_for_remedy

pytestmark = pytest.mark.promise("bound-replica")


def host_mount(path: Path) -> str:
    return f"--mount type=bind,src={path},dst=/data"


@simulated
def test_image_volume_survives_crash_update_drain_and_prune(world: World) -> None:
    db = Database(world, "--update-order start-first")
    m1 = db.m1
    db.rows().write_text("precious")
    counts: list[int] = []
    world.start_observers.append(lambda *_: counts.append(len(db.nodes())))

    db.crash()
    assert db.rows().read_text() == "precious"
    m1.hivewire("node update --availability drain w1")
    m1.hivewire("service update --env-add RELEASE=2 db")
    assert db.rows().read_text() == "precious"
    m1.hivewire("service scale db=0")
    time.sleep(30)
    db.cluster["w1"].hivewire("volume prune --all --force")
    m1.hivewire("service scale db=1")
    db.cluster["w1"].reboot()
    wait_until("db is back", db.nodes)
    assert db.rows().read_text() == "precious"
    m1.hivewire("service rm db")
    m1.hivewire(f"service create --name db {IMAGE_WITH_VOLUME}")
    assert db.rows().read_text() == "precious"
    assert set(counts) == {1}, "two servers have run at once"
    assert not m1.get("/services/db").items("Spec.TaskTemplate.ContainerSpec.Mounts")


@simulated
def test_task_does_not_start_before_the_managers_know_its_data(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    runtime = world.machines["w1"].runtime
    with cluster.scheduling_only_on("w1"):
        cluster["m1"].hivewire(f"service create --detach --name db {IMAGE_WITH_VOLUME}")
        while not runtime.task_ids():
            time.sleep(0.001)
        cluster["w1"].disconnect()
    time.sleep(FAILOVER_S)
    assert not runtime.running()
    assert cluster["m1"].wait_running("db", 1)[0].node == "m1"


@simulated
def test_anonymous_volume_moves_with_its_replica(world: World) -> None:
    db = Database(world, "--mount dst=/data", image="nginx")
    rows = db.rows()
    rows.write_text("precious")
    db.m1.hivewire("service scale db=0")
    db.m1.hivewire(f"volume move {rows.parents[1].name} m1")
    db.m1.hivewire("service scale db=1")
    assert db.rows().read_text() == "precious"
    assert db.nodes() == ["m1"]


@simulated
def test_new_mount_does_not_hide_an_image_volume(world: World) -> None:
    db = Database(world)
    db.rows().write_text("precious")
    change = "service update --replicas 1 --mount-add src=named,dst=/data db"
    stop, copy = printed_commands(db.m1.hivewire(change, status=1), "To copy the data")
    assert copy.endswith(" named")
    db.m1.hivewire(stop)
    assert "without its data" in db.m1.hivewire(change, status=1)
    db.m1.hivewire("service scale db=1")
    assert db.rows().read_text() == "precious"


@simulated
def test_lost_node_names_the_label_that_allows_failover(world: World) -> None:
    db = Database(world)
    db.cluster["w1"].power_off()
    time.sleep(FAILOVER_S)
    assert not db.nodes()
    assert "hivewire.node-bound=false" in wait_for_remedy(db.m1, "volume-unavailable").text
    db.m1.hivewire("service update --detach --label-add hivewire.node-bound=false db")
    wait_until("db has failed over", lambda: db.nodes() == ["m1"])


@simulated
def test_running_service_gives_up_its_image_volume_for_a_tmpfs(world: World) -> None:
    db = Database(world)
    rows = db.rows()
    rows.write_text("cached")
    db.m1.hivewire("service update --mount-add type=tmpfs,dst=/data db")
    db.m1.hivewire("node update --availability drain w1")
    wait_until("db has moved", lambda: db.nodes() == ["m1"])
    assert not db.m1.get("/hivewire/volume-bindings").items()
    assert rows.read_text() == "cached", "giving up a volume deletes no file"


@simulated
def test_service_that_is_created_again_gives_up_its_volume_for_a_tmpfs(world: World) -> None:
    db = Database(world, "--mount src=cache,dst=/data")
    db.m1.hivewire("service rm db")
    create = f"service create --detach --name db --mount type=tmpfs,dst=PATH {IMAGE_WITH_VOLUME}"
    with pytest.raises(AssertionError, match="would start without its data"):
        db.m1.hivewire(create.replace("PATH", "/other"))
    db.m1.hivewire(create.replace("PATH", "/data"))
    wait_until("it is released", lambda: not db.m1.get("/hivewire/volume-bindings").items())


@simulated
def test_data_is_adopted_when_the_label_is_removed(world: World) -> None:
    db = Database(world, "--label hivewire.node-bound=false")
    db.rows().write_text("cached")
    db.crash()
    assert not db.rows().exists()

    db.rows().write_text("precious")
    before = db.m1.wait_running("db", 1)
    db.m1.hivewire("service update --label-rm hivewire.node-bound db")
    assert db.m1.wait_running("db", 1)[0].id == before[0].id
    db.crash()
    assert db.rows().read_text() == "precious"


@simulated
def test_job_is_not_bound_by_its_image_volume(world: World) -> None:
    m1 = SimulatedCluster.form(world, managers=1, workers=0)["m1"]
    m1.hivewire(f"service create --name seed --mode replicated-job {IMAGE_WITH_VOLUME} true")
    m1.hivewire("service rm seed")
    wait_until("the volume is gone", lambda: not m1.hivewire("volume ls --quiet"))
    assert not m1.get("/hivewire/volume-bindings").items()


@simulated
def test_host_directory_keeps_its_replica_through_a_drain(world: World) -> None:
    (path := world.root / "srv").mkdir()
    db = Database(world, host_mount(path), image="nginx")
    db.m1.hivewire("node update --availability drain w1")
    db.m1.hivewire("service update --force db")
    db.crash()
    assert db.nodes() == ["w1"]


@simulated
def test_mounted_file_and_system_directory_do_not_bind(world: World) -> None:
    (path := world.root / "app.conf").write_text("")
    system = "--mount type=bind,src=/sys,dst=/s --mount type=bind,src=/,dst=/host"
    db = Database(world, f"{host_mount(path)} {system}", image="nginx")
    db.m1.hivewire("node update --availability drain w1")
    wait_until("db has moved", lambda: db.nodes() == ["m1"])


@simulated
def test_replicas_that_start_together_do_not_share_a_host_directory(world: World) -> None:
    (path := world.root / "srv").mkdir()
    m1 = SimulatedCluster.form(world, managers=1, workers=0)["m1"]
    m1.hivewire(f"service create --detach --name db --replicas 2 {host_mount(path)} nginx")
    time.sleep(60)
    assert len(world.machines["m1"].runtime.running()) == 1
    m1.hivewire("service update --detach --label-add hivewire.shared-volumes=true db")
    m1.wait_running("db", 2)


@pytest.mark.promise("single-writer")
@simulated
def test_single_replica_on_a_network_share_never_runs_twice(world: World) -> None:
    (path := world.root / "share").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        kind = mount_of(str(path.resolve()), read_mounts()).kind
        patch.setattr(found_data, "NETWORK_FILE_SYSTEMS", {kind})
        db = Database(world, f"--update-order start-first {host_mount(path)}", image="nginx")
        counts: list[int] = []
        world.start_observers.append(lambda *_: counts.append(len(db.nodes())))
        db.m1.hivewire("service update --force db")
        for node in ("w1", "m1"):  # it is not bound
            db.m1.hivewire(f"service update --constraint-add node.hostname!={node} db")
            db.m1.hivewire(f"service update --constraint-rm node.hostname!={node} db")
        assert db.nodes() == ["w1"]

        db.cluster["w1"].disconnect()
        time.sleep(FAILOVER_S)
        assert db.nodes() == ["w1"]
        db.cluster["w1"].power_off()
        db.m1.hivewire("node rm --force w1")
        wait_until("db has failed over", lambda: db.nodes() == ["m1"])
        assert set(counts) == {1}
