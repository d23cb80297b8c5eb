"""Selects the anonymous volumes of release 0.4.0 that must outlive their tasks.

A node cannot tell whether a service has a `deploy` section, so it retains those of every stack.
See `docs/design/volumes.md`.
"""

from collections.abc import Callable, Iterable, Mapping

from cluster.model.label_names import JOB_OF_LABEL, SCHEDULE_LABEL, STACK_LABEL
from cluster.model.stack.image_volumes import (
    SERVICE_LABEL,
    SLOT_LABEL,
    TARGET_LABEL,
    enclosing_volume,
    is_random_name,
)
from cluster.model.task import Task, TaskState, is_standalone
from cluster.model.volume import mounted_volumes


def needs_retention(saved_level: int) -> bool:
    """Return whether a node's tasks may be from 0.4.0, given the level in its own `worker/state`.

    The cluster's current level says nothing about that: it may have risen while the node was down.
    """
    return saved_level == 1  # the level of 0.4.0


def volumes_to_retain(
    tasks: Iterable[Task], used_by: Callable[[str], Mapping[str, str]]
) -> dict[str, dict[str, str]]:
    """Return the new labels of each replica's latest anonymous volumes, by volume name.

    Args:
        tasks: The node's tasks, including those that have ended.
        used_by: Returns the names of a task's volumes by target, given its ID.
    """
    latest: dict[tuple[str, int, str], str] = {}
    # A task that was only prepared has empty volumes, so one that has started takes precedence.
    for task in sorted(
        tasks, key=lambda it: (it.status.state >= TaskState.STARTING, it.meta.created_at)
    ):
        if is_standalone(task) or task.service_labels.keys() & {JOB_OF_LABEL, SCHEDULE_LABEL}:
            continue
        for target, volume in used_by(task.id).items():
            if not is_random_name(volume) or volume in mounted_volumes(task):
                continue
            if STACK_LABEL in task.service_labels or enclosing_volume(target, task.spec.mounts):
                latest[task.service_name, task.slot, target] = volume
    return {
        volume: {SERVICE_LABEL: service, SLOT_LABEL: str(slot), TARGET_LABEL: target}
        for (service, slot, target), volume in latest.items()
    }
