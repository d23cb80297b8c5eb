"""Records since when a service has had no replica that serves (pure).

Tasks cannot tell this: updates replace them, and the history keeps only a few. The leader therefore
stores the time in the service, where it also survives a change of the leader. `problems` names an
outage that has lasted too long. No control loop depends on the record.

Invariant: only a replica that serves ends an outage, unless the service no longer needs any. With
`hivewire.ready`, that replica must be ready.

Source: `docs/design/control-plane.md`.
"""

from collections.abc import Iterable
from dataclasses import replace

from cluster.control.restart import SELF_TERMINATED
from cluster.control.slot_updates import EligibleNodes
from cluster.control.slots import (
    creation_time,
    has_completed,
    is_discarded,
    is_live,
    is_serving,
    keeps_service_up,
    slots_of,
)
from cluster.model.ids import ServiceId
from cluster.model.node import NodeState
from cluster.model.service import Outage, Service
from cluster.model.stack.purpose import Purpose
from cluster.model.task import Task, is_interruption, is_power_loss
from cluster.model.thresholds import CHANGE_TIMEOUT_S
from cluster.state.changes import Change, SetOutage
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group

_RECORD_DELAY_S = 5.0
"""How long after a node goes DOWN the resulting outage may be recorded, as after an election."""


def decide(
    snapshot: Snapshot, now: float, services: Iterable[ServiceId] | None = None
) -> list[Change]:
    """Return the changes that begin and end outages.

    Args:
        snapshot: The cluster state. It must still have the tasks that served last.
        now: Unix time in seconds.
        services: The services to process, or None for all.
    """
    changes: list[Change] = []
    for key in snapshot.services if services is None else services:
        if (service := snapshot.services.get(key)) is None:
            continue
        outage = _current_outage(snapshot, service, now)
        if outage != service.outage:
            changes.append(SetOutage(key, outage))
    return changes


def _current_outage(snapshot: Snapshot, service: Service, now: float) -> Outage | None:
    tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
    nodes = EligibleNodes(snapshot)
    if any(keeps_service_up(task, service.spec) and nodes.is_reachable(task) for task in tasks):
        return None
    outage = service.outage or _new_outage(snapshot, tasks, now)
    if any(_is_lost_in(outage, task, snapshot) for task in tasks):
        # The time that the managers took to notice the loss is unknown, but it must count.
        outage = replace(outage, since=min(outage.since, now - CHANGE_TIMEOUT_S))
    return outage if _needs_replicas(snapshot, service, has_served=outage.has_served) else None


def _is_lost_in(outage: Outage, task: Task, snapshot: Snapshot) -> bool:
    """Return whether the loss of a serving task came to light during an outage, or just before it.

    Either its node went DOWN, or its host booted before that could happen.
    """
    node = snapshot.nodes.get(task.node) if task.node else None
    if node is None or not task.serving_since:
        return False
    if node.state is NodeState.DOWN:
        return is_serving(task) and node.meta.updated_at > outage.since - _RECORD_DELAY_S
    has_booted = is_power_loss(task.status) and task.status.timestamp > outage.since
    # A node that returns from DOWN reports an old loss. A drain that began the outage is no return.
    has_returned = node.meta.updated_at > outage.since
    return has_booted and not has_returned


def _new_outage(snapshot: Snapshot, tasks: Iterable[Task], now: float) -> Outage:
    """Return the record of an outage that the state shows for the first time.

    If a host reports only after its boot that the last task has stopped, nothing tells when that
    was. The outage is then overdue at once, or the host's downtime would not count.
    """
    served = [task for task in tasks if task.serving_since and not is_discarded(task)]
    if not served:
        return Outage(now, has_served=False)
    last = max(served, key=lambda task: task.meta.version)
    node = snapshot.nodes.get(last.node) if last.node else None
    is_still_shutting_down = node is not None and node.description.is_shutting_down
    is_reported_late = is_interruption(last.status) and not is_still_shutting_down
    return Outage(now - CHANGE_TIMEOUT_S if is_reported_late else now, has_served=True)


def _needs_replicas(snapshot: Snapshot, service: Service, *, has_served: bool) -> bool:
    spec = service.spec
    if spec.purpose is Purpose.ONE_OFF or has_completed(snapshot, service):
        return False
    if not spec.mode.is_global:
        return spec.replicas > 0
    # An agent is not missed once its nodes are gone, but a server with clients is.
    had_clients = has_served and bool(spec.ports or spec.https)
    return had_clients or bool(EligibleNodes(snapshot).usable(spec.task.placement))


def estimated_outage(tasks: Group) -> Outage | None:
    """Return the wait for the oldest live task, including the unused tasks that it has replaced.

    This stands in for the record where there is none: for one-off tasks, and on a worker. The
    wait may have begun while an old task still served.
    """
    waits: list[float] = []
    for slot in slots_of(tasks.values()).values():
        if not is_live(slot.newest):
            continue
        waits.append(creation_time(slot.newest))
        for task in reversed(slot.tasks[:-1]):
            if task.serving_since or task.status.state in SELF_TERMINATED:
                break
            waits.append(creation_time(task))
    return Outage(min(waits), has_served=False) if waits else None
