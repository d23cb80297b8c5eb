"""Derives Docker's container events from two states of a node's tasks (pure)."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.api.docker_json.container import (
    Container,
    ContainerState,
    container_state,
    labels_of,
)
from cluster.api.engine.event_diff import CONTAINER, Event
from cluster.model.assignment import Assignment
from cluster.model.ids import TaskId
from cluster.model.task import Task, container_id, task_name

_LIFECYCLE_ACTIONS = {ContainerState.CREATED: "create", ContainerState.RUNNING: "start",
         ContainerState.EXITED: "die"}  # fmt: skip
"""The event action that leads to each container state, in lifecycle order."""


def container_events(old: Assignment, new: Assignment, now: float) -> list[Event]:
    """Return the container events that occurred between two observations of a node's tasks.

    Args:
        old: The earlier assignment.
        new: The later assignment.
        now: The timestamp for the events, as Unix time in seconds.
    """
    before, after = _states(old), _states(new)
    order = list(_LIFECYCLE_ACTIONS)
    events: list[Event] = []
    for task_id, state in after.items():
        known = before.get(task_id)
        begun = 0 if known is None else order.index(known) + 1
        task = new.tasks[task_id]
        events += [
            _event(task, new, _LIFECYCLE_ACTIONS[it], now)
            for it in order[begun : order.index(state) + 1]
        ]
    gone = [old.tasks[task_id] for task_id in before if task_id not in after]
    return events + [_event(task, old, "destroy", now) for task in gone]


def _states(assignment: Assignment) -> Mapping[TaskId, ContainerState]:
    found = {task.id: container_state(task) for task in assignment.tasks.values()}
    return {task_id: state for task_id, state in found.items() if state is not None}


def _event(task: Task, assignment: Assignment, action: str, now: float) -> Event:
    labels = labels_of(Container(task, assignment))
    attributes = {**labels, "image": task.spec.image, "name": task_name(task)}
    if action == "die":
        attributes["exitCode"] = str(task.status.exit_code)
    return Event(CONTAINER, action, container_id(task.id), attributes, labels, int(now * 1e9))
