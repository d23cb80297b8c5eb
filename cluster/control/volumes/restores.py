"""Decides whether a volume may be restored from an export, and which copy it replaces (pure).

See `docs/design/volumes.md`.
"""

from dataclasses import replace

from cluster.control.reaper import may_run_orphans
from cluster.control.slots import is_live
from cluster.control.volumes.moves import check_move
from cluster.model.errors import ConflictError
from cluster.model.node import Node, NodeState, node_name
from cluster.model.task import Task, is_standalone, slot_name
from cluster.model.volume import VolumeMove, written_volumes
from cluster.state.snapshot import Snapshot
from cluster.state.volume_moves import running_users
from cluster.state.volumes import bindings_of, may_be_running, service_settings


def plan_restore(snapshot: Snapshot, move: VolumeMove, origin: str, now: float) -> VolumeMove:
    """Return `move` with the node whose copy it replaces as its source.

    That is the node to which the volume is bound, even if it was removed, or else the target.

    Args:
        snapshot: The cluster state.
        move: The restore of one volume.
        origin: The name or ID of the source. It may be empty unless several nodes are bound.
        now: Unix time in seconds.

    Raises:
        ConflictError: If the source is ambiguous, a task may still be using the volume, or the
            volume's tasks cannot run on the target. The message gives the remedy.
    """
    (volume,) = move.volumes
    bound = {it.node: it.node_name for it in bindings_of(snapshot, volume) if it.slot}
    sources = [node for node, name in bound.items() if origin in ("", node, name)]
    if len(sources) > 1 or (origin and not sources):
        choices = ", ".join(f"{name} ({node})" for node, name in bound.items()) or "no node"
        raise ConflictError(f"it is bound to {choices}. Choose the copy to replace with --from")
    move = replace(move, source=sources[0] if sources else move.target)
    released_writers = [
        task
        for task in snapshot.tasks.values()
        if may_be_running(task)
        and task.slot
        and task.node not in bound
        and volume in written_volumes(task, service_settings(snapshot, task))
    ]
    for task in (*running_users(snapshot, move), *released_writers):
        if task.node and task.node in snapshot.nodes:
            raise ConflictError(_remedy(task, snapshot.nodes[task.node]))
    if (source := snapshot.nodes.get(move.source)) and may_run_orphans(snapshot, source, now):
        raise ConflictError(_unconfirmed("every task", source))
    if move.source != move.target:
        check_move(snapshot, move, now)
    return move


def _remedy(task: Task, node: Node) -> str:
    """Return the way to get the stop of a task confirmed."""
    name, service = node_name(node), task.service_name
    if node.state is NodeState.READY and is_live(task):
        if is_standalone(task) or not task.slot:
            return f"{service} is using it on node {name}. Remove {service} first"
        return (
            f"{slot_name(task)} is using it on node {name}. Run `hivewire service scale "
            f"{service}=0` first, and scale the service up after the restore"
        )
    return _unconfirmed(slot_name(task), node)


def _unconfirmed(subject: str, node: Node) -> str:
    name = node_name(node)
    return (
        f"node {name} has not confirmed that {subject} has stopped. Try again when it has. "
        f"If the node is lost, power off its host and run `hivewire node rm --force {node.id}`"
    )
