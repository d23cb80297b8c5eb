"""Tests of node failures in virtual time, through the liveness monitor and all control loops."""

from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cluster.control.liveness import LivenessInputs, LivenessMonitor, LivenessSample
from cluster.control.progress.replicas import count_replicas
from cluster.control.slots import is_live
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import NodeId
from cluster.model.labels import (
    read_settings,
)
from cluster.model.node import Absence, NodeState
from cluster.model.task import NOT_LISTENING
from cluster.state.changes import DeleteNetwork, PutCluster, PutNode
from tests.unit.control.placements import impair
from tests.unit.control.world import World

SHARED_STORAGE = "volumes=data label.hivewire.node-bound=false"


class Cluster(World):
    """Nodes with one-letter names, and a service `web` whose first replica is on node a."""

    def __init__(self, service: str = "replicas=3", nodes: str = "abc") -> None:
        super().__init__()
        self.handle("\n".join(["cluster", *(f"node {name}" for name in nodes)]))
        self.handle(f"service web {service}\nrun")
        self.original = self.live()
        self.elect()
        self.wait(5)

    def elect(self, unseen: str = "") -> None:
        self._monitor, self._term_s = LivenessMonitor(), 0
        self._unseen = [NodeId(name) for name in unseen]
        self._heartbeats: dict[NodeId, tuple[int, bool]] = {}

    def wait(self, seconds: int, silent: str = "", *, dead: str = "", restarting: str = "") -> None:
        """Advance time. `silent` nodes send no heartbeats; `dead` ones also fail in gossip."""
        for _ in range(seconds):
            self.now += 1
            self._term_s += 1
            for node in self.snapshot.nodes:
                if node not in silent + dead:
                    self._heartbeats[node] = (self._term_s, node in restarting)
            origin = self.now - self._term_s
            samples = {
                node: LivenessSample(node, origin + at, node not in dead, is_restarting)
                for node, (at, is_restarting) in self._heartbeats.items()
            }
            inputs = LivenessInputs(origin, samples, [NodeId(it) for it in dead], self._unseen)
            if changes := self._monitor.decide(self.snapshot, inputs, self.now):
                self.apply(changes)
                self.handle("decide")

    def configure(self, *, heartbeat_s: float = 5, delay_s: float = 30) -> None:
        cluster = self.snapshot.cluster
        assert cluster
        spec = replace(cluster.spec, heartbeat_period_s=heartbeat_s, replacement_delay_s=delay_s)
        self.apply([PutCluster(replace(cluster, spec=spec))])

    def live(self) -> set[str]:
        return {task.id for task in self.tasks() if is_live(task)}

    def is_untouched(self) -> bool:
        return self.live() == self.original

    def state(self, node: str) -> NodeState:
        return self.snapshot.nodes[NodeId(node)].state

    def check_replaced_after(self, seconds: int, silent: str = "", *, dead: str = "") -> None:
        self.wait(seconds - 1, silent, dead=dead)
        assert self.is_untouched()
        self.wait(2, silent, dead=dead)
        assert self.live() > self.original


@pytest.mark.promise("replacement")
@pytest.mark.parametrize(
    ("service", "cluster_s", "expected_s"),
    [
        ("replicas=3", 30, 30),
        ("replicas=3", 90, 90),
        ("replicas=3 label.hivewire.replacement-delay=5s", 30, 5),
        ("replicas=3 label.hivewire.replacement-delay=10m", 30, 600),
        (SHARED_STORAGE, 30, 30),
        ("mode=replicated-job", 30, 30),
    ],
)
def test_task_is_replaced_after_the_delay(service: str, cluster_s: int, expected_s: int) -> None:
    cluster = Cluster(service)
    cluster.configure(delay_s=cluster_s)
    cluster.check_replaced_after(expected_s, dead="a")


@pytest.mark.promise("replacement")
@pytest.mark.parametrize("service", ["", "volumes=data:ro"])
def test_last_stateless_replica_does_not_wait(service: str) -> None:
    Cluster(service).check_replaced_after(1, dead="a")


