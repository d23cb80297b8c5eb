"""Tests of volume moves in the control loops, stale copies, and the removal of bound volumes."""

from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest

from cluster.control.batch import decide_all
from cluster.control.volumes.moves import LEASE_S, MoveLeases, check_move, stop_users, volume_group
from cluster.control.volumes.removal import VolumeRemoval, decide_removal
from cluster.model.errors import ConflictError
from cluster.model.ids import NodeId
from cluster.model.task import TaskState
from cluster.model.volume import VolumeBinding, VolumeMove
from cluster.state.changes import (
    AdvanceMove,
    BeginMove,
    DeleteNode,
    MoveStep,
    PutTask,
    PutVolumeBinding,
    ReleaseVolume,
)
from cluster.state.codec import decode_snapshot, encode_snapshot
from cluster.state.volumes import may_be_running, needs_confirmed_stop
from tests.support.seeds import seeds
from tests.unit.control.placements import DB, run, run_container
from tests.unit.control.world import World

pytestmark = pytest.mark.promise("bound-replica")

A, B, C = map(NodeId, "abc")
MOVE = VolumeMove("move", ("data",), A, B, "b")
HELD = "no suitable node (volume data is being moved)"


@pytest.fixture
def world() -> World:
    made = World()
    made.handle("cluster\nnode a\nnode b")
    return made


def begin(world: World) -> dict[str, str | None]:
    world.apply([BeginMove(MOVE)])
    return run(world, "run")


def advance(world: World, step: MoveStep) -> dict[str, str | None]:
    world.apply([AdvanceMove(MOVE.id, step)])
    return run(world, "run")


@pytest.mark.parametrize("policy", ["restart=any", "restart=none", "mode=replicated-job"])
@pytest.mark.parametrize(("step", "node"), [(MoveStep.COMPLETE, B), (MoveStep.ABORT, A)])
def test_tasks_stop_during_a_move_and_start_again(
    world: World, policy: str, step: MoveStep, node: str
) -> None:
    run(world, f"{DB} {policy}", "service backup volumes=data:ro")
    assert begin(world) == {"db.1": HELD, "backup.1": HELD}
    assert advance(world, step) == {"db.1": node, "backup.1": node}


@pytest.mark.parametrize("event", ["node a availability=drain", f"{DB} image=v2"])
@pytest.mark.parametrize(("step", "node"), [(MoveStep.COMPLETE, B), (MoveStep.ABORT, A)])
def test_task_starts_again_during_a_drain_or_update(
    world: World, event: str, step: MoveStep, node: str
) -> None:
    run(world, DB)
    world.handle(f"{event}\ndecide")
    assert begin(world) == {"db.1": HELD}
    assert advance(world, step) == {"db.1": node}


def test_other_replicas_keep_running(world: World) -> None:
    run(world, "node c", "node b availability=pause", f"{DB} replicas=2", "node b")
    assert begin(world) == {"db.1": HELD, "db.2": "c"}
    assert advance(world, MoveStep.COMPLETE) == {"db.1": "b", "db.2": "c"}


def test_update_resumes_after_a_move(world: World) -> None:
    run(world, DB, f"{DB} image=v2 update=action:rollback")
    begin(world)
    advance(world, MoveStep.COMPLETE)
    run(world, "at 100")
    assert world.handle("tasks").endswith("RUNNING node=b v2")


def test_move_needs_a_confirmed_stop(world: World) -> None:
    run(world, DB, "node a state=down")
    begin(world)
    with pytest.raises(ConflictError, match="still using"):
        advance(world, MoveStep.COMPLETE)


def test_abandoned_move_expires_and_cannot_complete(world: World) -> None:
    run(world, DB)
    begin(world)
    leases = MoveLeases()
    assert leases.expire(world.snapshot, 0) == []
    advance(world, MoveStep.RENEW)
    assert leases.expire(world.snapshot, LEASE_S) == []
    world.apply(leases.expire(world.snapshot, 2 * LEASE_S))
    with pytest.raises(ConflictError, match="aborted or has timed out"):
        advance(world, MoveStep.COMPLETE)
    assert run(world, "run") == {"db.1": "a"}


