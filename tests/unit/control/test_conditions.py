"""Tests that the scheduler avoids nodes with a condition, except for tasks that belong there."""

import pytest

from cluster.control.slots import is_live
from cluster.model.node import Condition
from cluster.model.task import TaskState
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("node-conditions")
FULL = "node a conditions=DiskPressure"
HUNG = "node a hung=images:/srv"


def world_after(*commands: str) -> World:
    world = World()
    world.handle("\n".join(("cluster", "node a", *commands, "run")))
    return world


def nodes(world: World, service: str = "web") -> str:
    """Return the node of each live task in slot order, or `-` for a task that does not run."""
    live = (it for it in world.tasks() if it.service == service and is_live(it))
    return "".join(str(it.node) if it.status.state is TaskState.RUNNING else "-" for it in live)


@pytest.mark.parametrize("condition", Condition)
def test_new_replicas_avoid_a_node_with_a_condition(condition: Condition) -> None:
    world = world_after(f"node a conditions={condition}", "node b", "service web replicas=3")
    assert nodes(world) == "bbb"


@pytest.mark.parametrize("condition", Condition)
def test_running_tasks_stay_on_a_node_with_a_condition(condition: Condition) -> None:
    world = world_after("service web", "run", "node b", f"node a conditions={condition}")
    assert world.handle("tasks") == "web.1#1 RUNNING node=a"


def test_node_with_full_kernel_tables_still_receives_tasks() -> None:
    world = world_after("node a conditions=ConntrackPressure,NeighborPressure", "service web")
    assert nodes(world) == "a"


def test_new_replica_waits_for_disk_space() -> None:
    world = world_after(FULL, "service web")
    assert "no suitable node (disk pressure on 1 node)" in world.handle("tasks")
    world.handle("node a\nrun")
    assert nodes(world) == "a"


def test_global_service_starts_under_disk_pressure() -> None:
    assert nodes(world_after(FULL, "node b", "service web mode=global")) == "ab"


@pytest.mark.parametrize(("condition", "node"), [("DiskPressure", "b"), ("NeighborPressure", "a")])
def test_restart_changes_node_only_under_disk_pressure(condition: str, node: str) -> None:
    crash = ("node b", f"node a conditions={condition}", "report web.1#1 failed")
    assert nodes(world_after("service web delay=0", "run", *crash)) == node


@pytest.mark.parametrize("history", [0, 5])
@pytest.mark.parametrize(
    "event",
    [
        "report web.1#1 failed",
        "service web image=y",
        "service web image=y update=order:start-first",
    ],
)
def test_replica_is_replaced_on_the_only_node(event: str, history: int) -> None:
    world = world_after(f"cluster history={history}", "service web delay=0", "run", FULL, event)
    assert nodes(world) == "a"
    assert "web.1#2 RUNNING" in world.handle("tasks")


def test_restart_is_scheduled_under_disk_pressure_while_new_slots_wait() -> None:
    scaled = ("service web delay=0 replicas=3", "run", "report web.1#1 failed")
    assert nodes(world_after("service web delay=0", "run", FULL, *scaled)) == "a--"


def test_volume_users_start_under_disk_pressure() -> None:
    database = "service web volumes=data"
    world = world_after(database, "run", "delete service web", "run", "node b", FULL, database)
    assert nodes(world) == "a"
    world.handle("service backup mode=replicated-job volumes=data:ro\nrun")
    assert nodes(world, "backup") == "a"


def test_recreated_replicas_return_to_their_volumes_under_disk_pressure() -> None:
    database = "service web volumes=data replicas=2"
    world = world_after("node b", database, "run", "delete service web", "run", FULL, database)
    assert nodes(world) == "ab"


def test_only_the_users_of_a_copy_start_on_its_node_under_disk_pressure() -> None:
    database = "service web volumes=data replicas"
    world = world_after(f"{database}=1", "run", FULL, f"{database}=2")
    assert nodes(world) == "a-"
    world.handle("service backup mode=replicated-job replicas=2 concurrent=2 volumes=data:ro\nrun")
    assert nodes(world, "backup") == "aa"


@pytest.mark.promise("hung-disk")
def test_only_containers_avoid_a_node_whose_image_store_hangs() -> None:
    services = ("service web image=nginx replicas=2", "run", "service tool image=host")
    world = world_after(HUNG, "node b", *services)
    assert (nodes(world), nodes(world, "tool")) == ("bb", "a")


def test_all_tasks_avoid_a_node_whose_disk_for_tasks_hangs() -> None:
    world = world_after("node a hung=tasks:/srv", "service tool image=host replicas=2")
    assert "no suitable node (disk for tasks does not respond on 1 node)" in world.handle("tasks")
    world.handle("node b\nrun")
    assert nodes(world, "tool") == "bb"


def test_containers_use_a_node_on_which_another_disk_hangs() -> None:
    assert nodes(world_after("node a hung=/srv", "service web image=nginx")) == "a"


def test_failed_container_leaves_a_node_whose_image_store_hangs() -> None:
    crash = ("node b", HUNG, "report web.1#1 failed")
    assert nodes(world_after("service web image=nginx delay=0", "run", *crash)) == "b"


def test_container_waits_for_the_only_image_store() -> None:
    world = world_after(HUNG, "service web image=nginx")
    assert "no suitable node (image store does not respond on 1 node)" in world.handle("tasks")
    world.handle("node a\nrun")
    assert nodes(world) == "a"


def test_container_stays_with_its_volume_while_the_image_store_hangs() -> None:
    crash = ("node b", HUNG, "report web.1#1 failed")
    assert nodes(world_after("service web image=nginx delay=0 volumes=data", "run", *crash)) == "a"


@pytest.mark.parametrize("user", ["images", "tasks"])
def test_disk_pressure_does_not_return_a_replica_to_a_hung_node(user: str) -> None:
    crash = (f"{FULL} hung={user}:/srv", "report web.1#1 failed")
    world = world_after("service web image=nginx delay=0", "run", *crash)
    assert "no suitable node" in world.handle("tasks")


def test_task_of_a_removed_service_does_not_fail_the_scheduler() -> None:
    world = world_after("node a conditions=DiskPressure")
    world.handle("service db volumes=data\norchestrate\nallocate\ndelete service db\nschedule")
    assert world.handle("run\ntasks") == world_after().handle("tasks")
