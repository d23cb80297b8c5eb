"""Queries on the table of volume bindings (pure)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from cluster.model.task import Task, TaskState, is_ended, is_standalone
from cluster.model.volume import VolumeBinding, is_at_most_one
from cluster.state.snapshot import Snapshot


def bindings_of(snapshot: Snapshot, volume: str) -> list[VolumeBinding]:
    """Return the bindings of all volumes with this name, except released ones."""
    return [it for it in snapshot.volumes.get(volume, {}).values() if not it.is_released]


def all_bindings(snapshot: Snapshot) -> Iterator[VolumeBinding]:
    """Yield all bindings, except released ones."""
    for volume in snapshot.volumes:
        yield from bindings_of(snapshot, volume)


def service_labels(snapshot: Snapshot, task: Task) -> Mapping[str, str]:
    """Return the current labels of a task's service, or the task's copy if it was removed."""
    service = snapshot.services.get(task.service)
    return task.service_labels if service is None else service.spec.labels


def may_be_running(task: Task) -> bool:
    """Return whether a service's task was assigned to a node that has not reported its end."""
    state = task.status.state
    return state >= TaskState.ASSIGNED and not is_ended(state) and not is_standalone(task)


def needs_confirmed_stop(snapshot: Snapshot, task: Task) -> bool:
    """Return whether this is an at-most-one task that may still be running."""
    return may_be_running(task) and is_at_most_one(task.spec, service_labels(snapshot, task))
