"""Decides when a DOWN node's tasks are replaced, and which ones are kept if it returns (pure).

A request to stop a task cannot be undone, so the original task is left unchanged while its
replacement starts. Internally this is called *suspending* it: the rest of the orchestrator is given
a copy that looks shut down, and therefore creates a replacement as usual. Then one of two things
happens:

- The replacement begins to serve traffic, and the original task is stopped.
- The node returns first. The original task is kept, and the replacement is removed.

A task that uses a local volume, or must never run twice at once, is always kept, because the
scheduler does not start its replacement elsewhere (see `stateful`).

This module reads no timers, because `liveness` records the elapsed time in `Node.absence`.

Source: `docs/design/node-lifecycle.md`.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cached_property

from cluster.control.rollout import is_paused, is_updating
from cluster.control.slots import (
    Slot,
    SlotKey,
    is_impaired,
    is_live,
    is_outdated,
    is_serving,
    should_run,
    slot_key,
    slots_of,
    stop,
)
from cluster.model.cluster import REPLACEMENT_DELAY_S
from cluster.model.container import MountKind, is_engine_socket
from cluster.model.ids import TaskId
from cluster.model.node import Availability, Node, NodeState
from cluster.model.service import Service
from cluster.model.task import Task, TaskState
from cluster.model.volume import is_at_most_one, is_node_bound
from cluster.state.changes import Change, PutTask
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import service_settings


def delay_s(snapshot: Snapshot, service: Service) -> float:
    """Return how many seconds to wait before replacing a service's tasks on a DOWN node.

    The service's `hivewire.replacement-delay` label overrides the cluster's setting.
    """
    cluster = snapshot.cluster
    default_s = cluster.spec.replacement_delay_s if cluster else REPLACEMENT_DELAY_S
    own_s = service.spec.settings.replacement_delay_s
    return default_s if own_s is None else own_s


def down_node(snapshot: Snapshot, task: Task) -> Node | None:
    """Return the task's node if that node is DOWN, otherwise None."""
    node = snapshot.nodes.get(task.node) if task.node else None
    return node if node is not None and node.state is NodeState.DOWN else None


