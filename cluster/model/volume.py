"""Volume bindings, and the mounts and labels that make a task stateful (pure).

A volume binding records which node stores a replica's local volume, so that the replica is always
scheduled on the node that has its data.

See `docs/guides/volumes.md` for the rules, and `docs/design/volumes.md` for the reasons.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from posixpath import normpath
from typing import Annotated

from msgspec import structs

from cluster.model.container import Mount, MountKind, is_engine_socket
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import NodeId
from cluster.model.label_names import STACK_LABEL
from cluster.model.labels import NODE_BOUND_LABEL, SHARED_VOLUMES_LABEL, ServiceSettings
from cluster.model.protocol_level import Since
from cluster.model.service import ServiceSpec, TaskSpec
from cluster.model.stack.image_volumes import enclosing_volume
from cluster.model.task import KEPT_HOSTNAMES, Task, is_standalone
from cluster.model.task_data import FOUND_DATA, TaskData
from cluster.model.templates import expand, is_template, values_of

RESTORED = "(restored)"
"""The service of the binding that a restore creates for a volume that no replica was bound to.

No service can have this name, so it counts as a removed one, whose successors follow its volume.
"""
SUPERSEDED_BINDINGS = Since(4, "records of other writers of bound volumes")
MOUNT_PATHS = Since(4, "records of the paths of bound volumes")
LAST_EXPORTS = Since(4, "records of the last exports of volumes")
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
    target: Annotated[str, FOUND_DATA] = ""
    """For an anonymous volume, the path at which the replica's tasks mount it."""
    is_superseded: Annotated[bool, SUPERSEDED_BINDINGS] = False
    """Whether another has written to the volume while the replica was removed or scaled to 0.

    The replica then waits for that writer, like a new one. Its next task clears this.
    """
    mounted_at: Annotated[tuple[str, ...], MOUNT_PATHS] = ()
    """The paths at which the replica's latest task mounts the volume.

    They show whether a tmpfs takes the volume's place in a service that is created again.
    """
    exported_at: Annotated[float, LAST_EXPORTS] = 0.0
    """The Unix time of the moment in the volume's last complete export, or 0 if there is none."""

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


def mounts_of(task: Task) -> tuple[Mount, ...]:
    """Return the mounts of a task's spec, and its replica's anonymous volumes under their names."""
    if not task.data.volumes:
        return task.spec.mounts
    mounts = {normpath(expand_path(task, it.target)): it for it in task.spec.mounts}
    for target, name in mountable(task, task.data).volumes:
        anonymous = mounts.get(target, Mount(MountKind.VOLUME, target))
        labels = dict(anonymous.labels)
        if stack := task.service_labels.get(STACK_LABEL):
            labels[STACK_LABEL] = stack
        mounts[target] = structs.replace(anonymous, source=name, labels=tuple(labels.items()))
    return tuple(mounts.values())


def mountable(task: Task, data: TaskData) -> TaskData:
    """Return the part of `data` for which a task's spec has a place.

    An anonymous volume has none if the spec mounts something else at its target, such as a tmpfs,
    or a named volume above it.
    """
    mounts = task.spec.mounts
    by_target = {normpath(expand_path(task, it.target)): it for it in mounts}

    def has_place(target: str) -> bool:
        if target in by_target:
            return is_anonymous_storage(by_target[target])
        return enclosing_volume(target, mounts) is None

    paths = {volume_name(task, it) for it in mounts if it.kind is MountKind.BIND}
    return TaskData(
        tuple((target, name) for target, name in data.volumes if has_place(target)),
        tuple(it for it in data.directories if it in paths),
        data.is_on_network and any(it.source and not it.is_read_only for it in mounts),
    )


def data_of_binding(binding: VolumeBinding) -> TaskData:
    """Return what a binding tells a task of its replica, besides the task's spec."""
    if binding.target:
        return TaskData(volumes=((binding.target, binding.volume),))
    return TaskData(directories=(binding.volume,) if binding.volume.startswith("/") else ())


def is_anonymous_storage(mount: Mount) -> bool:
    """Return whether a mount is a writable anonymous volume on the node's own disk."""
    is_anonymous = mount.kind is MountKind.VOLUME and not mount.source
    return is_anonymous and not mount.is_read_only and not mount.driver_options


def writes_to_host(mount: Mount) -> bool:
    """Return whether a mount is a writable bind mount, other than of the API socket."""
    return mount.kind is MountKind.BIND and not mount.is_read_only and not is_engine_socket(mount)


def local_mounts(task: Task | TaskSpec, settings: ServiceSettings) -> list[Mount]:
    """Return the mounts whose data outlives the task and exists only on its node.

    Args:
        task: The task. A mere spec does not show the storage that only a node can find.
        settings: The settings of its service.
    """
    if settings.node_bound is False:
        return []

    def is_local(mount: Mount) -> bool:
        if mount.kind is not MountKind.BIND:
            return mount.kind is MountKind.VOLUME and is_node_directory(dict(mount.driver_options))
        if settings.node_bound:
            return not is_engine_socket(mount)
        return isinstance(task, Task) and volume_name(task, mount) in task.data.directories

    mounts = mounts_of(task) if isinstance(task, Task) else task.mounts
    return [it for it in mounts if is_local(it) and not is_per_task(it.source)]


