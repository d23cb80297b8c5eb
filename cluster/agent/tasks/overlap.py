"""Decides whether a task must wait for a previous instance on its node to stop (pure).

Some tasks must never have two instances running at once ("at-most-one"), for example because they
write to a volume. The scheduler normally ensures this. The node checks it again, because managers
that were restored from a backup are unaware of tasks that started after the backup.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.agent.tasks.local_task import LocalTask
from cluster.model.task import Task, is_standalone, slot_name
from cluster.model.volume import is_at_most_one, written_volumes


def may_overlap(task: Task, others: Iterable[LocalTask], *, is_uncertain: bool) -> bool:
    """Return whether a task must wait to start because a previous instance may still be running.

    This applies only to tasks that must never have two instances running at once. A previous
    instance is a stopping task in the same service slot, or one of another service that writes to
    the same volume.

    Args:
        task: The task to start.
        others: All tasks of this node.
        is_uncertain: Whether `others` may be incomplete, in which case such a task always waits.
            This is so until a manager has sent the node's task list, and while unassigned processes
            are being stopped.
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
