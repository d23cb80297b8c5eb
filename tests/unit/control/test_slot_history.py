"""Tests that restarts prefer a node that has the image, regardless of the task history limit."""

from dataclasses import replace

import pytest

from cluster.agent.tasks.local_restart import ExitCause, is_allowed, restart_delay_s, restarted
from cluster.control.slots import is_live
from cluster.dispatch.assignments import assignment_of
from cluster.dispatch.snapshot_view import view_of
from cluster.endpoint_records.issue import Issuer
from cluster.model.ids import NodeId
from cluster.model.task import NODE_RESTARTED, Task, TaskState, TaskStatus, restart_count
from cluster.state.changes import ReportStatus
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("image-available")
WEB = "service web delay=0"


@pytest.fixture(params=[0, 5])
def world(request: pytest.FixtureRequest) -> World:
    """Return a cluster of five nodes. `web.1` runs on `a`, which has the most tasks."""
    made = World()
    made.handle(f"cluster history={request.param}\nnode a\n{WEB}\nservice other replicas=3\nrun")
    made.handle("node b\nnode c\nnode d\nnode e")
    return made


def newest(world: World) -> Task:
    return [task for task in world.tasks() if task.service == "web" and is_live(task)][-1]


def end(world: World, state: TaskState) -> str:
    """End the task of the last slot, and return the node of its replacement."""
    task = newest(world)
    world.now += 1
    world.apply([ReportStatus(task.id, task.node, TaskStatus(state, world.now))])
    world.handle("decide")
    return str(newest(world).node)


@pytest.mark.parametrize("state", [TaskState.FAILED, TaskState.COMPLETE, TaskState.SHUTDOWN])
def test_restart_stays_on_its_node(world: World, state: TaskState) -> None:
    assert end(world, state) == "a"


def test_restart_moves_when_its_node_is_paused_and_returns_when_rejected(world: World) -> None:
    world.handle("node a availability=pause")
    assert end(world, TaskState.FAILED) == "b"
    world.handle("node a")
    assert end(world, TaskState.REJECTED) == "a"


def test_rejected_slot_tries_every_node_in_turn(world: World) -> None:
    assert "".join(end(world, TaskState.REJECTED) for _ in range(10)) == "bcdeabcdea"


def test_slot_moves_after_five_failures(world: World) -> None:
    assert "".join(end(world, TaskState.FAILED) for _ in range(10)) == "aaaabbbbbc"


def test_slot_stays_when_failures_are_rare(world: World) -> None:
    for _ in range(10):
        world.now += 100
        assert end(world, TaskState.FAILED) == "a"


def test_replica_joins_a_running_one_after_two_rejections(world: World) -> None:
    world.handle(f"{WEB} replicas=2\ndecide")
    assert [end(world, TaskState.REJECTED) for _ in range(2)] == ["c", "a"]


def test_managers_and_nodes_share_one_count_of_attempts(world: World) -> None:
    world.handle(f"{WEB} attempts=2\nrun")
    end(world, TaskState.FAILED)
    task = newest(world)
    assert restart_delay_s(task, task.status, ExitCause.FAILURE, world.now)
    status = restarted(task, task.status, ExitCause.FAILURE, world.now)
    assert restart_delay_s(task, status, ExitCause.FAILURE, world.now) is None
    world.apply([ReportStatus(task.id, task.node, replace(status, state=TaskState.FAILED))])
    assert "create" not in world.handle("decide")


def test_status_from_before_a_restart_is_ignored(world: World) -> None:
    task = newest(world)
    late, current = replace(task.status, is_opening=True), replace(task.status, restarts=1)
    world.apply([ReportStatus(task.id, task.node, status) for status in (current, late)])
    assert newest(world).status == current


@pytest.mark.parametrize(
    "option", ["label.hivewire.at-most-one=true", "volumes=data", "mode=replicated-job"]
)
def test_local_restart_is_disallowed_when_the_service_needs_a_manager(
    world: World, option: str
) -> None:
    task = newest(world)

    def may_restart() -> bool:
        assignment = assignment_of(view_of(world.snapshot), NodeId("a"), Issuer())
        return is_allowed(task, assignment.services[task.service])

    assert may_restart()
    world.handle(f"{WEB} {option}")
    assert not may_restart()


@pytest.mark.promise("honest-status")
def test_restarts_count_failures_and_local_restarts_but_not_updates_or_moves(world: World) -> None:
    for state in (TaskState.FAILED, TaskState.COMPLETE, TaskState.REJECTED):
        end(world, state)
        world.handle("run")
    task = newest(world)
    world.apply([ReportStatus(task.id, task.node, replace(task.status, restarts=2))])
    for change in (f"{WEB} image=new", "node {node} availability=drain"):
        task = newest(world)
        world.handle(change.format(node=task.node) + "\nrun")
        assert newest(world).id != task.id
        assert restart_count(newest(world)) == 5


def test_replacement_after_a_node_failure_is_a_restart(world: World) -> None:
    world.handle("run")
    assert restart_count(newest(world)) == 0
    world.handle(f"{WEB} label.hivewire.replacement-delay=0s\nnode a state=down\nrun")
    assert (newest(world).node != "a", restart_count(newest(world))) == (True, 1)


def test_replacement_of_a_task_that_never_served_is_no_restart() -> None:
    world = World()
    world.handle(f"cluster\nnode a\n{WEB} label.hivewire.replacement-delay=0s\ndecide")
    world.handle("node b\nnode a state=down\nrun")
    assert (newest(world).node, restart_count(newest(world))) == ("b", 0)


def test_replacement_after_a_reboot_is_a_restart(world: World) -> None:
    task, status = newest(world), TaskStatus(TaskState.SHUTDOWN, world.now, NODE_RESTARTED)
    world.apply([ReportStatus(task.id, task.node, status)])
    world.run()
    assert restart_count(newest(world)) == 1


@pytest.mark.parametrize(("state", "restarts"), [(TaskState.FAILED, 1), (TaskState.COMPLETE, 0)])
def test_next_task_of_a_job_is_a_restart_only_after_a_failure(
    state: TaskState, restarts: int
) -> None:
    world = World()
    world.handle(f"cluster\nnode a\n{WEB} mode=replicated-job\nrun")
    end(world, state)
    assert restart_count(newest(world)) == restarts
