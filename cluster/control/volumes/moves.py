"""Plans volume moves, stops the tasks that use the volumes, and aborts abandoned moves (pure).

`cluster.api.admin.volume_moves` copies the data. See `docs/design/volumes.md`.
"""

from collections import defaultdict
from collections.abc import Set as AbstractSet
from dataclasses import replace
from random import Random

from cluster.control.bindings.replica_data import ReplicaData
from cluster.control.clock import DeadlineClock
from cluster.control.scheduler.dry_run import first_misfit
from cluster.control.slot_updates import EligibleNodes, SlotUpdates
from cluster.control.slots import is_live, slot_key, slots_of, stop
from cluster.model.errors import ConflictError
from cluster.model.ids import NodeId, TaskId
from cluster.model.task import Task, TaskState, is_standalone, slot_name
from cluster.model.volume import VolumeMove, local_mounts, mounted_volumes, volume_name
from cluster.state.changes import AdvanceMove, Change, MoveStep
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volume_moves import running_users
from cluster.state.volumes import all_bindings, bindings_of

LEASE_S = 20.0
"""Seconds without a renewal after which the leader aborts a volume move between nodes.

The manager that copies the data renews the move periodically, so a missing renewal means that the
move was abandoned.
"""


def stop_users(snapshot: Snapshot, now: float, rng: Random) -> list[Change]:
    """Return the changes that stop and replace the tasks which use a volume that is being moved.

    Each task gets a replacement regardless of its restart policy. The replacement stays pending
    until the move ends. The run of a scheduled job fails instead, because it has only one task.

    Once no task uses the volumes, this function marks the move as ready for copying. It must run in
    the same loop as the scheduler. Otherwise, the scheduler could choose a node before the move
    began, and start a task there after the copy has started.

    Args:
        snapshot: The cluster state.
        now: Unix time in seconds.
        rng: The source of new task IDs.
    """
    changes: list[Change] = []
    stopping: dict[TaskId, Task] = {}
    for move in snapshot.moves.values():
        users = running_users(snapshot, move)
        stopping |= {it.id: it for it in users if is_live(it) and not is_standalone(it)}
        if not users and not move.is_stopped:
            changes.append(AdvanceMove(move.id, MoveStep.CONFIRM_STOP))
    for task in stopping.values():
        service = snapshot.services.get(task.service)
        slot = slots_of(snapshot.tasks.by_service[task.service].values())[slot_key(task)]
        if service is not None and slot.newest is task and not service.spec.is_scheduled:
            updates = SlotUpdates(service, EligibleNodes(snapshot), DeadlineClock(now), rng)
            changes.append(updates.new_task(slot.key, before=task))
        changes += stop(task, TaskState.SHUTDOWN, now)
    return changes


class MoveLeases:
    """Detects abandoned volume moves: those that were not renewed for `LEASE_S` seconds.

    Only the leader's own clock measures that time, so clock skew between managers has no effect.
    """

    def __init__(self) -> None:
        self._seen_at: dict[VolumeMove, float] = {}

    def expire(self, snapshot: Snapshot, now: float) -> list[Change]:
        """Return the changes that abort the volume moves which were not renewed for `LEASE_S`.

        `now` is the monotonic time in seconds.
        """
        self._seen_at = {it: self._seen_at.get(it, now) for it in snapshot.moves.values()}
        expired = (move for move, at in self._seen_at.items() if now - at >= LEASE_S)
        return [AdvanceMove(move.id, MoveStep.ABORT) for move in expired]


def volume_group(
    snapshot: Snapshot, volume: str, source: NodeId, missing: AbstractSet[str]
) -> tuple[str, ...]:
    """Return `volume`, followed by the other volumes that must move to the new node with it.

    A task needs all of its local volumes on one node, so volumes that one task mounts move
    together.

    Args:
        snapshot: The cluster state.
        volume: The volume to move.
        source: The node that stores the volume.
        missing: The volumes that exist on the source node but not on the target node.
    """
    by_slot = defaultdict[str, set[str]](set)
    for binding in all_bindings(snapshot):
        if binding.node == source:
            by_slot[binding.owner].add(binding.volume)
    needed = {volume, *missing}.union(*by_slot.values())
    for task in _next_tasks(snapshot, source):
        mounts = local_mounts(task, task.service_settings)
        by_slot[slot_name(task)] = {volume_name(task, mount) for mount in mounts} & needed
    group = {volume}
    while more := {it for names in by_slot.values() if names & group for it in names} - group:
        group |= more
    return (volume, *sorted(group - {volume}))


def check_move(snapshot: Snapshot, move: VolumeMove, now: float) -> None:
    """Check that all tasks which use the moved volumes can stop and then run on the target node.

    Args:
        snapshot: The cluster state.
        move: The planned move.
        now: Unix time in seconds.

    Raises:
        ConflictError: If the move is not possible. The message gives the reason and the remedy.
    """
    for task in filter(is_standalone, running_users(snapshot, move)):
        raise ConflictError(
            f"cannot move a volume while container {task.service_name} is using it. Remove "
            "the container first"
        )
    for volume in move.volumes:
        for binding in bindings_of(snapshot, volume):
            if binding.node == move.target:
                raise ConflictError(
                    f"cannot move volume {volume}: node {move.target_name} already has a different "
                    f"volume with that name, which holds the data of replica {binding.owner}. "
                    "Choose another node or, to give up that replica's data, run `hivewire volume "
                    f"release {volume} --node {move.target}`"
                )
    tasks = _next_tasks(snapshot, move.source)
    users = [it for it in tasks if not mounted_volumes(it).isdisjoint(move.volumes)]
    for task in users:
        if not task.slot:
            raise ConflictError(
                f"cannot move a volume off its node while global service {task.service_name} "
                "uses it there. Remove that service first"
            )
    if misfit := first_misfit(snapshot, users, move.target, now):
        task, reason = misfit
        raise ConflictError(
            f"replica {slot_name(task)} must move with its volume, but cannot run on node "
            f"{move.target_name}: {reason}. Update the service or the node first"
        )


def _next_tasks(snapshot: Snapshot, node: NodeId) -> list[Task]:
    """Return a task with the current spec for each slot that runs on, or is bound to, the node."""
    services = {it.spec.name: it for it in snapshot.services.values()}
    tasks = [
        Task(TaskId(""), service.id, binding.service, service.spec.task, binding.slot, node)
        for binding in all_bindings(snapshot)
        if binding.node == node and (service := services.get(binding.service))
    ]
    tasks += filter(is_live, snapshot.tasks.by_node.get(node, NO_TASKS).values())
    by_slot = {
        slot_name(task): replace(
            task,
            spec=service.spec.task,
            service_labels=service.spec.labels,
            service_settings=service.spec.settings,
        )
        for task in tasks
        if (service := snapshot.services.get(task.service))
    }
    return list(map(ReplicaData(snapshot).equipped, by_slot.values()))