def test_stale_copy_gets_no_task_until_it_is_removed(world: World) -> None:
    run(world, DB)
    begin(world)
    advance(world, MoveStep.COMPLETE)
    assert set(run(world, "service web replicas=2 volumes=data:ro").values()) == {"b"}
    assert "node a has a stale copy" in str(run(world, f"{DB} replicas=2 max=1")["db.2"])
    permit, _ = decide_removal(world.snapshot, A, VolumeRemoval("data"))
    done = VolumeRemoval("data", is_done=True, version=permit.version)
    world.apply(decide_removal(world.snapshot, A, done)[1])
    assert run(world, "run")["db.2"] == "a"


@pytest.mark.parametrize(("level", "kept"), [(1, set[str]()), (2, {"data", "last"})])
def test_only_known_volumes_keep_a_version(world: World, level: int, kept: set[str]) -> None:
    run(world, DB)
    world.snapshot = replace(world.snapshot, level=level)
    for name in ("data", "unbound", "last"):
        world.apply(
            [BeginMove(replace(MOVE, volumes=(name,))), AdvanceMove(MOVE.id, MoveStep.ABORT)]
        )
    assert decode_snapshot(encode_snapshot(world.snapshot)).volume_versions.keys() == kept


def test_stale_copy_does_not_make_replicas_share_a_volume(world: World) -> None:
    run(world, DB)
    begin(world)
    advance(world, MoveStep.COMPLETE)
    assert "node a has a stale copy" in str(run(world, f"{DB} replicas=2")["db.2"])


def test_slot_bound_by_another_volume_does_not_mount_a_stale_copy(world: World) -> None:
    run(world, DB, "service web replicas=2 volumes=own{{.Task.Slot}} constraints=node.id==a")
    begin(world)
    advance(world, MoveStep.COMPLETE)
    run(world, "service web replicas=2 volumes=own{{.Task.Slot}},data:ro")
    updated = [task for task in world.tasks() if len(task.spec.mounts) == 2]
    assert updated
    assert all(task.node is None and "stale copy" in task.status.error for task in updated)


def test_volumes_of_the_same_tasks_move_together(world: World) -> None:
    run(world, "node b availability=pause", f"{DB},wal,conf:ro,common:ro")
    run(world, "service backup volumes=wal:ro,dumps", "service other volumes=other")
    assert volume_group(world.snapshot, "data", A, {"conf"}) == ("data", "conf", "dumps", "wal")


@pytest.mark.parametrize(
    ("commands", "reason"),
    [
        (f"{DB} replicas=0 constraints=node.id==a", "constraints not satisfied on node b"),
        ("node b availability=drain", "node b not available"),
        (f"node b cpus=1\n{DB} cpus=2", "insufficient resources"),
        (f"{DB} replicas=2", "holds the data of replica db.2"),
        ("service agent mode=global volumes=data:ro", "global service agent"),
    ],
)
def test_move_is_rejected_if_a_task_cannot_run_on_the_target(
    world: World, commands: str, reason: str
) -> None:
    run(world, DB)
    check_move(world.snapshot, MOVE, world.now)
    run(world, commands)
    with pytest.raises(ConflictError, match=reason):
        check_move(world.snapshot, MOVE, world.now)


@pytest.mark.parametrize("is_released", [False, True])
def test_bound_volume_is_removable_only_without_its_owner(world: World, is_released: bool) -> None:
    run(world, DB, f"{DB} replicas=0")
    decide_removal(world.snapshot, B, VolumeRemoval("data"))
    with pytest.raises(ConflictError, match="service db"):
        decide_removal(world.snapshot, A, VolumeRemoval("data"))
    if is_released:
        world.apply([ReleaseVolume("data", A)])
    else:
        run(world, "delete service db")
    decide_removal(world.snapshot, A, VolumeRemoval("data"))


