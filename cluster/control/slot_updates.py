"""Replaces tasks in their slots: restarts, lost tasks, and tasks of an old spec (pure).

`SlotUpdates.outlook` says in one word what a slot's newest task means for it; `SlotUpdates.update`
acts on it.
A task is lost when its node may not, or cannot, run it: the node is down, drained, deleted, or does
not meet the constraints any more. A lost task is replaced at once, though it may still run where
nobody sees it; any other task is replaced when it has ended. The scheduler holds back the
replacement of an at-most-one task (`stateful`). A replica that is bound to its node survives a
drain, because it cannot run elsewhere.

`rollout` says when a slot with an old spec has its turn. Slots where nothing runs do not wait for
it. While an update is paused, what ends is replaced by a task of its own spec: the new one has
proven nothing yet.

Invariant: a slot has two tasks that are meant to run only from the start of a new one to the moment
when it serves (`start-first`); the old one is stopped no earlier.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from enum import Enum, auto
from random import Random

from cluster.control.clock import Clock
from cluster.control.constraints import meets
from cluster.control.replacement import down_node
from cluster.control.restart import ENDED_BY_ITSELF, restart_at
from cluster.control.rollout import Rollout, config_of, is_paused
from cluster.control.slot_history import history_after
from cluster.control.slots import (
    Slot,
    SlotKey,
    is_live,
    is_outdated,
    is_over,
    is_serving,
    is_wanted,
    stop,
)
from cluster.control.stateful import is_misplaced_reader
from cluster.model.ids import NodeId, TaskId, new_id
from cluster.model.meta import Meta
from cluster.model.node import Availability, Node, NodeState
from cluster.model.service import Placement, RestartCondition, Service, UpdateOrder
from cluster.model.task import Task, TaskState, TaskStatus, is_ended
from cluster.model.volume import is_at_most_one, is_node_bound
from cluster.state.changes import Change, PutTask
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import service_labels


class Outlook(Enum):
    """What is to become of a slot."""

    RUNNING = auto()
    """Nothing: its task runs, and gets traffic."""
    OUTDATED = auto()
    """Its task has an old spec, and waits for its turn in the update."""
    STARTING = auto()
    """Its task is on its way."""
    STOPPING = auto()
    """Its task was told to stop; the next one waits for that."""
    REPLACE = auto()
    """The next task is due now."""
    DELAYED = auto()
    """The next task is due later."""
    OVER = auto()
    """There will be no other task."""


class EligibleNodes:
    """Where tasks may stay."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._nodes = snapshot.nodes

    def is_lost(self, task: Task) -> bool:
        """Return whether `task` has a node that may not, or cannot, run it."""
        if task.node is None:
            return False
        node = self._nodes.get(task.node)
        if node is None or is_misplaced_reader(self._snapshot, task):
            return True
        if node.state is NodeState.DOWN:
            return not is_live(task)  # `replacement` decides when to give it up
        if task.slot and is_node_bound(task.spec, service_labels(self._snapshot, task)):
            return not meets(node, task.spec.placement.constraints)
        return not _is_usable(node, task.spec.placement)

    def is_reachable(self, task: Task) -> bool:
        """Return whether `task` is neither lost nor waiting for its node to return."""
        return not self.is_lost(task) and down_node(self._snapshot, task) is None

    def usable(self, placement: Placement) -> frozenset[NodeId]:
        """Return the nodes that tasks with this placement may stay on."""
        return frozenset(n.id for n in self._nodes.values() if _is_usable(n, placement))


def _is_usable(node: Node, placement: Placement) -> bool:
    return _may_keep_tasks(node) and meets(node, placement.constraints)


def _may_keep_tasks(node: Node) -> bool:
    is_up = node.state is not NodeState.DOWN
    return is_up and node.spec.availability is not Availability.DRAIN


