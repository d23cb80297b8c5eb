"""The task history keeps the first failure of a crash loop."""

from __future__ import annotations

from cluster.model.task import STABLE_RUN_S
from tests.unit.control.world import World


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


def test_first_failure_is_deleted_with_the_last_one() -> None:
    world = looping()
    world.handle("service web delay=0 image=fixed\nrun")
    assert crash(world) == [1, 9, 10, 11]
    world.handle("service web delay=0 image=next\nrun")
    assert crash(world) == [10, 11, 12]
