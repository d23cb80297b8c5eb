"""Replaces tasks within their slots after an exit, a node loss or a spec change (pure).

A slot is one replica of a service. `SlotUpdates.action` classifies a slot by its newest task, and
`SlotUpdates.update` returns the resulting changes.

Normally, a task is replaced after it terminates. A *lost* task is replaced immediately, although it
may still be running. A task is lost when its node is deleted, or when its node is DOWN and the
`replacement` module has decided to replace it. If the replica must never run twice at once, the
scheduler keeps the new task pending (see `stateful`).

An update or a move to another node creates the new task before it stops the old one:

- With `start-first`, the old task stops when the new one serves traffic.
- With `stop-first`, the new task is a *standby*: it is prepared but not started (desired state
  READY). Once it is prepared, the old task stops, and then the standby starts.

The `rollout` module decides when a slot with an old spec is updated. Slots without a running task
are updated immediately. While an update is paused, the new spec may be faulty, so a task that ends
is replaced by one with its own spec.

Invariants:
- A slot has two tasks with desired state RUNNING only during a `start-first` replacement, until the
  new task serves.
- If a replica must never run twice at once, its standby starts only after all of its other tasks
  that were instructed to run have ended.
"""

from collections.abc import Sequence
from dataclasses import replace
from enum import Enum, auto
from random import Random

from cluster.control.at_most_one import is_slot_in_use
from cluster.control.bindings.locations import is_misplaced_reader
from cluster.control.clock import DeadlineClock
from cluster.control.constraints import meets
from cluster.control.moves import Moves
from cluster.control.replacement import down_node
from cluster.control.restart import SELF_TERMINATED, restart_at
from cluster.control.rollout import Rollout, config_of, is_paused, is_updating
from cluster.control.slot_history import history_after
from cluster.control.slots import (
    Slot,
    SlotKey,
    is_finished,
    is_impaired,
    is_live,
    is_outdated,
    is_serving,
    should_run,
    stop,
    to_leader_time,
    with_changes,
)
from cluster.model.ids import Meta, NodeId
from cluster.model.node import Availability, Node, NodeState, can_start_tasks
from cluster.model.service import (
    Placement,
    RestartCondition,
    Service,
    ServiceMode,
    UpdateOrder,
)
from cluster.model.task import (
    Task,
    TaskState,
    TaskStatus,
    is_ended,
    is_interruption,
    new_task_id,
    restart_count,
)
from cluster.model.volume import is_at_most_one
from cluster.state.changes import Change, PutTask, SetDesiredState
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import may_be_running, service_settings

RETRY_S = 5.0
"""Delay before a failed replacement task is created again, regardless of the restart policy."""


class SlotAction(Enum):
    """The orchestrator's next action for a slot, derived from the slot's newest task."""

    RUNNING = auto()
    """No action: the task is running and receives traffic."""
    OUTDATED = auto()
    """The task has an old spec, and waits for the rolling update to reach it."""
    STARTING = auto()
    """The task is being scheduled or started."""
    PROMOTE = auto()
    """Start the replacement task, which was waiting for the old task to stop."""
    STOPPING = auto()
    """A task is stopping, and its replacement waits until it has stopped."""
    REPLACE = auto()
    """A replacement task must be created now."""
    DELAYED = auto()
    """A replacement task will be created after the restart delay."""
    FINISHED = auto()
    """The task is no longer running and will not be replaced."""


