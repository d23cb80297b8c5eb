"""Refuses to give a service an empty volume while its clients run (pure).

An application that finds its database empty may write to it, or show its setup page to the public.
"""

from collections.abc import Iterable

from cluster.control.slots import is_live
from cluster.control.volumes.hidden_data import replica_mounts
from cluster.model.access import may_call
from cluster.model.errors import FailedPreconditionError
from cluster.model.ids import NodeId
from cluster.model.label_names import STACK_LABEL
from cluster.model.service import Service, ServiceMode
from cluster.model.stack.purpose import Purpose
from cluster.state.dependencies import depends_on_of
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volumes import all_bindings, bindings_of

NOWHERE = "node.id==none"
"""The constraint that stops a global service, which cannot be scaled."""


def check_callers(snapshot: Snapshot, volume: str, node: NodeId) -> None:
    """Check that no client reaches a replica that a release would start without its data.

    Raises:
        FailedPreconditionError: If it is the last copy of a service whose callers run. The message
            has the commands that stop them.
    """
    services = {it.spec.name: it for it in snapshot.services.values()}
    for binding in (it for it in bindings_of(snapshot, volume) if it.node == node):
        service = services.get(binding.service)
        if service is None or not _is_serving_data(service):
            continue
        if all(it.volume != volume for it in replica_mounts(service, binding)):
            continue
        if _has_other_copy(snapshot, service, node):
            continue
        if callers := _callers(snapshot, service):
            raise FailedPreconditionError(_message(volume, service, callers))


def _is_serving_data(service: Service) -> bool:
    """Return whether a service would start with an empty volume at once."""
    spec = service.spec
    is_server = spec.purpose is not Purpose.ONE_OFF
    return spec.mode is ServiceMode.REPLICATED and spec.replicas > 0 and is_server


def _has_other_copy(snapshot: Snapshot, service: Service, node: NodeId) -> bool:
    """Return whether another current replica has its data on a node of the cluster."""
    own = [it for it in all_bindings(snapshot) if it.service == service.spec.name]
    current = sorted({it.slot for it in own})[: service.spec.replicas]
    return any(it.slot in current and it.node != node and it.node in snapshot.nodes for it in own)


def _callers(snapshot: Snapshot, service: Service) -> list[Service]:
    """Return the running servers that can connect to a service, except for its own dependencies."""
    depends_on = depends_on_of(snapshot, service.spec.labels.get(STACK_LABEL, ""))
    needed = {service.spec.name}
    while more := {name for it in needed for name in depends_on.get(it, ())} - needed:
        needed |= more
    networks = {it.target for it in service.spec.task.networks}
    found = (
        other
        for other in snapshot.services.values()
        if other.spec.name not in needed and other.spec.purpose is not Purpose.ONE_OFF
        if other.spec.mode.is_global or other.spec.replicas
        if not networks.isdisjoint(it.target for it in other.spec.task.networks)
        if any(
            is_live(task) and may_call(task, service, snapshot.services.values())
            for task in snapshot.tasks.by_service.get(other.id, NO_TASKS).values()
        )
    )
    return sorted(found, key=lambda it: it.spec.name)


def stop_commands(services: Iterable[Service]) -> tuple[str, str]:
    """Return the lines of the commands that stop some servers, and of those that start them again.

    Only the last command waits, because a service may not become healthy without the others.
    """
    stops: list[str] = []
    starts: list[str] = []
    specs = sorted((it.spec for it in services), key=lambda it: it.name)
    for spec in (it for it in specs if it.mode.is_global):
        stops.append(f"update --detach --constraint-add {NOWHERE} {spec.name}")
        starts.append(f"update --detach --constraint-rm {NOWHERE} {spec.name}")
    if replicated := [it for it in specs if not it.mode.is_global]:
        stops.append("scale " + " ".join(f"{it.name}=0" for it in replicated))
        starts.append("scale " + " ".join(f"{it.name}={it.replicas}" for it in replicated))
    return _as_lines(stops), _as_lines(starts)


def _as_lines(commands: Iterable[str]) -> str:
    return "".join(f"\n    hivewire service {it}" for it in commands)


def _message(volume: str, service: Service, callers: list[Service]) -> str:
    names = ", ".join(it.spec.name for it in callers)
    stop, start = stop_commands(callers)
    return (
        f"failed to release volume {volume}: it is the last copy of the data of "
        f"{service.spec.name}, and {names} would find that service empty. If you have an export, "
        f"restore it instead. Otherwise, first run:{stop}\n"
        f"  Then release the volume, load the data, and run:{start}"
    )
