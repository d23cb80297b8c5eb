"""Derives volume bindings from the tasks that have been scheduled (pure).

A *volume binding* records which node stores a replica's local volume. The scheduler commits it when
it assigns a task (`cluster.control.stateful`). This module adds what is missing afterward.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from posixpath import normpath

from cluster.control.slots import is_live, slots_of
from cluster.model.ids import ServiceId
from cluster.model.node import Node, node_name
from cluster.model.task import Task, TaskState, default_hostname, is_standalone, slot_name
from cluster.model.volume import (
    MOUNT_PATHS,
    VolumeBinding,
    expand_path,
    keeps_identity,
    mounts_of,
    volume_name,
    written_volumes,
)
from cluster.state.changes import Change, PutVolumeBinding
from cluster.state.kept_hostnames import keeps_hostname
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group
from cluster.state.volume_moves import locked_nodes
from cluster.state.volumes import service_settings


def adopt(snapshot: Snapshot, services: Iterable[ServiceId] | None = None) -> list[Change]:
    """Return the changes that create the missing volume bindings of already scheduled tasks.

    A volume binding records which node stores a replica's volume. The scheduler normally creates it
    when it assigns the task. It is missing if the service was exempt at that time because of the
    label `hivewire.node-bound=false`. A binding from an earlier release lacks its hostname.

    Args:
        snapshot: The cluster state.
        services: The services to process, or None for all.
    """
    return [
        PutVolumeBinding(binding)
        for service in (snapshot.services if services is None else services)
        for binding in unrecorded_bindings(snapshot, service)
    ]


def last_scheduled(tasks: Group) -> list[Task]:
    """Return each slot's latest task that has mounts and may have started."""
    scheduled = (
        task
        for task in tasks.values()
        if mounts_of(task)
        and task.gateway_host  # it gets this when it is assigned, and keeps it when it ends
        and not task.standby_for
        and task.status.state is not TaskState.REJECTED
        and not is_standalone(task)
    )
    return [slot.newest for slot in slots_of(scheduled).values()]


def record_images(snapshot: Snapshot, services: Iterable[ServiceId] | None = None) -> list[Change]:
    """Return the changes that give each binding the image and paths of its replica's latest task.

    Args:
        snapshot: The cluster state.
        services: The services to process, or None for all.
    """
    return [
        PutVolumeBinding(binding)
        for service in (snapshot.services if services is None else services)
        for task in snapshot.tasks.by_service.get(service, NO_TASKS).derive(last_scheduled)
        for binding in _with_new_image(snapshot, task)
    ]


def _with_new_image(snapshot: Snapshot, task: Task) -> Iterator[VolumeBinding]:
    """Yield the bindings of a task's replica that lack its image or paths, with these."""
    settings = service_settings(snapshot, task)
    is_kept = "@" in task.spec.image and keeps_identity(task, settings)
    image = task.spec.image if is_kept else ""
    for volume in written_volumes(task, settings):
        recorded = snapshot.volumes.get(volume, {}).get(slot_name(task))
        if recorded is None or recorded.is_released:
            continue
        if locked_nodes(snapshot, volume):
            continue  # writing a binding back could undo a move that completes meanwhile
        current = replace(recorded, image=image, mounted_at=_paths_of(snapshot, task, volume))
        if current != recorded:
            yield current


def unrecorded_bindings(snapshot: Snapshot, service: ServiceId) -> Iterator[VolumeBinding]:
    """Yield the volume bindings that a service's tasks imply but the snapshot lacks.

    A live task overrides an existing binding. An ended task only adds a missing one, or a missing
    hostname.
    """
    if service not in snapshot.services:
        return
    for task in snapshot.tasks.by_service.get(service, NO_TASKS).derive(last_scheduled):
        yield from unrecorded_by_task(snapshot, task)


def unrecorded_by_task(snapshot: Snapshot, task: Task) -> Iterator[VolumeBinding]:
    """Yield the bindings that one task implies but the snapshot lacks."""
    hostname = default_hostname(task) if keeps_hostname(snapshot, task) else ""
    node = snapshot.nodes.get(task.node) if task.node else None
    implied = {it.volume: it for it in bindings_for(snapshot, task, node)} if node else {}
    for volume in written_volumes(task, service_settings(snapshot, task)):
        binding = implied.get(volume)
        if binding is not None and (is_live(task) or recorded_binding(snapshot, binding) is None):
            binding = replace(binding, hostname=hostname or binding.hostname)
            if binding != recorded_binding(snapshot, binding):
                yield binding
            continue
        # The task's node may be gone, but a restore of its data still needs the hostname.
        recorded = snapshot.volumes.get(volume, {}).get(slot_name(task))
        if recorded is None or recorded.is_released or locked_nodes(snapshot, volume):
            continue  # writing a binding back could undo a move that completes meanwhile
        if hostname and not recorded.hostname:
            yield replace(recorded, hostname=hostname)


def bound_slot(snapshot: Snapshot, task: Task, volume: str) -> int:
    """Return the slot on whose behalf a task uses a volume.

    A derived job stands in for its parent's first replica, which a scale-down may have left in a
    higher slot than 1.
    """
    parent = task.service_settings.job_of
    bindings = snapshot.volumes.get(volume, {}).values() if parent else ()
    slots = {it.slot for it in bindings if it.service == parent and it.slot}
    return task.slot if task.slot in slots else min(slots, default=task.slot)


def bindings_for(snapshot: Snapshot, task: Task, node: Node) -> list[VolumeBinding]:
    """Return the bindings of a task on a node, keeping a recorded hostname, image and paths."""
    # A derived job is short-lived, so it binds its volumes on behalf of its parent.
    service = task.service_settings.job_of or task.service_name
    targets = {name: target for target, name in task.data.volumes}
    bindings: list[VolumeBinding] = []
    for volume in written_volumes(task, service_settings(snapshot, task)):
        slot = bound_slot(snapshot, task, volume)
        binding = VolumeBinding(volume, service, slot, node.id, node_name(node))
        binding = replace(binding, target=targets.get(volume, ""))
        binding = replace(binding, mounted_at=_paths_of(snapshot, task, volume))
        recorded = recorded_binding(snapshot, binding) or binding
        binding = replace(binding, hostname=recorded.hostname, image=recorded.image)
        if recorded.node == node.id and not recorded.is_released:
            binding = replace(binding, exported_at=recorded.exported_at)
        bindings.append(replace(binding, mounted_at=recorded.mounted_at))
    return bindings


def _paths_of(snapshot: Snapshot, task: Task, volume: str) -> tuple[str, ...]:
    if snapshot.level < MOUNT_PATHS.level:  # COMPAT(0.6): it drops the field.
        return ()
    mounts = (it for it in mounts_of(task) if volume_name(task, it) == volume)
    return tuple(sorted(normpath(expand_path(task, it.target)) for it in mounts))


def recorded_binding(snapshot: Snapshot, binding: VolumeBinding) -> VolumeBinding | None:
    """Return the stored binding of the same volume and replica, if there is one."""
    return snapshot.volumes.get(binding.volume, {}).get(binding.owner)
