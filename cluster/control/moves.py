"""Decides which tasks must move off a working node, and when (pure).

A task moves for one of three reasons:

- Its node is drained or no longer meets its placement constraints. Such a *displaced* task keeps
  serving until the service's update settings allow it to move, or until the drain timeout.
  The service's last serving replica outlasts that timeout.
- The user requested a rebalance. Moves that have not happened by its deadline are abandoned.
- Its host is shutting down. The node itself stops the tasks that have not moved in time.

Invariants: a replica that stores data in a local volume is never moved. A move does not change the
service's update status. See `docs/design/control-plane.md`.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property

from cluster.control.clock import DeadlineClock, wait_start
from cluster.control.constraints import meets
from cluster.control.replacement import down_node
from cluster.control.slots import (
    Slot,
    accepts_traffic,
    importance,
    is_impaired,
    is_live,
    is_outdated,
    is_serving,
    serving_since,
)
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import Availability, Node, NodeState
from cluster.model.service import Service, UpdateOrder
from cluster.model.task import Task, TaskState
from cluster.model.volume import is_at_most_one, is_node_bound
from cluster.state.changes import Change, SetPlacement
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volumes import may_be_running, service_settings


def is_displaced(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task's node is drained or no longer meets its placement constraints.

    Such a task must move to another node. The result is always False for a replica that writes to a
    local volume, because it must stay with its data.
    """
    node = snapshot.nodes.get(task.node) if task.node else None
    return node is not None and _is_displaced_from(snapshot, task, node)


def _is_displaced_from(snapshot: Snapshot, task: Task, node: Node) -> bool:
    constraints = task.spec.placement.constraints
    is_drained = node.spec.availability is Availability.DRAIN
    if not is_drained and (not constraints or meets(node, constraints)):
        return False
    if not may_be_running(task):
        return False
    return not (task.slot and is_node_bound(task, service_settings(snapshot, task)))


def _is_evacuated(snapshot: Snapshot, task: Task, node: Node) -> bool:
    """Return whether a replica should leave its node because the host is shutting down."""
    if not node.description.is_shutting_down or not may_be_running(task):
        return False
    return bool(task.slot) and not is_node_bound(task, service_settings(snapshot, task))


