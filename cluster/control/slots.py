"""Groups a service's tasks by slot, and classifies tasks by their state (pure).

A slot is the position of one replica. It is identified by a number in a replicated service, and by
a node in a global service. The newest task determines the slot's state, and the older ones are
stopping or kept as history. During an update or a move, however, the previous task keeps running
until the new one can take over.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from cluster.control.clock import wait_start
from cluster.model.ids import NodeId, ServiceId
from cluster.model.node import NodeState
from cluster.model.service import (
    PortSpec,
    RestartCondition,
    RestartPolicy,
    Service,
    ServiceSpec,
    as_ranges,
    host_ports,
)
from cluster.model.stack.compose_defaults import has_compose_defaults
from cluster.model.stack.purpose import Purpose
from cluster.model.task import (
    Readiness,
    Task,
    TaskState,
    TaskStatus,
    is_ended,
    is_stopping,
    is_unhealthy,
    lacks_declared_port,
)
from cluster.state.changes import Change, PutTask, ReportStatus, SetDesiredState
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS

SlotKey = int | NodeId
"""Identifies a slot: the replica number (from 1), or the node ID for a global service."""


@dataclass(frozen=True, slots=True)
class Slot:
    """The current and earlier tasks of one replica of a service."""

    key: SlotKey
    tasks: tuple[Task, ...]
    """The slot's tasks, oldest first. Never empty."""

    @property
    def newest(self) -> Task:
        """The slot's most recent task, which determines its state."""
        return self.tasks[-1]

    @property
    def predecessor(self) -> Task | None:
        """The older task that is still active while the newest task replaces it, or None.

        If there are several, this is the most recent one.
        """
        return next(filter(is_live, self.tasks[-2::-1]), None)


def all_services(snapshot: Snapshot) -> list[ServiceId]:
    """Return the IDs of all services, including deleted services that still have tasks."""
    services = snapshot.services
    return [*services, *(i for i in snapshot.tasks.by_service if i not in services)]


def slots_of(tasks: Iterable[Task]) -> dict[SlotKey, Slot]:
    """Group one service's tasks, given in creation order, into slots that are sorted by key."""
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
    """Return a copy of `slot` with the new tasks and desired states in `changes` applied.

    All changes must refer to this slot.
    """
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
    """Return the key of a task's slot: its replica number, or its node ID for a global service."""
    return task.slot or task.node or NodeId("")


def should_run(task: Task) -> bool:
    """Return whether the managers intend a task to run, rather than to stop."""
    return task.desired_state <= TaskState.RUNNING


def is_live(task: Task) -> bool:
    """Return whether a task has not ended and is not being stopped."""
    return should_run(task) and not is_ended(task.status.state)


def is_discarded(task: Task) -> bool:
    """Return whether a task has ended and belongs to no replica. Only its log may be needed."""
    return task.desired_state >= TaskState.REMOVE and is_ended(task.status.state)


def is_serving(task: Task) -> bool:
    """Return whether a task is running and ready to receive traffic."""
    return task.status.state is TaskState.RUNNING and not task.status.is_opening


def is_impaired(task: Task) -> bool:
    """Return whether a task keeps running although it is unhealthy or has a closed target port.

    A service that declares no port may be a worker, which can close its last socket and work on.
    """
    return is_unhealthy(task.status) or lacks_declared_port(task.status)


def accepts_traffic(task: Task) -> bool:
    """Return whether a task has begun to serve, and is neither stopping nor impaired.

    A task that is stopping gets no new connections, although it may run for its whole grace period.
    Readiness is ignored, because a standby is a working replica.
    """
    return is_in_service(task) and not is_impaired(task)


def is_in_service(task: Task) -> bool:
    """Return whether a task has begun to serve and is not stopping, even if it is impaired."""
    return is_serving(task) and should_run(task) and not is_stopping(task.status)


def is_ready(task: Task) -> bool:
    """Return whether a task in service was last known to pass its `hivewire.ready` command."""
    return task.status.readiness.has_passed and is_in_service(task)


def has_stale_readiness(task: Task, snapshot: Snapshot) -> bool:
    """Return whether a task's result of `hivewire.ready` is frozen, because its daemon is away."""
    node = snapshot.nodes.get(task.node) if task.node else None
    is_away = node is None or node.state is not NodeState.READY
    return is_away or task.status.readiness is Readiness.STALE


def keeps_service_up(task: Task, spec: ServiceSpec) -> bool:
    """Return whether a task ends its service's outage, provided that its node is reachable."""
    return is_ready(task) if spec.settings.ready_command else accepts_traffic(task)


def importance(task: Task) -> tuple[bool, bool]:
    """Return a sort key by which the tasks whose stop affects clients least come first.

    Ready replicas come last, even unhealthy ones, so that a database fails over only once.
    """
    return is_ready(task), accepts_traffic(task)


def creation_time(task: Task) -> float:
    """Return the Unix time, in seconds, at which the leader created a task.

    Use this instead of `meta.created_at` to measure delays. That field sorts the tasks of a
    replica, so it is never earlier than the previous task's value. If a manager's clock was once
    ahead, it can therefore be in the future.
    """
    return task.meta.updated_at or task.meta.created_at


