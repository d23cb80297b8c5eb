"""The transitions of a volume move, and the tasks that it affects (pure).

Invariants:
- A volume on a node belongs to at most one move.
- Replicas stay tied to the source node until the single transaction that completes the move. That
  transaction fails if the move was aborted, so aborting is safe at any time.
- A binding lists a restored volume only if its replica has not written since that restore began.
"""

from dataclasses import replace
from typing import assert_never

from cluster.migrations.raft_log import RECORD_RESTORES, RECORD_VOLUME_VERSIONS
from cluster.model.errors import ConflictError
from cluster.model.ids import NodeId
from cluster.model.task import Task, TaskState, is_ended
from cluster.model.volume import (
    RESTORED,
    VolumeBinding,
    VolumeMove,
    mounted_volumes,
    written_volumes,
)
from cluster.state import changes as c
from cluster.state.kept_hostnames import with_restored_hostnames
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volumes import bindings_of, may_be_running, service_settings


def locked_nodes(snapshot: Snapshot, volume: str) -> set[NodeId]:
    """Return the nodes on which no task may use the volume, because it is being replaced."""
    moves = (move for move in snapshot.moves.values() if volume in move.volumes)
    nodes = {node for move in moves for node in (move.source, move.target)}
    for restore in snapshot.restores.values():
        if restore.is_replacing:
            nodes.update(node for it in restore.copies if it.volume == volume for node in it.nodes)
    return nodes


def running_users(snapshot: Snapshot, move: VolumeMove) -> list[Task]:
    """Return the tasks and containers that must stop before a move can copy its volumes."""
    return [
        task
        for node in (move.source, move.target)
        for task in snapshot.tasks.by_node.get(node, NO_TASKS).values()
        if task.status.state >= TaskState.ASSIGNED
        and not is_ended(task.status.state)
        and not mounted_volumes(task).isdisjoint(move.volumes)
    ]


def apply_move(snapshot: Snapshot, change: c.BeginMove | c.AdvanceMove) -> Snapshot:
    """Apply a step of a volume move, and return the resulting snapshot.

    Raises:
        ConflictError: If the move cannot begin, or can no longer be completed.
    """
    if isinstance(change, c.BeginMove):
        return _begin(snapshot, change.move)
    move = snapshot.moves.get(change.id)
    match change.step:
        case c.MoveStep.RENEW:
            return _put(snapshot, replace(move, renewals=move.renewals + 1)) if move else snapshot
        case c.MoveStep.CONFIRM_STOP:
            return _put(snapshot, replace(move, is_stopped=True)) if move else snapshot
        case c.MoveStep.INSTALL:
            move = _require_exclusive(snapshot, move)
            return _mark_stale(snapshot, move, stale=move.target, current=move.source)
        case c.MoveStep.COMPLETE:
            move = _require_exclusive(snapshot, move)
            snapshot = _mark_stale(snapshot, move, stale=move.source, current=move.target)
            snapshot = _delete(_rebind(snapshot, move), move.id)
            if move.is_restore:
                snapshot = _claim_restored(snapshot, move)
                snapshot = with_restored_hostnames(snapshot, move, change.exported_hostnames)
            return snapshot
        case c.MoveStep.ABORT:
            if move is not None and move.is_restore:
                snapshot = _record_restore(snapshot, move, is_aborted=True)
            return _delete(snapshot, change.id)
        case _:
            assert_never(change.step)


def _begin(snapshot: Snapshot, move: VolumeMove) -> Snapshot:
    for volume in move.volumes:
        if locked_nodes(snapshot, volume) & {move.source, move.target}:
            raise ConflictError(f"volume {volume} is already being moved or restored")
        if move.source in snapshot.stale_copies.get(volume, {}) and not move.is_restore:
            raise ConflictError(
                f"cannot move volume {volume}: the source node has only a stale copy, left by "
                "an earlier move. Run `hivewire volume ls` to find the node with the current "
                "data"
            )
    if RECORD_VOLUME_VERSIONS.applies_at(snapshot.level):
        versions = {
            name: version
            for name, version in snapshot.volume_versions.items()
            if name in snapshot.volumes
            or name in snapshot.stale_copies
            or locked_nodes(snapshot, name)
        } | dict.fromkeys(move.volumes, snapshot.index)
        snapshot = replace(snapshot, volume_versions=versions)
    if move.is_restore:
        snapshot = _record_restore(snapshot, move)
    return _put(snapshot, move)


