"""Passes a summary of a slot's earlier tasks to the next one, for the scheduler (pure).

A slot is one replica of a service. The summary records where the replica ran and where it failed.
It is stored in the new task, because old tasks are eventually deleted.

A restarted replica prefers the node that last ran it, unless that node's disk is nearly full. That
node already has the image, so the restart works even if the registry is down. This is only a
preference: the scheduler's filters and the volume rules in `stateful` take precedence.
"""

from __future__ import annotations

from cluster.control.restart import SELF_TERMINATED
from cluster.control.slots import creation_time, should_run
from cluster.model.ids import NodeId
from cluster.model.node import Condition
from cluster.model.service import TaskSpec
from cluster.model.task import ATTEMPTS_RECORDED_MAX, SlotHistory, Task, TaskState, is_ended
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group

FAILURES_MAX = 5
"""A node is used last after this many failures within `FAILURES_WINDOW_S`, as in SwarmKit."""
FAILURES_WINDOW_S = 300.0
AVOIDED_NODES_MAX = 100
AVOIDED_NODES_BEFORE_COLOCATION = 2
"""Number of nodes on which a replica must fail before it prefers nodes that run its image.

A failure on one node is probably that node's fault, so replicas are still spread as usual. Failures
on two nodes suggest that the image cannot be pulled. A node that runs another replica with the same
image needs no pull.
"""


def history_after(before: Task | None, spec: TaskSpec, now: float) -> SlotHistory | None:
    """Summarize where a replica has run and failed, for storage in its next task.

    The scheduler uses the summary to choose a node. The result is None if there is no previous
    task, or if that task had no node or used a different image.

    Args:
        before: The task that the next task replaces, if any.
        spec: The spec of the next task.
        now: Unix time in seconds.
    """
    if before is None or before.node is None or before.spec.image != spec.image:
        return None
    old, node, state = before.history or SlotHistory(), before.node, before.status.state
    is_rejected = state is TaskState.REJECTED
    has_run = not is_rejected and (before.serving_since > 0 or state in SELF_TERMINATED)
    good = node if has_run else old.last_good_node
    if before.spec != spec:
        return SlotHistory(good)
    if not should_run(before) or not is_ended(state):
        return SlotHistory(good, attempts=_attempts_after(before, now))
    since = now - FAILURES_WINDOW_S
    failures = [at for at in old.failures if at > since and node == old.last_good_node]
    if state is TaskState.FAILED:
        failures.append(now)
    was_stable = has_run and creation_time(before) < since
    avoided = [] if was_stable else [it for it in old.avoided_nodes if it != node]
    if is_rejected or len(failures) >= FAILURES_MAX:
        avoided.append(node)
        failures.clear()
    return SlotHistory(
        last_good_node=good,
        is_restart=True,
        avoided_nodes=tuple(avoided[-AVOIDED_NODES_MAX:]),
        failures=tuple(failures),
        attempts=_attempts_after(before, now),
    )


def avoided_nodes(task: Task) -> tuple[NodeId, ...]:
    """Return the nodes to try last for a pending task, in the order in which to try them."""
    return () if task.history is None else task.history.avoided_nodes


def preferred_nodes(snapshot: Snapshot, task: Task) -> list[frozenset[NodeId]]:
    """Return the sets of nodes to try first for a pending task, best first."""
    history = task.history
    if history is None or not history.is_restart or task.node is not None:
        return []
    good = snapshot.nodes.get(history.last_good_node) if history.last_good_node else None
    is_usable = good is not None and Condition.DISK_PRESSURE not in good.description.conditions
    choices = [{good.id}] if good and is_usable else []
    if len(history.avoided_nodes) >= AVOIDED_NODES_BEFORE_COLOCATION:
        running = snapshot.tasks.by_service[task.service].derive(_running_images)
        choices.append({node for node, image in running if image == task.spec.image})
    return [frozenset(nodes).difference(history.avoided_nodes) for nodes in choices]


def slot_nodes(snapshot: Snapshot, task: Task) -> set[NodeId]:
    """Return the nodes that are known to run, or to have run, the same replica as `task`."""
    by_slot = snapshot.tasks.by_service.get(task.service, NO_TASKS).derive(_nodes_by_slot)
    recorded = (task.node, task.history.last_good_node if task.history else None)
    others = by_slot.get(task.slot, ()) if task.slot else ()
    return {node for node in (*recorded, *others) if node}


def _nodes_by_slot(tasks: Group) -> dict[int, set[NodeId | None]]:
    nodes: dict[int, set[NodeId | None]] = {}
    for task in tasks.values():
        nodes.setdefault(task.slot, set()).add(task.node)
    return nodes


def _attempts_after(before: Task, now: float) -> tuple[float, ...]:
    attempts = [*(before.history.attempts if before.history else ()), *before.status.attempts]
    if before.status.state in SELF_TERMINATED:
        attempts.append(now)
    limit = min(before.spec.restart.attempts_max, ATTEMPTS_RECORDED_MAX)
    return tuple(attempts[-limit:]) if limit else ()


def _running_images(tasks: Group) -> set[tuple[NodeId, str]]:
    return {
        (task.node, task.spec.image)
        for task in tasks.values()
        if task.node and task.status.state is TaskState.RUNNING
    }
