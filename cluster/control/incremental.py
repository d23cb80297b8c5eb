"""Runs the control loops for the services that may need something (pure, but for its memory).

`batch.decide_all` looks at every task. Here, a service for which it had nothing to do is left alone
until one of the things that its answer follows from is another object, or a deadline has come:

- the service itself, or one of its tasks;
- a node that its tasks are on; for a global service, any node, and the tasks of a drained node;
- for a service that follows other services' volumes, the volume bindings;
- the cluster's settings, or a manager's support for volume bindings.

Services that wait for an address or a port, and tasks that wait for a node, are looked at each
time: what they wait for may become free anywhere.

Invariant: when nothing is due at once, `batch.decide_all` for all services returns nothing either.
"""

from __future__ import annotations

from random import Random

from cluster.control import batch, orchestrator, reaper
from cluster.control.ipam import allocator
from cluster.control.ipam.address_usage import UsageIndex
from cluster.control.slots import all_services
from cluster.control.stateful import volume_readers
from cluster.model.barrier import Barrier, no_barrier
from cluster.model.ids import ServiceId
from cluster.model.node import Availability
from cluster.state.changes import Change
from cluster.state.snapshot import Snapshot, differing
from cluster.state.tasks import NO_TASKS

TASKS_MAX = 1000
"""About the most tasks of one look, which takes some 15 ms then; others run before the next."""
SOON_S = 0.001


class IncrementalBatch:
    """Decides for one leader."""

    def __init__(self, rng: Random, barrier: Barrier = no_barrier) -> None:
        self._barrier = barrier
        self._rng = rng
        self._addresses = UsageIndex()
        self._seen = Snapshot()
        """The latest snapshot looked at."""
        self._changed: dict[ServiceId, None] = {}
        """Services to look at, in this order."""
        self._blocked: dict[ServiceId, None] = {}
        """Services that wait for an address or a port, or whose last decision failed."""
        self._due: dict[ServiceId, float] = {}
        """When time alone may ask for something, unix seconds."""
        self._now = 0.0
        """Of the last look."""

    def decide(self, snapshot: Snapshot, now: float) -> list[Change]:
        """Return what is to be done next; call again when that is done, or `next_wakeup` is."""
        if snapshot is not self._seen:
            self._changed |= changed_services(self._seen, snapshot)
            self._changed |= self._blocked
            self._seen = snapshot
        was_set_back, self._now = now < self._now, now
        self._changed |= dict.fromkeys(
            i for i, at in self._due.items() if at <= now or was_set_back
        )
        selected = self._take(snapshot)
        changes = self._decide_isolated(snapshot, now, selected)
        if changes:
            self._changed |= dict.fromkeys(selected)  # until nothing is left to do
            return changes
        self._blocked |= dict.fromkeys(
            allocator.blocked_services(snapshot, selected, self._addresses, self._barrier)
        )
        for service in selected:
            with self._barrier(service):
                due_at = orchestrator.due_at(snapshot, now, service)
                if due_at is not None:
                    self._due[service] = due_at
        return []

    def next_wakeup(self, snapshot: Snapshot, now: float) -> float | None:
        """Return the seconds (> 0) after which time alone may ask for something; None: never."""
        if self._changed:
            return SOON_S
        delays = [reaper.next_wakeup(snapshot, now), *(at - now for at in self._due.values())]
        return min((max(delay, SOON_S) for delay in delays if delay is not None), default=None)

    def _decide_isolated(
        self, snapshot: Snapshot, now: float, services: list[ServiceId]
    ) -> list[Change]:
        """Decide for `services`; after a failure, bisect them to skip only those that cause it."""
        with self._barrier(services[0] if len(services) == 1 else "batch"):
            return batch.decide_all(
                snapshot, now, self._rng, services, self._addresses, barrier=self._barrier
            )
        if middle := len(services) // 2:
            first = self._decide_isolated(snapshot, now, services[:middle])
            return first or self._decide_isolated(snapshot, now, services[middle:])
        self._blocked |= dict.fromkeys(services)
        return []

    def _take(self, snapshot: Snapshot) -> list[ServiceId]:
        """Return the next services to look at, and forget what is known of them."""
        taken: list[ServiceId] = []
        tasks = 0
        for service in self._changed:
            tasks += 1 + len(snapshot.tasks.by_service.get(service, NO_TASKS))
            if taken and tasks > TASKS_MAX:
                break
            taken.append(service)
        for service in taken:
            del self._changed[service]
            self._due.pop(service, None)
            self._blocked.pop(service, None)
        return taken


def changed_services(before: Snapshot, after: Snapshot) -> dict[ServiceId, None]:
    """Return the services for which other things may be decided now, in a stable order."""
    if before.cluster is not after.cluster:
        return dict.fromkeys(all_services(after))
    changed = differing(before.services, after.services)
    changed |= differing(before.tasks.by_service, after.tasks.by_service)
    nodes = differing(before.nodes, after.nodes)
    if before.volumes is not after.volumes:
        changed |= dict.fromkeys(volume_readers(after))
    for node in nodes:
        tasks = after.tasks.by_node.get(node, NO_TASKS)
        changed |= dict.fromkeys(task.service for task in tasks.values())
    for node_id, it in after.nodes.items():
        if it.spec.availability is Availability.DRAIN:
            tasks = after.tasks.by_node.get(node_id, NO_TASKS)
            if tasks is not before.tasks.by_node.get(node_id, NO_TASKS):
                changed |= dict.fromkeys(task.service for task in tasks.values() if not task.slot)
    if nodes:
        changed |= dict.fromkeys(s.id for s in after.services.values() if s.spec.mode.is_global)
    return changed
