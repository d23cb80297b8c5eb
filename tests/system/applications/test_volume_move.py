"""`hivewire volume move` with real images, processes and disks."""

from collections.abc import Generator
from functools import partial

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.scenarios.interrupted_moves import Database, move_with_fault
from tests.simulation.scenarios.node_steps import wait_for_nodes
from tests.system.applications.lab import Lab, Node, running_lab


def in_volumes(node: Node, script: str) -> str:
    return node.run(f"cd {node.data_root}/docker/volumes; {script}")


@pytest.fixture(scope="module")
def lab() -> Generator[Lab]:
    with running_lab() as running:
        yield running


@pytest.fixture(scope="module")
def database(lab: Lab) -> Database:
    return Database(lab)


def move_back(database: Database) -> None:
    manager = database.lab["m1"]
    wait_for_nodes(database.lab)
    manager.hivewire("volume rm --node w1 data log")
    manager.hivewire("volume move data w1")
    manager.hivewire("volume rm --node w2 data log")
    assert "stale" not in manager.hivewire("volume ls")
    database.assert_runs_on("w1")


@pytest.mark.promise("volume-move")
def test_move_is_refused_if_the_target_cannot_pull_the_image(database: Database) -> None:
    manager = database.lab["m1"]
    database.lab["w2"].docker("image prune --all --force")
    before = manager.tasks("db")
    with database.lab.registry_down():
        assert "failed to pull" in manager.hivewire("volume move data w2", status=1)
    assert manager.tasks("db") == before
    database.assert_move_was_undone()


def test_move_is_durable_and_keeps_the_source(lab: Lab, database: Database) -> None:
    manager, source, target = lab.nodes
    assert "Copying data 100%" in manager.hivewire("volume move data w2")
    target.power_off()
    target.power_on()
    wait_for_nodes(database.lab)
    database.assert_runs_on("w2")
    log = in_volumes(source, "cat log/_data/log")
    assert log.endswith("stop")
    assert in_volumes(target, "cat log/_data/log").startswith(log)
    assert target.docker("volume inspect -f {{.Labels.a}} data") == "b"
    assert manager.hivewire("volume ls").count("stale copy") == 2
    old = manager.hivewire("node inspect --format {{.ID}} w1")
    assert f"volume rm --node {old} data log" in manager.hivewire("volume move data w1", status=1)
    move_back(database)


def test_move_is_undone_when_the_target_disk_fills(lab: Lab, database: Database) -> None:
    target = lab["w2"]
    fill = "fallocate -l $(($(stat -fc '%a*%S' .) - 200000000)) ../filler"
    status, error = move_with_fault(lab["m1"], partial(in_volumes, target, fill))
    assert (status, "space left" in error) == (1, True), error
    database.assert_move_was_undone()
    list_nodes = partial(database.lab["m1"].hivewire, "node ls")  # Docker omits the conditions
    wait_until("w2 reports the full disk", lambda: "DiskPressure" in list_nodes())
    in_volumes(target, "rm ../filler; sync -f .")
    wait_until("w2 has space again", lambda: "DiskPressure" not in list_nodes())
