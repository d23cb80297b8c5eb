"""A database keeps its rows through changes of its spec, and through the printed remedies."""

import re
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster.volumes.catalog import data_directory
from tests.e2e.lab import wait_until
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster, SimulatedNode
from tests.support.remedies import Remedy, printed_commands, remedied

pytestmark = pytest.mark.promise("data-stays-mounted")
MOUNT = "src=data,dst=/data"
SHARED = "--label hivewire.shared-volumes=true"


def rows_file(cluster: SimulatedCluster, world: World, target: str = "/data") -> Path:
    """Return the file of the rows in the volume that the running task of `db` has at `target`."""
    (task,) = cluster["m1"].wait_running("db", 1)
    running = world.machines[task.node].runtime.running()
    (spec,) = (it for it in running if it.name.startswith("db."))
    (mount,) = (it for it in spec.mounts if it.target == target)
    return data_directory(cluster[task.node].data_root, mount.source) / "rows"


@simulated
def test_rollback_keeps_the_volume_until_it_is_given_up(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    m1 = cluster["m1"]
    m1.hivewire("service create --name db nginx")
    m1.hivewire(f"service update --mount-add {MOUNT} db")
    rows = rows_file(cluster, world)
    rows.write_text("precious")

    refusal = m1.hivewire("service rollback db", status=1)
    assert "scaling replaces the spec" in refusal
    assert "without its data" in m1.hivewire("service update --mount-rm /data db", status=1)
    m1.hivewire("service update --force db")
    assert rows_file(cluster, world).read_text() == "precious"

    for command in printed_commands(refusal, "To give up the data"):
        m1.hivewire(command)
    m1.hivewire("service update --mount-rm /data --replicas 1 db")
    assert rows.read_text() == "precious", "giving up a volume deletes no file"


@simulated
def test_service_that_is_created_again_finds_its_rows(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    m1 = cluster["m1"]
    with cluster.scheduling_only_on("w1"):
        m1.hivewire(f"service create --name db --mount {MOUNT} nginx")
    rows_file(cluster, world).write_text("precious")

    inner = "type=tmpfs,dst=/data/tmp"
    refusal = m1.hivewire(f"service update --mount-add {inner} db", status=1)
    m1.hivewire(refusal.split("`")[1].removeprefix("hivewire "))
    assert "mount data" in m1.hivewire("service create --name db nginx", status=1)
    m1.hivewire(f"service create --name db --mount {MOUNT} --mount {inner} nginx")
    assert rows_file(cluster, world).read_text() == "precious"


@simulated
def test_database_keeps_its_rows_when_another_service_gives_up_its_volume(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    m1 = cluster["m1"]
    with cluster.scheduling_only_on("w1"):
        m1.hivewire(f"service create --name db --mount {MOUNT} {SHARED} nginx")
        m1.hivewire(f"service create --name worker --mount {MOUNT} nginx")
    rows_file(cluster, world).write_text("precious")

    refusal = m1.hivewire("service update --mount-rm /data worker", status=1)
    outputs = [m1.hivewire(it) for it in printed_commands(refusal, "To give up the data")]
    assert "stays bound to db.1" in outputs[-1]
    m1.hivewire("service update --mount-rm /data --replicas 1 worker")
    m1.hivewire("service scale db=0")
    with cluster.scheduling_only_on("m1"):
        m1.hivewire("service scale db=1")
    assert rows_file(cluster, world).read_text() == "precious"


@simulated
def test_printed_copy_begins_after_a_slow_database_has_stopped(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, managers=1, workers=0).nodes
    m1.hivewire(f"service create --name db --stop-grace-period 60s --mount {MOUNT} nginx")
    runtime = world.machines["m1"].runtime
    wait_until("db runs", runtime.running)
    runtime.ignores_stop_signals = True
    refusal = m1.hivewire("service update --mount-add src=new,dst=/data db", status=1)
    stop, _ = printed_commands(refusal, "To copy the data")
    m1.hivewire(stop)
    assert not runtime.running()


@pytest.mark.remedy("volume-not-mounted")
@simulated
def test_volume_that_an_earlier_release_has_hidden_is_a_problem(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=0)
    m1 = cluster["m1"]
    m1.hivewire(f"service create --name db --mount {MOUNT} nginx")
    earlier = rows_file(cluster, world)
    earlier.write_text("earlier")

    def update_unchecked(change: str) -> None:
        with pytest.MonkeyPatch.context() as patch:  # the managers of 0.5.0 had no such check
            patch.setattr("cluster.api.admission.service_changes.check_bound_data", Mock())
            m1.hivewire(f"service update {change} db")

    update_unchecked("--mount-add src=new,dst=/data")
    rows_file(cluster, world).write_text("later")
    with remedied(m1, "volume-not-mounted", "db.1 in data") as remedy:
        remedy.run(m1, "service update", PATH="/earlier")
    assert rows_file(cluster, world, "/earlier").read_text() == "earlier"

    update_unchecked("--mount-rm /earlier")
    with remedied(m1, "volume-not-mounted") as remedy:
        remedy.run(m1, "volume release", stdin="y\n")
    assert rows_file(cluster, world).read_text() == "later"
    assert earlier.read_text() == "earlier"


def fill(node: SimulatedNode, rows: str) -> None:
    node.hivewire("volume create data")
    (data_directory(node.data_root, "data") / "rows").write_text(rows)


@simulated
def test_replicas_share_the_merged_copy(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    m1 = cluster["m1"]
    m1.hivewire(f"service create --name db --replicas 2 --mount {MOUNT} nginx")
    remedy = Remedy(m1.hivewire("service update --label-add hivewire.shared-volumes=true db"))

    m1.hivewire("service scale db=0")
    fill(cluster["w1"], "merged")
    remedy.run(m1, "volume release", NODE="m1", stdin="y\n")
    m1.hivewire("service scale db=2")
    assert [it.node for it in m1.wait_running("db", 2)] == ["w1", "w1"]
    m1.hivewire("service scale db=1")
    assert rows_file(cluster, world).read_text() == "merged"


@simulated
def test_move_keeps_its_rows_after_the_copy_on_the_target_is_given_up(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    m1 = cluster["m1"]
    m1.hivewire(f"service create --name db --replicas 2 --mount {MOUNT} host sleep infinity")
    m1.hivewire("service scale db=1")
    rows_file(cluster, world).write_text("precious")
    source = m1.wait_running("db", 1)[0].node
    target = "w1" if source == "m1" else "m1"
    move = f"volume move --from {source} data {target}"

    assert "to give up that replica's data" in m1.hivewire(move, status=1)
    m1.hivewire(f"volume release --force --node {target} data")
    remedy = Remedy(m1.hivewire(move, status=1))
    assert "to delete that data" in remedy.text
    remedy.run(m1, "volume rm")
    m1.hivewire(move)
    assert m1.wait_running("db", 1)[0].node == target
    assert rows_file(cluster, world).read_text() == "precious"


@simulated
def test_rows_move_to_another_host_path(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    m1 = cluster["m1"]
    old = world.root / "small"
    new = world.root / "large"
    old.mkdir()
    (old / "rows").write_text("precious")
    bound = f"--label hivewire.node-bound=true --mount type=bind,src={old},dst=/data"
    with cluster.scheduling_only_on("w1"):
        m1.hivewire(f"service create --name db {bound} nginx")
    change = f"service update --replicas 1 --mount-add type=bind,src={new},dst=/data"

    refusal = m1.hivewire(f"{change} db", status=1)
    assert refusal.index("To move the data") < refusal.index("To give up the data")
    stop, release, constraint = re.findall(r"`(?:hivewire )?([^`]+)`", refusal)
    m1.hivewire(stop)
    shutil.copytree(old, new)
    m1.hivewire(release)
    m1.hivewire(f"{change} --constraint-add {constraint} db")
    assert m1.wait_running("db", 1)[0].node == "w1"
    (spec,) = world.machines["w1"].runtime.running()
    assert Path(spec.mounts[0].source, "rows").read_text() == "precious"
    assert (old / "rows").exists()
