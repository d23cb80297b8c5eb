"""`hivewire volume move` leaves the data in one place, whatever fails during the copy."""

import sys

import pytest

from tests.e2e.lab import leader, wait_until
from tests.simulation.scenarios.interrupted_moves import Database, move_with_fault
from tests.simulation.scenarios.node_steps import wait_for_nodes
from tests.support.clusters.scenario import (
    AnyLab,
    lab_scenario,
)
from tests.support.recovery import assert_recovered

pytestmark = pytest.mark.promise("volume-move")


@lab_scenario(managers=1, workers=1)
def test_volume_of_a_stopped_service_is_not_deleted(lab: AnyLab) -> None:
    database, (m1, w1) = Database(lab), lab.nodes
    m1.docker("service scale -d db=0")
    wait_until("the volume is unused", lambda: "data" in w1.docker("volume ls -qf dangling=true"))
    assert "service db" in w1.docker("volume rm -f data", status=1)
    w1.api.call("POST", '/volumes/prune?filters={"all":["true"]}')
    m1.docker("service scale -d db=1")
    database.assert_runs_on("w1")


@lab_scenario(managers=1, workers=1)
def test_move_is_refused_while_a_container_uses_the_volume(lab: AnyLab) -> None:
    m1, w1 = Database(lab).lab.nodes
    box = {"Image": "host", "Cmd": ["sleep", "999"], "HostConfig": {"Binds": ["log:/mnt:ro"]}}
    w1.api.call("POST", "/containers/create?name=box", box)
    w1.api.call("POST", "/containers/box/start")
    assert "container box" in m1.hivewire("volume move data m1", status=1)


@lab_scenario(managers=1, workers=2)
def test_move_replaces_the_task_once_and_leaves_a_copy_that_cannot_move(lab: AnyLab) -> None:
    database, m1 = Database(lab), lab["m1"]
    m1.hivewire("volume move data w2")
    assert sorted(it.node for it in m1.tasks("db")) == ["w1", "w2"]
    assert "only a stale copy" in m1.hivewire("volume move --from w1 data m1", status=1)
    assert m1.docker("volume ls -q") == ""
    database.assert_runs_on("w2")


@lab_scenario(managers=1, workers=2)
def test_move_is_undone_when_the_client_is_killed(lab: AnyLab) -> None:
    database = Database(lab)
    with pytest.raises(SystemExit):
        move_with_fault(lab["m1"], sys.exit)
    database.assert_move_was_undone()


@lab_scenario(managers=1, workers=2)
def test_stopped_tasks_start_again_when_the_client_is_killed(lab: AnyLab) -> None:
    database = Database(lab)
    with pytest.raises(SystemExit):
        move_with_fault(lab["m1"], sys.exit, "Stopping")
    database.assert_move_was_undone()


@lab_scenario(managers=3, workers=2)
def test_move_is_undone_after_a_power_cut(lab: AnyLab) -> None:
    database = Database(lab)
    for victim in ("w1", "w2"):
        wait_for_nodes(lab)
        status, error = move_with_fault(lab["m2"], lab[victim].power_off, "Stopping")
        assert (status, "remains on node w1" in error) == (1, True), error
        if victim != "w1":
            database.assert_runs_on("w1")
        lab[victim].power_on()
        database.assert_move_was_undone()
        assert_recovered(lab)


@lab_scenario(managers=3, workers=2)
def test_move_is_undone_when_the_leader_that_runs_it_fails(lab: AnyLab) -> None:
    database, old = Database(lab), lab[leader(lab["m1"].api)]
    status, error = move_with_fault(old, old.power_off, "Stopping")
    assert status == 1, error
    old.power_on()
    database.assert_move_was_undone()
    assert_recovered(lab)


@pytest.mark.slow
@lab_scenario(managers=3, workers=2)
def test_result_is_reported_correctly_after_a_leader_change(lab: AnyLab) -> None:
    """The move survives the election, unless the old leader relayed one of its connections."""
    database, old = Database(lab), lab[leader(lab["m1"].api)]
    status, _ = move_with_fault(lab["m3" if old.name == "m2" else "m2"], old.power_off)
    old.power_on()
    database.assert_runs_on("w1" if status else "w2")
    assert_recovered(lab)