def test_new_replica_avoids_the_volume_of_a_stopped_one(world: World) -> None:
    run(world, DB, "service filler replicas=3 constraints=node.id==b")
    world.handle(f"{DB} image=v2\ndecide\n{DB} image=v2 replicas=2")
    assert run(world, "run") == {"db.1": "a", "db.2": "b"}


def test_replica_limit_counts_a_bound_slot_between_tasks(world: World) -> None:
    slots = run(world, "node b availability=pause", DB, f"{DB} replicas=2 max=1")
    assert slots["db.1"] == "a"
    assert "db.1 writes to data on node a" in str(slots["db.2"])


def test_replicas_never_share_a_volume_by_default(world: World) -> None:
    slots = run(world, f"{DB} replicas=3")
    assert "db.1 writes to data on node a; db.2 writes to data on node b" in str(slots["db.3"])


@pytest.mark.parametrize("seed", seeds(8))
def test_task_runs_only_with_current_data_under_random_steps(world: World, seed: int) -> None:
    rng, current, other = Random(seed), A, B
    run(world, DB)
    for number in range(120):
        world.handle(rng.choice([f"{DB} image=v{number}", f"{DB} replicas=0", "run", "run"]))
        decided = decide_all(world.snapshot, world.now, world.rng)  # commits after the next step
        step = rng.choice([MoveStep.INSTALL, MoveStep.COMPLETE, MoveStep.ABORT, None])
        move = VolumeMove(str(number), ("data",), current, other, other)
        with suppress(ConflictError):
            active = next(iter(world.snapshot.moves), "")
            world.apply([AdvanceMove(active, step) if step else BeginMove(move)])
            if step is MoveStep.COMPLETE:
                current, other = other, current
        world.apply(decided)
        assigned = list(filter(may_be_running, world.tasks()))
        nodes = {task.node for task in assigned}
        assert nodes <= {current}
        assert sum(not task.standby_for for task in assigned) <= 1
        assert not (nodes and any(it.is_stopped for it in world.snapshot.moves.values()))
    assert decode_snapshot(encode_snapshot(world.snapshot)) == world.snapshot


@pytest.mark.parametrize("node", [A, B])
def test_volume_is_not_removable_during_its_move(world: World, node: NodeId) -> None:
    begin(world)
    with pytest.raises(ConflictError, match="being moved"):
        decide_removal(world.snapshot, node, VolumeRemoval("data"))
    advance(world, MoveStep.ABORT)
    decide_removal(world.snapshot, node, VolumeRemoval("data"))


def test_volume_is_not_removable_while_a_renamed_service_mounts_it(world: World) -> None:
    run(world, DB, "delete service db", "service heir replicas=0 volumes=data")
    with pytest.raises(ConflictError, match="service heir"):
        decide_removal(world.snapshot, A, VolumeRemoval("data"))


def test_stale_copy_is_remembered_until_its_removal_is_done(world: World) -> None:
    run(world, DB)
    begin(world)
    advance(world, MoveStep.COMPLETE)
    permit, changes = decide_removal(world.snapshot, A, VolumeRemoval("data"))
    assert (permit.is_stale, changes) == (True, [])


def test_move_completes_only_after_the_leader_has_confirmed_the_stop(world: World) -> None:
    world.apply([BeginMove(MOVE)])
    with pytest.raises(ConflictError, match="still using"):
        advance(world, MoveStep.COMPLETE)


@pytest.mark.parametrize("step", [MoveStep.INSTALL, MoveStep.COMPLETE])
def test_move_does_not_trust_an_outdated_confirmation(world: World, step: MoveStep) -> None:
    run(world, DB)
    world.apply([BeginMove(MOVE), AdvanceMove(MOVE.id, MoveStep.CONFIRM_STOP)])
    with pytest.raises(ConflictError, match="still using"):
        advance(world, step)


def test_move_fails_when_its_target_was_removed(world: World) -> None:
    run(world, DB)
    begin(world)
    world.apply([DeleteNode(B)])
    with pytest.raises(ConflictError, match="was removed"):
        advance(world, MoveStep.COMPLETE)


