"""A copy of a node's disk never runs as that node, unless the node has really moved."""

import json
import signal
from typing import Any

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.scenarios.clones import (
    sessions_started,
    wait_for_error,
    wait_until_refused,
)
from tests.support.clusters.scenario import (
    AnyLab,
    AnyLabNode,
    lab_scenario,
)
from tests.support.recovery import assert_recovered
from tests.support.remedies import remedied


def restart_with_stored_host(copy: AnyLabNode, **changes: Any) -> None:
    """Restart a copy's daemon as if it had never been refused, with other stored attributes."""
    copy.stop_daemon()
    path = copy.path(copy.data_root / "node.json")
    record = json.loads(path.read_text())
    record["host"] |= {"is_copy": False, **changes}
    path.write_text(json.dumps(record))
    copy.start_daemon()


@lab_scenario(managers=1, workers=1)
def test_clone_is_refused_by_its_new_address_alone(lab: AnyLab) -> None:
    check_refusal_without_hardware_hint(lab, has_new_address=True)


@lab_scenario(managers=1, workers=1)
def test_clone_is_refused_without_any_hint(lab: AnyLab) -> None:
    check_refusal_without_hardware_hint(lab, has_new_address=False)


def check_refusal_without_hardware_hint(lab: AnyLab, *, has_new_address: bool) -> None:
    manager, original = lab.nodes
    sessions = sessions_started(original)
    with lab.cloned("w1") as copy:
        copy.power_on()
        address = original.address if has_new_address else copy.address
        restart_with_stored_host(copy, address=address, mac=copy.mac)
        wait_until_refused(copy, original, manager)
        assert sessions_started(original) == sessions

        original.stop_daemon(signal.SIGKILL)
        copy.stop_daemon()
        copy.start_daemon()
        wait_for_error(copy, "is a clone")
        original.start_daemon()
        assert_recovered(lab)


@lab_scenario(managers=1, workers=1)
def test_clone_does_not_replace_an_original_whose_daemon_restarts(lab: AnyLab) -> None:
    manager, original = lab.nodes
    with lab.cloned("w1") as copy:
        original.stop_daemon()
        copy.mac = original.mac  # only the address differs
        original.disconnect()  # two ports of a bridge cannot share a MAC address
        copy.power_on()
        wait_for_error(copy, "may be a clone")
        assert 7946 not in copy.listening_ports()
        copy.change_mac("02:00:00:00:00:99")
        original.reconnect()
        original.start_daemon()
        wait_until_refused(copy, original, manager)
    assert_recovered(lab)


@pytest.mark.remedy("host-changed")
@lab_scenario(managers=2, workers=0)
def test_clone_of_a_manager_restores_no_quorum_until_it_is_accepted(lab: AnyLab) -> None:
    other, original = lab.nodes
    with lab.cloned(original.name) as copy:
        original.power_off()
        wait_for_error(other, "knows no leader")
        copy.address = original.address  # only the MAC address differs
        copy.power_on()
        wait_for_error(copy, "may be a clone", "node accept-host")
        assert 2377 not in copy.listening_ports()
        with remedied(copy, "host-changed") as remedy:
            remedy.run(copy, "node accept-host")
        assert_recovered(lab)


@lab_scenario(managers=1, workers=1)
def test_clone_of_the_only_manager_takes_no_worker(lab: AnyLab) -> None:
    check_clone_of_the_leader(lab, managers=1)


@pytest.mark.promise("clones")
@lab_scenario(managers=3, workers=1)
def test_clone_of_a_manager_takes_no_vote_and_no_worker(lab: AnyLab) -> None:
    check_clone_of_the_leader(lab, managers=3)


def check_clone_of_the_leader(lab: AnyLab, managers: int) -> None:
    with lab.cloned("m1") as copy:
        original = lab["m1"]
        sessions = [sessions_started(it) for it in lab.nodes]
        copy.power_on()
        restart_with_stored_host(copy, mac=copy.mac)  # like a snapshot with memory
        wait_until_refused(copy, original, original)
        assert "--force" in copy.docker("swarm leave", status=1)
        copy.docker("swarm leave --force")

        assert [sessions_started(it) for it in lab.nodes] == sessions
        assert original.docker("node ls --format {{.ManagerStatus}}").split() == [
            "Leader",
            *["Reachable"] * (managers - 1),
        ]
        assert_recovered(lab)


@lab_scenario(managers=1, workers=1)
def test_moved_hosts_run_once_accepted_without_a_manager(lab: AnyLab) -> None:
    for node in lab.nodes:
        node.shut_down()
    with lab.cloned("m1") as manager, lab.cloned("w1") as worker:
        manager.address = lab["m1"].address  # the worker could not find it otherwise
        worker.power_on()
        wait_for_error(worker, "another machine", "node accept-host")
        worker.hivewire("node accept-host")
        wait_until("the worker gossips", lambda: 7946 in worker.listening_ports())
        manager.power_on()
        worker.wait_until_registered(manager)
        assert_recovered(lab, manager=manager)


@lab_scenario(managers=1, workers=1)
def test_host_stops_its_tasks_if_it_returns_after_its_copy_was_accepted(lab: AnyLab) -> None:
    manager, previous = lab.nodes
    manager.docker(
        "service create --detach --name web --constraint node.hostname==w1 --publish 8080:80 web"
    )
    manager.wait_running("web", 1)
    assert previous.has_sandboxes()
    previous.disconnect()
    with lab.cloned("w1") as moved:
        moved.power_on()
        wait_for_error(moved, "node accept-host")
        moved.hivewire("node accept-host")
        moved.wait_until_registered(manager)
        previous.reconnect()

        wait_for_error(previous, "is a clone", moved.address)
        wait_until("its networks are removed", lambda: not previous.has_sandboxes())
        assert not previous.has_task_processes()
        assert_recovered(lab)
