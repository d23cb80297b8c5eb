"""Deletes old tasks, and orphans the tasks of nodes that stay down (pure).

All unfinished tasks are kept. So is the newest task of each replica, because its state determines
whether the replica is restarted. Older tasks are kept up to the cluster's task history limit, or
longer if they are needed to count restart attempts. As in Docker Swarm, a negative limit keeps all
tasks. The first failure of a crash loop is kept in addition, because its log often shows the cause.

A task whose node has been down for a day is marked ORPHANED, which frees its addresses. The
exception is a task that must never run twice at once, such as a database with a local volume. It
ends only when its node reports that it has stopped, or when the node is removed. A
guest is not orphaned either, because nothing would re-create it. Neither is a container with a
restart policy, which its node starts again when it returns.

Source: SwarmKit manager/orchestrator/taskreaper and manager/dispatcher (orphans).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from cluster.control.restart import history_needed
from cluster.control.slots import Slot, all_services, should_run, slots_of, stop
from cluster.model.cluster import TASK_HISTORY_LIMIT
from cluster.model.ids import ServiceId, TaskId
from cluster.model.node import Node, NodeState
from cluster.model.service import Service
from cluster.model.standalone import RestartMode
from cluster.model.task import STABLE_RUN_S, Task, TaskState, TaskStatus, is_ended, is_standalone
from cluster.state.apply import apply
from cluster.state.changes import Change, DeleteTask, ReportStatus
from cluster.state.guests import is_attached
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volumes import may_be_running, needs_confirmed_stop

ORPHANED_AFTER_S = 24 * 3600.0
"""How long a node must be down before its tasks are orphaned, as in SwarmKit."""


def decide(snapshot: Snapshot, now: float) -> list[Change]:
    """Return the changes that orphan and delete tasks, at Unix time `now`."""
    orphaned = orphan_tasks(snapshot, now)
    return orphaned + delete_tasks(apply(snapshot, orphaned, snapshot.index + 1))


def orphan_tasks(snapshot: Snapshot, now: float) -> list[Change]:
    """Return the changes that mark tasks ORPHANED if their node is removed or down for a day.

    `now` is the Unix time in seconds.
    """
    long_down = {node.id for node in snapshot.nodes.values() if _is_long_down(node, now)}
    error = "the node has been down for too long"
    status = TaskStatus(TaskState.ORPHANED, now, "task was orphaned", error=error)
    groups = (*sorted(long_down), None) if long_down else ()
    return _on_removed_nodes(snapshot, now) + [
        ReportStatus(task.id, task.node, replace(status, run=task.status.run))
        for group in groups
        for task in snapshot.tasks.by_node.get(group, NO_TASKS).values()
        if task.node in long_down
        and not is_ended(task.status.state)
        and not needs_confirmed_stop(snapshot, task)
        and not is_attached(task)
        and not _has_restart_policy(task)
    ]


def end_unassigned_tasks(snapshot: Snapshot, now: float) -> list[Change]:
    """Return the changes that end the tasks which should stop, but have no node to report it.

    Stopping such a task takes two changes, and a truncated transaction may hold only the first.
    `now` is the Unix time in seconds.
    """
    return [
        change
        for task in snapshot.tasks.by_node.get(None, NO_TASKS).values()
        if not should_run(task)
        for change in stop(task, task.desired_state, now)
    ]


def may_run_orphans(snapshot: Snapshot, node: Node, now: float) -> bool:
    """Return whether a node may run tasks that count as ended, or were deleted, at Unix time `now`.

    An update of the node restarts its day, so the remaining orphans are checked too.
    """
    states = (task.status.state for task in snapshot.tasks.values() if task.node == node.id)
    return _is_long_down(node, now) or (
        node.state is NodeState.DOWN and TaskState.ORPHANED in states
    )


def _is_long_down(node: Node, now: float) -> bool:
    return node.state is NodeState.DOWN and bool(node.meta.updated_at) and _orphaned_at(node) <= now


def _has_restart_policy(task: Task) -> bool:
    return task.container is not None and task.container.restart.mode is not RestartMode.NO


def _on_removed_nodes(snapshot: Snapshot, now: float) -> list[Change]:
    """Orphan the tasks whose assignment was committed after the removal of their node."""
    status = TaskStatus(TaskState.ORPHANED, now, "task was orphaned", error="the node was removed")
    return [
        ReportStatus(task.id, node, status)
        for node in sorted(filter(None, snapshot.tasks.by_node.keys() - snapshot.nodes.keys()))
        for task in snapshot.tasks.by_node[node].values()
        if may_be_running(task)
    ]


def delete_tasks(snapshot: Snapshot, services: Iterable[ServiceId] | None = None) -> list[Change]:
    """Return the changes that delete ended tasks which are no longer needed.

    Args:
        snapshot: The cluster state.
        services: The services to process, or None for all.
    """
    return [
        DeleteTask(task.id)
        for service in (all_services(snapshot) if services is None else services)
        for task in _deletable(snapshot, service)
    ]


def next_wakeup(snapshot: Snapshot, now: float) -> float | None:
    """Return the seconds from Unix time `now` until a DOWN node's tasks are orphaned, or None."""
    due = [_orphaned_at(n) - now for n in snapshot.nodes.values() if n.state is NodeState.DOWN]
    return min((delay for delay in due if delay > 0), default=None)