def is_node_bound(task: Task | TaskSpec, settings: ServiceSettings) -> bool:
    """Return whether a task writes to node-local storage, so its replica must stay on one node.

    See `local_mounts` for the arguments.
    """
    mounts = mounts_of(task) if isinstance(task, Task) else task.mounts
    return bool(mounts) and any(not it.is_read_only for it in local_mounts(task, settings))


def has_own_data(task: Task | TaskSpec, settings: ServiceSettings) -> bool:
    """Return whether a task writes to local storage that it does not share.

    Unless its service is global, such a replica `keeps_identity`.
    """
    return is_node_bound(task, settings) and not settings.shares_volumes


def keeps_image(spec: ServiceSpec, *, is_bound: bool) -> bool:
    """Return whether a service's replicas have data of their own, which a new version may convert.

    Args:
        spec: The service's spec.
        is_bound: Whether a volume is bound to the service's name. The spec does not show all of
            them, such as that of an image's `VOLUME`.
    """
    settings = spec.settings
    if spec.mode.is_global or settings.shares_volumes or settings.node_bound is False:
        return False
    return is_bound or has_own_data(spec.task, settings)


def keeps_identity(task: Task, settings: ServiceSettings) -> bool:
    """Return whether a task's replica has data of its own, so that no other can stand in for it.

    That excludes global services, and replicas that share their volumes.

    Args:
        task: The task.
        settings: The settings of its service.
    """
    return bool(task.slot) and has_own_data(task, settings)


def is_system_path(path: str) -> bool:
    """Return whether a host path is a socket, a device or system information, rather than data."""
    return _NOT_DATA.fullmatch(path) is not None


def is_at_most_one(task: Task | TaskSpec, settings: ServiceSettings) -> bool:
    """Return whether a task must never run at the same time as another task of the same replica.

    This is the default for tasks that write to a local volume, unless the replicas share it. The
    `hivewire.at-most-one` service label overrides it.
    """
    if settings.at_most_one is not None:
        return settings.at_most_one
    return has_own_data(task, settings)


def settings_of_only_replica(task: Task, settings: ServiceSettings) -> ServiceSettings:
    """Return the settings for the task of a service that has one replica.

    On a network file system, it is at-most-one by default. Nothing shows that the program can share
    its files, and a node that seems to be down may still be writing to them.
    """
    if settings.at_most_one is not None or settings.shares_volumes:
        return settings
    is_remote = task.data.is_on_network or any(map(_writes_to_server, task.spec.mounts))
    return structs.replace(settings, at_most_one=True) if is_remote else settings


def exclusive_sources(spec: TaskSpec, settings: ServiceSettings) -> set[str]:
    """Return the volumes and host paths that an at-most-one task writes to, or none for others."""
    mounts = spec.mounts if is_at_most_one(spec, settings) else ()
    written = (it for it in mounts if not it.is_read_only and not is_engine_socket(it))
    return {it.source for it in written if not is_per_task(it.source)}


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


def host_path(task: Task, mount: Mount) -> str:
    """Return the source of a bind mount or of a volume with `o=bind`, or else ""."""
    if mount.kind is MountKind.BIND:
        return volume_name(task, mount)
    options = dict(mount.driver_options)
    device = options.get("device", "") if is_node_directory(options) else ""
    return device and normpath(expand_path(task, device))


def mounted_volumes(task: Task) -> set[str]:
    """Return the names of all named volumes that a task mounts, whether or not they are local."""
    mounts = (it for it in mounts_of(task) if it.kind is MountKind.VOLUME and it.source)
    return {volume_name(task, it) for it in mounts}


def written_volumes(task: Task, settings: ServiceSettings) -> list[str]:
    """Return the sorted names of the local volumes that a task can write to."""
    mounts = local_mounts(task, settings)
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


def check_shared_volumes(spec: TaskSpec, settings: ServiceSettings) -> None:
    """Validate a service's `hivewire.shared-volumes` label.

    Raises:
        InvalidArgumentError: If the service has no local volume to share.
    """
    has_storage = any(map(writes_to_host, spec.mounts)) or local_mounts(spec, ServiceSettings())
    if settings.shares_volumes and not (has_storage or local_mounts(spec, settings)):
        raise InvalidArgumentError(
            f"invalid label {SHARED_VOLUMES_LABEL} 'true': expected a service with a "
            "local named volume or a writable bind mount"
        )


def is_node_directory(driver_options: Mapping[str, object]) -> bool:
    """Return whether a volume is a directory of its node, rather than NFS, CIFS or tmpfs."""
    flags = str(driver_options.get("o", "")).split(",")
    return not driver_options or not {"bind", "rbind"}.isdisjoint(flags)


def _writes_to_server(mount: Mount) -> bool:
    """Return whether a mount is a writable NFS or CIFS volume."""
    options = dict(mount.driver_options)
    is_read_only = mount.is_read_only or "ro" in options.get("o", "").split(",")
    is_in_memory = options.get("type", "").lower() == "tmpfs"
    return not (is_node_directory(options) or is_in_memory or is_read_only)


def is_per_task(source: str) -> bool:
    """Return whether a mount's source gives each task a new volume or directory."""
    return not source or (is_template(source) and (".Task.ID" in source or ".Task.Name" in source))


def slot_key(service_id: str, slot: int) -> str:
    """Identify a slot to a node's volume store. A service that is created again has other keys."""
    return f"{service_id}.{slot}"


def service_of_slot(key: str) -> str:
    """Return the service ID in a `slot_key`."""
    return key.rpartition(".")[0]
