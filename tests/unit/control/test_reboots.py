"""Tests of host shutdowns and reboots, through all control loops."""

from dataclasses import replace

import pytest

from cluster.control.rollout import UNPLACED_MAX_S
from cluster.control.slots import is_live, is_serving
from cluster.model.ids import NodeId, ServiceId
from cluster.model.service import UpdateState
from cluster.model.task import NODE_SHUT_DOWN, Task, TaskState, TaskStatus
from cluster.state.changes import PutNode, ReportStatus
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("orderly-shutdown")


class Cluster(World):
    """Nodes with one-letter names, and a service `web` whose first replica is on node a."""

    def __init__(self, service: str, nodes: str = "abc") -> None:
        super().__init__()
        self.handle("\n".join(["cluster", *(f"node {name}" for name in nodes)]))
        self.handle(f"service web {service}\nrun")

    def register(self, name: str, *, is_stopping: bool = False, has_rebooted: bool = False) -> None:
        node = self.snapshot.nodes[NodeId(name)]
        description = replace(
            node.description, is_shutting_down=is_stopping, has_just_rebooted=has_rebooted
        )
        self.apply([PutNode(replace(node, description=description))])

    def shut_down(self, names: str) -> None:
        """Announce the shutdown and stop all tasks, before the managers can move any."""
        status = TaskStatus(TaskState.SHUTDOWN, self.now, NODE_SHUT_DOWN)
        for name in names:
            self.register(name, is_stopping=True)
            self.apply([ReportStatus(it.id, it.node, status) for it in self.on(name)])
        self.run()

    def boot(self, names: str) -> None:
        for name in names:
            self.register(name, has_rebooted=True)
            self.run()

    def on(self, name: str) -> list[Task]:
        return [it for it in self.tasks() if it.node == name and is_serving(it)]

    def placement(self) -> str:
        return "".join(name * len(self.on(name)) for name in sorted(self.snapshot.nodes))

    def update_state(self) -> UpdateState | None:
        status = self.snapshot.services[ServiceId("web")].update_status
        return status.state if status else None


@pytest.mark.parametrize("policy", ["restart=none", "restart=on-failure attempts=1", "attempts=1"])
@pytest.mark.parametrize(
    "mode", ["replicas=3", "mode=global", "mode=global-job", "replicas=3 volumes=data"]
)
def test_everything_runs_again_after_each_reboot(mode: str, policy: str) -> None:
    is_single_run = "job" in mode and policy == "restart=none"
    cluster = Cluster(f"{mode} {policy}")
    for _ in range(3):
        cluster.shut_down("abc")
        assert cluster.placement() == ""
        cluster.boot("cab")
        assert cluster.placement() == ("" if is_single_run else "abc")


def test_replicas_spread_again_after_nodes_shut_down_one_by_one() -> None:
    cluster = Cluster("replicas=3")
    cluster.shut_down("a")
    cluster.shut_down("b")
    assert cluster.placement() == "ccc"
    cluster.shut_down("c")
    cluster.boot("cab")
    assert cluster.placement() == "abc"


def test_reboot_uses_no_restart_attempt() -> None:
    cluster = Cluster("attempts=1 delay=0", nodes="a")
    cluster.shut_down("a")
    cluster.boot("a")
    cluster.handle("report web.1#2 failed\nrun")
    assert cluster.placement() == "a"
    cluster.handle("report web.1#3 failed\nrun")
    assert cluster.placement() == ""


@pytest.mark.parametrize(("condition", "slots"), [("on-failure", [2]), ("none", [])])
def test_only_an_interrupted_job_with_a_restart_condition_runs_again(
    condition: str, slots: list[int]
) -> None:
    cluster = Cluster(f"mode=replicated-job replicas=2 concurrent=2 restart={condition}", nodes="a")
    cluster.handle("report web.1#1 complete\nrun")
    cluster.shut_down("a")
    cluster.boot("a")
    assert [it.slot for it in cluster.on("a")] == slots


def test_bound_task_waits_for_its_node() -> None:
    cluster = Cluster("volumes=data")
    cluster.register("a", is_stopping=True)
    assert cluster.handle("decide") == "nothing"
    cluster.shut_down("a")
    assert "volume data is on node a, which is shutting down" in cluster.handle("tasks")
    cluster.boot("a")
    assert cluster.placement() == "a"


@pytest.mark.parametrize("service", ["replicas=2", "update=order:start-first"])
def test_replicas_leave_without_an_outage(service: str) -> None:
    cluster = Cluster(service, nodes="a")
    cluster.handle("node b")
    cluster.register("a", is_stopping=True)
    while cluster.step():
        assert any(is_serving(it) and is_live(it) for it in cluster.tasks())
    assert set(cluster.placement()) == {"b"}


def test_canceled_shutdown_keeps_the_tasks_that_have_not_moved() -> None:
    cluster = Cluster("replicas=2", nodes="a")
    before = cluster.on("a")
    cluster.register("a", is_stopping=True)
    cluster.run()
    cluster.register("a")
    cluster.run()
    assert [it for it in cluster.tasks() if is_live(it)] == before


