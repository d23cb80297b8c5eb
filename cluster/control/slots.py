"""Groups a service's tasks by slot (pure).

A slot of a replicated service is a number, a slot of a global service is a node. Its newest task
speaks for it. The others are being stopped, or are history; but during an update or a move, the
previous task keeps running until the new one can take over.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from cluster.control.clock import wait_start
from cluster.model.ids import NodeId, ServiceId
from cluster.model.service import PortSpec, Service, TaskSpec, host_ports
from cluster.model.task import Task, TaskState, TaskStatus, is_ended
from cluster.state.changes import Change, PutTask, ReportStatus, SetDesiredState
from cluster.state.snapshot import Snapshot

SlotKey = int | NodeId
"""1.. for replicated services, the node for global ones."""


@dataclass(frozen=True, slots=True)
class Slot:
    """One slot's tasks."""

    key: SlotKey
    tasks: tuple[Task, ...]
    """Oldest first; at least one."""

    @property
    def newest(self) -> Task:
        """The task that speaks for the slot."""
        return self.tasks[-1]

    @property
    def predecessor(self) -> Task | None:
        """The task before the newest that is still meant to run; None: there is none."""
        return next(filter(is_live, self.tasks[-2::-1]), None)


def all_services(snapshot: Snapshot) -> list[ServiceId]:
    """Return the ids of all services, also of those that are gone and left tasks behind."""
    services = snapshot.services
    return [*services, *(i for i in snapshot.tasks.by_service if i not in services)]


def slots_of(tasks: Iterable[Task]) -> dict[SlotKey, Slot]:
    """Return the slots of one service's tasks (given in order of creation), sorted by key."""
    found: defaultdict[SlotKey, list[Task]] = defaultdict(list)
    for task in tasks:
        found[slot_key(task)].append(task)
    return {
        key: Slot(
            key,
            tuple(sorted(found[key], key=_creation_order) if len(found[key]) > 1 else found[key]),
        )
        for key in sorted(found, key=lambda key: (str(type(key)), key))
    }


def with_changes(slot: Slot, changes: Sequence[Change]) -> Slot:
    """Return `slot` with the new tasks and desired states in `changes`, which concern only it."""
    if not changes:
        return slot
    tasks = {task.id: task for task in slot.tasks}
    for change in changes:
        if isinstance(change, PutTask):
            tasks[change.task.id] = change.task
        elif isinstance(change, SetDesiredState):
            tasks[change.id] = replace(tasks[change.id], desired_state=change.state)
    return Slot(slot.key, tuple(sorted(tasks.values(), key=_creation_order)))


def slot_key(task: Task) -> SlotKey:
    """Return the slot that `task` is an attempt at."""
    return task.slot or task.node or NodeId("")


def should_run(task: Task) -> bool:
    """Return whether `task` is meant to run."""
    return task.desired_state <= TaskState.RUNNING


def is_live(task: Task) -> bool:
    """Return whether `task` is meant to run and has not ended."""
    return should_run(task) and not is_ended(task.status.state)


def is_serving(task: Task) -> bool:
    """Return whether `task` runs and gets traffic."""
    return task.status.state is TaskState.RUNNING and not task.status.is_opening


def creation_time(task: Task) -> float:
    """Return what the leader's clock showed when it made `task`, unix seconds.

    `created_at` orders a slot's tasks: it stays in the future once a clock was there.
    """
    return task.meta.updated_at or task.meta.created_at


def to_leader_time(task: Task, reported_at: float, now: float) -> float:
    """Return when something happened to `task` that its node dates `reported_at`.

    The time of creation, by a manager's clock, bounds a node's clock that is behind, and takes the
    place of one that is ahead.
    """
    earliest = wait_start(creation_time(task), now)
    return earliest if reported_at > now else max(reported_at, earliest)


def serving_since(task: Task, now: float) -> float:
    """Return since when `task` has served, by our clock as well as it can be told."""
    return to_leader_time(task, task.serving_since, now)


def is_finished(task: Task) -> bool:
    """Return whether nothing of `task` runs, nor will: it ended, or no node will be told of it."""
    is_assigned = task.status.state >= TaskState.ASSIGNED
    return is_ended(task.status.state) or (not should_run(task) and not is_assigned)


def is_outdated(service: Service, task: Task) -> bool:
    """Return whether `task` was made for another wish than the service has now.

    Host-mode ports are part of it: they are fixed when a task gets its node. Other ports are not:
    they lead to whatever tasks there are. (Swarm replaces tasks for any port, see IsTaskDirty.)
    """
    if task.spec_version < service.spec_version and not _is_equivalent(
        task.spec, service.spec.task
    ):
        return True
    return task.host_ports is not None and not _ports_match(
        host_ports(service.spec.ports), task.host_ports
    )


def _is_equivalent(old: TaskSpec, new: TaskSpec) -> bool:
    """Return whether a task of the `old` spec does for the `new` one.

    Platforms do not count: they follow from the image, and clients that did not ask its registry
    leave them out.
    """
    if old.placement.platforms != new.placement.platforms:
        placement = replace(old.placement, platforms=new.placement.platforms)
        old = replace(old, placement=placement)
    return old == new


def stop(task: Task, desired: TaskState, now: float) -> list[Change]:
    """Return what makes `task` want `desired` (SHUTDOWN or REMOVE).

    A task that no node has been told of ends with it: nobody else would ever report that.
    """
    changes: list[Change] = []
    if task.desired_state < desired:
        changes.append(SetDesiredState(task.id, desired))
    if task.status.state < TaskState.ASSIGNED:
        status = TaskStatus(TaskState.SHUTDOWN, now, "shutdown before it had a node")
        changes.append(ReportStatus(task.id, task.node, status))
    return changes


def _ports_match(requested: Sequence[PortSpec], ports: Sequence[PortSpec]) -> bool:
    """Return whether allocated `ports` satisfy `requested`, where published port 0 matches any."""
    return len(requested) == len(ports) and all(
        port == (spec if spec.published_port else replace(spec, published_port=port.published_port))
        for spec, port in zip(requested, ports, strict=True)
    )


def _creation_order(task: Task) -> tuple[bool, float]:
    """Sort by creation; the wanted one last whatever the clocks of successive leaders say."""
    return should_run(task), task.meta.created_at