def test_volume_has_one_move_at_a_time_and_none_from_a_stale_copy(world: World) -> None:
    second = BeginMove(VolumeMove("second", ("data",), A, NodeId("c"), "c"))
    run(world, DB, "node c")
    begin(world)
    with pytest.raises(ConflictError, match="already being moved"):
        world.apply([second])
    advance(world, MoveStep.COMPLETE)
    with pytest.raises(ConflictError, match="only a stale copy"):
        world.apply([second])


def test_move_is_rejected_if_another_replica_has_its_data_on_the_target(world: World) -> None:
    assert run(world, f"{DB} replicas=2") == {"db.1": "a", "db.2": "b"}
    with pytest.raises(ConflictError, match="already has a different volume"):
        check_move(world.snapshot, MOVE, 0)


def test_move_keeps_the_bindings_of_other_nodes(world: World) -> None:
    run(world, "node c", "node b availability=pause", f"{DB} replicas=2", f"{DB} replicas=0")
    begin(world)
    advance(world, MoveStep.COMPLETE)
    bindings = world.snapshot.volumes["data"].values()
    assert {it.owner: it.node for it in bindings} == {"db.1": "b", "db.2": "c"}


def test_container_blocks_a_move_and_is_not_stopped_for_it(world: World) -> None:
    container = run_container(world, A, "data")
    with pytest.raises(ConflictError, match="while container box is using it"):
        check_move(world.snapshot, MOVE, world.now)
    begin(world)  # as if the container had started after the check
    assert world.snapshot.tasks[container.id].status.state is TaskState.RUNNING
    with pytest.raises(ConflictError, match="still using"):
        advance(world, MoveStep.COMPLETE)


def test_other_users_of_the_source_node_do_not_block_a_move(world: World) -> None:
    run(world, DB, "service agent mode=global", "service web volumes=www constraints=node.id==a")
    container = run_container(world, A, "other")
    check_move(world.snapshot, MOVE, world.now)
    assert not may_be_running(container), "it is no replica"


def test_replica_that_is_bound_to_a_third_node_does_not_affect_a_move(world: World) -> None:
    run(world, f"{DB} constraints=node.id!=c", "node c")
    run(world, "service other volumes=data,log replicas=0")
    world.apply([PutVolumeBinding(VolumeBinding(it, "other", 1, C, "c")) for it in ("data", "log")])
    run(world, "service other volumes=data,log constraints=node.id==c")
    assert volume_group(world.snapshot, "data", A, set()) == ("data",)
    check_move(world.snapshot, MOVE, world.now)


def test_task_of_a_deleted_service_stops_without_a_replacement(world: World) -> None:
    run(world, DB)
    world.handle("delete service db")
    world.apply([BeginMove(MOVE)])
    assert not any(isinstance(it, PutTask) for it in stop_users(world.snapshot, 0, world.rng))
    assert run(world, "run") == {}


def test_move_during_a_start_first_update_gives_the_slot_one_new_task(world: World) -> None:
    reader = "service web volumes=data:ro constraints=node.id==a update=order:start-first"
    run(world, reader)
    world.handle(f"{reader} image=v2\ndecide")
    world.apply([BeginMove(MOVE)])
    assert sum(isinstance(it, PutTask) for it in stop_users(world.snapshot, 0, world.rng)) == 1


def test_unrelated_service_does_not_keep_a_volume_from_being_removed(world: World) -> None:
    run(world, DB, "service web volumes=www", "delete service db")
    permit, _ = decide_removal(world.snapshot, A, VolumeRemoval("data"))
    assert not permit.is_stale


def test_removal_of_a_current_copy_commits_nothing(world: World) -> None:
    """Any worker may send this, and must not make the managers write."""
    assert decide_removal(world.snapshot, A, VolumeRemoval("data", is_done=True))[1] == []


def test_ended_task_needs_no_confirmed_stop(world: World) -> None:
    run(world, DB)
    assert needs_confirmed_stop(world.snapshot, world.tasks()[0])
    world.handle("report db.1#1 FAILED")
    assert not needs_confirmed_stop(world.snapshot, world.tasks()[0])


