"""Tests that a rebalance spreads a service evenly with the fewest moves."""

from dataclasses import replace

import pytest

from cluster.control.rebalance import plan
from cluster.model.ids import ServiceId
from cluster.model.service import Rebalance
from cluster.state.changes import PutService
from tests.unit.control.placements import on_node_a, serving
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("task-moves")


def rebalance(world: World) -> int:
    """Start a rebalance of `web` and return the number of its moves."""
    service = world.snapshot.services[ServiceId("web")]
    targets = plan(world.snapshot, service, world.now)
    world.apply([PutService(replace(service, rebalance=Rebalance(targets, world.now + 300)))])
    return len(targets)


@pytest.mark.parametrize(
    ("options", "node_c", "expected"),
    [
        ("replicas=1", "", "a"),
        ("replicas=7", "", "aaabbcc"),
        ("replicas=6 restart=none update=order:start-first,parallelism:0", "", "aabbcc"),
        ("replicas=6 constraints=node.labels.ok==1", "", "aaabbb"),
        ("replicas=6", "availability=pause", "aaabbb"),
        ("replicas=6", "conditions=ConntrackPressure", "aaabbb"),
        ("replicas=8 memory=1", "memory=1", "aaaabbbc"),
        ("replicas=8 spread=node.labels.ok", "label.ok=2", "aabbcccc"),
        ("replicas=3 volumes=d{{.Task.Slot}}", "", "aaa"),
        ("replicas=3 label.hivewire.at-most-one=true", "", "abc"),
    ],
)
def test_rebalance_moves_only_surplus_replicas(options: str, node_c: str, expected: str) -> None:
    world = on_node_a(f"service web {options}")
    world.handle(f"node c {node_c}")
    moves = rebalance(world)
    world.run()
    assert "".join(sorted(serving(world))) == expected
    assert moves == len(expected) - expected.count("a") == len(world.tasks()) - len(expected)
    assert rebalance(world) == 0


def test_blocked_rebalance_is_abandoned_without_stopping_a_task() -> None:
    world = on_node_a("service web replicas=2")
    rebalance(world)
    assert world.handle("node b availability=pause\nrun\nwakeup") == "300.0"
    world.handle("at 300\nrun\nnode b\nrun")
    assert serving(world) == "aa"


def test_rebalance_does_not_shorten_the_restart_delay() -> None:
    world = on_node_a("service web replicas=2 update=parallelism:0")
    rebalance(world)
    world.handle("report web.1#1 failed\nreport web.2#1 failed\nrun")
    assert serving(world) == ""
