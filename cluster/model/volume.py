"""Volume bindings, and the mounts and labels that make a task stateful (pure).

A volume binding records which node stores a replica's local volume, so that the replica is always
scheduled on the node that has its data.

See `docs/guides/volumes.md` for the rules, and
`docs/decisions/0023-slots-are-bound-to-their-volumes.md` for the reasons.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

from cluster.model.container import Mount, MountKind, is_engine_socket
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import NodeId
from cluster.model.labels import NODE_BOUND_LABEL, SHARED_VOLUMES_LABEL, ServiceSettings
from cluster.model.protocol_level import Since
from cluster.model.service import ServiceMode, TaskSpec
from cluster.model.task import KEPT_HOSTNAMES, Task, is_standalone
from cluster.model.templates import expand, is_template, values_of

RESTORED = "(restored)"
"""The service of the binding that a restore creates for a volume that no replica was bound to.

No service can have this name, so it counts as a removed one, whose successors follow its volume.
"""
CURRENT_COPIES = Since(3, "records of the current copies of volumes")
LAST_IMAGES = Since(3, "records of the images that have used volumes")
_NODE_PLACEHOLDERS = {"Node.ID": "{{.Node.ID}}"}
_NOT_DATA = re.compile(
    r"/(dev|proc|sys|run|var/run|lib/modules|tmp/\.X11-unix)(/.*)?"
    r"|/(etc/(localtime|timezone))?|.*\.(sock|socket)"
)
"""Host paths of sockets, devices and system information, which every node has for itself."""


@dataclass(frozen=True, slots=True)
class VolumeBinding:
    """Ties a service replica to the node that stores one of its local volumes."""

    volume: str
    """The volume's name, or the source path of a bind mount."""
    service: str
    """The service's name. Its ID is not used, because redeploying the service changes the ID."""
    slot: int
    """The replica number, or 0 for a global service."""
    node: NodeId
    node_name: str
    """The node's name, kept so that messages can show it after the node is removed."""
    is_released: bool = False
    """Whether the operator ran `hivewire volume release` to let the replica run on other nodes.

    The scheduler ignores a released binding. It is not deleted, because the managers would then
    recreate it from the replica's earlier tasks.
    """
    restored_since: Annotated[tuple[str, ...], CURRENT_COPIES] = ()
    """The volumes that were restored on this node since the replica could last write to its own.

    Only these can be current copies of it. Each new task replaces the binding, and so clears this.
    """
    hostname: Annotated[str, KEPT_HOSTNAMES] = ""
    """The default hostname of the replica's tasks (`cluster.state.kept_hostnames`), or ""."""
    exported_hostnames: Annotated[tuple[tuple[str, str], ...], KEPT_HOSTNAMES] = ()
    """For the service `RESTORED`, the `owner` and `hostname` of each binding in the export."""
    image: Annotated[str, LAST_IMAGES] = ""
    """The image of the replica's latest task if it has a digest, or else "".

    A deployment that creates the service again can then give the data the same version.
    """

    @property
    def owner(self) -> str:
        """The name of the replica that uses the volume, such as `db.1`.

        For a global service, the node ID takes the place of the replica number.
        """
        return f"{self.service}.{self.slot or self.node}"


@dataclass(frozen=True, slots=True)
class VolumeMove:
    """A move of volumes from one node to another that is in progress.

    No task may use the volumes on either node until the move ends. The move is aborted unless it is
    renewed periodically.
    """

    id: str
    volumes: tuple[str, ...]
    source: NodeId
    target: NodeId
    target_name: str
    renewals: int = 0
    is_stopped: bool = False
    """Whether all tasks that use the volumes are confirmed stopped, so that copying may begin."""
    is_restore: bool = False
    """Whether the data comes from an export. The source may then be removed, or be the target."""


def local_mounts(spec: TaskSpec, settings: ServiceSettings) -> list[Mount]:
    """Return the mounts whose data outlives the task and exists only on its node.

    Args:
        spec: The task spec.
        settings: The settings of its service.
    """
    if settings.node_bound is False:
        return []
    return [
        mount
        for mount in spec.mounts
        if _is_local_storage(mount, includes_bind_mounts=settings.node_bound is True)
        and not _is_per_task(mount.source)
    ]


def is_node_bound(spec: TaskSpec, settings: ServiceSettings) -> bool:
    """Return whether a task writes to node-local storage, so its replica must stay on one node.

    Args:
        spec: The task spec.
        settings: The settings of its service.
    """
    return bool(spec.mounts) and any(not it.is_read_only for it in local_mounts(spec, settings))


def has_own_data(spec: TaskSpec, settings: ServiceSettings) -> bool:
    """Return whether each replica with this spec writes to local storage that it does not share.

    Unless its service is global, such a replica `keeps_identity`.
    """
    return is_node_bound(spec, settings) and not settings.shares_volumes


