"""Decides the next steps of the restores in the cluster state (pure).

`advance` and `start_stages` cover the steps that only change that state. `node_work` lists the
others, which the leader asks the nodes to perform (`cluster.api.admin.restore_driver`). None needs
the client or the manager that has begun a restore.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random

from cluster.control.clock import DeadlineClock
from cluster.control.scheduler import assign
from cluster.control.slot_updates import EligibleNodes, SlotUpdates
from cluster.control.slots import is_live, is_serving, slot_key, slots_of, stop
from cluster.model.errors import Barrier, no_barrier
from cluster.model.ids import NodeId
from cluster.model.node import Node, NodeState, node_name
from cluster.model.restore import Restore, RestoredCopy, RestorePhase
from cluster.model.stack.purpose import Purpose
from cluster.model.task import Task, TaskState, is_ended, is_standalone
from cluster.state.apply import apply
from cluster.state.changes import AdvanceRestore, Change, RestoreStep
from cluster.state.restores import sources_of, stack_of, uses_copy
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS

LEASE_S = 120.0
"""The time without a renewal after which an upload is aborted, and its files are deleted."""
START_TIMEOUT_S = 300.0
"""The longest time for which services wait for their dependencies to start."""


@dataclass(frozen=True, slots=True)
class NodeWork:
    """A request to the node of a copy, which is repeated until its `step` is committed."""

    restore: Restore
    copy: RestoredCopy
    step: RestoreStep
    """`INSTALL` or `CLEAN`."""


def advance(snapshot: Snapshot, now: float, rng: Random) -> list[Change]:
    """Return the changes that expire uploads and stop tasks, at Unix time `now`.

    This must run in the scheduler's loop. Otherwise, a task that was placed before the commit could
    be assigned after all others have stopped.
    """

    def next_step(state: Snapshot, restore: Restore) -> list[Change]:
        if restore.phase is RestorePhase.STOPPING:
            return _stop_next_stage(state, restore, now, rng)
        if restore.phase is RestorePhase.STAGING and abs(now - restore.updated_at) >= LEASE_S:
            return [AdvanceRestore(restore.id, RestoreStep.ABORT)]
        return _skip_removed_nodes(state, restore)

    return _until_settled(snapshot, next_step)


def start_stages(snapshot: Snapshot, now: float, barrier: Barrier = no_barrier) -> list[Change]:
    """Return the changes that release and assign each stage whose dependencies are up.

    This must run after the scheduler, so that a task which is still pending fits no node.
    """

    def next_step(state: Snapshot, restore: Restore) -> list[Change]:
        if restore.phase is not RestorePhase.STARTING:
            return []
        if abs(now - restore.updated_at) < START_TIMEOUT_S and starting_tasks(state, restore):
            return []
        start = AdvanceRestore(restore.id, RestoreStep.START, restore.started_stages + 1, now)
        return [start, *assign.decide(apply(state, [start], state.index + 1), now, barrier)]

    return _until_settled(snapshot, next_step)


def _until_settled(
    snapshot: Snapshot, next_step: Callable[[Snapshot, Restore], list[Change]]
) -> list[Change]:
    """Take the steps of each restore, until it has to wait."""
    changes: list[Change] = []
    for key in tuple(snapshot.restores):
        while step := next_step(snapshot, snapshot.restores[key]):
            changes += step
            snapshot = apply(snapshot, step, snapshot.index + 1)  # nothing is committed yet
    return changes


def node_work(snapshot: Snapshot) -> list[NodeWork]:
    """Return the requests that the nodes which are ready must perform."""
    return [
        work
        for restore in snapshot.restores.values()
        for work in _pending_work(restore)
        if (node := snapshot.nodes.get(work.copy.node)) and node.state is NodeState.READY
    ]


def _pending_work(restore: Restore) -> Iterator[NodeWork]:
    step = RestoreStep.CLEAN if restore.is_over else RestoreStep.INSTALL
    return (NodeWork(restore, it, step) for it in restore.copies if it.number in restore.pending)


def _skip_removed_nodes(snapshot: Snapshot, restore: Restore) -> list[Change]:
    """Give up the work of removed nodes, once only that is left.

    Their replicas stay bound to them, as if the nodes had been lost right after the restore.
    """
    pending = list(_pending_work(restore))
    if any(it.copy.node in snapshot.nodes for it in pending):
        return []
    names = ", ".join(sorted({it.copy.bindings[0].node_name for it in pending}))
    error = f"node {names} was removed with its part of the data: run the restore again"
    return [AdvanceRestore(restore.id, it.step, it.copy.number, error=error) for it in pending]


def users_of(snapshot: Snapshot, copies: tuple[RestoredCopy, ...]) -> list[Task]:
    """Return the tasks and containers that may be using the data which some copies replace."""

    def uses(task: Task, copy: RestoredCopy) -> bool:
        if task.node == copy.node:
            return uses_copy(task, copy)
        return task.node in copy.replaces and copy.volume in sources_of(task)

    return [
        task
        for node in sorted({node for it in copies for node in it.nodes})
        for task in snapshot.tasks.by_node.get(node, NO_TASKS).values()
        if may_run(task) and any(uses(task, it) for it in copies)
    ]


def stopping_tasks(snapshot: Snapshot, restore: Restore) -> list[Task]:
    """Return the tasks of the first stage that has not stopped yet.

    A task on a node that is down is awaited only if it uses the data. Its node stops it on return.
    """
    awaited = {it.id: it for it in users_of(snapshot, restore.copies)}
    for task in snapshot.tasks.values():
        node = snapshot.nodes.get(task.node) if task.node else None
        is_member = stack_of(task) == restore.stack and not is_standalone(task)
        if node is None or not is_member or not may_run(task):
            continue
        if is_live(task) or node.state is not NodeState.DOWN:
            awaited[task.id] = task
    stages = {name: number for number, stage in enumerate(restore.stages) for name in stage}
    first = min((stages.get(it.service_name, -1) for it in awaited.values()), default=0)
    return [it for it in awaited.values() if stages.get(it.service_name, -1) == first]


def starting_tasks(snapshot: Snapshot, restore: Restore) -> list[Task]:
    """Return the tasks of the stage that was released last, if they are still on their way up.

    A task for which the scheduler has found no node may never start, and delays no other.
    """
    if not restore.started_stages:
        return []
    names = restore.stages[-restore.started_stages]
    return [
        task
        for service in snapshot.services.values()
        if service.spec.name in names and not service.spec.is_scheduled
        for task in snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
        if is_live(task) and task.status.state is not TaskState.PENDING
        if service.spec.purpose is Purpose.ONE_OFF or not is_serving(task)
    ]


def describe_wait(snapshot: Snapshot, restore: Restore) -> str:
    """Return what a committed restore is waiting for, or "" between two steps."""
    absent = "".join(
        f"; waiting for node {node_name(node)}. If it is lost, power off its host and run "
        f"`hivewire node rm --force {node.id}`"
        for node in absent_nodes(snapshot, restore)
    )
    if restore.phase is RestorePhase.INSTALLING:
        return f"Replacing the data{absent}"
    if restore.phase is RestorePhase.STOPPING:
        verb, tasks = "Stopping", stopping_tasks(snapshot, restore)
    elif restore.phase is RestorePhase.STARTING:
        verb, tasks = "Starting", starting_tasks(snapshot, restore)
    else:
        return ""
    names = ", ".join(sorted({it.service_name for it in tasks}))
    return names and f"{verb} {names}{absent}"


def absent_nodes(snapshot: Snapshot, restore: Restore) -> list[Node]:
    """Return the nodes that are down, and without which a restore keeps its stack stopped."""
    awaited = set[NodeId | None]()
    if restore.phase is RestorePhase.INSTALLING:
        awaited.update(it.copy.node for it in _pending_work(restore))
    elif restore.phase is RestorePhase.STOPPING:
        awaited.update(it.node for it in stopping_tasks(snapshot, restore))
    return [it for it in snapshot.nodes.values() if it.id in awaited and it.state is NodeState.DOWN]


def may_run(task: Task) -> bool:
    """Return whether a task has been given to a node, which has not reported its end."""
    return task.status.state >= TaskState.ASSIGNED and not is_ended(task.status.state)


def _stop_next_stage(snapshot: Snapshot, restore: Restore, now: float, rng: Random) -> list[Change]:
    """Stop the running tasks of a stage. Only those of servers get a replacement in any case."""
    tasks = stopping_tasks(snapshot, restore)
    if not tasks:
        return [AdvanceRestore(restore.id, RestoreStep.CONFIRM_STOP)]
    changes: list[Change] = []
    for task in tasks:
        if not is_live(task) or is_standalone(task):
            continue
        service = snapshot.services.get(task.service)
        slot = slots_of(snapshot.tasks.by_service[task.service].values())[slot_key(task)]
        if service and service.spec.purpose is not Purpose.ONE_OFF and slot.newest is task:
            updates = SlotUpdates(service, EligibleNodes(snapshot), DeadlineClock(now), rng)
            changes.append(updates.new_task(slot.key, before=task))
        changes += stop(task, TaskState.SHUTDOWN, now)
    return changes
