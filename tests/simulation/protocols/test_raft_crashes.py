"""Acknowledged writes survive a power loss or a full disk at every storage operation."""

import pysyncobj.syncobj
import pytest

from tests.simulation.protocols.raft_world import CONFIG, SimNode, World
from tests.support.seeds import seeds

pytestmark = pytest.mark.promise("durable-writes")
FRAME_STEPS = 8
"""Number of disk operations to test, covering several frames of one append and one sync each."""
REWRITE_STEPS = 14
"""Number of disk operations to test, covering a snapshot, the log rewrite and later appends."""


def started(monkeypatch: pytest.MonkeyPatch, seed: int, *, size: int = 3) -> World:
    """Return a running cluster of three."""
    world = World(seed, size=size)
    monkeypatch.setattr(pysyncobj.syncobj, "monotonicTime", lambda: world.now)
    world.start()
    return world


def leader_of(world: World) -> SimNode:
    leader = world.leader()
    assert leader is not None
    return leader


def victim(world: World, *, is_leader: bool) -> str:
    """Return the node ID of the leader or of a follower, as the target of a fault."""
    leader = leader_of(world).node_id
    return leader if is_leader else next(n for n in world.nodes if n != leader)


@pytest.mark.parametrize("is_leader", [True, False])
@pytest.mark.parametrize("step", range(FRAME_STEPS))
def test_writes_survive_power_loss_during_frame_write(
    monkeypatch: pytest.MonkeyPatch, step: int, *, is_leader: bool
) -> None:
    world = started(monkeypatch, step)
    world.disks[victim(world, is_leader=is_leader)].cut_after = step

    world.play(3.0)

    assert world.counts["crashes"] == 1
    world.settle()
    assert world.acknowledged


@pytest.mark.parametrize("is_leader", [True, False])
@pytest.mark.parametrize("step", range(REWRITE_STEPS))
def test_writes_survive_power_loss_during_compaction(
    monkeypatch: pytest.MonkeyPatch, step: int, *, is_leader: bool
) -> None:
    world = started(monkeypatch, step)
    world.disks[victim(world, is_leader=is_leader)].cut_after_create = step

    world.play(6.0)

    assert world.counts["crashes"] == 1
    world.settle()
    assert len(world.acknowledged) > CONFIG.snapshot_entries


@pytest.mark.parametrize("step", range(REWRITE_STEPS))
def test_join_completes_after_power_loss_during_snapshot_install(
    monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    world = started(monkeypatch, step, size=4)
    world.play(4.0)
    world.add(leader_of(world), "n3")
    world.disks["n3"].cut_after_create = step

    world.play(4.0)

    world.settle()
    assert "n3" in leader_of(world).core.voters.members
    assert world.counts["crashes"] == 1


@pytest.mark.parametrize("step", range(4))
def test_leader_is_replaced_when_its_disk_is_full(
    monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    world = started(monkeypatch, step)
    world.disks[victim(world, is_leader=True)].fail_after = step

    world.play(4.0)

    assert world.counts["crashes"] >= 1
    assert len(world.checker.leaders) >= 2, "a new leader must be elected"
    world.settle()


@pytest.mark.parametrize("seed", seeds(4))
def test_writes_survive_power_loss_on_all_managers(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    world = started(monkeypatch, seed)
    for _ in range(3):
        world.play(2.0)
        for node_id in list(world.nodes):
            world.crash(node_id)

    world.settle()

    assert world.acknowledged
