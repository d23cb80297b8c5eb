"""The task history keeps the ends of a crash loop, and knows where it has a gap."""

from dataclasses import replace

import pytest

from cluster.control.history_gaps import complete_since
from cluster.control.reaper import FAILURE_KEPT_S
from cluster.model.task import STABLE_RUN_S
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("crash-logs")


def crash(world: World, *numbers: int) -> list[int]:
    """Let tasks of the slot fail in turn, and return the numbers of those that are kept."""
    for number in numbers:
        world.handle(f"report web.1#{number} failed\nrun")
    return [int(line.split()[0].partition("#")[2]) for line in world.handle("tasks").splitlines()]


def looping(history: int = 2) -> World:
    world = World()
    world.handle(f"cluster history={history}\nnode a\nservice web delay=0\nrun")
    crash(world, *range(1, 10))
    return world


def test_first_failure_is_kept_beyond_the_history_limit() -> None:
    assert crash(looping()) == [1, 8, 9, 10]


def test_no_failure_is_kept_without_history() -> None:
    assert crash(looping(history=0)) == [10]


def test_failure_after_a_stable_run_begins_a_new_loop() -> None:
    world = looping()
    world.handle(f"at {STABLE_RUN_S + 1}")
    assert crash(world, *range(10, 15)) == [10, 13, 14, 15]


def test_failure_of_a_new_spec_begins_a_new_loop() -> None:
    world = looping()
    world.handle("service web delay=0 image=new update=action:continue\nrun")
    assert crash(world, *range(11, 16)) == [11, 14, 15, 16]


def test_failures_outlive_updates_for_a_week() -> None:
    world = looping()
    for number in range(5):
        world.handle(f"service web delay=0 image=v{number}\nrun")
    assert crash(world) == [1, 9, 13, 14, 15]
    world.handle(f"at {FAILURE_KEPT_S - 1}\nservice web delay=0 image=a\nrun")
    assert crash(world) == [1, 9, 14, 15, 16]
    world.handle(f"at {FAILURE_KEPT_S + 60}\nservice web delay=0 image=b\nrun")
    assert crash(world) == [15, 16, 17]


def test_history_is_complete_from_the_oldest_task_of_an_unbroken_series() -> None:
    world = World()
    world.handle("cluster history=2\nnode a\nservice web replicas=2\nrun")
    start = world.now

    def since() -> float | None:
        (web,) = world.snapshot.services.values()
        at = complete_since(world.snapshot, web)
        return at and at - start

    for at, expected in ((100, None), (200, None), (300, 100), (400, 200)):
        world.handle(f"at {at}\nservice web replicas=2 image=v{at}\nrun")
        assert since() == expected
    world.handle("cluster history=9")
    assert since() == 200
    world.handle("at 500\nservice web replicas=1 image=v400\nrun")
    assert since() == 500


def test_failures_outlive_a_scale_down_for_a_week() -> None:
    world = looping()
    world.handle("service web delay=0 replicas=0\nrun")
    assert crash(world) == [1, 9]
    world.handle(f"at {FAILURE_KEPT_S - 1}\nservice web delay=0\nrun")
    assert crash(world) == [1, 9, 11]
    world.handle(f"at {FAILURE_KEPT_S + 60}\nservice web delay=0 label.a=b\nrun")
    assert crash(world) == [11]


def test_removed_replica_keeps_only_its_latest_loop() -> None:
    world = looping()
    world.handle("service web delay=0 replicas=0\nrun\nservice web delay=0 image=new\nrun")
    crash(world, 11, 12, 13)
    world.handle("service web delay=0 image=new replicas=0\nrun")
    assert crash(world) == [11, 13]


@pytest.mark.parametrize(
    "change",
    [
        "delete service web",
        "cluster history=0\nservice web delay=0 replicas=0",
        "service web delay=0 replicas=0\nrun\ndelete service web",
        "service web delay=0 replicas=0\nrun\nremove a",
    ],
)
def test_no_failure_outlives_its_service_node_or_history(change: str) -> None:
    world = looping()
    world.handle(f"{change}\nrun")
    assert not world.snapshot.tasks


def test_scale_down_deletes_a_failure_with_volumes_and_leaves_a_gap() -> None:
    world = World()
    world.handle("cluster\nnode a\nservice web delay=0 volumes=data\nrun")
    start = world.now
    crash(world, 1)
    for at, options, expected in (
        (100, "replicas=0", 100),
        (200, "replicas=0 image=new", 200),
        (300, "image=new", 300),
        (400, "image=new label.a=b", 300),
    ):
        world.handle(f"at {at}\nservice web delay=0 volumes=data {options}\nrun")
        (web,) = world.snapshot.services.values()
        web = replace(web, meta=replace(web.meta, created_at=start))
        assert "FAILED" not in world.handle("tasks")
        assert complete_since(world.snapshot, web) == start + expected


def test_first_failure_is_kept_as_long_as_the_last_one_is_in_the_history() -> None:
    world = looping()
    world.handle(f"at {FAILURE_KEPT_S + 60}\nservice web delay=0 image=new\nrun")
    assert crash(world) == [1, 9, 10, 11]
