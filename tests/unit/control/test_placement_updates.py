"""A change of the placement replaces only the tasks whose nodes do not satisfy it."""

import pytest

from cluster.control.slots import should_run
from tests.unit.control.world import World


@pytest.fixture
def world() -> World:
    made = World()
    made.handle("cluster\nnode a label.disk=ssd\nnode b")
    return made


def running(world: World, *commands: str) -> list[str]:
    """Converge after each command, and describe the tasks that should run."""
    for command in commands:
        assert world.handle(f"{command}\nrun") == ""
    lines = zip(world.tasks(), world.handle("tasks").splitlines(), strict=True)
    return [line.replace(" RUNNING node=", "@") for task, line in lines if should_run(task)]


@pytest.mark.promise("minimal-update")
@pytest.mark.parametrize("options", ["", "volumes=data"])
@pytest.mark.parametrize("placement", ["constraints=node.id==a", "spread=node.labels.x", "max=1"])
def test_satisfied_placement_restarts_nothing(world: World, options: str, placement: str) -> None:
    plain = f"service web {options}"
    assert running(world, plain, f"{plain} {placement}", plain) == ["web.1#1@a"]
    assert all(it.update_status is None for it in world.snapshot.services.values())


def test_only_tasks_on_excluded_nodes_are_replaced(world: World) -> None:
    web = "service web replicas=2 update=monitor:0"
    assert running(world, web, f"{web} constraints=node.id==a") == ["web.1#1@a", "web.2#2@a"]
    assert running(world, f"{web} max=1") == ["web.1#1@a", "web.2#3@b"]


def test_task_is_replaced_if_more_than_its_placement_changes(world: World) -> None:
    changed = "service web constraints=node.id==a image=v2"
    assert running(world, "service web", changed) == ["web.1#2@a v2"]


def test_kept_task_follows_the_new_constraints(world: World) -> None:
    ssd = "service web constraints=node.labels.disk==ssd"
    assert running(world, ssd, "service web", "node a") == ["web.1#1@a"]
    moved = running(world, "node a label.disk=ssd", ssd, "node b label.disk=ssd", "node a")
    assert moved == ["web.1#2@b"]


def test_bound_task_on_an_excluded_node_does_not_count_as_updated(world: World) -> None:
    db = "service db volumes=data"
    old, *new = running(world, db, f"{db} constraints=node.id==b")
    assert (old, "volume data is on node a" in "".join(new)) == ("db.1#1@a", True)
