"""Tasks restart without the managers. One of the two managers alone has no quorum."""

from __future__ import annotations

from tests.e2e.lab import wait_until
from tests.support.clusters.base import Host
from tests.support.clusters.scenario import (
    AnyLab,
    lab_scenario,
)
from tests.support.recovery import assert_recovered

PORTS = {"digest": 8081, "tag": 8082, "single": 8083}


def deploy(lab: AnyLab) -> None:
    """Run three services on w1."""
    m1 = lab["m1"]
    m1.docker("network create --driver overlay net")
    with lab.scheduling_only_on("w1"):
        for name, port in PORTS.items():
            options = "--no-resolve-image" if name == "tag" else "--network net"
            m1.docker(f"service create -d --name {name} -p {port}:80 {options} nginx")
            m1.wait_running(name, 1)
    m1.docker("service update -d --label-add hivewire.at-most-one=true single")
    assert_recovered(lab)  # w1 has then stored the label


def wait_for_traffic(lab: AnyLab, node: Host) -> None:
    ports = PORTS["digest"], PORTS["tag"]
    wait_until("both respond", lambda: all(lab.answers(node, it) for it in ports), seconds=45)


def crash(lab: AnyLab, *services: str) -> None:
    w1 = lab["w1"]
    for service in services:
        w1.kill_container(service)
    wait_until("none responds", lambda: not any(lab.answers(w1, PORTS[it]) for it in services))


@lab_scenario(managers=2, workers=1)
def test_crashed_task_restarts_in_place_without_a_quorum(lab: AnyLab) -> None:
    deploy(lab)
    m1, w1 = lab["m1"], lab["w1"]
    before = {name: m1.wait_running(name, 1) for name in PORTS}
    lab["m2"].disconnect()
    with lab.registry_down("drop"):
        crash(lab, *PORTS)
        wait_for_traffic(lab, m1)
    assert not w1.containers("single")
    lab["m2"].reconnect()
    wait_until("the managers replace the task", lambda: lab.answers(m1, PORTS["single"]))
    assert [name for name in PORTS if m1.wait_running(name, 1) != before[name]] == ["single"]
    assert_recovered(lab)


@lab_scenario(managers=2, workers=1)
def test_rebooted_worker_starts_its_tasks_without_a_manager(lab: AnyLab) -> None:
    deploy(lab)
    m1, w1 = lab["m1"], lab["w1"]
    for node in lab.nodes:
        node.power_off()
    with lab.registry_down("drop"):
        w1.power_on()
        wait_for_traffic(lab, w1)
    assert not w1.containers("single")
    m1.power_on()
    lab["m2"].power_on()
    wait_until("all services respond", lambda: all(lab.answers(m1, it) for it in PORTS.values()))
    wait_until(
        "each service has one container",
        lambda: sum(len(node.containers()) for node in lab.nodes) == len(PORTS),
    )
    assert_recovered(lab)