def must_leave(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task must move to another node.

    This is the case if its node is drained, is shutting down, or no longer meets the task's
    placement constraints. The function is called very often, so the cheap checks come first.
    """
    node = snapshot.nodes.get(task.node) if task.node else None
    if node is None:
        return False
    return _is_displaced_from(snapshot, task, node) or _is_evacuated(snapshot, task, node)


def keep_placed(snapshot: Snapshot, services: Iterable[ServiceId] | None = None) -> list[Change]:
    """Return the changes that update a task's placement without replacing it.

    This applies if nothing else in the spec has changed, and the task's node satisfies the new
    placement, as in SwarmKit's `IsTaskDirty`. Jobs are exempt, because any update runs them again.

    Args:
        snapshot: The cluster state.
        services: The services to process, or None for all.
    """
    found = map(snapshot.services.get, snapshot.services if services is None else services)
    return [
        SetPlacement(task.id, service.spec.task.placement, service.spec_version)
        for service in found
        if service is not None and not service.spec.mode.is_job
        for task in _still_placed(snapshot, service)
    ]


def _still_placed(snapshot: Snapshot, service: Service) -> Iterator[Task]:
    placement = service.spec.task.placement
    tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
    placed = [it for it in tasks if is_live(it) and may_be_running(it)]
    outdated = [it for it in placed if it.spec.placement != placement and is_outdated(service, it)]
    counts = Counter(it.node for it in placed) - Counter(it.node for it in outdated)
    for task in outdated:
        node = snapshot.nodes.get(task.node) if task.node else None
        has_room = not 0 < placement.replicas_max_per_node <= counts[task.node]
        fits = node is not None and has_room and meets(node, placement.constraints)
        updated = replace(task, spec=replace(task.spec, placement=placement))
        if fits and not is_outdated(service, updated):
            counts[task.node] += 1
            yield task


def rebalance_target(snapshot: Snapshot, task: Task) -> NodeId | None:
    """Return the node on which `hivewire service rebalance` planned to run a new task.

    Returns None if `task` was not created by a rebalance. It also returns None if the old task that
    it replaces has to stop anyway, because the new task should then take any available node.
    """
    old = snapshot.tasks.get(task.moved_from) if task.moved_from else None
    service = snapshot.services.get(task.service)
    if old is None or service is None or service.rebalance is None:
        return None
    can_wait = old.desired_state is TaskState.RUNNING and not is_displaced(snapshot, old)
    return service.rebalance.targets.get(old.id) if can_wait else None


class Moves:
    """Decides which tasks of one service move to other nodes, during one orchestrator pass."""

    def __init__(self, snapshot: Snapshot, service: Service, clock: DeadlineClock) -> None:
        self._snapshot = snapshot
        self._service = service
        self._clock = clock

    def should_move(self, task: Task) -> bool:
        """Return whether a replica must leave its node or is part of an active rebalance."""
        plan = self._service.rebalance
        if plan is not None and task.id in plan.targets and not self._clock.is_past(plan.deadline):
            return True
        return bool(task.slot) and must_leave(self._snapshot, task)

    def is_overdue(self, task: Task) -> bool:
        """Return whether the time allowed for moving a replica off its node has run out.

        The service's drain timeout sets that time. It applies when the node is drained or no longer
        meets the placement constraints. Only a timeout of 0 stops the last serving replica.
        """
        if not (task.slot and is_displaced(self._snapshot, task) and self._has_timed_out(task)):
            return False
        return task.id != self._last_serving

    @cached_property
    def _last_serving(self) -> TaskId | None:
        """The displaced task that must stay, because the service has no other way to serve."""
        spec = self._service.spec
        if spec.mode.is_job or not spec.settings.drain_timeout_s:
            return None
        tasks = self._snapshot.tasks.by_service.get(self._service.id, NO_TASKS).values()
        serving = [
            task
            for task in tasks
            if accepts_traffic(task)
            and task.node in self._snapshot.nodes
            and down_node(self._snapshot, task) is None
        ]
        if not serving or not all(is_displaced(self._snapshot, task) for task in serving):
            return None
        return min(serving, key=lambda task: (task.slot, task.id)).id

    def keeps_global_task(self, task: Task) -> bool:
        """Return whether a global service's task may keep running on a node that it must leave.

        A task must leave when its node is drained or no longer meets its placement constraints. It
        may stay until the drain timeout in two cases:

        - It is a job, which gets time to finish.
        - Replicas of other services have yet to leave the drained node. They may depend on global
          tasks such as log shippers and proxies.
        """
        node = self._snapshot.nodes.get(task.node) if task.node else None
        if node is None or node.state is NodeState.DOWN or not is_displaced(self._snapshot, task):
            return False
        neighbors = self._snapshot.tasks.by_node.get(node.id, NO_TASKS).values()
        is_needed = self._service.spec.mode.is_job or (
            node.spec.availability is Availability.DRAIN
            and any(it.slot and is_displaced(self._snapshot, it) for it in neighbors)
        )
        return is_needed and not self._has_timed_out(task)

    def next_slots(
        self, waiting: Sequence[Slot], others: Sequence[Slot], taken: int
    ) -> Sequence[Slot]:
        """Return the replicas (slots) that may start moving to another node now.

        Moves and rolling updates together must stay within the service's `--update-parallelism`.

        Args:
            waiting: Slots whose task should move.
            others: The remaining slots that have a task or will get one.
            taken: Number of slots that the caller has just selected for a rolling update.
        """
        spec = self._service.spec
        if not waiting or spec.mode.is_job:
            return ()
        if not spec.update.parallelism:
            return waiting
        # If none of them works, no move can cause an outage, so impaired replicas delay none.
        needs_stand_in = any(accepts_traffic(slot.newest) for slot in waiting)
        busy = sum(self._is_busy(slot, needs_stand_in=needs_stand_in) for slot in others)
        free = spec.update.parallelism - taken - busy
        return sorted(waiting, key=lambda slot: importance(slot.newest))[: max(0, free)]

    def _is_busy(self, slot: Slot, *, needs_stand_in: bool) -> bool:
        """Return whether a slot counts against the parallelism."""
        task, spec = slot.newest, self._service.spec
        is_up = is_serving(task) and not (needs_stand_in and is_impaired(task))
        if is_up and down_node(self._snapshot, task) is None:
            until = serving_since(task, self._clock.now) + spec.update.delay_s
            return task.moved_from is not None and not self._clock.is_past(until)
        if (task.moved_from or task.is_update) and not task.serving_since:
            return True
        # While one replica restarts or is impaired, stopping another could leave none that works.
        stops_first = spec.update.order is UpdateOrder.STOP_FIRST
        has_predecessor = len(slot.tasks) > 1 or task.history is not None  # orphans are deleted
        has_run = has_predecessor or task.status.state >= TaskState.ASSIGNED
        return has_run and (
            stops_first or any(is_at_most_one(it, spec.settings) for it in slot.tasks)
        )

    def _has_timed_out(self, task: Task) -> bool:
        timeout_s = self._service.spec.settings.drain_timeout_s
        if task.node is None or not timeout_s:
            return True
        changed_at = self._snapshot.nodes[task.node].meta.updated_at
        return self._clock.is_past(wait_start(changed_at, self._clock.now) + timeout_s)