def test_running_task_follows_the_current_labels_of_its_service(world: World) -> None:
    run(world, "service db")
    assert not needs_confirmed_stop(world.snapshot, world.tasks()[0])
    world.handle("service db label.hivewire.at-most-one=true")
    assert needs_confirmed_stop(world.snapshot, world.tasks()[0])


def move_data(world: World, source: NodeId, target: NodeId) -> None:
    world.apply([BeginMove(replace(MOVE, source=source, target=target, target_name=target))])
    run(world, "run")
    advance(world, MoveStep.COMPLETE)


def test_every_stale_copy_points_to_the_current_one_until_its_node_is_removed(world: World) -> None:
    run(world, DB, "node c", "node d")
    move_data(world, A, B)
    move_data(world, B, C)
    assert world.snapshot.stale_copies == {"data": {"a": "c", "b": "c"}}
    move_data(world, C, A)
    assert world.snapshot.stale_copies == {"data": {"b": "a", "c": "a"}}
    run(world, "remove b")
    move_data(world, A, NodeId("d"))
    assert world.snapshot.stale_copies == {"data": {"a": "d", "c": "d"}}


def test_stale_copy_of_another_replica_keeps_its_successor(world: World) -> None:
    assert run(world, f"{DB} replicas=2", "node c", "node d") == {"db.1": "a", "db.2": "b"}
    move_data(world, A, C)
    move_data(world, B, NodeId("d"))
    assert world.snapshot.stale_copies == {"data": {"a": "c", "b": "d"}}


def test_moves_of_different_volumes_are_independent(world: World) -> None:
    other = replace(MOVE, id="other", volumes=("log",))
    world.apply([BeginMove(other)])
    version = world.snapshot.volume_versions["log"]
    decide_removal(world.snapshot, A, VolumeRemoval("data"))
    begin(world)
    advance(world, MoveStep.COMPLETE)
    assert list(world.snapshot.moves) == ["other"]
    assert world.snapshot.volume_versions["log"] == version


def test_removal_of_a_stale_copy_can_finish_after_another_volume_has_moved(world: World) -> None:
    move_data(world, A, B)
    assert not world.snapshot.volumes, "a move binds no volume that had no replica"
    permit, _ = decide_removal(world.snapshot, A, VolumeRemoval("data"))
    world.apply([BeginMove(replace(MOVE, volumes=("log",)))])
    done = VolumeRemoval("data", is_done=True, version=permit.version)
    world.apply(decide_removal(world.snapshot, A, done)[1])
    assert not world.snapshot.stale_copies.get("data")


@pytest.mark.parametrize("step", [MoveStep.RENEW, MoveStep.CONFIRM_STOP])
def test_delayed_step_does_not_revive_an_aborted_move(world: World, step: MoveStep) -> None:
    begin(world)
    advance(world, MoveStep.ABORT)
    advance(world, step)
    assert not world.snapshot.moves


def test_move_fails_when_its_source_was_removed(world: World) -> None:
    begin(world)
    world.apply([DeleteNode(A)])
    with pytest.raises(ConflictError, match="was removed"):
        advance(world, MoveStep.COMPLETE)


def test_pending_task_of_a_global_service_does_not_delay_a_move(world: World) -> None:
    begin(world)
    run(world, "service agent mode=global volumes=data:ro")
    assert [it.status.state for it in world.tasks()] == [TaskState.PENDING] * 2
    advance(world, MoveStep.COMPLETE)


def test_released_binding_stays_on_the_source(world: World) -> None:
    """It keeps the managers from binding the replica again to the node of its earlier tasks."""
    run(world, f"{DB} restart=none", "report db.1#1 FAILED")
    world.apply([ReleaseVolume("data", A)])
    move_data(world, A, B)
    assert [(it.node, it.is_released) for it in world.snapshot.volumes["data"].values()] == [
        (A, True)
    ]