class SlotUpdates:
    """One look at the slots of one service."""

    def __init__(self, service: Service, places: EligibleNodes, clock: Clock, rng: Random) -> None:
        self._service = service
        self._is_paused = is_paused(service)
        self._places = places
        self._clock = clock
        self._rng = rng

    def update(self, slots: Sequence[Slot], rollout: Rollout) -> list[Change]:
        """Return what replaces lost and ended tasks, and those whose turn it is in the update."""
        changes: list[Change] = []
        waiting: list[Slot] = []
        others: list[Slot] = []
        for before in slots:
            slot, stopped = self._with_one_speaker(before)
            changes += stopped
            task = slot.newest
            outlook = self.outlook(slot)
            if outlook is Outlook.REPLACE:
                changes += self._replace(slot)
            elif not is_wanted(task) or self._places.is_lost(task):
                changes += self.stop_unless_ended(task)
            (waiting if outlook is Outlook.OUTDATED else others).append(slot)
        for slot in rollout.next_slots(waiting, others):
            changes += self._take(slot)
        return changes

    def outlook(self, slot: Slot) -> Outlook:
        """Return what is to become of `slot`."""
        task = slot.newest
        is_old = not self._is_paused and is_outdated(self._service, task)
        if not is_over(task) and not self._places.is_lost(task):
            if is_old and is_wanted(task):
                is_placed = task.status.state >= TaskState.ASSIGNED
                return Outlook.OUTDATED if is_placed else Outlook.REPLACE
            return _under_way(task)
        return Outlook.REPLACE if is_old else self._after_end(slot)

    def _after_end(self, slot: Slot) -> Outlook:
        """Return what becomes of a slot whose newest task ended, or is lost."""
        task, policy = slot.newest, self._service.spec.task.restart
        if policy.condition is RestartCondition.NONE:
            return Outlook.OVER
        if not is_wanted(task) or task.status.state not in ENDED_BY_ITSELF:
            return Outlook.REPLACE
        due_at = restart_at(policy, slot, self._clock.now)
        if due_at is None:
            return Outlook.OVER
        return Outlook.REPLACE if self._clock.is_past(due_at) else Outlook.DELAYED

    def new_task(
        self, key: SlotKey, *, before: Task | None = None, is_update: bool = False
    ) -> Change:
        """Return a new task for the slot `key`.

        Whatever the clocks of successive leaders say, it is made no earlier than the one `before`
        it, and than the update that makes it.
        """
        service, now = self._service, self._clock.now
        spec, spec_version = service.spec.task, service.spec_version
        if self._is_paused and before is not None and is_outdated(service, before):
            spec, spec_version = before.spec, before.spec_version
        status = service.update_status
        begun_at = 0.0 if status is None else status.started_at
        made_at = 0.0 if before is None else before.meta.created_at
        task = Task(
            id=TaskId(new_id(self._rng)),
            service=service.id,
            service_name=service.spec.name,
            spec=spec,
            slot=key if isinstance(key, int) else 0,
            node=None if isinstance(key, int) else key,
            spec_version=spec_version,
            is_update=is_update,
            status=TaskStatus(TaskState.NEW, now, "created"),
            service_labels=service.spec.labels,
            history=history_after(before, spec, now),
            meta=Meta(created_at=max(now, begun_at, made_at), updated_at=now),
        )
        return PutTask(task)

    def stop(self, task: Task) -> list[Change]:
        """Return what shuts `task` down and keeps it as history."""
        return stop(task, TaskState.SHUTDOWN, self._clock.now)

    def stop_unless_ended(self, task: Task) -> list[Change]:
        """Return what shuts `task` down; one that ended stays as it is, for the restart policy."""
        return [] if is_ended(task.status.state) else self.stop(task)

    def stop_older(self, slot: Slot) -> list[Change]:
        """Return what shuts down all tasks of `slot` but the newest."""
        return [change for task in slot.tasks[:-1] for change in self.stop(task)]

    def remove(self, slot: Slot) -> list[Change]:
        """Return what does away with `slot` and its history."""
        return [c for task in slot.tasks for c in stop(task, TaskState.REMOVE, self._clock.now)]

    def _with_one_speaker(self, slot: Slot) -> tuple[Slot, list[Change]]:
        """Decide whether the newest task or the one that still runs beside it goes on.

        Returns the slot as it is then, and what stops the others.
        """
        old, new = slot.predecessor, slot.newest
        if old is None or self._places.is_lost(old):
            return slot, self.stop_older(slot)
        others = [c for task in slot.tasks[:-1] if task is not old for c in self.stop(task)]
        is_new_outdated = is_outdated(self._service, new)
        if is_serving(new) and (not is_new_outdated or is_outdated(self._service, old)):
            return slot, others + self.stop(old)
        if is_new_outdated or (self._is_paused and is_over(new)):
            stopped = replace(new, desired_state=max(new.desired_state, TaskState.SHUTDOWN))
            rest = [task for task in slot.tasks if task is not old and task is not new]
            return Slot(slot.key, (*rest, stopped, old)), others + self.stop(new)
        if is_at_most_one(new.spec, self._service.spec.labels):  # set during a start-first update
            return slot, others + self.stop(old)
        return slot, others

    def _replace(self, slot: Slot) -> list[Change]:
        task = slot.newest
        was_taken = task.serving_since > 0 and task.status.state is TaskState.SHUTDOWN
        is_update = (was_taken and is_outdated(self._service, task)) or (
            task.is_update and not task.serving_since
        )
        return [*self.stop(task), self.new_task(slot.key, before=task, is_update=is_update)]

    def _take(self, slot: Slot) -> list[Change]:
        """Return the first step from the old spec to the new one."""
        task = slot.newest
        spec = self._service.spec
        may_overlap = not any(is_at_most_one(it, spec.labels) for it in (task.spec, spec.task))
        is_start_first = config_of(self._service).order is UpdateOrder.START_FIRST
        if is_start_first and may_overlap and is_serving(task):
            return [self.new_task(slot.key, before=task, is_update=True)]
        return self.stop(task)


def _under_way(task: Task) -> Outlook:
    """Return what a task means that has not ended."""
    if not is_wanted(task):
        return Outlook.STOPPING
    return Outlook.RUNNING if is_serving(task) else Outlook.STARTING
