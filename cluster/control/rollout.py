"""Drives the rolling update of one service (pure).

An update begins when a slot's task is outdated. It ends as completed, paused or rolled back. A
rollback is itself an update, with its own settings. All progress is stored in the service's status
and its tasks, so a new leader continues where the previous one stopped.

At most `parallelism` slots are updated at a time. A slot counts as updating from its first change
until its new task has served for `delay`. Until one new task has passed the monitoring period, each
must serve for that period too. A bad release therefore stops after the first slots, and a good one
waits only once. (Docker Swarm updates further slots while it monitors the first.)

A new task fails if it exits, or if it is *impaired*: it keeps running, but is unhealthy or does not
listen. A paused update replaces no further task. It completes if none is left and all have
recovered (`docs/design/runtime.md`).

Source: SwarmKit manager/orchestrator/update/updater.go (states, messages, failure criteria).
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from cluster.control.clock import DeadlineClock, wait_start
from cluster.control.restart import SELF_TERMINATED, restart_at
from cluster.control.slots import (
    Slot,
    accepts_traffic,
    creation_time,
    importance,
    is_impaired,
    is_live,
    is_outdated,
    is_serving,
    serving_since,
    should_run,
)
from cluster.model.ids import NodeId
from cluster.model.node import Availability, Node, can_start_tasks
from cluster.model.service import (
    FailureAction,
    Service,
    UpdateConfig,
    UpdateState,
    UpdateStatus,
)
from cluster.model.stack.compose_defaults import default_start_period_s
from cluster.model.stack.purpose import Purpose
from cluster.model.task import Task, TaskState, is_ended, is_interruption, is_unhealthy
from cluster.model.thresholds import DEPENDENCY_WAIT_S, OPENING_TIMEOUT_S
from cluster.model.volume import is_at_most_one, is_node_bound
from cluster.state.changes import RollBackService, SetUpdateStatus

UNPLACED_MAX_S = 60.0
"""A new task counts as failed if it cannot be scheduled within this time."""
START_MAX_S = 600.0
"""A new task counts as failed if it is not serving within this time plus its health start period.

This corresponds to Kubernetes' progress deadline. Docker Swarm waits forever.
"""
LISTEN_MAX_S = OPENING_TIMEOUT_S + DEPENDENCY_WAIT_S
"""A new task counts as failed if it has run for this long, and a target port is closed.

A service with Compose's defaults gets the start period that a health check would get.
"""
PLACING_S = 1.0
"""Seconds that a rolling update allows for the scheduler to assign a new task to a node."""
_RUNNING = (UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED)
_PAUSED = (UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED)
_ROLLBACKS = (UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED)


def is_updating(service: Service) -> bool:
    """Return whether a rolling update or rollback of the service is in progress."""
    return service.update_status is not None and service.update_status.state in _RUNNING


def is_paused(service: Service) -> bool:
    """Return whether the service's update or rollback was paused by a failure."""
    return service.update_status is not None and service.update_status.state in _PAUSED


def config_of(service: Service) -> UpdateConfig:
    """Return the service's rollback settings during a rollback, otherwise its update settings."""
    is_rolling_back = is_updating(service) and _is_rollback(service)
    return service.spec.rollback if is_rolling_back else service.spec.update


def _is_rollback(service: Service) -> bool:
    status = service.update_status
    return status is not None and status.state in _ROLLBACKS


def _is_left_unplaced(slot: Slot) -> bool:
    """Return whether a slot waits for a node, and had lost its task without the update's doing."""
    task = slot.newest
    return task.status.state < TaskState.ASSIGNED and not task.is_update and not slot.predecessor


