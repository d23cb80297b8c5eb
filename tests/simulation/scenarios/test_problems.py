"""Faults on a worker appear in every report of the manager, and disappear when they end."""

import json
from contextlib import ExitStack

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.scenarios.problem_reports import (
    assert_named,
    assert_no_problem,
    conditions,
    deploy,
    kinds,
)
from tests.support.clusters.scenario import (
    AnyLab,
    lab_scenario,
)
from tests.support.deadlines import PROMPT_S
from tests.support.recovery import assert_recovered


@lab_scenario(managers=1, workers=1)
def test_healthy_cluster_has_no_problem(lab: AnyLab) -> None:
    deploy(lab["m1"])
    assert [kinds(node) for node in lab.nodes] == [set(), set()]
    assert "on a manager for the whole cluster" in lab["w1"].hivewire("doctor")
    assert "on a manager for the whole cluster" not in lab["m1"].hivewire("doctor")


@lab_scenario(managers=1, workers=1)
def test_crash_loop_is_named(lab: AnyLab) -> None:
    deploy(lab["m1"])
    lab["m1"].docker("service create -d --name bad --restart-delay 30s alpine sh -c 'exit 3'")
    assert "non-zero exit (3)" in assert_named(lab, "replica-failed", "service ls")
    lab["m1"].docker("service rm bad")
    assert_no_problem(lab)


@lab_scenario(managers=1, workers=1)
def test_missing_directory_is_the_same_problem_whatever_its_name(lab: AnyLab) -> None:
    m1 = lab["m1"]
    for name in ("data", "registry"):
        mount = f"type=bind,src=/nonexistent/{name},dst=/x"
        m1.docker(f"service create -d --name {name} --restart-condition none --mount {mount} nginx")

    def findings() -> list[dict[str, str]]:
        found = json.loads(m1.api.call("GET", "/hivewire/doctor"))
        return [it for it in found if "bind source path does not exist" in it["Text"]]

    wait_until("both services have a problem", lambda: len(findings()) == 2)
    for finding in findings():
        assert finding["Check"] == "replica-failed"
        assert "Do not create the path on other nodes" in finding["Text"]
    m1.docker("service rm data registry")
    assert_no_problem(lab)


@lab_scenario(managers=1, workers=1)
def test_blocked_control_port_is_named_on_both_sides(lab: AnyLab) -> None:
    deploy(lab["m1"])
    with lab.broken_link("w1", "m1", port=2377):
        wait_until("the worker knows", lambda: "no-manager" in kinds(lab["w1"]), seconds=60)
        assert "control port" in assert_named(lab, "no-report", "node ls")
    assert_no_problem(lab)
    assert_recovered(lab)


@lab_scenario(managers=1, workers=1)
def test_node_that_is_down_is_named(lab: AnyLab) -> None:
    deploy(lab["m1"])
    lab["w1"].power_off()
    assert "node w1 is down" in assert_named(lab, "node-down", "node ls")
    lab["w1"].power_on()
    assert_no_problem(lab)
    assert_recovered(lab)


@pytest.mark.promise("full-disk")
@lab_scenario(managers=1, workers=1)
def test_node_gets_no_new_replicas_under_disk_pressure(lab: AnyLab) -> None:
    m1, w1 = lab["m1"], lab["w1"]
    with lab.scheduling_only_on("w1"):
        m1.docker("service create -d --name db --mount src=data,dst=/data nginx")
        (database,) = m1.wait_running("db", 1)
    ballast = ExitStack()
    ballast.enter_context(w1.disk_filled(free_share=0.07))
    wait_until(
        "the managers report the condition", lambda: conditions(lab) == "DiskPressure", seconds=10
    )

    assert "DiskPressure" in m1.hivewire("node ls")
    assert "DiskPressure" in m1.hivewire("doctor")
    assert "DiskPressure" in m1.hivewire("top --once")
    assert "DiskPressure" in w1.hivewire("doctor", status=1)
    assert "DiskPressure" in w1.docker("info")
    assert b'_node_condition{condition="DiskPressure"} 1' in w1.api.call("GET", "/metrics")
    assert b'_node_conditions{condition="DiskPressure"} 1' in m1.api.call("GET", "/metrics")

    m1.docker("service create -d --name web --replicas 3 nginx")
    m1.wait_running("web", 3)
    assert [task.node for task in m1.tasks("web")] == ["m1"] * 3
    m1.docker("service create -d --name pinned --constraint node.hostname==w1 nginx")
    wait_until(
        "the task is pending", lambda: any("disk pressure" in it.error for it in m1.tasks("pinned"))
    )
    m1.docker("service create -d --name agent --mode global nginx")
    m1.wait_running("agent", 2)
    m1.docker("service update --force --update-monitor 1s db")
    (updated,) = m1.wait_running("db", 1)
    assert (updated.node, updated.id != database.id) == ("w1", True)

    ballast.close()
    wait_until("the condition ends", lambda: not conditions(lab), seconds=PROMPT_S)
    m1.wait_running("pinned", 1)


@pytest.mark.promise("partial-cluster")
@lab_scenario(managers=1, workers=1)
def test_service_logs_name_the_tasks_of_a_dead_node(lab: AnyLab) -> None:
    m1 = lab["m1"]
    m1.docker("service create -d --name web --replicas 2 nginx sh -c 'echo hello; sleep 600'")
    (lost,) = [task for task in m1.wait_running("web", 2) if task.node == "w1"]
    wait_until("both tasks have logged", lambda: m1.docker("service logs web").count("hello") == 2)

    lab["w1"].power_off()
    # The first request is sent before the managers have noticed the power cut.
    for client in (m1.hivewire, m1.docker):
        output = client("service logs web", status=1)
        assert "hello" in output
        assert f"{lost.id} (node w1 is " in output
    assert lost.id in m1.hivewire(f"service logs {lost.id}", status=1)

    wait_until("the node is down", lambda: "Down" in m1.docker("node ls"))
    m1.docker("node rm --force w1")
    m1.wait_running("web", 2)
    for client in (m1.hivewire, m1.docker):
        assert "logs are missing from the removed node w1" in client("service logs web")
