"""Queries on the table of volume bindings (pure).

A volume binding records which node stores a replica's local volume.
"""

from collections.abc import Iterator

from cluster.model.ids import NodeId
from cluster.model.labels import ServiceSettings
from cluster.model.service import ServiceMode, ServiceSpec
from cluster.model.task import Task, TaskState, is_ended, is_standalone
from cluster.model.volume import (
    VolumeBinding,
    is_at_most_one,
    settings_of_only_replica,
    writes_to_host,
)
from cluster.state.snapshot import Snapshot


def bindings_of(snapshot: Snapshot, volume: str) -> list[VolumeBinding]:
    """Return the records that tie replicas to the nodes which store a volume with this name.

    Records that the operator released with `hivewire volume release` are omitted.
    """
    return [it for it in snapshot.volumes.get(volume, {}).values() if not it.is_released]


def all_bindings(snapshot: Snapshot) -> Iterator[VolumeBinding]:
    """Yield every record that ties a replica to the node which stores its local volume.

    Records that the operator released with `hivewire volume release` are omitted.
    """
    for volume in snapshot.volumes:
        yield from bindings_of(snapshot, volume)


def last_exports(snapshot: Snapshot) -> dict[tuple[str, NodeId], float]:
    """Return the Unix time of the last complete export of each bound volume on a node, or 0."""
    bindings = sorted(all_bindings(snapshot), key=lambda it: it.exported_at)
    return {(it.volume, it.node): it.exported_at for it in bindings}


def service_settings(snapshot: Snapshot, task: Task) -> ServiceSettings:
    """Return the current settings of a task's service.

    If the service was deleted, return the copy of its settings that is stored in the task.
    """
    service = snapshot.services.get(task.service)
    if service is None:
        # Its count of replicas is gone, so the first one may have been the only one.
        settings = task.service_settings
        return settings_of_only_replica(task, settings) if task.slot == 1 else settings
    spec = service.spec
    if task.spec.mounts and spec.mode is ServiceMode.REPLICATED and spec.replicas <= 1:
        return settings_of_only_replica(task, spec.settings)
    return spec.settings


def has_found_data(snapshot: Snapshot, spec: ServiceSpec) -> bool:
    """Return whether a replica is bound to data that its spec alone does not reveal.

    That is an anonymous volume, or a host directory that the spec mounts.
    """
    if spec.settings.node_bound is False:
        return False
    mounts_host = any(map(writes_to_host, spec.task.mounts))
    own = (it for it in all_bindings(snapshot) if it.service == spec.name)
    return any(it.target or (mounts_host and it.volume.startswith("/")) for it in own)


def may_be_running(task: Task) -> bool:
    """Return whether a service task is assigned to a node that has not yet reported it as ended."""
    state = task.status.state
    return state >= TaskState.ASSIGNED and not is_ended(state) and not is_standalone(task)


def needs_confirmed_stop(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task's node must confirm that it has stopped before it is replaced.

    This applies if the task may still be running, and its replica must never run twice at once.
    """
    return may_be_running(task) and is_at_most_one(task, service_settings(snapshot, task))
