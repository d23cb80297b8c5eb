"""The log of a failure outlives later tasks, and each view of the past names its gap."""

import time

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.simulated import SimulatedCluster
from tests.support.remedies import findings

GAP = "may have been deleted"


@pytest.mark.promise("crash-logs")
@simulated
def test_log_of_a_crash_survives_seven_updates(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, managers=1, workers=0).nodes
    create = "service create -d --name web --restart-delay 1h --update-monitor 1s"
    m1.hivewire(f"{create} alpine sh -c 'echo FATAL; exit 3'")
    wait_until("it has crashed", lambda: "Failed" in m1.hivewire("service ps web"))
    assert GAP not in m1.hivewire("service logs web") + m1.hivewire("service ps web")

    for number in range(7):
        m1.hivewire(f"service update --args \"sh -c 'echo v{number}; sleep 9999'\" web")
    for client in (m1.hivewire, m1.docker):
        logs = client("service logs --since 24h web")
        assert ("FATAL" in logs, "| v0" in logs, logs.count(GAP)) == (True, False, 1)
    tasks = m1.hivewire("service ps web")
    assert (tasks.count("Failed"), tasks.count("web.1"), tasks.count(GAP)) == (1, 7, 1)
    time.sleep(60)
    assert GAP not in m1.hivewire(f"service logs --since {world.machines['m1'].now() - 30} web")


@pytest.mark.promise("crash-logs")
@simulated
def test_log_of_a_crash_survives_a_scale_down(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, managers=1, workers=0).nodes
    m1.hivewire("network create net")
    m1.hivewire("secret create key -", stdin="x")
    create = "service create -d --name web --restart-condition none --network net --secret key"
    m1.hivewire(f"{create} alpine sh -c 'echo FATAL; exit 3'")
    wait_until("it has crashed", lambda: "Failed" in m1.hivewire("service ps web"))
    m1.hivewire("service scale web=0")
    time.sleep(600)
    logs = m1.hivewire("service logs web")
    assert ("FATAL" in logs, logs.count(GAP)) == (True, 1)
    tasks = m1.hivewire("service ps web")
    assert (tasks.count("Failed"), tasks.count(GAP)) == (1, 1)
    assert findings(m1) == []

    m1.hivewire("service update --network-rm net --secret-rm key --args 'sleep 9999' web")
    m1.hivewire("network rm net")
    m1.hivewire("secret rm key")
    m1.hivewire("service scale web=1")
    assert findings(m1) == []
    assert "FATAL" in m1.hivewire("service logs web")
    m1.hivewire("service rm web")
    wait_until("no task is left", lambda: not m1.get("/tasks").items())


@pytest.mark.promise("crash-logs")
@simulated
def test_service_without_tasks_names_its_gap(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, managers=1, workers=0).nodes
    m1.hivewire("service create --name db --mount src=data,dst=/data alpine sleep 9999")
    m1.hivewire("service scale db=0")
    wait_until("no task is left", lambda: not m1.get("/tasks").items())
    assert m1.hivewire("service ps db").count(GAP) == 1
    (line,) = m1.hivewire("service logs db").splitlines()
    assert (line.startswith("db | "), GAP in line) == (True, True)
    # The Docker CLI would fail for a line without a task.
    assert not m1.api.call("GET", "/services/db/logs?stdout=1&stderr=1&details=1")


@simulated
def test_failed_run_of_a_job_survives_later_runs(world: World) -> None:
    (m1,) = SimulatedCluster.form(world, managers=1, workers=0).nodes
    job = "--mode replicated-job --label hivewire.schedule=manual"
    m1.hivewire(f"service create -d --name backup {job} alpine sh -c 'echo FATAL; exit 3'")
    m1.hivewire("job run backup", status=3)
    assert GAP not in m1.hivewire("job logs backup")
    m1.hivewire("service update -d --args true backup")
    for _ in range(6):
        m1.hivewire("job run backup")
    logs = m1.hivewire("job logs backup")
    assert ("FATAL" in logs, logs.count("==>"), logs.count(GAP)) == (True, 6, 1)