def to_leader_time(task: Task, reported_at: float, now: float) -> float:
    """Correct a timestamp that a task's node reported, in case the node's clock is wrong.

    A timestamp that is before the task's creation or in the future is replaced by the creation
    time, which comes from a manager's clock.

    Args:
        task: The task to which the timestamp refers.
        reported_at: The timestamp, in Unix seconds by the node's clock.
        now: The leader's current Unix time in seconds.
    """
    earliest = wait_start(creation_time(task), now)
    return earliest if reported_at > now else max(reported_at, earliest)


def serving_since(task: Task, now: float) -> float:
    """Return the Unix time at which a task began to serve, corrected for its node's clock error."""
    return to_leader_time(task, task.serving_since, now)


def is_finished(task: Task) -> bool:
    """Return whether a task is in a terminal state, or was stopped before being assigned."""
    is_assigned = task.status.state >= TaskState.ASSIGNED
    return is_ended(task.status.state) or (not should_run(task) and not is_assigned)


def completed_replicas(snapshot: Snapshot, service: Service) -> list[Task]:
    """Return the tasks of a declared one-off task that have succeeded. A job has no replicas."""
    return exited_replicas(snapshot, service) if service.spec.purpose is Purpose.ONE_OFF else []


def exited_replicas(snapshot: Snapshot, service: Service) -> list[Task]:
    """Return the tasks that exited with code 0 and are not replaced. A job has no replicas."""
    if service.spec.mode.is_job or not service.spec.may_complete:
        return []
    tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
    return [it for it in tasks if it.status.state is TaskState.COMPLETE and should_run(it)]


def has_completed(snapshot: Snapshot, service: Service) -> bool:
    """Return whether a service may be a one-off task that has no task left to run."""
    is_server = service.spec.purpose is Purpose.SERVER
    return not (is_server or service.spec.mode.is_job) and has_succeeded(snapshot, service)


def has_succeeded(snapshot: Snapshot, service: Service) -> bool:
    """Return whether a task of a service's current run has exited with 0, and none is left."""
    tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
    has_exited = any(it.status.state is TaskState.COMPLETE and should_run(it) for it in tasks)
    return has_exited and not any(map(is_live, tasks))


def is_outdated(service: Service, task: Task) -> bool:
    """Return whether a task no longer matches its service's spec and must be replaced.

    A change to a host-mode port makes a task outdated, because those ports are fixed when the task
    is created. A change to an ingress port does not, because ingress ports forward to whichever
    tasks exist. (Docker Swarm replaces tasks after any port change; see IsTaskDirty.)

    A task is also outdated if a label lets it bypass an egress policy that a rollback has restored.
    Jobs are exempt, because they would run again.
    """
    has_policy = service.spec.settings.egress is not None
    if has_policy and task.service_settings.allows_socketcall and not service.spec.mode.is_job:
        return True
    if task.spec_version < service.spec_version and not _is_equivalent(task, service.spec):
        return True
    return task.host_ports is not None and not _ports_match(
        host_ports(service.spec.ports), task.host_ports
    )


def _is_equivalent(task: Task, spec: ServiceSpec) -> bool:
    """Return whether a task with an earlier spec also satisfies its service's `spec`.

    These differences are ignored:

    - The platforms. They are derived from the image, and clients that do not query the registry
      omit them.
    - A change from Swarm's default restart policy to the default of a Compose service, which
      results from deploying an unchanged file after an upgrade.
    - The restart policy of a completed replica, if neither policy restarts it. Declaring a one-off
      task must not run it again.
    """
    old = task.spec
    new = spec.task
    defaults = RestartPolicy(), RestartPolicy(RestartCondition.ON_FAILURE)
    if has_compose_defaults(spec.labels) and (old.restart, new.restart) == defaults:
        old = replace(old, restart=new.restart)
    is_final = RestartCondition.ANY not in (old.restart.condition, new.restart.condition)
    if task.status.state is TaskState.COMPLETE and is_final and not spec.mode.is_job:
        old = replace(old, restart=new.restart)
    if old.placement.platforms != new.placement.platforms:
        placement = replace(old.placement, platforms=new.placement.platforms)
        old = replace(old, placement=placement)
    return old == new


def stop(task: Task, desired: TaskState, now: float) -> list[Change]:
    """Return the changes that stop a task.

    A task that is not assigned yet is also marked as shut down, because no node would report that.

    Args:
        task: The task to stop.
        desired: SHUTDOWN to keep the task as history, or REMOVE to delete it after it stops.
        now: Unix time in seconds.
    """
    changes: list[Change] = []
    if task.desired_state < desired:
        changes.append(SetDesiredState(task.id, desired))
    if task.status.state < TaskState.ASSIGNED:
        status = TaskStatus(TaskState.SHUTDOWN, now, "shut down before being scheduled")
        changes.append(ReportStatus(task.id, task.node, status))
    return changes


def _ports_match(requested: Sequence[PortSpec], ports: Sequence[PortSpec]) -> bool:
    """Return whether allocated `ports` satisfy `requested`, where published port 0 matches any."""
    if len(requested) != len(ports):
        # A label that restricts one port of a range splits it, and the parts stay when it is gone.
        ports = as_ranges(ports)
    return len(requested) == len(ports) and all(
        port == (spec if spec.published_port else replace(spec, published_port=port.published_port))
        for spec, port in zip(requested, ports, strict=True)
    )


def _creation_order(task: Task) -> tuple[bool, float]:
    """Return a sort key by creation time. Tasks that should run sort last, despite clock errors."""
    return should_run(task), task.meta.created_at
