"""Delays the first tasks of a stack's new services until the rest of the stack exists (pure).

`docker stack deploy` creates services one at a time, in random order, and does not notify the API
when it has finished. Programs such as nginx exit if a name does not resolve when they start. These
tasks therefore wait until services stop appearing on their networks. Images are pulled meanwhile.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from cluster.model.assignment import Assignment, Directory
from cluster.model.ids import ServiceId, TaskId
from cluster.model.labels import STACK_LABEL
from cluster.model.task import Task, TaskState

QUIET_S = 2.0
"""Time without a new service after which a `docker stack deploy` is assumed to have finished."""
DELAY_S_MAX = 15.0
FIRST_TASKS_WITHIN_S = 2.0
"""Maximum time from a service's creation to a task's, for it to count as an initial task.

Only initial tasks wait for the other services of their stack to be created.
"""


@dataclass(frozen=True, slots=True)
class _Delay:
    services: AbstractSet[ServiceId]
    began_at: float
    ends_at: float


class StackStart:
    """Delays the first tasks of a new stack until its other services exist."""

    def __init__(self) -> None:
        self._delays: dict[TaskId, _Delay] = {}

    def update(self, assignment: Assignment, now: float) -> set[float]:
        """Recompute how long new tasks wait for the other services of their stack to be created.

        Args:
            assignment: This node's tasks, and the services on their networks.
            now: Monotonic time in seconds.

        Returns:
            The monotonic times at which the waits that this call started or extended will end.
        """
        end_times = set[float]()
        known, self._delays = self._delays, {}
        directory = assignment.directory
        for task in assignment.tasks.values():
            if task.status.state >= TaskState.RUNNING or not _is_first_of_stack(task, directory):
                continue
            delay = known.get(task.id) or _Delay(frozenset(), now, now)
            if now <= delay.ends_at:
                services = {it for a in task.attachments for it in directory.get(a.network, ())}
                if not services <= delay.services:
                    ends_at = min(now + QUIET_S, delay.began_at + DELAY_S_MAX)
                    delay = _Delay(services, delay.began_at, ends_at)
                    end_times.add(ends_at)
            self._delays[task.id] = delay
        return end_times

    def is_delayed(self, task: TaskId, now: float) -> bool:
        """Return whether a task still waits for the rest of its stack at monotonic time `now`."""
        return task in self._delays and now < self._delays[task].ends_at


def _is_first_of_stack(task: Task, directory: Directory) -> bool:
    if STACK_LABEL not in task.service_labels or not task.attachments:
        return False
    entry = directory.get(task.attachments[0].network, {}).get(task.service)
    return entry is not None and task.meta.created_at - entry.created_at < FIRST_TASKS_WITHIN_S