class EligibleNodes:
    """Determines whether nodes can keep running the tasks that are assigned to them."""

    def __init__(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self._nodes = snapshot.nodes

    def is_lost(self, task: Task) -> bool:
        """Return whether a task must be replaced without waiting for it to stop.

        This applies in three cases:

        - Its node was removed from the cluster.
        - Its node is DOWN, and the task is finished or marked to be stopped.
        - It reads a local volume whose data is on a different node.
        """
        if task.node is None:
            return False
        node = self._nodes.get(task.node)
        if node is None or is_misplaced_reader(self.snapshot, task):
            return True
        # `replacement` decides when a live task on a DOWN node is stopped.
        return node.state is NodeState.DOWN and not is_live(task)

    def is_reachable(self, task: Task) -> bool:
        """Return whether a task's node still exists and is not DOWN.

        The result is also False if the task reads a local volume whose data is on a different node,
        because such a task is replaced as if its node were gone.
        """
        return not self.is_lost(task) and down_node(self.snapshot, task) is None

    def is_connected(self, task: Task) -> bool:
        """Return whether the task's node is READY and not shutting down."""
        node = self._nodes.get(task.node) if task.node else None
        return node is not None and can_start_tasks(node)

    def usable(self, placement: Placement) -> frozenset[NodeId]:
        """Return the nodes that meet the placement constraints and are neither DOWN nor drained."""
        return frozenset(n.id for n in self._nodes.values() if _is_usable(n, placement))


def _is_usable(node: Node, placement: Placement) -> bool:
    return _may_keep_tasks(node) and meets(node, placement.constraints)


def _may_keep_tasks(node: Node) -> bool:
    is_up = node.state is not NodeState.DOWN
    return is_up and node.spec.availability is not Availability.DRAIN


class SlotUpdates:
    """Computes the changes for the slots of one service during one orchestrator pass."""

    def __init__(
        self, service: Service, eligible: EligibleNodes, clock: DeadlineClock, rng: Random
    ) -> None:
        self.moves = Moves(eligible.snapshot, service, clock)
        self._snapshot = eligible.snapshot
        self._service = service
        self._is_paused = is_paused(service)
        self._eligible = eligible
        self._clock = clock
        self._rng = rng

    def update(self, slots: Sequence[Slot], rollout: Rollout) -> list[Change]:
        """Return the changes that restart, update or move the given replicas (slots) of a service.

        Tasks that have ended or whose node is gone are replaced. Rolling updates and moves to other
        nodes begin as far as the service's update settings allow.
        """
        changes: list[Change] = []
        actions: list[tuple[Slot, SlotAction]] = []
        for before in slots:
            slot, stopped = self._stop_superseded(before)
            task = slot.newest
            action = self.action(slot)
            step: list[Change] = []
            if action is SlotAction.REPLACE:
                step = self._replace(slot)
            elif action is SlotAction.PROMOTE:
                step = [SetDesiredState(task.id, TaskState.RUNNING)]
            elif not should_run(task) or self._eligible.is_lost(task):
                step = self.stop_unless_ended(task)
            elif self._is_movable(slot) and self.moves.is_overdue(task):
                step, action = self._evict(slot), SlotAction.STOPPING
            changes += stopped + step
            actions.append((with_changes(slot, step), action))
        return changes + self._begin_updates_and_moves(actions, rollout)

    def _begin_updates_and_moves(
        self, actions: Sequence[tuple[Slot, SlotAction]], rollout: Rollout
    ) -> list[Change]:
        """Begin the updates that are due, then as many moves as the parallelism still allows."""
        # A restarting node can neither stop a task nor take the standby of a bound slot.
        outdated = [
            slot
            for slot, action in actions
            if action is SlotAction.OUTDATED and self._eligible.is_connected(slot.newest)
        ]
        outdated.sort(key=lambda slot: not self.moves.should_move(slot.newest))
        current = [slot for slot, action in actions if action is not SlotAction.OUTDATED]
        updated = rollout.next_slots(outdated, current)
        waiting: list[Slot] = []
        others: list[Slot] = []
        for slot, action in actions:
            awaits_update = action is SlotAction.OUTDATED and is_updating(self._service)
            if action is not SlotAction.FINISHED and not awaits_update:
                (waiting if self._is_movable(slot) else others).append(slot)
        moved = self.moves.next_slots(waiting, others, len(updated))
        return [change for slot in updated for change in self._begin_update(slot)] + [
            self._successor(slot, slot.newest, is_move=True) for slot in moved
        ]

    def _is_movable(self, slot: Slot) -> bool:
        """Return whether the slot's task should move, and no replacement is in progress."""
        task = slot.newest
        if not self.moves.should_move(task):
            return False
        is_standby = task.desired_state is TaskState.READY
        is_settled = is_live(task) and not is_standby and slot.predecessor is None
        return is_settled and self._eligible.is_reachable(task)

    def action(self, slot: Slot) -> SlotAction:
        """Return the next step for one replica (slot), such as replacing or starting its task."""
        task = slot.newest
        if slot.predecessor is not None:
            return self._beside_predecessor(slot)
        if task.standby_for and task.status.state not in SELF_TERMINATED:
            return self._after_predecessor(slot)
        is_old = not self._is_paused and is_outdated(self._service, task)
        if not is_finished(task) and not self._eligible.is_lost(task):
            if is_old and should_run(task):
                is_placed = task.status.state >= TaskState.ASSIGNED
                return SlotAction.OUTDATED if is_placed else SlotAction.REPLACE
            return _unfinished_action(task)
        return SlotAction.REPLACE if is_old else self._after_end(slot)

    def _beside_predecessor(self, slot: Slot) -> SlotAction:
        """Return the action for a slot whose old task is still live alongside the new one."""
        task = slot.newest
        if task.status.state not in SELF_TERMINATED:
            return SlotAction.STARTING if self._can_take_over(task) else SlotAction.REPLACE
        if task.is_update and not is_updating(self._service):  # the failure was tolerated
            return self._after_end(slot)
        retry_at = to_leader_time(task, task.status.timestamp, self._clock.now) + RETRY_S
        return SlotAction.REPLACE if self._clock.is_past(retry_at) else SlotAction.DELAYED

    def _after_predecessor(self, slot: Slot) -> SlotAction:
        """Return the action for a standby whose predecessor is stopping or has stopped."""
        task = slot.newest
        old = next((it for it in slot.tasks if it.id == task.standby_for), None)
        if old is not None and may_be_running(old) and not self._eligible.is_lost(old):
            return SlotAction.STOPPING
        if self._is_at_most_one(task) and is_slot_in_use(self._snapshot, task):
            # The scheduler holds the replacement back, and reports the reason in its status.
            return SlotAction.REPLACE
        lacks_addresses = bool(task.spec.networks) and not task.attachments  # see `allocator`
        is_old = not self._is_paused and is_outdated(self._service, task)
        may_stay = is_live(task) and not (
            self._eligible.is_lost(task) or self.moves.is_overdue(task)
        )
        is_usable = may_stay and not lacks_addresses and not is_old
        return SlotAction.PROMOTE if is_usable else SlotAction.REPLACE

    def _can_take_over(self, task: Task) -> bool:
        return (
            is_live(task) and not self._eligible.is_lost(task) and not self.moves.should_move(task)
        )

    def _is_at_most_one(self, *tasks: Task) -> bool:
        return any(is_at_most_one(it, service_settings(self._snapshot, it)) for it in tasks)

    def _after_end(self, slot: Slot) -> SlotAction:
        """Return the action for a slot whose newest task has terminated or is lost."""
        task, policy = slot.newest, self._service.spec.task.restart
        if self._service.spec.mode is ServiceMode.GLOBAL and not should_run(task):
            return SlotAction.REPLACE  # its node is eligible again
        # A job that must not restart may be unsafe to repeat, even after a reboot.
        is_resumed = is_interruption(task.status) and not self._service.spec.mode.is_job
        if policy.condition is RestartCondition.NONE and not is_resumed:
            return SlotAction.FINISHED
        if not should_run(task) or task.status.state not in SELF_TERMINATED:
            return SlotAction.REPLACE
        has_outlived_update = task.status.timestamp > self._service.meta.updated_at
        if task.spec.restart.condition is RestartCondition.ANY and has_outlived_update:
            policy = task.spec.restart  # its node does not tell a stop from a completion
        due_at = restart_at(policy, slot, self._clock.now)
        if due_at is None:
            return SlotAction.FINISHED
        return SlotAction.REPLACE if self._clock.is_past(due_at) else SlotAction.DELAYED

    def new_task(
        self, key: SlotKey, *, before: Task | None = None, is_update: bool = False
    ) -> PutTask:
        """Return the change that creates a new task in a slot.

        Even if successive leaders' clocks disagree, the task's creation time is never earlier than
        that of the previous task or the start of the current update.

        Args:
            key: The slot number, or the node ID for a global service.
            before: The task that the new one replaces, if any.
            is_update: Whether the task counts toward the success or failure of a rolling update.
        """
        service, now = self._service, self._clock.now
        spec, spec_version = service.spec.task, service.spec_version
        if self._is_paused and before is not None and is_outdated(service, before):
            spec, spec_version = before.spec, before.spec_version
        status = service.update_status
        begun_at = 0.0 if status is None else status.started_at
        created_at = 0.0 if before is None else before.meta.created_at
        task = Task(
            id=new_task_id(self._rng),
            service=service.id,
            service_name=service.spec.name,
            spec=spec,
            slot=key if isinstance(key, int) else 0,
            node=None if isinstance(key, int) else key,
            spec_version=spec_version,
            is_update=is_update,
            status=self._first_status(before),
            service_labels=service.spec.labels,
            service_settings=service.spec.settings,
            history=history_after(before, spec, now),
            earlier_restarts=restart_count(before) + self._has_failed(before) if before else 0,
            meta=Meta(created_at=max(now, begun_at, created_at), updated_at=now),
        )
        return PutTask(task)

    def _first_status(self, before: Task | None) -> TaskStatus:
        service, now = self._service, self._clock.now
        # A global service still runs on the nodes that join later.
        is_late = service.spec.mode.is_global and self._snapshot.tasks.by_service.get(service.id)
        if service.starts_completed and before is None and not is_late:
            return TaskStatus(TaskState.COMPLETE, now, "completed before the export")
        return TaskStatus(TaskState.NEW, now, "created")

    def _has_failed(self, task: Task) -> bool:
        """Return whether a task ended by itself or with its node, so its successor is a restart."""
        if task.status.state is TaskState.COMPLETE and self._service.spec.mode.is_job:
            return False
        is_lost = task.serving_since > 0 and down_node(self._snapshot, task) is not None
        has_exited = should_run(task) and task.status.state in SELF_TERMINATED
        return is_lost or has_exited or is_interruption(task.status)

    def stop(self, task: Task) -> list[Change]:
        """Return the changes that shut a task down and keep it in the task history."""
        return stop(task, TaskState.SHUTDOWN, self._clock.now)

    def stop_unless_ended(self, task: Task) -> list[Change]:
        """Return the changes that shut a task down, unless it has already ended.

        An ended task is left unchanged, so that the restart policy still applies to it.
        """
        return [] if is_ended(task.status.state) else self.stop(task)

    def stop_older(self, slot: Slot) -> list[Change]:
        """Return the changes that shut down all tasks of `slot` except the newest."""
        return [change for task in slot.tasks[:-1] for change in self.stop(task)]

    def remove(self, slot: Slot) -> list[Change]:
        """Return the changes that mark all tasks of `slot` for removal."""
        return [c for task in slot.tasks for c in stop(task, TaskState.REMOVE, self._clock.now)]

    def _stop_superseded(self, slot: Slot) -> tuple[Slot, list[Change]]:
        """Decide whether the newest task, its predecessor or both continue, and stop the others.

        Returns:
            The slot with the changes applied, and the changes.
        """
        if len(slot.tasks) == 1:
            return slot, []
        kept = {task.id for task in self._kept(slot)}
        changes = [
            change for task in slot.tasks if task.id not in kept for change in self.stop(task)
        ]
        return with_changes(slot, changes), changes

    def _kept(self, slot: Slot) -> tuple[Task, ...]:
        """Return the tasks of the slot that keep running: the old one, the new one, or both."""
        previous, old, new = slot.tasks[-2], slot.predecessor, slot.newest
        has_exited = should_run(previous) and previous.status.state in SELF_TERMINATED
        if has_exited and new.moved_from == previous.id and new.status.state < TaskState.STARTING:
            return (previous,)  # nothing is left to move, and the restart policy applies
        if old is None or self._eligible.is_lost(old):
            return (new,)
        # An impaired task must not displace one that works.
        if is_serving(new) and (is_impaired(old) or not is_impaired(new)):
            is_reverted = is_outdated(self._service, new) and not is_outdated(self._service, old)
            return (old,) if is_reverted else (new,)
        if self._is_canceled(old, new):
            return (old,)
        if self.moves.is_overdue(old):
            return (new,) if self._can_take_over(new) else (old,)
        # Without a standby, an at-most-one label was set during a start-first update.
        is_due = self._is_prepared(new) if new.standby_for else self._is_at_most_one(new)
        return (new,) if is_due else (old, new)

    def _is_canceled(self, old: Task, new: Task) -> bool:
        """Return whether the update or move that created `new` no longer needs it."""
        is_old = is_outdated(self._service, new)
        if new.moved_from:
            return not self.moves.should_move(old) or (is_old and not self._is_paused)
        return is_old or (self._is_paused and bool(new.standby_for or not self._can_take_over(new)))

    def _is_prepared(self, standby: Task) -> bool:
        is_ready = standby.status.state is TaskState.READY
        return is_ready and self._eligible.is_connected(standby) and self._can_take_over(standby)

    def _replace(self, slot: Slot) -> list[Change]:
        task = slot.newest
        if (old := slot.predecessor) is not None:
            return [*self.stop(task), self._successor(slot, old, is_move=bool(task.moved_from))]
        if self._is_paused and not should_run(task):  # a rejected update must not pass on its spec
            accepted = (it for it in slot.tasks[::-1] if it.status.state is not TaskState.REJECTED)
            task = next(accepted, task)
        was_taken = task.serving_since > 0 and task.status.state is TaskState.SHUTDOWN
        is_old = not self._is_paused and is_outdated(self._service, task)
        is_update = (is_old and (was_taken or bool(task.standby_for))) or (
            task.is_update and not task.serving_since
        )
        if is_interruption(task.status):
            is_update = False  # waiting for a rebooting node must not fail the update
        new = self.new_task(slot.key, before=task, is_update=is_update).task
        if is_interruption(task.status) and new.history and self._service.spec.replicas > 1:
            # Replicas gather on the last node to shut down, and must not all return there.
            new = replace(new, history=replace(new.history, is_restart=False))
        if task.standby_for and not is_update:
            new = replace(new, moved_from=task.moved_from)
        return [*self.stop(task), PutTask(new)]

    def _begin_update(self, slot: Slot) -> list[Change]:
        """Return the changes that begin to replace the slot's outdated task."""
        task = slot.newest
        successor = self._successor(slot, task, is_move=False)
        has_started = task.status.state >= TaskState.STARTING
        return [successor] if has_started else self.stop(task)

    def _evict(self, slot: Slot) -> list[Change]:
        """Stop a task at its drain timeout. Only a job's restart policy can prevent a new task."""
        task = slot.newest
        if self._service.spec.mode.is_job:
            return self.stop(task)
        return [self._successor(slot, task, is_move=True), *self.stop(task)]

    def _successor(self, slot: Slot, old: Task, *, is_move: bool) -> PutTask:
        """Return a task that takes over from `old`, which keeps running for now."""
        new = self.new_task(slot.key, before=slot.newest, is_update=not is_move).task
        if is_move:
            new = replace(new, moved_from=old.id)
        config = self._service.spec.update if is_move else config_of(self._service)
        may_overlap = is_serving(old) and not self._is_at_most_one(old, new)
        if config.order is UpdateOrder.START_FIRST and may_overlap:
            return PutTask(new)
        return PutTask(replace(new, desired_state=TaskState.READY, standby_for=old.id))


def _unfinished_action(task: Task) -> SlotAction:
    """Return the action for a slot whose newest task has not ended."""
    if not should_run(task):
        return SlotAction.STOPPING
    return SlotAction.RUNNING if is_serving(task) else SlotAction.STARTING