def test_first_node_takes_its_share_until_it_stops_waiting() -> None:
    cluster = Cluster("replicas=6")
    cluster.shut_down("abc")
    cluster.boot("b")
    assert cluster.placement() == "bb"
    assert "1 node waiting for other nodes to reboot" in cluster.handle("tasks")
    cluster.register("b")
    cluster.run()
    assert cluster.placement() == "bbbbbb"


def test_share_is_kept_for_a_node_that_has_registered_but_is_not_ready_yet() -> None:
    cluster = Cluster("replicas=2", nodes="ab")
    cluster.shut_down("ab")
    cluster.handle("node b state=down")
    cluster.boot("ba")
    assert cluster.placement() == "a"


def test_no_share_is_kept_for_a_node_that_fails_soon_after_its_reboot() -> None:
    cluster = Cluster("replicas=3")
    cluster.shut_down("abc")
    cluster.boot("abc")
    cluster.handle("node c state=down")
    cluster.register("c", has_rebooted=True)  # the previous line has reset the description
    cluster.run()
    assert len(cluster.on("a") + cluster.on("b")) == 3


def test_share_counts_only_nodes_that_the_service_can_use() -> None:
    cluster = Cluster("replicas=4 constraints=node.hostname!=c")
    cluster.shut_down("abc")
    cluster.boot("a")
    assert cluster.placement() == "aa"
    cluster.handle("node b availability=drain state=down\nrun")
    assert cluster.placement() == "aaaa"


def test_update_waits_for_a_rebooting_node_and_does_not_fail() -> None:
    cluster = Cluster("replicas=2 volumes=data", nodes="ab")
    cluster.handle("service web replicas=2 volumes=data image=new")
    cluster.shut_down("a")
    cluster.handle("at 300\nrun")
    assert cluster.update_state() is UpdateState.UPDATING
    assert [it.spec.image for it in cluster.on("b")] == ["x"]
    cluster.boot("a")
    cluster.handle("at 310\nrun\nat 320\nrun")
    assert cluster.update_state() is UpdateState.COMPLETED
    assert [it.spec.image for it in cluster.tasks() if is_live(it)] == ["new", "new"]


@pytest.mark.parametrize("options", ["", "volumes=data"])
def test_update_that_fits_no_node_is_rolled_back_once_the_rebooted_node_is_back(
    options: str,
) -> None:
    cluster = Cluster(options, nodes="a")
    cluster.shut_down("a")
    cluster.handle(f"service web {options} constraints=node.hostname==none update=action:rollback")
    cluster.handle("run\nat 300\nrun")
    cluster.boot("a")
    assert cluster.update_state() is UpdateState.UPDATING
    cluster.register("a")  # it ends the period after its reboot
    cluster.run()
    assert cluster.placement() == "a"


def test_update_that_fits_no_node_is_paused_once_the_bound_node_is_back() -> None:
    cluster = Cluster("volumes=data", nodes="ab")
    cluster.handle("node a state=down\nrun")
    cluster.handle("service web volumes=data constraints=node.hostname==none\nrun\nat 300\nrun")
    cluster.handle(f"node a\nrun\nat {300 + UNPLACED_MAX_S - 1}\nrun")
    assert cluster.update_state() is UpdateState.UPDATING
    cluster.handle(f"at {300 + UNPLACED_MAX_S + 1}\nrun")
    assert cluster.update_state() is UpdateState.PAUSED


def test_update_that_stops_waiting_for_a_node_says_so() -> None:
    cluster = Cluster("volumes=data", nodes="ab")
    cluster.handle("node a state=down\nrun\nservice web volumes=data image=new\nrun\nat 700\nrun")
    (service,) = cluster.snapshot.services.values()
    assert service.update_status is not None
    assert (
        service.update_status.message == "update completed without 1 of 1 tasks, which had no node"
    )
    cluster.handle("node a\nrun")
    assert [it.spec.image for it in cluster.on("a")] == ["new"]


@pytest.mark.promise("failed-update")
@pytest.mark.parametrize("options", ["volumes=data", "volumes=data restart=none"])
@pytest.mark.parametrize("is_orderly", [True, False], ids=["shutdown", "failure"])
def test_update_that_begins_while_a_bound_node_is_away_is_still_monitored(
    options: str, *, is_orderly: bool
) -> None:
    cluster = Cluster(options, nodes="ab")
    if is_orderly:
        cluster.shut_down("a")
    cluster.handle("node a state=down\nrun")
    cluster.handle(f"service web {options} image=bad update=action:rollback\nrun\nat 300\nrun")
    assert cluster.update_state() is UpdateState.UPDATING
    cluster.handle("node a")
    while (new := cluster.tasks()[-1]).node is None:
        assert cluster.step()
    cluster.apply([ReportStatus(new.id, new.node, TaskStatus(TaskState.REJECTED, cluster.now))])
    cluster.run()
    assert [it.spec.image for it in cluster.on("a")] == ["x"]


def test_single_replica_returns_to_its_node_after_a_reboot() -> None:
    cluster = Cluster("", nodes="a")
    cluster.handle("service other replicas=3\nrun\nnode b")
    (task,) = (it for it in cluster.tasks() if it.service == "web")
    status = TaskStatus(TaskState.SHUTDOWN, cluster.now, NODE_SHUT_DOWN)
    cluster.apply([ReportStatus(task.id, task.node, status)])
    cluster.run()
    assert cluster.placement() == "aaaa"
