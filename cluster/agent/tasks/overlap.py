"""Decides whether an at-most-one task must wait for another process on its node (pure).

The scheduler keeps such tasks apart, but managers that were restored from a backup do not know
every process.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.agent.tasks.local_task import LocalTask
from cluster.model.task import Task, is_standalone, slot_name
from cluster.model.volume import is_at_most_one, written_volumes


def may_overlap(task: Task, others: Iterable[LocalTask], *, is_uncertain: bool) -> bool:
    """Return whether an at-most-one task must wait before it starts.

    Args:
        task: The task to start.
        others: All tasks of this node.
        is_uncertain: No manager has confirmed the saved assignment, or a process that no
            assignment names may still be running.
    """
    if is_standalone(task) or not is_at_most_one(task.spec, task.service_labels):
        return False
    return is_uncertain or any(it.is_stopping and _conflict(task, it.task) for it in others)


def _conflict(task: Task, other: Task) -> bool:
    if is_standalone(other):
        return False
    if other.service_name == task.service_name:
        return slot_name(other) == slot_name(task)
    # The service may have been redeployed under another name.
    written = written_volumes(task, task.service_labels)
    return not set(written).isdisjoint(written_volumes(other, other.service_labels))
