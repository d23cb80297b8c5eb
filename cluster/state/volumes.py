"""Queries on the table of volume bindings (pure)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from cluster.model.task import Task, TaskState, is_ended, is_standalone
from cluster.model.volume import VolumeBinding, is_at_most_one
from cluster.state.snapshot import Snapshot


def bindings_of(snapshot: Snapshot, volume: str) -> list[VolumeBinding]:
    """Return the unreleased bindings of the volumes with this name, on all nodes."""
    return [it for it in snapshot.volumes.get(volume, {}).values() if not it.is_released]


def all_bindings(snapshot: Snapshot) -> Iterator[VolumeBinding]:
    """Yield all volume bindings that have not been released."""
    for volume in snapshot.volumes:
        yield from bindings_of(snapshot, volume)


def service_labels(snapshot: Snapshot, task: Task) -> Mapping[str, str]:
    """Return the current labels of a task's service, or the task's copy if it was deleted."""
    service = snapshot.services.get(task.service)
    return task.service_labels if service is None else service.spec.labels


def may_be_running(task: Task) -> bool:
    """Return whether a service task is assigned to a node that has not yet reported it as ended."""
    state = task.status.state
    return state >= TaskState.ASSIGNED and not is_ended(state) and not is_standalone(task)


def needs_confirmed_stop(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task may still be running and must not overlap with its replacement."""
    return may_be_running(task) and is_at_most_one(task.spec, service_labels(snapshot, task))
