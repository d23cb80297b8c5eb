"""Tells from when on a service's task history, and so its logs, are complete (pure).

The reaper records no deletions. They are inferred from the tasks that remain, so the answer errs
toward a gap. Source: `docs/decisions/0122-failures-outlive-the-history.md`.
"""

from __future__ import annotations

from cluster.control.reaper import history_limit, recent_tasks
from cluster.control.slots import creation_time, slots_of
from cluster.model.service import Service
from cluster.model.task import Task, is_ended
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS


def complete_since(snapshot: Snapshot, service: Service) -> float | None:
    """Return the Unix time before which tasks may have been deleted, or None if none was."""
    limit = history_limit(snapshot)
    starts: list[float] = []
    for slot in slots_of(snapshot.tasks.by_service.get(service.id, NO_TASKS).values()).values():
        recent = recent_tasks(slot, service, limit)
        oldest = recent[0]
        # The first run of a job with a new image has no trace of its predecessor.
        is_full = 0 <= limit <= sum(is_ended(task.status.state) for task in recent)
        is_changed_job = service.spec.mode.is_job and service.previous_spec is not None
        if _had_predecessor(oldest) or oldest is not slot.tasks[0] or (is_full and is_changed_job):
            starts.append(creation_time(oldest))
    previous = service.previous_spec
    if previous is not None and previous.replicas > service.spec.replicas:
        starts.append(service.meta.updated_at)  # a removed replica takes its history with it
    return max(starts, default=None)


def _had_predecessor(task: Task) -> bool:
    return task.history is not None or task.is_update or task.earlier_restarts > 0