@pytest.mark.parametrize(("impaired", "expected_s"), [([2], 1), ([1, 2], 30)])
def test_last_working_replica_does_not_wait(impaired: list[int], expected_s: int) -> None:
    cluster = Cluster("replicas=2")
    for slot in impaired:
        impair(cluster, slot, f"{NOT_LISTENING}80/tcp")
    cluster.check_replaced_after(expected_s, dead="a")


def test_scale_down_removes_the_unreachable_replica() -> None:
    cluster = Cluster()
    cluster.wait(1, dead="a")
    cluster.handle("service web replicas=2\nrun")
    assert {task.node for task in cluster.tasks() if is_live(task)} == {"b", "c"}


@pytest.mark.promise("replacement")
@pytest.mark.parametrize(
    "service",
    [
        "replicas=3",
        "replicas=2 constraints=node.hostname==a",
        "restart=none",
        "mode=global",
        "mode=global volumes=data",
        "mode=global-job",
        "mode=replicated-job",
        "volumes=data",
        "volumes=data label.hivewire.at-most-one=false",
        "label.hivewire.at-most-one=true",
    ],
)
def test_returning_task_is_kept_unless_replacement_serves(service: str) -> None:
    cluster = Cluster(service)
    for _ in range(2):
        cluster.wait(60, "a")
        cluster.wait(1)
        cluster.run()
        assert cluster.is_untouched()
    assert set(cluster.snapshot.tasks) == cluster.original
    assert all(it.update_status is None for it in cluster.snapshot.services.values())


def test_returning_task_is_stopped_if_replacement_serves() -> None:
    cluster = Cluster("")
    cluster.wait(1, dead="a")
    cluster.run()
    cluster.wait(1)
    assert [task.node for task in cluster.tasks() if is_live(task)] == ["b"]


@pytest.mark.parametrize("state", ["rejected", "failed"])
def test_returning_task_is_kept_after_its_replacements_failed(state: str) -> None:
    cluster = Cluster("delay=0")
    cluster.wait(1, dead="a")
    cluster.handle(f"report web.1#2 {state}\ndecide")
    cluster.wait(1)
    cluster.run()
    assert set(cluster.snapshot.tasks) == cluster.live() == cluster.original


def test_job_that_completed_during_the_absence_does_not_run_again() -> None:
    cluster = Cluster("mode=replicated-job restart=on-failure volumes=data")
    cluster.wait(60, "a")
    cluster.handle("report web.1#1 complete\nnode a\nrun")
    assert set(cluster.snapshot.tasks) == cluster.original


def test_absent_database_is_pending_and_not_counted_as_running() -> None:
    cluster = Cluster("volumes=data")
    cluster.wait(1, dead="a")
    assert "volume data is on node a, which is down" in cluster.tasks()[-1].status.error
    [service] = cluster.snapshot.services.values()
    counts = count_replicas(service, cluster.snapshot, frozenset({"a"}))
    assert (counts.running, counts.desired) == (0, 1)


@pytest.mark.parametrize("state", ["down", "disconnected"])
@pytest.mark.parametrize("service", ["volumes=data", "mode=global", "replicas=3"])
def test_update_during_the_absence_reaches_the_returning_node(service: str, state: str) -> None:
    cluster = Cluster(service)
    for step in (f"node a state={state}", f"service web {service} image=new", "node a"):
        cluster.handle(step)
        for _ in range(10):
            cluster.run()
            cluster.now += 10
    images = [task.spec.image for task in cluster.tasks() if is_live(task)]
    assert images == ["new"] * len(cluster.original)


def test_raised_heartbeat_period_delays_the_down_state() -> None:
    cluster = Cluster("")
    cluster.configure(heartbeat_s=60)
    cluster.check_replaced_after(180, dead="a")


def test_lowered_heartbeat_period_applies_only_to_later_heartbeats() -> None:
    cluster = Cluster()
    cluster.configure(heartbeat_s=60)
    cluster.wait(30, "abc")
    cluster.configure(heartbeat_s=5)
    cluster.wait(35, "abc")
    assert cluster.state("a") is NodeState.READY
    cluster.wait(1)
    cluster.wait(15, "a")
    assert cluster.state("a") is NodeState.DOWN