def keeps_identity(task: Task, settings: ServiceSettings) -> bool:
    """Return whether a task's replica has data of its own, so that no other can stand in for it.

    That excludes global services, and replicas that share their volumes.

    Args:
        task: The task.
        settings: The settings of its service.
    """
    return bool(task.slot) and has_own_data(task.spec, settings)


def unbound_paths(spec: TaskSpec, settings: ServiceSettings) -> list[str]:
    """Return the host paths in which a task may store data that does not keep it on its node.

    The result is empty if the label `hivewire.node-bound` states either choice.
    """
    mounts = spec.mounts if settings.node_bound is None else ()
    written = (it.source for it in mounts if it.kind is MountKind.BIND and not it.is_read_only)
    return [path for path in written if not is_system_path(path)]


def is_system_path(path: str) -> bool:
    """Return whether a host path is a socket, a device or system information, rather than data."""
    return _NOT_DATA.fullmatch(path) is not None


def is_at_most_one(spec: TaskSpec, settings: ServiceSettings) -> bool:
    """Return whether a task must never run at the same time as another task of the same replica.

    This is the default for tasks that write to a local volume, unless the replicas share it. The
    `hivewire.at-most-one` service label overrides it.
    """
    if settings.at_most_one is not None:
        return settings.at_most_one
    return has_own_data(spec, settings)


def exclusive_sources(spec: TaskSpec, settings: ServiceSettings) -> set[str]:
    """Return the volumes and host paths that an at-most-one task writes to, or none for others."""
    mounts = spec.mounts if is_at_most_one(spec, settings) else ()
    written = (it for it in mounts if not it.is_read_only and not is_engine_socket(it))
    return {it.source for it in written if not _is_per_task(it.source)}


def volume_name(task: Task, mount: Mount) -> str:
    """Return the volume name or host path of a mount, with template placeholders expanded.

    Placeholders that refer to the node, such as `{{.Node.Hostname}}`, are left as they are. The
    result is therefore the same before and after the task is assigned to a node.
    """
    return expand_path(task, mount.source)


def expand_path(task: Task, text: str) -> str:
    """Expand the source or target of a task's mount, as `volume_name` describes."""
    if is_standalone(task) or not is_template(text):
        return text
    values = values_of(task, "{{.Node.Hostname}}", "{{.Node.Platform.Architecture}}")
    return expand(text, {**values, **_NODE_PLACEHOLDERS})


def mounted_volumes(task: Task) -> set[str]:
    """Return the names of all named volumes that a task mounts, whether or not they are local."""
    mounts = (it for it in task.spec.mounts if it.kind is MountKind.VOLUME and it.source)
    return {volume_name(task, it) for it in mounts}


def written_volumes(task: Task, settings: ServiceSettings) -> list[str]:
    """Return the sorted names of the local volumes that a task can write to."""
    mounts = local_mounts(task.spec, settings)
    return sorted({volume_name(task, mount) for mount in mounts if not mount.is_read_only})


def check_node_bound(spec: TaskSpec, settings: ServiceSettings) -> None:
    """Validate a service's `hivewire.node-bound` label.

    Raises:
        InvalidArgumentError: If the service is declared node-bound but has no local mount.
    """
    if settings.node_bound and not local_mounts(spec, settings):
        raise InvalidArgumentError(
            f"invalid label {NODE_BOUND_LABEL} 'true': expected a service with a bind mount "
            "or a local named volume. Add such a mount, or remove the label"
        )


def check_shared_volumes(spec: TaskSpec, settings: ServiceSettings, mode: ServiceMode) -> None:
    """Validate a service's `hivewire.shared-volumes` label.

    Raises:
        InvalidArgumentError: If the service is global, or has no local volume to share.
    """
    if settings.shares_volumes and (mode.is_global or not local_mounts(spec, settings)):
        raise InvalidArgumentError(
            f"invalid label {SHARED_VOLUMES_LABEL} 'true': expected a replicated service with a "
            f"local named volume, or with a bind mount and {NODE_BOUND_LABEL}=true"
        )


def is_node_directory(driver_options: Mapping[str, object]) -> bool:
    """Return whether a volume is a directory of its node, rather than NFS, CIFS or tmpfs."""
    flags = str(driver_options.get("o", "")).split(",")
    return not driver_options or not {"bind", "rbind"}.isdisjoint(flags)


def _is_local_storage(mount: Mount, *, includes_bind_mounts: bool) -> bool:
    if mount.kind is MountKind.BIND:
        return includes_bind_mounts and not is_engine_socket(mount)
    return mount.kind is MountKind.VOLUME and is_node_directory(dict(mount.driver_options))


def _is_per_task(source: str) -> bool:
    return not source or (is_template(source) and (".Task.ID" in source or ".Task.Name" in source))


def slot_key(service_id: str, slot: int) -> str:
    """Identify a slot to a node's volume store. A service that is created again has other keys."""
    return f"{service_id}.{slot}"


def service_of_slot(key: str) -> str:
    """Return the service ID in a `slot_key`."""
    return key.rpartition(".")[0]