class Rollout:
    """Evaluates the progress of one service's rolling update during one orchestrator pass."""

    def __init__(
        self,
        service: Service,
        slots: Sequence[Slot],
        nodes: Mapping[NodeId, Node],
        clock: DeadlineClock,
    ) -> None:
        self._service = service
        self._nodes = nodes
        self._config = config_of(service)
        self._slots = slots
        self._clock = clock
        status = service.update_status
        self._begun_at = status.started_at if status is not None else 0.0
        self._failed = (
            {slot.key: task for slot in slots if (task := self._failure(slot)) is not None}
            if is_updating(service) or is_paused(service)
            else {}
        )

    def next_step(
        self, rollback_problem: Callable[[], str | None]
    ) -> SetUpdateStatus | RollBackService | None:
        """Return the change that starts, completes, pauses or rolls back the update, or None.

        Args:
            rollback_problem: Returns why the previous spec cannot be restored, or None if it can.
        """
        service, status = self._service, self._service.update_status
        if status is None:
            if any(map(self._needs_update, self._slots)):
                begun = UpdateStatus(UpdateState.UPDATING, self._clock.now, "update in progress")
                return SetUpdateStatus(service.id, begun, None)
            return None
        if status.state not in _RUNNING:
            has_recovered = status.state in _PAUSED and self._has_recovered()
            return self._complete(status) if has_recovered else None
        config = self._config
        too_many = len(self._failed) > config.failure_ratio_max * len(self._slots)
        if self._failed and too_many and config.failure_action is not FailureAction.CONTINUE:
            return self._pause_or_roll_back(status, rollback_problem)
        if all(self._is_up(slot, config.monitor_s) for slot in self._slots):
            return self._complete(status)
        return None

    def next_slots(self, waiting: Sequence[Slot], others: Sequence[Slot]) -> Sequence[Slot]:
        """Return the outdated slots that the update's parallelism and delay allow to update now.

        Args:
            waiting: Slots that still run an old spec.
            others: The service's remaining slots.
        """
        if not waiting or not is_updating(self._service):
            return ()
        pause_s = self._config.delay_s
        if not self._is_proven(others):
            pause_s = max(pause_s, self._config.monitor_s)
        taken = sum(not self._is_up(slot, pause_s) for slot in others)
        free = (self._config.parallelism or len(self._slots)) - taken
        by_urgency = sorted(waiting, key=lambda slot: importance(slot.newest))
        return by_urgency[: max(0, free)]

    def _needs_update(self, slot: Slot) -> bool:
        task = slot.newest
        return is_outdated(self._service, task) or bool(slot.predecessor and not task.moved_from)

    def _is_proven(self, slots: Sequence[Slot]) -> bool:
        """Return whether a task with the new spec has passed the monitoring period."""
        if self._config.failure_action is FailureAction.CONTINUE:
            return True
        return any(self._has_passed_monitoring(slot.newest) for slot in slots)

    def _has_passed_monitoring(self, task: Task) -> bool:
        if not accepts_traffic(task):
            return False
        return self._clock.is_past(serving_since(task, self._clock.now) + self._config.monitor_s)

    def _has_recovered(self) -> bool:
        """Return whether a paused update has no failure left, and no task left to replace."""
        if self._failed or not self._slots or any(map(self._needs_update, self._slots)):
            return False
        return all(self._has_passed_monitoring(slot.newest) for slot in self._slots)

    def _is_new(self, task: Task) -> bool:
        """Return whether a task was created from the spec that is being rolled out.

        That includes the tasks of a paused update that was resumed, so that repeating a command
        does not spread a bad release. It excludes those that a rollback finds in place.
        """
        return task.spec_version >= self._service.spec_version

    def _is_up(self, slot: Slot, served_s: float) -> bool:
        """Return whether `slot` has served for `served_s`, or is no longer worth waiting for."""
        task, now = slot.newest, self._clock.now
        has_failed = slot.key in self._failed
        if has_failed or is_outdated(self._service, task) or not should_run(task):
            return has_failed
        if is_impaired(task):
            return not self._is_new(task)  # an old one may need the rollback of its peers
        if is_serving(task):
            return self._clock.is_past(serving_since(task, now) + served_s)
        if is_ended(task.status.state):
            is_over = task.status.state in SELF_TERMINATED and slot.predecessor is None
            return is_over and restart_at(self._service.spec.task.restart, slot, now) is None
        if _is_left_unplaced(slot):
            # The slot could not be scheduled before the update either, or its node is unavailable.
            wait_s = max(served_s, START_MAX_S if self._awaited_node(slot) else PLACING_S)
            return self._clock.is_past(wait_start(creation_time(task), now) + wait_s)
        return False

    def _awaited_node(self, slot: Slot) -> NodeId | None:
        """Return the slot's previous node, if the slot's task may be waiting for it to return."""
        started = [it for it in slot.tasks[:-1] if it.serving_since or is_interruption(it.status)]
        if not started:
            return None
        settings = self._service.spec.settings
        is_tied = any(
            is_node_bound(task, settings) or is_at_most_one(task, settings)
            for task in (self._service.spec.task, started[-1])
        )
        return started[-1].node if is_tied or is_interruption(started[-1].status) else None

    def _failure(self, slot: Slot) -> Task | None:
        """Return the first failed task that this update created for `slot`, if any."""
        if failed := next(filter(self._has_failed, slot.tasks), None):
            return failed
        is_stuck = self._misses_returned_node(slot) or self._hangs_in_empty_slot(slot)
        return slot.newest if is_stuck else None

    def _hangs_in_empty_slot(self, slot: Slot) -> bool:
        """Return whether the first new task of a slot that was not serving is overdue on its node.

        Such a task may have waited long for a node, so its time counts from its last progress.
        """
        task = slot.newest
        is_first = len(slot.tasks) > 1 and is_outdated(self._service, slot.tasks[-2])
        if not is_first or is_outdated(self._service, task) or task.is_update:
            return False
        is_starting = is_live(task) and task.status.state >= TaskState.ASSIGNED
        if not is_starting or task.serving_since or task.meta.created_at < self._begun_at:
            return False
        # A wrong clock on the node must not turn the wait for that node into time spent starting.
        node = self._nodes.get(task.node) if task.node else None
        returned_at = node.meta.updated_at if node else 0.0
        progress_at = max(task.status.timestamp, creation_time(task), returned_at)
        return self._clock.is_past(progress_at + self._start_limit_s(task))

    def _misses_returned_node(self, slot: Slot) -> bool:
        """Return whether a new task stays unscheduled although the node that it awaited is back."""
        task = slot.newest
        if not (_is_left_unplaced(slot) and self._is_new(task)):
            return False
        node_id = self._awaited_node(slot)
        node = self._nodes.get(node_id) if node_id else None
        if node is None:
            return False
        is_back = can_start_tasks(node) and node.spec.availability is Availability.ACTIVE
        # The only manager stays READY during its reboot, so nothing else dates its return.
        is_settled = not node.description.has_just_rebooted
        # An old task can hold a volume or a port for its whole grace period.
        is_cleared = all(is_ended(it.status.state) for it in slot.tasks[:-1])
        if not (is_back and is_settled and is_cleared):
            return False
        return self._clock.is_past(max(node.meta.updated_at, creation_time(task)) + UNPLACED_MAX_S)

    def _has_failed(self, task: Task) -> bool:
        if is_outdated(self._service, task):
            return False
        if is_impaired(task):
            return should_run(task) and self._is_new(task) and self._is_out_of_time(task)
        if task.moved_from is not None or task.meta.created_at < self._begun_at:
            return False  # this update has not created it
        state = task.status.state
        if state in SELF_TERMINATED:
            is_done = state is TaskState.COMPLETE
            if is_done and self._service.spec.purpose is not Purpose.SERVER:
                return False
            return self._has_failed_early(task)
        is_awaited = task.is_update and is_live(task) and not task.serving_since
        return is_awaited and self._is_start_overdue(task)

    def _is_start_overdue(self, task: Task) -> bool:
        is_placed = task.status.state >= TaskState.ASSIGNED
        limit_s = self._start_limit_s(task) if is_placed else UNPLACED_MAX_S
        return self._clock.is_past(creation_time(task) + limit_s)

    def _start_limit_s(self, task: Task) -> float:
        # A standby also waits for the old task to stop.
        stop_s = task.spec.stop_grace_s + self._service.spec.settings.stop_delay_s_max
        return START_MAX_S + (task.spec.health.start_period_s or 0.0) + stop_s

    def _is_out_of_time(self, task: Task) -> bool:
        """Return whether an impaired task has had its time to become healthy or to listen."""
        if is_unhealthy(task.status):
            return True  # its node has allowed for the start period and the retries
        limit_s = max(LISTEN_MAX_S, default_start_period_s(self._service.spec.labels))
        return self._clock.is_past(serving_since(task, self._clock.now) + limit_s)

    def _has_failed_early(self, task: Task) -> bool:
        """Return whether a task's last status dates from before the end of its monitoring."""
        served_s = task.status.timestamp - task.serving_since
        return not task.serving_since or served_s <= self._config.monitor_s

    def _pause_or_roll_back(
        self, status: UpdateStatus, rollback_problem: Callable[[], str | None]
    ) -> SetUpdateStatus | RollBackService:
        task = next(iter(self._failed.values()))
        reason = f"due to failure or early termination of task {task.id}"
        if task.status.error:
            reason += f": {task.status.error}"
        elif is_impaired(task):
            reason += f": {task.status.message}"
        service, now = self._service, self._clock.now
        is_rollback = _is_rollback(service)
        # A later stall must not return a database to a release that cannot read its data anymore.
        # Nor must a deadline that depends on a node's clock.
        hung = {slot.newest.id for slot in self._slots if self._hangs_in_empty_slot(slot)}
        failed = [it for it in self._failed.values() if it.id not in hung]
        is_bad_release = any(map(self._has_failed_early, failed))
        wants_rollback = self._config.failure_action is FailureAction.ROLLBACK
        if wants_rollback and is_bad_release and not is_rollback:
            if (problem := rollback_problem()) is None:
                state, message = UpdateState.ROLLBACK_STARTED, f"update rolled back {reason}"
                return RollBackService(service.id, UpdateStatus(state, now, message), status)
            reason += f"; {problem}"
        state = UpdateState.ROLLBACK_PAUSED if is_rollback else UpdateState.PAUSED
        message = f"{'rollback' if is_rollback else 'update'} paused {reason}"
        return SetUpdateStatus(service.id, UpdateStatus(state, status.started_at, message), status)

    def _complete(self, status: UpdateStatus) -> SetUpdateStatus:
        is_rollback = _is_rollback(self._service)
        message = "rollback completed" if is_rollback else "update completed"
        if pending := sum(it.newest.status.state < TaskState.ASSIGNED for it in self._slots):
            message += f" without {pending} of {len(self._slots)} tasks, which had no node"
        completed = replace(
            status,
            state=UpdateState.ROLLBACK_COMPLETED if is_rollback else UpdateState.COMPLETED,
            message=message,
            completed_at=self._clock.now,
        )
        return SetUpdateStatus(self._service.id, completed, status)
