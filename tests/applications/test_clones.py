"""A copy of a node's disk never runs as that node, unless the node has really moved."""

from __future__ import annotations

import json
import signal
from collections.abc import Generator
from dataclasses import replace
from typing import Any

import pytest

from tests.applications.database import SERVICE, running_database
from tests.applications.images import POSTGRES
from tests.applications.lab import GATEWAY, Lab, Node, running_lab
from tests.deadlines import PROMPT_S
from tests.e2e.lab import wait_until
from tests.prerequisites import program, requires
from tests.recovery import assert_recovered


@pytest.fixture
def lab() -> Generator[Lab]:
    with running_lab(workers=1) as running:
        yield running


def errors(node: Node) -> list[str]:
    """Return the texts of the errors that `doctor` reports on a node."""
    findings = json.loads(node.api.call("GET", "/hivewire/doctor"))
    return [it["Text"] for it in findings if it["Severity"] == "error"]


def wait_for_error(node: Node, *parts: str) -> None:
    def is_reported() -> bool:
        return any(all(part in text for part in parts) for text in errors(node))

    wait_until(f"doctor on {node.name} reports {parts}", is_reported, seconds=60, interval_s=1)


def wait_until_refused(copy: Node, original: Node, manager: Node) -> None:
    wait_for_error(copy, "is a clone", original.address, "swarm leave", "node accept-host")
    assert len(errors(copy)) == 1
    wait_for_error(manager, original.name, original.address, copy.address)
    sockets = copy.run("ss --no-header --all --numeric --tcp --udp state listening state closed")
    assert ":7946" not in sockets
    assert ":2377" not in sockets
    assert "hivewire" not in copy.run("nft list tables")


def wait_until_registered(moved: Node, manager: Node) -> None:
    def address() -> str:
        return str(
            json.loads(manager.api.call("GET", f"/nodes/{moved.hostname}"))["Status"]["Addr"]
        )

    wait_until(
        "the new address is registered", lambda: address() == moved.address, seconds=PROMPT_S
    )


def sessions_started(node: Node) -> str:
    lines = node.api.call("GET", "/metrics").decode().splitlines()
    return next(it for it in lines if it.startswith("hivewire_session_started_total"))


def restart_with_stored_host(copy: Node, **changes: Any) -> None:  # noqa: ANN401
    """Restart a copy's daemon as if it had never been refused, with other stored attributes."""
    copy.stop_daemon()
    path = copy.path(copy.data_root / "node.json")
    record = json.loads(path.read_text())
    record["host"] |= {"is_copy": False, **changes}
    path.write_text(json.dumps(record))
    copy.start_daemon()


@requires(program("psql"))
def test_clone_of_a_database_host_starts_nothing_and_loses_no_row() -> None:
    with running_lab(POSTGRES, workers=1) as lab, running_database(lab) as database:
        manager, original = lab.nodes
        tasks, sessions = manager.tasks(SERVICE), sessions_started(original)
        with lab.cloned("w1") as copy:
            database.lab = replace(lab, nodes=[*lab.nodes, copy])
            copy.power_on()
            wait_until_refused(copy, original, manager)
            assert not [it for it in errors(manager) if "firewall" in it]
            assert "still runs at" in copy.hivewire("node accept-host", status=1)
            database.assert_invariants()
            assert (manager.tasks(SERVICE), sessions_started(original)) == (tasks, sessions)

            original.reboot()
            manager.wait_running(SERVICE, 1)
            database.assert_invariants()
            tasks, sessions = manager.tasks(SERVICE), sessions_started(original)

            copy.docker("swarm leave --force")
            wait_until("the clone is forgotten", lambda: not errors(manager), seconds=60)
            database.assert_invariants()
            assert (manager.tasks(SERVICE), sessions_started(original)) == (tasks, sessions)
        assert all(it.startswith("w1:") for it in database.servers)
        assert_recovered(lab)


@pytest.mark.parametrize("has_new_address", [True, False], ids=["new address", "no hint"])
def test_clone_is_refused_without_a_hardware_hint(lab: Lab, *, has_new_address: bool) -> None:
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


def test_clone_does_not_replace_an_original_whose_daemon_restarts(lab: Lab) -> None:
    manager, original = lab.nodes
    with lab.cloned("w1") as copy:
        original.stop_daemon()
        copy.mac = original.mac  # only the address differs
        original.run("ip link set eth0 down")  # two ports of a bridge cannot share a MAC address
        copy.power_on()
        wait_for_error(copy, "may be a clone")
        assert ":7946" not in copy.run("ss -Hlnu")
        copy.run("ip link set eth0 address 02:00:00:00:00:99")
        original.run(f"ip link set eth0 up; ip route replace default via {GATEWAY}")
        original.start_daemon()
        wait_until_refused(copy, original, manager)
    assert_recovered(lab)


def test_clone_of_a_manager_restores_no_quorum_until_it_is_accepted() -> None:
    with running_lab(managers=2, workers=0) as lab:
        other, original = lab.nodes
        with lab.cloned(original.name) as copy:
            original.power_off()
            wait_for_error(other, "knows no leader")
            copy.address = original.address  # only the MAC address differs
            copy.power_on()
            wait_for_error(copy, "may be a clone", "node accept-host")
            assert ":2377" not in copy.run("ss -Hltn")
            copy.hivewire("node accept-host")
            assert_recovered(replace(lab, nodes=[other, copy]))


@pytest.mark.parametrize("managers", [1, 3])
def test_clone_of_a_manager_takes_no_vote_and_no_worker(managers: int) -> None:
    with running_lab(managers=managers, workers=1) as lab, lab.cloned("m1") as copy:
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


def test_moved_hosts_run_once_accepted_without_a_manager(lab: Lab) -> None:
    for node in lab.nodes:
        node.shut_down()
    with lab.cloned("m1") as manager, lab.cloned("w1") as worker:
        manager.address = lab["m1"].address  # the worker could not find it otherwise
        worker.power_on()
        wait_for_error(worker, "another machine", "node accept-host")
        worker.hivewire("node accept-host")
        wait_until("the worker gossips", lambda: ":7946" in worker.run("ss -Hlnu"))
        manager.power_on()
        wait_until_registered(worker, manager)
        assert_recovered(replace(lab, nodes=[manager, worker]))


def test_host_stops_its_tasks_if_it_returns_after_its_copy_was_accepted(lab: Lab) -> None:
    manager, previous = lab.nodes
    manager.docker(
        "service create --detach --name web --constraint node.hostname==w1 --publish 8080:80 web"
    )
    manager.wait_running("web", 1)
    count_sandboxes = "ls /run/hivewire/netns | wc --lines"
    assert previous.run(count_sandboxes) != "0"
    previous.disconnect()
    with lab.cloned("w1") as moved:
        moved.power_on()
        wait_for_error(moved, "node accept-host")
        moved.hivewire("node accept-host")
        wait_until_registered(moved, manager)
        previous.reconnect()

        wait_for_error(previous, "is a clone", moved.address)
        wait_until("its networks are removed", lambda: previous.run(count_sandboxes) == "0")
        assert not previous.run("ps -e -o pidns= | sort --unique | tail --lines=+2")
        assert_recovered(replace(lab, nodes=[manager, moved]))
