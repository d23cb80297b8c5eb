"""One fault is one finding with one remedy. Its consequences follow it, and stay errors."""

import json
import time
from contextlib import ExitStack

import pytest

from tests.e2e.lab import wait_until
from tests.simulation.simulator.launcher import simulated
from tests.simulation.simulator.world import World
from tests.support.clusters.base import Host
from tests.support.clusters.simulated import SimulatedCluster
from tests.support.recovery import assert_recovered
from tests.support.remedies import findings, remedied, wait_for_remedy

pytestmark = pytest.mark.promise("same-problems")
SETTLED_S = 40.0


def shop(world: World, managers: int, workers: int) -> SimulatedCluster:
    """Return a cluster whose last node has a database, and a replica of a web server."""
    cluster = SimulatedCluster.form(world, managers=managers, workers=workers)
    m1 = cluster["m1"]
    with cluster.scheduling_only_on(cluster.nodes[-1].name):
        m1.hivewire("service create --name db --mount src=data,dst=/data nginx")
    m1.hivewire("service create --name web --mode global nginx")
    return cluster


def only_cause(node: Host, status: int = 1) -> tuple[str, set[str]]:
    """Return the kind of `doctor`'s only cause, and the kinds of the findings below it."""
    lines = node.hivewire("doctor --format json", status=status).splitlines()
    cause, *rest = (it for it in map(json.loads, lines) if it["Severity"] != "ok")
    assert [it["CausedBy"] for it in rest] == [cause["Check"]] * len(rest), [cause, *rest]
    assert not [it for it in rest if "`" in it["Text"]], "a consequence has no remedy"
    return cause["Check"], {it["Check"] for it in rest}


@simulated
def test_unplugged_worker_is_one_finding(world: World) -> None:
    unplug_and_remove_last_node(shop(world, managers=1, workers=1))


@simulated
def test_stopped_daemon_explains_the_skipped_run_of_its_job(world: World) -> None:
    """The run may have ended, and its log cannot be read."""
    cluster = SimulatedCluster.form(world, managers=1, workers=1)
    m1, w1 = cluster.nodes
    job = "{image: alpine, command: sleep 20, triggers: {schedule: ['* * * * *']}}"
    with cluster.scheduling_only_on("w1"):
        m1.hivewire("stack deploy --detach -c - shop", stdin=f"jobs: {{backup: {job}}}")
        wait_until("the job runs", w1.has_task_processes)
    w1.stop_daemon()
    with remedied(m1, "job-overdue", "Start or unlock the daemon on w1"):
        assert only_cause(m1) == ("daemon-stopped", {"gossip", "job-overdue"})
        w1.start_daemon()


@simulated
def test_unplugged_one_of_three_managers_is_one_finding(world: World) -> None:
    unplug_and_remove_last_node(shop(world, managers=3, workers=0))


def unplug_and_remove_last_node(cluster: SimulatedCluster) -> None:
    m1, *_, lost = cluster.nodes
    lost.power_off()
    time.sleep(SETTLED_S)
    kind, consequences = only_cause(m1)
    assert kind == "node-down"
    assert consequences & {"replica-lost", "volume-unavailable"}
    assert "\\_ service db" in m1.hivewire("doctor", status=1)
    assert "service db" in m1.hivewire("service ls")

    with remedied(m1, "node-down") as remedy:
        remedy.run(m1, "node rm")
        release = wait_for_remedy(m1, "volume-unavailable", "volume release data")
        release.run(m1, "volume release", stdin="y\n")
    assert_recovered(cluster, without={lost.name})


@simulated
def test_unplugged_one_of_two_managers_is_one_finding(world: World) -> None:
    cluster = shop(world, managers=2, workers=0)
    m1, m2 = cluster.nodes
    assert only_cause(m1, status=0) == ("two-managers", set())
    m2.power_off()
    time.sleep(SETTLED_S)
    kind, consequences = only_cause(m1)
    assert kind == "no-leader"
    assert "replica-lost" in consequences
    assert "cannot reach manager m2" in m1.findings()
    assert not any(it in m1.findings() for it in ("demote", "firewall", "node rm", "after a delay"))

    wait_for_remedy(m1, "no-leader").run(m1, "swarm init")
    wait_for_remedy(m1, "node-down").run(m1, "node rm")
    with remedied(m1, "volume-unavailable", "volume release data") as remedy:
        remedy.run(m1, "volume release", stdin="y\n")
    assert_recovered(cluster, without={"m2"})


@simulated
def test_worker_has_one_finding_without_its_manager(world: World) -> None:
    m1, w1 = shop(world, managers=1, workers=1).nodes
    m1.power_off()
    time.sleep(SETTLED_S)
    kind, consequences = only_cause(w1)
    assert kind == "managers"
    assert "no-manager" in consequences
    with remedied(w1, "no-manager", "Start or reconnect the managers"):
        m1.power_on()


@simulated
def test_stopped_daemon_is_one_finding_and_fails_doctor(world: World) -> None:
    m1, _, m3 = shop(world, managers=3, workers=0).nodes
    m3.stop_daemon()
    with remedied(m1, "daemon-stopped", "Start or unlock the daemon on m3"):
        assert only_cause(m1)[0] == "daemon-stopped"
        m3.start_daemon()


@simulated
def test_full_disk_is_one_finding_on_its_node(world: World) -> None:
    _, w1 = shop(world, managers=1, workers=1).nodes
    with w1.disk_filled(free_share=0.02):
        wait_for_remedy(w1, "low-resources", "Free space")
        assert only_cause(w1) == ("disk", {"low-resources"})


@pytest.mark.remedy("two-managers")
@simulated
def test_two_managers_become_three_or_one(world: World) -> None:
    m1 = SimulatedCluster.form(world, managers=2, workers=1)["m1"]
    with remedied(m1, "two-managers") as remedy:
        remedy.run(m1, "node promote", NODE="w1")
    m1.hivewire("node demote w1")
    with remedied(m1, "two-managers") as remedy:
        remedy.run(m1, "node demote", NODE="m2")
    wait_until("nothing is left", lambda: not findings(m1))


@pytest.mark.remedy("manager-unreachable")
@simulated
def test_manager_that_only_lacks_raft_is_demoted(world: World) -> None:
    cluster = SimulatedCluster.form(world, managers=3, workers=0)
    with ExitStack() as firewall:
        for name in ("m1", "m2"):
            firewall.enter_context(cluster.broken_link("m3", name, port=2377))
        wait_for_remedy(cluster["m1"], "manager-unreachable").run(cluster["m1"], "node demote")
    with remedied(cluster["m1"], "two-managers") as remedy:
        remedy.run(cluster["m1"], "node promote", NODE="m3")
    assert_recovered(cluster)