@pytest.mark.promise("daemon-restart")
def test_planned_restart_keeps_tasks_for_two_minutes() -> None:
    cluster = Cluster("")
    cluster.wait(1, restarting="a")
    cluster.check_replaced_after(120, dead="a")


def test_planned_restart_survives_an_election_and_attracts_no_tasks() -> None:
    cluster = Cluster("")
    cluster.wait(1, restarting="a")
    cluster.elect()
    cluster.wait(100, dead="a")
    cluster.handle("service web replicas=9\nrun")
    assert {it.id for it in cluster.tasks() if it.node == "a" and is_live(it)} == cluster.original
    cluster.wait(1)
    assert cluster.state("a") is NodeState.READY


def test_repeated_announcements_do_not_extend_a_restart() -> None:
    cluster = Cluster()
    cluster.wait(120, restarting="a")
    for _ in range(5):
        cluster.wait(1, restarting="a")
        assert cluster.state("a") is NodeState.DOWN


@pytest.mark.promise("replacement")
@pytest.mark.parametrize(("nodes", "silent"), [("abc", "ab"), ("abcde", "abc")])
def test_replacement_is_held_when_most_nodes_fall_silent(nodes: str, silent: str) -> None:
    cluster = Cluster("", nodes)
    cluster.wait(5, "a")  # the nodes' heartbeats are not synchronized
    cluster.wait(60, silent)
    cluster.check_replaced_after(125, "a")


@pytest.mark.parametrize(("nodes", "silent"), [("ab", "a"), ("abcde", "ab")])
def test_replacement_is_not_held_without_a_silent_majority(nodes: str, silent: str) -> None:
    Cluster("replicas=5", nodes).check_replaced_after(35, silent)


def test_earlier_failures_do_not_count_as_mass_silence() -> None:
    cluster = Cluster("")
    cluster.wait(100, "b")
    cluster.check_replaced_after(15, "ab")


@pytest.mark.promise("replacement")
def test_cold_start_holds_replacement_across_an_election() -> None:
    cluster = Cluster("", "ab")
    cluster.elect(unseen="a")
    cluster.wait(60, "a")
    cluster.elect()
    cluster.check_replaced_after(180, "a")


def test_mass_silence_is_recognized_across_an_election() -> None:
    cluster = Cluster("")
    cluster.wait(5, "b")
    cluster.wait(11, "ab")
    cluster.elect()
    cluster.check_replaced_after(185, "ab")


def test_host_shutdown_is_not_a_planned_restart() -> None:
    cluster = Cluster()
    node = cluster.snapshot.nodes[NodeId("a")]
    description = replace(node.description, is_shutting_down=True)
    cluster.apply([PutNode(replace(node, description=description))])
    cluster.wait(1, restarting="a")
    cluster.wait(1, dead="a")
    assert cluster.state("a") is NodeState.DOWN


def test_election_restarts_the_delay() -> None:
    cluster = Cluster()
    cluster.wait(20, dead="a")
    cluster.elect(unseen="a")
    cluster.check_replaced_after(30, dead="a")


@pytest.mark.parametrize("jump_s", [-3600, 3600])
def test_wall_clock_jump_does_not_change_the_delay(jump_s: int) -> None:
    cluster = Cluster()
    cluster.wait(10, dead="a")
    cluster.now += jump_s
    cluster.check_replaced_after(20, dead="a")


@given(st.text() | st.text("0123456789.smh-"))
@example("9" * 5000 + "h")
def test_delay_label_is_rejected_or_at_most_a_day(text: str) -> None:
    with suppress(InvalidArgumentError):
        parsed_s = read_settings({"hivewire.replacement-delay": text}).replacement_delay_s
        assert parsed_s is not None
        assert 0 <= parsed_s <= 86400


