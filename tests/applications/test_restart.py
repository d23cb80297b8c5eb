"""Crashed tasks restart while the registry or the managers are unavailable."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.applications.lab import Lab, Node, running_lab
from tests.e2e.lab import wait_until
from tests.recovery import assert_recovered

PORTS = {"digest": 8081, "tag": 8082, "single": 8083}


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    """Run three services on w1. One of the two managers alone has no quorum."""
    with running_lab(managers=2, workers=1) as made:
        m1 = made["m1"]
        m1.docker("network create --driver overlay net")
        with made.scheduling_only_on("w1"):
            for name, port in PORTS.items():
                options = "--no-resolve-image" if name == "tag" else "--network net"
                m1.docker(f"service create -d --name {name} -p {port}:80 {options} nginx")
                m1.wait_running(name, 1)
        m1.docker("service update -d --label-add hivewire.at-most-one=true single")
        yield made


def answers(node: Node, service: str) -> bool:
    try:
        with build_opener(ProxyHandler({})).open(
            f"http://{node.address}:{PORTS[service]}", None, 1
        ):
            return True
    except OSError:
        return False


def wait_for_traffic(node: Node) -> None:
    wait_until(
        "both services respond",
        lambda: answers(node, "digest") and answers(node, "tag"),
        seconds=45,
    )


def crash(node: Node, *services: str) -> None:
    for service in services:
        node.docker(f"kill {node.docker(f'ps --quiet --filter name={service}')}")
    wait_until("no service responds", lambda: not any(answers(node, it) for it in services))


@pytest.mark.parametrize("verdict", ["reject", "drop"])
def test_crashed_task_restarts_without_the_registry(lab: Lab, verdict: str) -> None:
    with lab.registry_down(verdict):
        crash(lab["w1"], "digest", "tag")
        wait_for_traffic(lab["m1"])
    assert {task.node for name in PORTS for task in lab["m1"].tasks(name)} == {"w1"}


def test_crashed_task_restarts_in_place_without_a_quorum(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    before = {name: m1.wait_running(name, 1) for name in PORTS}
    lab["m2"].disconnect()
    with lab.registry_down("drop"):
        crash(w1, *PORTS)
        wait_for_traffic(m1)
    assert not w1.docker("ps --quiet --filter name=single")
    lab["m2"].reconnect()
    wait_until("the managers replace the task", lambda: answers(m1, "single"))
    assert [name for name in PORTS if m1.wait_running(name, 1) != before[name]] == ["single"]
    assert_recovered(lab)


def test_rebooted_worker_starts_its_tasks_without_a_manager(lab: Lab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    for node in lab.nodes:
        node.power_off()
    with lab.registry_down("drop"):
        w1.power_on()
        wait_for_traffic(w1)
    assert not w1.docker("ps --quiet --filter name=single")
    m1.power_on()
    lab["m2"].power_on()
    wait_until("all services respond", lambda: all(answers(m1, name) for name in PORTS))
    wait_until(
        "each service has one container",
        lambda: sum(len(node.docker("ps --quiet").split()) for node in lab.nodes) == len(PORTS),
    )
    assert_recovered(lab)


def test_stack_sets_shm_size(lab: Lab, tmp_path: Path) -> None:
    (tmp_path / "s.yml").write_text("services: {db: {image: nginx, shm_size: 256m}}")
    lab["m1"].hivewire(f"stack deploy -c {tmp_path}/s.yml s")
    node = lab[lab["m1"].wait_running("s_db", 1)[0].node]
    container = node.docker("ps --quiet --filter name=s_db")
    mounts = node.docker(f"exec {container} cat /.dockerenv /etc/mtab").splitlines()
    assert ["size=262144k" in line for line in mounts if " /dev/shm " in line] == [True]


def test_daemon_logs_its_stacks_on_sigusr1_and_keeps_running(lab: Lab) -> None:
    assert " in run_daemon\n" in lab["m1"].describe_daemon()
    assert lab["m1"].api.call("GET", "/_ping") == b"OK"


def test_daemon_logs_its_stacks_when_it_crashes(lab: Lab) -> None:
    node = lab["m1"]
    node.stop_daemon(signal.SIGSEGV)
    node.start_daemon()
    assert " in run_daemon\n" in node.log.read_text().partition("Segmentation fault")[2]
