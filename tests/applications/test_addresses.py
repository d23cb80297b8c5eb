"""Hosts that boot with new addresses keep their identities and volumes, and run new tasks."""

from __future__ import annotations

import json
from collections.abc import Generator, Sequence

import pytest

from tests.applications.lab import SUBNET, Lab, Node, running_lab
from tests.e2e.lab import wait_until
from tests.recovery import assert_recovered


@pytest.fixture(scope="module")
def lab() -> Generator[Lab]:
    """Run a global service with a volume on an encrypted network."""
    with running_lab() as made:
        made["m1"].docker("network create --driver overlay --opt encrypted safe")
        made["m1"].docker(
            "service create -d --name db --mode global --network safe "
            "--mount src=data,dst=/data nginx"
        )
        made["m1"].wait_running("db", 3)
        yield made


def boot_elsewhere(nodes: Sequence[Node]) -> None:
    """Cut the power of the nodes, and boot each with an address that is higher by 10."""
    for node in nodes:
        node.power_off()
    for node in nodes:
        node.address = f"{SUBNET}.{int(node.address.rpartition('.')[2]) + 10}"
        node.power_on()


def assert_moved(lab: Lab) -> None:
    """Assert that no node was replaced, and that each runs its task and new ones."""
    manager, expected = lab["m1"], {node.address for node in lab.nodes}

    def is_registered() -> bool:
        listed = json.loads(manager.api.call("GET", "/nodes"))
        return sorted(node["Status"]["Addr"] for node in listed) == sorted(expected)

    wait_until("all addresses are registered", is_registered)
    wait_until(
        "each node runs its task",
        lambda: all(node.docker("ps --quiet --filter name=db") for node in lab.nodes),
    )
    assert_recovered(lab, network="safe")


@pytest.mark.parametrize("name", ["w1", "m1"])
def test_node_runs_tasks_after_booting_with_a_new_address(lab: Lab, name: str) -> None:
    boot_elsewhere([lab[name]])
    assert_moved(lab)


def test_join_reconnects_workers_after_all_addresses_have_changed(lab: Lab) -> None:
    m1, *workers = lab.nodes
    boot_elsewhere(lab.nodes)
    wait_until(
        "doctor names the remedy",
        lambda: b"hivewire swarm join" in workers[0].api.call("GET", "/hivewire/doctor"),
    )
    for worker in workers:
        assert "joined a swarm as a worker" in worker.docker(f"swarm join {m1.address}:2377")
    assert_moved(lab)


def test_join_rejects_a_manager_that_was_demoted_while_it_was_off(lab: Lab) -> None:
    m1, worker, former = lab.nodes
    m1.docker("node promote w1 w2")
    wait_until("all are managers", lambda: m1.docker("node ls").count("Reachable") == 2)
    former.stop_daemon()
    m1.docker("node demote w2 w1")
    record = worker.path(worker.data_root / "node.json")
    wait_until("w1 knows one manager", lambda: len(json.loads(record.read_text())["managers"]) == 1)
    wait_until("w1 is a worker", lambda: ":2377" not in worker.run("ss -Hltn"))
    m1.stop_daemon()
    former.start_daemon()

    def is_rejected() -> bool:
        output = worker.docker(f"swarm join {former.address}:2377", status=1)
        return "was demoted or removed" in output

    wait_until("the former manager is rejected", is_rejected, interval_s=2)
    m1.start_daemon()
    assert_recovered(lab)


def test_join_restores_the_quorum_after_all_addresses_have_changed(lab: Lab) -> None:
    m1, *others = lab.nodes
    m1.docker("node promote w1 w2")
    wait_until("all are managers", lambda: m1.docker("node ls").count("Reachable") == 2)
    boot_elsewhere(lab.nodes)
    wait_until(
        "doctor names the remedy",
        lambda: b"on w1 with another manager's" in others[0].api.call("GET", "/hivewire/doctor"),
    )
    for node in others:
        node.api.call("POST", "/swarm/join", {"RemoteAddrs": [m1.address]})
    assert_moved(lab)
