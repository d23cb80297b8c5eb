"""Reviews the storage that nodes report for their tasks, and adds it to the tasks (pure).

That storage gets ordinary volume bindings. A new task waits for this review before it starts.

Invariants:
- A report binds only the replica of its own task, and only to the node of that task. It can name
  neither a host path that the spec does not mount, nor the volume of another replica.
- A task that has run keeps its storage: the report of a slot's latest such task is accepted.
- A task that has not started is replaced if it lacks data of its replica, because it was placed
  before that data was known.

Source: `docs/design/volumes.md`.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from random import Random

from msgspec import structs

from cluster.control.bindings.recording import unrecorded_by_task
from cluster.control.bindings.replica_data import ReplicaData
from cluster.control.clock import DeadlineClock
from cluster.control.slot_updates import EligibleNodes, SlotUpdates
from cluster.control.slots import Slot, is_discarded, is_live, slots_of, stop
from cluster.model.ids import NodeId, ServiceId
from cluster.model.service import Service
from cluster.model.task import Task, TaskState, has_process, slot_name
from cluster.model.task_data import NO_DATA, TaskData
from cluster.model.volume import (
    is_at_most_one,
    mountable,
    mounted_volumes,
    volume_name,
    writes_to_host,
)
from cluster.state.changes import Change, PutVolumeBinding, SetTaskData
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group
from cluster.state.volumes import bindings_of, may_be_running


def review(
    snapshot: Snapshot, now: float, rng: Random, services: Iterable[ServiceId] | None = None
) -> list[Change]:
    """Return the changes that accept the nodes' reports, or replace the tasks that are misplaced.

    Args:
        snapshot: The cluster state.
        now: Unix time in seconds.
        rng: The source of new task IDs.
        services: The services to process, or None for all.
    """
    reviewer = _Reviewer(snapshot, now, rng)
    return [
        change
        for key in (snapshot.services if services is None else services)
        if (service := snapshot.services.get(key))
        for slot in snapshot.tasks.by_service.get(key, NO_TASKS).derive(_slots_with_reports)
        for change in reviewer.review(service, slot)
    ]


def _slots_with_reports(tasks: Group) -> list[Slot]:
    """Return the slots of a service that has any report, those with a started task first."""
    if all(it.status.data == NO_DATA for it in tasks.values()):
        return []
    slots = slots_of(it for it in tasks.values() if not is_discarded(it))
    return sorted(slots.values(), key=lambda slot: not any(map(_has_run, slot.tasks)))


def _has_run(task: Task) -> bool:
    return bool(task.serving_since) or has_process(task.status)


class _Reviewer:
    """One pass over the reports, which takes its own earlier decisions into account."""

    def __init__(self, snapshot: Snapshot, now: float, rng: Random) -> None:
        self._snapshot = snapshot
        self._now = now
        self._rng = rng
        self._replicas = ReplicaData(snapshot)
        self._accepted: list[Task] = []
        """The tasks that get data in this pass, which has no bindings yet."""

    def review(self, service: Service, slot: Slot) -> Iterator[Change]:
        """Yield the changes for the tasks of one slot."""
        holder = next(filter(_has_run, reversed(slot.tasks)), None)
        if holder is not None and (changes := list(self._accept(service, holder))):
            yield from changes
            return  # the next pass compares the other tasks with the new bindings
        task = next(filter(is_live, reversed(slot.tasks)), None)
        if task is None or task is holder or not may_be_running(task):
            return
        # The run of a scheduled job has only one task.
        is_replaceable = task.status.state < TaskState.STARTING and not service.spec.is_scheduled
        if is_replaceable and self._is_misplaced(service, task):
            yield from self._replace(service, slot, task)
        else:
            yield from self._accept(service, task)

    def _replace(self, service: Service, slot: Slot, task: Task) -> Iterator[Change]:
        """Yield the changes that give a slot another task, whatever its restart policy says."""
        # If an older task still runs, its update or move makes another attempt.
        if not any(is_live(it) for it in slot.tasks if it is not task):
            clock = DeadlineClock(self._now)
            updates = SlotUpdates(service, EligibleNodes(self._snapshot), clock, self._rng)
            yield updates.new_task(slot.key, before=task, is_update=task.is_update)
        yield from stop(task, TaskState.SHUTDOWN, self._now)

    def _accept(self, service: Service, task: Task) -> Iterator[Change]:
        """Yield the changes that add the valid part of a task's report to its data."""
        if task.data.includes(task.status.data):
            return
        data = task.data | self._valid_report(service, task)
        if task.is_data_reviewed and data == task.data:
            return
        # These were left by tasks that have run before the service gave up its data for a while.
        names = dict(data.volumes)
        for binding in self._replicas.anonymous_bindings(task):
            if names.get(binding.target, binding.volume) != binding.volume:
                yield PutVolumeBinding(replace(binding, is_released=True))
        accepted = replace(task, data=data)
        self._accepted.append(accepted)
        if not task.standby_for:
            yield from map(PutVolumeBinding, unrecorded_by_task(self._snapshot, accepted))
        yield SetTaskData(task.id, data, is_reviewed=True)

    def _valid_report(self, service: Service, task: Task) -> TaskData:
        report = mountable(task, task.status.data)
        if service.spec.settings.node_bound is False:
            return TaskData(is_on_network=report.is_on_network)
        written = {volume_name(task, it) for it in task.spec.mounts if writes_to_host(it)}
        if task.service_settings.job_of:  # it must not take a binding away from its parent
            here = (None, task.node)
            written = {it for it in written if self._nodes_by_slot(it, task).get(task.slot) in here}
        volumes = report.volumes if self._replicas.keeps_anonymous_volumes(task) else ()
        return structs.replace(
            report,
            volumes=tuple(it for it in volumes if not self._is_taken(it[1], task)),
            directories=tuple(it for it in report.directories if it in written),
        )

    def _is_taken(self, volume: str, task: Task) -> bool:
        """Return whether another replica has, or has had, a volume with this name."""
        owners = set(self._snapshot.volumes.get(volume, ()))
        owners.update(slot_name(it) for it in self._accepted if volume in mounted_volumes(it))
        return bool(owners - {slot_name(task)})

    def _is_misplaced(self, service: Service, task: Task) -> bool:
        """Return whether the scheduler would have placed a task differently, had it known more."""
        settings = service.spec.settings
        expected = self._replicas.expected(task)
        if not task.data.includes(TaskData(expected.volumes)):
            return True
        data = expected | self._valid_report(service, task)
        for path in set(data.directories) - set(task.data.directories):
            nodes = self._nodes_by_slot(path, task)
            if task.slot in nodes:
                is_misplaced = nodes[task.slot] != task.node
            elif settings.shares_volumes:
                is_misplaced = bool(nodes) and task.node not in nodes.values()
            else:
                is_exclusive = is_at_most_one(replace(task, data=data), settings)
                is_second = task.node in nodes.values() and not service.spec.mode.is_job
                is_misplaced = is_exclusive and is_second
            if is_misplaced:
                return True
        return False

    def _nodes_by_slot(self, path: str, task: Task) -> dict[int, NodeId | None]:
        """Return the nodes to which a host path binds the replicas of a task's service."""
        if not task.slot:
            return {}  # the task of a global service has only one possible node
        name = task.service_settings.job_of or task.service_name
        bindings = (it for it in bindings_of(self._snapshot, path) if it.service == name)
        nodes: dict[int, NodeId | None] = {it.slot: it.node for it in bindings}
        for other in self._accepted:
            if other.service == task.service and path in other.data.directories:
                nodes[other.slot] = other.node
        return nodes
