"""Tracks this node's tasks, with their networks and services, until they are fully removed.

A task that the managers deleted still has to be drained, so its networks, service and allocations
are retained until then.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from cluster.agent.endpoints.open_ports import OpenPorts
from cluster.agent.tasks.guest_runner import GuestRunner
from cluster.agent.tasks.local_task import LocalTask
from cluster.agent.tasks.runner import TaskRunner
from cluster.agent.tasks.stop_delay import StopDelay, stop_delay
from cluster.endpoint_records.records import Phase
from cluster.model.assignment import Assignment, ServiceInfo
from cluster.model.ids import ServiceId, TaskId
from cluster.model.standalone import ProcessHistory
from cluster.model.task import Readiness, Task, TaskStatus, is_standalone, slot_name
from cluster.model.volume import is_at_most_one, is_node_bound, written_volumes
from dataplane.memo import subset


class TaskTable:
    """The tasks on this node, including deleted ones that are still draining or stopping."""

    def __init__(self) -> None:
        self.runners: dict[TaskId, TaskRunner | GuestRunner] = {}
        self._received: Assignment | None = None
        self._kept = Assignment()
        self._checked: Mapping[TaskId, Task] = {}
        """The managers' copies that `ahead_of` has compared."""
        self._reported: dict[TaskId, TaskStatus] = {}

    @property
    def assignment(self) -> Assignment | None:
        """The tasks assigned to this node, plus deleted tasks that it has not finished removing.

        None until the first assignment has been applied.
        """
        return None if self._received is None else self._kept

    @property
    def is_adopting(self) -> bool:
        """Whether any task is still being checked for a process that a previous daemon started."""
        return any(runner.local.is_adopting for runner in self.runners.values())

    def take(self, assignment: Assignment) -> list[Task]:
        """Update the table with the managers' latest task list, and return the new tasks."""
        self._received = assignment
        for task_id, runner in self.runners.items():
            task = assignment.tasks.get(task_id)
            runner.local.is_deleted = task is None
            if task is None:
                continue
            if task is not runner.local.task and task.data != runner.local.task.data:
                runner.wake()  # even if it is settled, it must keep its anonymous volumes
            runner.local.task = task
        self._retain(assignment)
        return [task for task_id, task in assignment.tasks.items() if task_id not in self.runners]

    def _retain(self, assignment: Assignment) -> None:
        """Add to `assignment` the objects that the deleted tasks still need."""
        kept = [r.local.task for r in self.runners.values() if r.local.is_deleted]
        networks = {attachment.network for task in kept for attachment in task.attachments}
        services = {task.service for task in kept}
        left = networks - assignment.networks.keys()
        deleted, old = {task.id: task for task in kept}, self._kept
        self._kept = Assignment(
            subset(old.networks, networks) | assignment.networks,
            subset(old.services, services) | assignment.services,
            deleted | assignment.tasks,
            subset(old.allocations, deleted) | assignment.allocations,
            directory=subset(old.directory, left) | assignment.directory,
        )

    def service_of(self, task: Task) -> ServiceInfo | None:
        """Return a task's service, or None if it was removed."""
        return None if self._received is None else self._received.services.get(task.service)

    def declared_ports(self, task: TaskId) -> set[tuple[str, int]]:
        """Return the (protocol, target port) pairs that a task's service declares, but no range."""
        runner = self.runners.get(task)
        service = None if runner is None else self._kept.services.get(runner.local.task.service)
        ports = () if service is None else service.endpoint.ports
        found = {(port.protocol, port.target_port) for port in ports if port.count == 1}
        return found | ({("tcp", service.https_port)} if service and service.https_port else set())

    def stop_delay(self, local: LocalTask) -> StopDelay:
        """Return the delay between draining a task and sending it the stop signal."""
        service = self._kept.services.get(local.task.service)
        return stop_delay(local.task, service, is_deleted=local.is_deleted)

    def forget(self, task: TaskId) -> None:
        """Drop a task from the table after it has been removed from the runtime."""
        del self.runners[task]
        self._reported.pop(task, None)
        # No further assignment may come, and a retained service would keep its ports published.
        self._retain(self._received or Assignment())
        self._kept = replace(self._kept, tasks=subset(self._kept.tasks, self.runners))

    def local_tasks(self) -> Iterator[LocalTask]:
        """Return the local state of every task."""
        return (runner.local for runner in self.runners.values())

    def statuses(self) -> dict[TaskId, TaskStatus]:
        """Return the status of every task."""
        return {task: runner.local.status for task, runner in sorted(self.runners.items())}

    def histories(self) -> dict[TaskId, ProcessHistory]:
        """Return the last start and exit of every task."""
        return {task: runner.local.history for task, runner in sorted(self.runners.items())}

    def interruptions(self) -> dict[TaskId, str]:
        """Return the cause for each task that is stopped by a host reboot or shutdown."""
        started = (it for it in self.local_tasks() if it.is_started or it.is_adopting)
        return {it.task.id: it.interruption for it in started if it.interruption}

    def movable_services(self) -> set[ServiceId]:
        """Return the services with a serving replica here that could run on another node."""
        serving = {key for key, it in self.phases().items() if it is Phase.SERVING}
        tasks = (self.runners[key].local.task for key in serving.union(self.open_ports()))
        return {
            task.service
            for task in tasks
            if task.slot
            and self._kept.allocations.get(task.id)
            and not is_node_bound(task, task.service_settings)
        }

    def sandboxes(self) -> frozenset[TaskId]:
        """Return the IDs of the tasks that need a network namespace."""
        return frozenset(t for t, runner in self.runners.items() if runner.local.needs_sandbox)

    def phases(self) -> dict[TaskId, Phase]:
        """Return the endpoint phase (starting, serving or draining) of each reachable task."""
        found = ((task, runner.local.phase) for task, runner in sorted(self.runners.items()))
        return {task: phase for task, phase in found if phase is not None}

    def readiness(self) -> dict[TaskId, Readiness]:
        """Return the readiness of the tasks whose service has `hivewire.ready`."""
        return {key: it.local.readiness for key, it in self.runners.items() if it.local.readiness}

    def ready_counts(self) -> dict[str, int]:
        """Return the number of ready replicas of each service with `hivewire.ready`, by name."""
        counts = Counter[str]()
        for local in self.local_tasks():
            if local.readiness and not local.is_deleted:
                is_serving = local.phase is not None and local.phase.is_serving
                counts[local.task.service_name] += is_serving and local.readiness is Readiness.READY
        return counts

    def pass_on_ready_commands(self) -> None:
        """Give each runner its service's command. The tasks of a removed service keep theirs."""
        services = {} if self._received is None else self._received.services
        for runner in self.runners.values():
            key = runner.local.task.service
            if key in services and isinstance(runner, TaskRunner):
                runner.ready.set_command(services[key].settings.ready_command)

    def open_ports(self) -> OpenPorts:
        """Return the open ports of the healthy tasks whose phase does not tell them."""
        return {
            local.task.id: local.history.listening
            for local in self.local_tasks()
            if local.history.listening and local.phase in (Phase.SERVING, Phase.NOT_LISTENING)
        }

    def checked_hosts(self) -> dict[TaskId, frozenset[str]]:
        """Return the hostnames that the health check of each starting task may use."""
        return {
            task: runner.local.checked_hosts
            for task, runner in self.runners.items()
            if runner.local.checked_hosts is not None
            and runner.local.phase in {None, Phase.STARTING}
        }

    def to_report(self, task: TaskId) -> TaskStatus | None:
        """Return a task's status if it changed since the last call, or else None."""
        status = self.runners[task].local.status
        if self._reported.get(task) == status:
            return None
        self._reported[task] = status
        return status

    def ahead_of(self, assignment: Assignment) -> dict[TaskId, TaskStatus]:
        """Return the local task statuses that are newer than those in the managers' assignment.

        Call it after `take`. Managers do not send a task again for a change of its status, so only
        a copy that has just arrived shows what they know.
        """
        checked, self._checked = self._checked, assignment.tasks
        return {
            key: status
            for key, task in assignment.tasks.items()
            if task is not checked.get(key) and (status := self.runners[key].local.missed_status)
        }


def may_overlap(task: Task, others: Iterable[LocalTask], *, is_uncertain: bool) -> bool:
    """Return whether a task must wait to start because a previous instance may still be running.

    This applies only to tasks that must never have two instances running at once. A previous
    instance is a stopping task in the same service slot, or one of another service that writes to
    the same volume.

    The scheduler normally ensures this. The node checks it again, because managers that were
    restored from a backup are unaware of tasks that started after the backup.

    Args:
        task: The task to start.
        others: All tasks of this node.
        is_uncertain: Whether `others` may be incomplete, in which case such a task always waits.
            This is so until a manager has sent the node's task list, and while unassigned processes
            are being stopped.
    """
    if is_standalone(task) or not is_at_most_one(task, task.service_settings):
        return False
    return is_uncertain or any(it.is_stopping and _conflict(task, it.task) for it in others)


def _conflict(task: Task, other: Task) -> bool:
    if is_standalone(other):
        return False
    if other.service_name == task.service_name:
        return slot_name(other) == slot_name(task)
    # The service may have been redeployed under another name.
    written = written_volumes(task, task.service_settings)
    return not set(written).isdisjoint(written_volumes(other, other.service_settings))
