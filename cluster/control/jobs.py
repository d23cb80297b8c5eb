"""Starts the runs of scheduled jobs and records their results (pure).

A scheduled job is a replicated job with the label `hivewire.schedule`. A run is one task, which is
never restarted. It keeps its spec when the job is updated, and stays in the task history.

Invariants:
- A due time starts at most one run, because one change records the time and creates the task. This
  holds for the last `DUE_TIMES_MAX` due times even if the leader's clock is set back.
- A run starts only after the previous task has ended. A task on a DOWN node has not ended until
  the node reports that, or the reaper orphans the task.

Source: `docs/design/deployments.md`.
"""

import math
from dataclasses import replace
from random import Random

from cluster.control.clock import DeadlineClock
from cluster.control.derived_jobs import interrupt_parent
from cluster.control.moves import Moves
from cluster.control.slot_updates import EligibleNodes, SlotUpdates
from cluster.control.slots import is_outdated, should_run, slots_of, stop
from cluster.model.errors import ConflictError
from cluster.model.service import JobRuns, RunResult, Service
from cluster.model.syntax.schedule import due_times
from cluster.model.task import Task, TaskState, is_ended
from cluster.state.apply import apply
from cluster.state.changes import Change, SetJobRuns
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS

DUE_TIMES_MAX = 100
"""Number of past due times that a job remembers."""
LATE_S = 30.0
"""Delay after which a due time counts as missed. An election takes much less."""
RECHECK_S = LATE_S / 2
"""Longest wait for a due time, because a timer does not notice a step of the wall clock."""


def decide(snapshot: Snapshot, service: Service, clock: DeadlineClock, rng: Random) -> list[Change]:
    """Return the changes that end a scheduled job's current run, and start the one that is due."""
    now, settings = clock.now, service.spec.settings
    changes = [
        change
        for task in snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
        if task.id != service.runs.task or _must_stop(snapshot, service, task, clock)
        for change in stop(task, TaskState.SHUTDOWN, now)
    ]
    if changes:  # a task that has no node ends with them
        snapshot = apply(snapshot, changes, snapshot.index + 1)
    runs = _with_result(snapshot, service.runs, now)
    schedule = f"{settings.schedule} {settings.schedule_timezone}"
    if runs.schedule != schedule or runs.checked_at > now:  # or the clock was set back
        runs = replace(runs, schedule=schedule, checked_at=now)
    task = None
    if (earliest := next_due_at(service, runs, runs.checked_at)) <= now:
        recent = next_due_at(service, runs, max(runs.checked_at, now - LATE_S))
        due_at = recent if recent <= now else earliest
        runs = replace(runs, checked_at=now, due_times=(*runs.due_times, due_at)[-DUE_TIMES_MAX:])
        if runs.task is not None:
            runs = replace(runs, has_overrun=True)
        elif recent <= now or not settings.skips_missed_runs:
            task = _new_task(snapshot, service, now, rng)
            runs = replace(runs, task=task.id)
            changes += interrupt_parent(snapshot, service.spec, now)
    elif earliest < math.inf:
        clock.is_past(min(earliest, now + RECHECK_S))
    if runs != service.runs:
        changes.append(SetJobRuns(service.id, runs, service.runs, task))
    return changes


def start_now(snapshot: Snapshot, service: Service, now: float, rng: Random) -> SetJobRuns:
    """Return the change that starts a run outside of the schedule, at Unix time `now`.

    Raises:
        ConflictError: If the previous run has not ended.
    """
    runs, name = _with_result(snapshot, service.runs, now), service.spec.name
    if runs.task is not None:
        raise ConflictError(
            f"failed to run job {name}: its previous run has not ended. Wait for it, or use "
            f"`hivewire job stop {name}`"
        )
    task = _new_task(snapshot, service, now, rng)
    return SetJobRuns(service.id, replace(runs, task=task.id), service.runs, task)


def next_due_at(service: Service, runs: JobRuns, after: float) -> float:
    """Return the first due time after Unix time `after` that is still unused, or `math.inf`."""
    settings = service.spec.settings
    times = due_times(settings.schedule, settings.schedule_timezone, after)
    return next((it for it in times if it not in runs.due_times), math.inf)


def _with_result(snapshot: Snapshot, runs: JobRuns, now: float) -> JobRuns:
    """Return `runs` with the result of the current run, if its task has ended."""
    if runs.task is None:
        return runs
    task = snapshot.tasks.get(runs.task)
    if task is not None and not is_ended(task.status.state):
        return runs
    if task is not None and task.status.state is TaskState.COMPLETE:
        runs = replace(runs, result=RunResult(now), succeeded_at=now)
    else:
        error = (task and task.status.error) or "it was stopped"
        runs = replace(runs, result=RunResult(now, error))
    return replace(runs, task=None, has_overrun=False)


def _must_stop(snapshot: Snapshot, service: Service, task: Task, clock: DeadlineClock) -> bool:
    """Return whether the task of the current run may not continue."""
    if task.status.state < TaskState.ASSIGNED:
        # With an outdated spec, the task might wait forever and block the runs with the new one.
        return is_outdated(service, task) or not should_run(task)
    is_over = is_ended(task.status.state) or EligibleNodes(snapshot).is_lost(task)
    return is_over or Moves(snapshot, service, clock).is_overdue(task)


def _new_task(snapshot: Snapshot, service: Service, now: float, rng: Random) -> Task:
    """Return the task of a new run, which does not count as a restart of the previous one."""
    slot = slots_of(snapshot.tasks.by_service.get(service.id, NO_TASKS).values()).get(1)
    before = replace(slot.newest, desired_state=TaskState.SHUTDOWN) if slot else None
    updates = SlotUpdates(service, EligibleNodes(snapshot), DeadlineClock(now), rng)
    return replace(updates.new_task(1, before=before).task, earlier_restarts=0)
