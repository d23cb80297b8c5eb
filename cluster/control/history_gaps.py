"""Tells from when on a service's task history, and so its logs, are complete (pure).

The reaper records no deletions. They are inferred from the tasks that remain, so the answer errs
toward a gap. Source: `docs/design/control-plane.md`.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import filterfalse

from cluster.control.reaper import history_limit, recent_tasks
from cluster.control.slots import Slot, SlotKey, creation_time, is_discarded, slot_key, slots_of
from cluster.model.service import Service, ServiceMode
from cluster.model.task import Task, is_ended
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS

FIRST_TASK_DELAY_S_MAX = 60.0
"""The time after a service's creation within which the leader creates its first task."""


def complete_since(snapshot: Snapshot, service: Service) -> float | None:
    """Return the Unix time before which tasks may have been deleted, or None if none was."""
    limit = history_limit(snapshot)
    tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
    slots = slots_of(filterfalse(is_discarded, tasks))
    starts = list(_scale_down_gaps(service, slots, filter(is_discarded, tasks)))
    for slot in slots.values():
        recent = recent_tasks(slot, service, limit)
        oldest = recent[0]
        # The first run of a job with a new image has no trace of its predecessor.
        is_full = 0 <= limit <= sum(is_ended(task.status.state) for task in recent)
        is_changed_job = service.spec.mode.is_job and service.previous_spec is not None
        if _had_predecessor(oldest) or oldest is not slot.tasks[0] or (is_full and is_changed_job):
            starts.append(creation_time(oldest))
    return max(starts, default=None)


def _scale_down_gaps(
    service: Service, slots: Mapping[SlotKey, Slot], discarded: Iterable[Task]
) -> Iterator[float]:
    """Yield the Unix times before which a removed replica may have taken its history with it."""
    previous = service.previous_spec
    if previous is not None and previous.replicas > service.spec.replicas:
        yield service.meta.updated_at
    if service.spec.mode is not ServiceMode.REPLICATED:
        return
    began = {key: creation_time(slot.tasks[0]) for key, slot in slots.items()}
    for task in discarded:
        yield began.get(slot_key(task), service.meta.updated_at)
    # Without a task from its beginning, the service has been scaled to 0, or was created so.
    oldest = min(began.values(), default=service.meta.updated_at)
    if 0 < service.meta.created_at < oldest - FIRST_TASK_DELAY_S_MAX:
        yield oldest


def _had_predecessor(task: Task) -> bool:
    return task.history is not None or task.is_update or task.earlier_restarts > 0