def _record_restore(snapshot: Snapshot, move: VolumeMove, *, is_aborted: bool = False) -> Snapshot:
    """Update `VolumeBinding.restored_since` on the target of a restore that begins or is aborted.

    An aborted restore leaves the volume's earlier files, which may be outdated.
    """
    if not RECORD_RESTORES.applies_at(snapshot.level):
        return snapshot
    (restored,) = move.volumes
    being_restored = {name for it in snapshot.moves.values() for name in it.volumes}
    others = (snapshot.volumes.keys() | being_restored) - {restored}
    in_use = {
        (volume, task.service_settings.job_of or task.service_name)
        for task in snapshot.tasks.by_node.get(move.target, NO_TASKS).values()
        if may_be_running(task)
        for volume in written_volumes(task, service_settings(snapshot, task))
    }

    def updated(binding: VolumeBinding) -> VolumeBinding:
        if binding.node != move.target or binding.is_released:
            return binding
        if binding.volume == restored:  # the restore itself writes to it
            return replace(binding, restored_since=())
        # Forget the volumes that are gone, so that the list cannot grow without limit.
        names = [it for it in binding.restored_since if it in others]
        if not is_aborted and (binding.volume, binding.service) not in in_use:
            names.append(restored)
        return replace(binding, restored_since=tuple(names))

    table = {
        volume: {owner: updated(it) for owner, it in owners.items()}
        for volume, owners in snapshot.volumes.items()
    }
    return replace(snapshot, volumes=table)


def _require_exclusive(snapshot: Snapshot, move: VolumeMove | None) -> VolumeMove:
    if move is None:
        raise ConflictError("the volume move was aborted or has timed out: start the move again")
    if not move.is_stopped or running_users(snapshot, move):
        raise ConflictError(f"a task is still using volume {', '.join(move.volumes)}")
    has_source = move.is_restore or move.source in snapshot.nodes
    if not has_source or move.target not in snapshot.nodes:
        raise ConflictError("the source or target node was removed from the cluster")
    return move


def _put(snapshot: Snapshot, move: VolumeMove) -> Snapshot:
    return replace(snapshot, moves={**snapshot.moves, move.id: move})


def _delete(snapshot: Snapshot, move_id: str) -> Snapshot:
    return replace(snapshot, moves={k: v for k, v in snapshot.moves.items() if k != move_id})


def _mark_stale(
    snapshot: Snapshot, move: VolumeMove, *, stale: NodeId, current: NodeId
) -> Snapshot:
    table = dict(snapshot.stale_copies)
    for volume in move.volumes:
        table[volume] = {
            node: current if successor == stale else successor
            for node, successor in table.get(volume, {}).items()
            if node != current and node in snapshot.nodes
        } | {stale: current}
    return replace(snapshot, stale_copies=table)


def _claim_restored(snapshot: Snapshot, move: VolumeMove) -> Snapshot:
    """Make a restored volume usable, and bind it so that no later task starts on an empty one."""
    (volume,) = move.volumes
    stale = {k: v for k, v in snapshot.stale_copies[volume].items() if k != move.target}
    copies = {k: v for k, v in {**snapshot.stale_copies, volume: stale}.items() if v}
    owners = snapshot.volumes.get(volume, {})
    if not any(it.slot and it.node == move.target for it in bindings_of(snapshot, volume)):
        binding = VolumeBinding(volume, RESTORED, 1, move.target, move.target_name)
        owners = {**owners, binding.owner: binding}
    return replace(snapshot, stale_copies=copies, volumes={**snapshot.volumes, volume: owners})


def _rebind(snapshot: Snapshot, move: VolumeMove) -> Snapshot:
    table = dict(snapshot.volumes)
    for volume in filter(table.__contains__, move.volumes):
        bindings = [
            replace(binding, node=move.target, node_name=move.target_name)
            if binding.node == move.source and not binding.is_released
            else binding
            for binding in table[volume].values()
        ]
        table[volume] = {it.owner: it for it in bindings}
    return replace(snapshot, volumes=table)
