"""Tests of volume restores in the control loops."""

from dataclasses import replace

import pytest

from cluster.api.swarm.volume_bindings import release_changes
from cluster.control.batch import decide_all
from cluster.control.volumes.restores import plan_restore
from cluster.model.errors import ConflictError
from cluster.model.ids import NodeId
from cluster.model.volume import RESTORED, VolumeBinding, VolumeMove
from cluster.state.changes import AdvanceMove, BeginMove, MoveStep, PutVolumeBinding, ReleaseVolume
from cluster.state.volumes import bindings_of
from tests.unit.control.placements import DB, run, run_container
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("volume-restore")
RESTORE = VolumeMove("restore", ("data",), NodeId(""), NodeId(""), "", is_restore=True)
STEPS = (MoveStep.INSTALL, MoveStep.COMPLETE)


@pytest.fixture
def world() -> World:
    made = World()
    made.handle("cluster\nnode a\nnode b\nnode c")
    return made


def restore(
    world: World, node: str, *steps: MoveStep, origin: str = "", volume: str = "data"
) -> dict[str, str | None]:
    move = replace(RESTORE, volumes=(volume,), target=NodeId(node), target_name=node)
    world.apply([BeginMove(plan_restore(world.snapshot, move, origin, world.now))])
    for step in steps:
        run(world, "run")
        world.apply([AdvanceMove(move.id, step)])
    return run(world, "run")


@pytest.mark.parametrize("node", ["a", "c"])
def test_restore_is_refused_until_the_writer_has_stopped(world: World, node: str) -> None:
    run(world, DB)
    with pytest.raises(ConflictError, match="`hivewire service scale db=0`"):
        restore(world, node)
    world.handle(f"{DB} replicas=0\ndecide")
    with pytest.raises(ConflictError, match="node a has not confirmed"):
        restore(world, node)
    run(world, "run")
    restore(world, node, *STEPS)
    assert run(world, DB) == {"db.1": node}
    assert world.snapshot.stale_copies == ({} if node == "a" else {"data": {"a": "c"}})


@pytest.mark.parametrize("is_released", [False, True])
def test_restore_is_refused_until_a_lost_node_is_removed(world: World, is_released: bool) -> None:
    run(world, DB)
    world.handle("node a state=down\ndecide")
    if is_released:
        world.apply(release_changes(world.snapshot, "data", NodeId("a")))
    with pytest.raises(ConflictError, match="`hivewire node rm --force a`"):
        restore(world, "c")


def test_pending_task_starts_on_the_target_only_after_the_last_step(world: World) -> None:
    pending = run(world, DB, "remove a")
    assert "volume restore data --node" in str(pending)
    assert "volume release data" in str(pending)
    assert restore(world, "c", MoveStep.ABORT) == pending
    assert restore(world, "c", MoveStep.INSTALL, MoveStep.ABORT) == pending
    assert restore(world, "c", *STEPS) == {"db.1": "c"}


def test_delayed_release_does_not_make_a_stale_copy_usable(world: World) -> None:
    run(world, DB, f"{DB} replicas=0")
    delayed = release_changes(world.snapshot, "data", NodeId("a"))
    restore(world, "c", *STEPS)
    world.apply(delayed)
    assert run(world, f"{DB} replicas=2")["db.2"] == "b"
    assert world.snapshot.stale_copies == {"data": {"a": "c"}}


def test_interrupted_restore_in_place_blocks_the_task_until_it_is_repeated(world: World) -> None:
    run(world, DB, f"{DB} replicas=0")
    restore(world, "a", MoveStep.INSTALL, MoveStep.ABORT)
    assert "repeat the restore" in str(run(world, DB))
    assert restore(world, "a", *STEPS) == {"db.1": "a"}


@pytest.mark.parametrize("replicas", [1, 2])
def test_service_that_is_deployed_later_starts_on_the_restored_volume(
    world: World, replicas: int
) -> None:
    restore(world, "c")
    assert "being moved" in str(run(world, f"{DB} replicas={replicas}")["db.1"])
    world.apply([AdvanceMove(RESTORE.id, step) for step in STEPS])
    nodes = run(world, "run")
    assert nodes.pop("db.1") == "c"
    assert "c" not in nodes.values()


def test_only_the_first_replica_waits_for_the_node_of_a_restored_volume(world: World) -> None:
    restore(world, "c", *STEPS)
    nodes = run(world, "node c state=down", f"{DB} replicas=2")
    assert "volume data is on node c" in str(nodes["db.1"])
    assert nodes["db.2"] == "a"


def test_each_slot_finds_its_restored_volume_with_a_templated_name(world: World) -> None:
    restore(world, "c", *STEPS, volume="data-1")
    restore(world, "a", *STEPS, volume="data-2")
    nodes = run(world, "service db replicas=2 volumes=data-{{.Task.Slot}}")
    assert nodes == {"db.1": "c", "db.2": "a"}


def test_slot_finds_its_restored_volume_after_a_release_of_the_old_copy(world: World) -> None:
    service = "service db volumes=data-{{.Task.Slot}} replicas="
    assert run(world, f"{service}2")["db.2"] == "b"
    run(world, f"{service}0")
    world.apply(release_changes(world.snapshot, "data-2", NodeId("b")))
    restore(world, "c", *STEPS, volume="data-2")
    assert run(world, f"{service}2") == {"db.1": "a", "db.2": "c"}