def test_removed_database_keeps_its_slot_and_vni_until_it_has_stopped() -> None:
    world = World()
    world.handle("cluster\nnode a\nnode b\nnetwork old")
    world.handle("service db networks=old label.hivewire.at-most-one=true\nrun")
    world.handle("node a state=down\nrun\ndelete service db\nrun")
    [task], [old] = world.tasks(), world.snapshot.networks.values()
    world.apply([DeleteNetwork(old.id, (task.id,))])
    world.handle("network new\nservice db2 name=db networks=new label.hivewire.at-most-one=true")
    assert "waiting for node a" in world.handle("at 100000\nrun\ntasks")
    assert all(it.vni != old.vni for it in world.snapshot.networks.values())
    assert world.handle("node a\nrun\ntasks").count("RUNNING") == 1


@pytest.mark.promise("failed-update")
@pytest.mark.parametrize(
    "options", ["", "update=order:start-first", "volumes=data", SHARED_STORAGE]
)
def test_replacement_keeps_the_old_spec_while_an_update_is_paused(options: str) -> None:
    cluster = Cluster(f"image=v1 {options}")
    cluster.handle(f"service web image=bad {options}\ndecide\nreport web.1#2 rejected\ndecide")
    cluster.wait(40, dead="a")
    assert [it.spec.image for it in cluster.tasks() if is_live(it)] == ["v1", "v1"]


def test_message_reports_that_replacement_is_on_hold() -> None:
    cluster = Cluster()
    cluster.wait(2, dead="ab")
    assert "on hold" in cluster.snapshot.nodes[NodeId("a")].message


def test_planned_restart_of_another_node_puts_no_replacement_on_hold() -> None:
    cluster = Cluster()
    cluster.wait(1, restarting="b")
    cluster.check_replaced_after(30, dead="ab")


def test_node_that_has_sent_a_heartbeat_is_not_taken_to_be_booting() -> None:
    cluster = Cluster()
    cluster.elect(unseen="a")
    cluster.wait(5)
    cluster.check_replaced_after(30, dead="a")


def test_node_goes_down_with_the_task_of_a_service_that_was_just_removed() -> None:
    cluster = Cluster()
    cluster.handle("delete service web")
    cluster.wait(1, dead="a")
    assert cluster.state("a") is NodeState.DOWN


def test_node_that_has_recovered_gets_the_full_delay_again() -> None:
    cluster = Cluster()
    cluster.wait(20, dead="a")
    cluster.wait(20)
    assert cluster.snapshot.nodes[NodeId("a")].absence is None
    cluster.check_replaced_after(30, dead="a")


def test_down_node_does_not_return_by_announcing_a_restart() -> None:
    cluster = Cluster()
    cluster.wait(2, dead="a")
    cluster.wait(1, restarting="a")
    assert cluster.state("a") is NodeState.DOWN


def test_recorded_absence_does_not_shrink_once_the_tasks_are_replaced() -> None:
    cluster = Cluster()
    cluster.wait(40, dead="a")
    cluster.run()
    cluster.wait(1, dead="a")
    absence = cluster.snapshot.nodes[NodeId("a")].absence
    assert absence is not None
    assert absence.elapsed_s == 30


def test_absence_is_not_recorded_for_tasks_that_were_already_replaced() -> None:
    cluster = Cluster("")
    cluster.wait(1, dead="a")
    cluster.run()
    cluster.wait(40, dead="a")
    assert cluster.snapshot.nodes[NodeId("a")].absence == Absence()


def test_hold_begins_when_gossip_declares_most_nodes_dead() -> None:
    Cluster().check_replaced_after(180, dead="ab")


def test_delay_includes_a_restart_that_never_ends() -> None:
    cluster = Cluster()
    cluster.wait(120, restarting="a")
    assert cluster.is_untouched()
    cluster.wait(1, restarting="a")
    assert cluster.live() > cluster.original


def test_node_that_falls_silent_much_later_puts_no_replacement_on_hold() -> None:
    cluster = Cluster("replicas=3 label.hivewire.replacement-delay=60s")
    cluster.wait(50, dead="a")
    cluster.check_replaced_after(10, "b", dead="a")


def test_crash_of_a_replacement_outlives_a_scale_down() -> None:
    cluster = Cluster("")
    cluster.wait(1, dead="a")
    cluster.handle("report web.1#2 failed\nservice web replicas=0\nrun")
    assert "web.1#2 FAILED" in cluster.handle("tasks")