def _orphaned_at(node: Node) -> float:
    return node.meta.updated_at + ORPHANED_AFTER_S


def _deletable(snapshot: Snapshot, service_id: ServiceId) -> Iterable[Task]:
    """Return the tasks of a service that can be deleted."""
    tasks = snapshot.tasks.by_service.get(service_id, NO_TASKS).values()
    container = snapshot.tasks.get(TaskId(service_id))
    if container is not None and is_standalone(container) and container.node not in snapshot.nodes:
        return (container,)  # if it was created after its node's removal, it would never end
    if all(should_run(t) and not is_ended(t.status.state) for t in tasks):
        return ()  # fast path for the common case
    cluster, service = snapshot.cluster, snapshot.services.get(service_id)
    limit = cluster.spec.task_history_limit if cluster else TASK_HISTORY_LIMIT
    found: dict[TaskId, Task] = {}
    for task in tasks:
        is_over = task.desired_state >= TaskState.REMOVE or _is_auto_removed(task)
        if is_ended(task.status.state) and is_over:
            found[task.id] = task
    if service is not None:
        for slot in slots_of(tasks).values():
            found |= {t.id: t for t in _surplus_history(snapshot, slot, service, limit)}
    return found.values()


def _is_auto_removed(task: Task) -> bool:
    """Return whether a task is a guest, or a container that was rejected or has `--rm`."""
    return is_standalone(task) and (
        task.is_removed_at_end or task.guest is not None or task.status.state is TaskState.REJECTED
    )


def _surplus_history(
    snapshot: Snapshot, slot: Slot, service: Service, limit: int
) -> Sequence[Task]:
    """Return the ended tasks of `slot` that exceed the history limit or belong to deleted nodes."""
    ended = [t for t in slot.tasks[:-1] if is_ended(t.status.state)]
    orphans = [
        t for t in ended if t.status.state is TaskState.ORPHANED and t.node not in snapshot.nodes
    ]
    if limit < 0:
        return orphans
    is_newest_ended = is_ended(slot.newest.status.state)
    needed = max(limit, history_needed(service.spec.task.restart)) - is_newest_ended
    count = max(0, len(ended) - max(0, needed))
    has_kept_failure = any(map(_has_crashed, (*ended[count:], slot.newest)))
    first = _first_crash(slot) if limit and count and has_kept_failure else None
    return orphans + [task for task in ended[:count] if task is not first]


def _first_crash(slot: Slot) -> Task:
    """Return the task that began the latest crash loop of a slot in which a task has crashed."""
    first, *earlier = filter(_has_crashed, reversed(slot.tasks))
    for task in earlier:
        was_stable = 0 < first.serving_since <= first.status.timestamp - STABLE_RUN_S
        if was_stable or task.spec != first.spec:
            break
        first = task
    return first


def _has_crashed(task: Task) -> bool:
    return task.status.state is TaskState.FAILED