def test_restore_replaces_the_copy_of_one_chosen_replica(world: World) -> None:
    run(world, f"{DB} replicas=2", "remove a")
    for origin in ("", "c"):
        with pytest.raises(ConflictError, match="--from"):
            restore(world, "c", origin=origin)
    assert restore(world, "c", *STEPS, origin="a") == {"db.1": "c", "db.2": "b"}


def test_restore_is_refused_if_the_task_cannot_run_on_the_target(world: World) -> None:
    run(world, f"{DB} constraints=node.id==a", "remove a")
    with pytest.raises(ConflictError, match="cannot run on node c"):
        restore(world, "c")


def test_task_waits_for_all_of_its_volumes(world: World) -> None:
    run(world, "service db volumes=data,log", "remove a")
    assert "volume restore log" in str(restore(world, "c", *STEPS))
    assert restore(world, "c", *STEPS, volume="log") == {"db.1": "c"}


def test_replicas_that_share_a_volume_follow_its_restores(world: World) -> None:
    restore(world, "c", *STEPS)
    nodes = run(world, f"{DB} replicas=2 label.hivewire.shared-volumes=true")
    assert nodes == {"db.1": "c", "db.2": "c"}
    run(world, "remove c")
    assert restore(world, "b", *STEPS) == {"db.1": "b", "db.2": "b"}


@pytest.mark.parametrize("then", ["decide", "delete service db", "node a state=down"])
def test_restore_is_refused_while_orphans_may_write(world: World, then: str) -> None:
    run(world, f"{DB} label.hivewire.shared-volumes=true")
    world.handle(f"node a state=down\ndecide\nat 90000\ndecide\n{then}\ndecide")
    with pytest.raises(ConflictError, match="`hivewire node rm --force a`"):
        restore(world, "c")
    world.handle("remove a")
    restore(world, "c", *STEPS)


def test_restore_needs_no_removal_of_a_node_that_confirmed_the_stop(world: World) -> None:
    run(world, DB, f"{DB} replicas=0", "node a state=down")
    restore(world, "c", *STEPS)
    assert run(world, DB) == {"db.1": "c"}


def test_unknown_origin_is_refused_with_the_bound_nodes(world: World) -> None:
    with pytest.raises(ConflictError, match="it is bound to no node"):
        restore(world, "c", origin="b")
    run(world, DB)
    with pytest.raises(ConflictError, match=r"it is bound to a \(a\)"):
        restore(world, "c", origin="b")


def test_restore_replaces_only_the_targets_copy_of_a_global_service(world: World) -> None:
    agent = "service agent mode=global volumes=data"
    run(world, agent)
    with pytest.raises(ConflictError, match="Remove agent first"):
        restore(world, "c")
    run(world, f"{agent} constraints=node.id!=c")
    restore(world, "c", *STEPS)
    assert world.snapshot.stale_copies == {}


def test_restore_is_refused_while_a_container_uses_the_volume(world: World) -> None:
    run_container(world, "c", "data")
    with pytest.raises(ConflictError, match="Remove box first"):
        restore(world, "c")


def test_stopped_writer_and_other_services_do_not_block_a_restore(world: World) -> None:
    run(world, f"{DB} restart=none", "service web volumes=www", "report db.1#1 FAILED")
    world.apply([ReleaseVolume("data", NodeId("a"))])
    restore(world, "c", *STEPS)
    assert [it.node for it in bindings_of(world.snapshot, "data")] == ["c"]


def test_restore_is_possible_as_soon_as_the_lost_node_is_removed(world: World) -> None:
    run(world, DB)
    world.handle("delete node a")  # the control loops have not ended its task yet
    move = replace(RESTORE, target=NodeId("c"), target_name="c")
    assert plan_restore(world.snapshot, move, "", world.now).source == "a"


def test_restore_ignores_a_task_that_was_assigned_to_a_removed_node(world: World) -> None:
    world.handle(DB)
    assignment = decide_all(world.snapshot, world.now, world.rng)
    world.handle("remove a")
    world.apply(assignment)
    move = replace(RESTORE, target=NodeId("c"), target_name="c")
    assert plan_restore(world.snapshot, move, "", world.now).target == "c"


@pytest.mark.parametrize(("slot", "node"), [(0, "c"), (1, "a")])
def test_restored_copy_is_bound_unless_a_replica_is_bound_to_it(
    world: World, slot: int, node: str
) -> None:
    restore(world, "c")
    world.apply([PutVolumeBinding(VolumeBinding("data", "other", slot, NodeId(node), node))])
    world.apply([AdvanceMove(RESTORE.id, step) for step in STEPS])
    bound = {(it.service, it.node) for it in bindings_of(world.snapshot, "data")}
    assert bound == {("other", node), (RESTORED, "c")}


def test_orphans_block_a_restore_only_while_their_own_node_is_down(world: World) -> None:
    run(world, DB, f"{DB} replicas=0", "service web constraints=node.id==a")
    world.handle("node a state=down\ndecide\nat 90000\ndecide\nnode a")
    restore(world, "c", *STEPS)
    world.handle("node c state=down\ndecide")
    restore(world, "b", *STEPS)
