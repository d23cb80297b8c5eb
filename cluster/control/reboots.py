"""Keeps replicas from concentrating on the first node that returns from a reboot (pure).

While other nodes are expected to return, a node that has just rebooted receives only its share of
each service. The other replicas stay pending. Managers need no timer for this, because the node
itself clears `NodeDescription.has_just_rebooted`.

Source: `docs/design/node-lifecycle.md`.
"""

import math

from cluster.control.constraints import meets
from cluster.control.rollout import is_updating
from cluster.model.ids import ServiceId
from cluster.model.node import Availability, Node, NodeState
from cluster.model.task import Task, TaskState
from cluster.model.volume import is_node_bound
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS


class RebootShares:
    """Keeps the first node that returns from a reboot from receiving all pending replicas.

    While other nodes are still expected back, the scheduler gives it only an even share of each
    service.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._shares: dict[tuple[ServiceId, tuple[str, ...]], float] = {}
        """The limit for each service and set of placement constraints."""

    def replicas_max(self, task: Task, node: Node) -> float:
        """Return how many replicas of the task's service a recently rebooted node may run.

        The limit is the replica count divided by the number of eligible nodes, rounded up. It
        applies only while other nodes are expected to return. Without a limit, the result is
        `math.inf`.
        """
        service = self._snapshot.services.get(task.service)
        if not node.description.has_just_rebooted or service is None or not task.slot:
            return math.inf
        # A bound replica cannot go elsewhere, and an update fails if its task stays pending.
        if is_node_bound(task, service.spec.settings) or is_updating(service):
            return math.inf
        constraints = task.spec.placement.constraints
        key = (service.id, constraints)
        if key not in self._shares:
            self._shares[key] = _share(self._snapshot, service.spec.replicas, constraints)
        return self._shares[key]


def _share(snapshot: Snapshot, replicas: int, constraints: tuple[str, ...]) -> float:
    """Return the replicas per eligible node, or `math.inf` if no node is expected to return."""
    eligible = [
        node
        for node in snapshot.nodes.values()
        if node.spec.availability is Availability.ACTIVE
        and (node.state is NodeState.READY or _is_expected_back(snapshot, node))
        and meets(node, constraints)
    ]
    if not any(_is_expected_back(snapshot, it) for it in eligible):
        return math.inf
    return math.ceil(replicas / len(eligible))


def _is_expected_back(snapshot: Snapshot, node: Node) -> bool:
    if node.description.is_shutting_down or (node.absence is not None and node.absence.is_held):
        return True
    if node.state is not NodeState.DOWN or not node.description.has_just_rebooted:
        return False
    # A node's new description is committed before its state becomes READY. If it has running
    # tasks, it has already returned, and failed afterwards.
    tasks = snapshot.tasks.by_node.get(node.id, NO_TASKS).values()
    return all(task.status.state is not TaskState.RUNNING for task in tasks)