class Replacements:
    """Decides whether to keep or replace one service's tasks on DOWN nodes, during one pass.

    Attributes:
        tasks: The service's tasks for the rest of the orchestrator to use. Tasks whose replacement
            is due appear as shut down.
    """

    def __init__(
        self, snapshot: Snapshot, service: Service, tasks: Sequence[Task], now: float
    ) -> None:
        self._snapshot = snapshot
        self._service = service
        self._now = now
        self._changes: list[Change] = []
        self._desired: dict[TaskId, TaskState] = {}
        self._suspended: dict[SlotKey, TaskId] = {}
        self._hidden: set[TaskId] = set()
        self.tasks = tasks
        affected = {slot_key(it) for it in tasks if it.replaces or down_node(snapshot, it)}
        if not affected:
            return
        for slot in slots_of(it for it in tasks if slot_key(it) in affected).values():
            self._decide(slot)
        shown = (
            replace(task, desired_state=self._desired[task.id])
            if task.id in self._desired
            else task
            for task in tasks
            if task.id not in self._hidden
        )
        # A canceled replacement is newer than the kept task, but must not represent the slot.
        self.tasks = [it for it in shown if not it.replaces or it.desired_state < TaskState.REMOVE]

    def combine(self, changes: Iterable[Change]) -> list[Change]:
        """Merge the decisions about tasks on DOWN nodes with the orchestrator's other `changes`.

        The changes for those decisions come first in the result. If one of `changes` creates a
        replacement for a task on a DOWN node, its `Task.replaces` field is set to that task's ID.
        """
        return self._changes + [
            PutTask(replace(change.task, replaces=self._suspended[slot_key(change.task)]))
            if isinstance(change, PutTask) and slot_key(change.task) in self._suspended
            else change
            for change in changes
        ]

    def _decide(self, slot: Slot) -> None:
        original = next(filter(should_run, slot.tasks), None)
        if original is None:
            return
        attempts = [
            task
            for task in slot.tasks
            if task.replaces == original.id and task.desired_state < TaskState.REMOVE
        ]
        node = down_node(self._snapshot, original)
        if any(should_run(it) and self._has_taken_over(it) for it in attempts):
            self._stop(original, TaskState.SHUTDOWN)
            self._decide(Slot(slot.key, tuple(it for it in slot.tasks if it is not original)))
            return
        if self._has_completed(original) or (node is None and is_live(original)):
            for task in attempts:
                self._stop(task, TaskState.REMOVE)
        elif node is not None and is_live(original):
            if not self._can_keep(original, slot):
                self._stop(original, TaskState.SHUTDOWN)
            elif attempts or self._is_due(original, node):
                self._suspended[slot.key] = original.id
                self._desired[original.id] = TaskState.SHUTDOWN
                self._hide_failed_update(original, slot)
        for task in slot.tasks:  # only one task of a slot can be kept
            if task is not original and is_live(task) and down_node(self._snapshot, task):
                self._stop(task, TaskState.SHUTDOWN)

    def _hide_failed_update(self, original: Task, slot: Slot) -> None:
        """Hide the canceled tasks of a paused update, so the replacement keeps the old spec."""
        if is_paused(self._service):
            self._hidden.update(
                task.id
                for task in slot.tasks
                if not should_run(task) and task.spec_version > original.spec_version
            )

    def _stop(self, task: Task, desired: TaskState) -> None:
        if task.id not in self._desired:
            self._changes += stop(task, desired, self._now)
            self._desired[task.id] = desired

    def _has_taken_over(self, task: Task) -> bool:
        return is_serving(task) or self._has_completed(task)

    def _has_completed(self, task: Task) -> bool:
        return self._service.spec.may_complete and task.status.state is TaskState.COMPLETE

    def _can_keep(self, task: Task, slot: Slot) -> bool:
        """Return whether a task on a DOWN node can be kept in case the node returns.

        It cannot be kept if it was never assigned, or if an update is replacing it.
        """
        return (
            task.status.state >= TaskState.ASSIGNED
            and (is_paused(self._service) or not is_outdated(self._service, task))
            and all(it is task or it.replaces == task.id for it in filter(is_live, slot.tasks))
        )

    def _is_due(self, task: Task, node: Node) -> bool:
        """Return whether to create the replacement of a task on a DOWN node now."""
        spec, absence = self._service.spec, node.absence
        if absence is None or node.spec.availability is Availability.DRAIN or spec.mode.is_global:
            return True
        settings = service_settings(self._snapshot, task)
        if is_node_bound(task, settings) or is_at_most_one(task, settings):
            return True  # the replacement stays pending, and its status names the node
        is_disposable = not spec.mode.is_job and not _has_writable_mounts(task)
        if is_disposable and task.status.state is TaskState.ASSIGNED:
            return True  # the node failed before it accepted the task
        if absence.is_held:
            return False
        # An update would count the unreachable task as serving, and stop further replicas.
        if is_disposable and (is_updating(self._service) or not self._has_stand_in(task)):
            return True
        return absence.elapsed_s >= delay_s(self._snapshot, self._service)

    def _has_stand_in(self, lost: Task) -> bool:
        """Return whether a reachable replica serves at least as well as the lost one did."""
        return any(is_impaired(lost) or not is_impaired(it) for it in self._serving_replicas)

    @cached_property
    def _serving_replicas(self) -> list[Task]:
        return [
            task
            for task in self.tasks
            if should_run(task) and is_serving(task) and not down_node(self._snapshot, task)
        ]


def _has_writable_mounts(task: Task) -> bool:
    return any(
        not mount.is_read_only and mount.kind is not MountKind.TMPFS and not is_engine_socket(mount)
        for mount in task.spec.mounts
    )
