"""Finds the bound volumes that a service's replicas would lose under a new spec (pure).

The scheduler keeps a replica on the node of the volumes that its spec mounts. It cannot help if the
spec itself changes, so every creation, update and rollback of a service is compared with the
bindings of that service's name. These outlive a scale-down and a removal.

Invariant: a replica keeps each bound volume at its path, until the operator has released the volume
or has restored another one to take its place, and nothing has written to the original since. A
request can also give the data up, with a tmpfs or `hivewire.node-bound=false` (`given_up`).

Source: `docs/design/volumes.md`.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from enum import Enum, auto
from posixpath import normpath

from cluster.control.bindings.locations import follows_volumes
from cluster.control.bindings.recording import unrecorded_bindings
from cluster.control.constraints import meets
from cluster.control.slots import should_run
from cluster.model.container import Mount, MountKind
from cluster.model.ids import TaskId
from cluster.model.service import Service, ServiceMode
from cluster.model.task import Task, TaskState, slot_name
from cluster.model.volume import (
    RESTORED,
    VolumeBinding,
    data_of_binding,
    expand_path,
    host_path,
    is_at_most_one,
    is_system_path,
    local_mounts,
    mounts_of,
    volume_name,
    writes_to_host,
)
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volume_moves import locked_nodes
from cluster.state.volumes import all_bindings, bindings_of


class Cause(Enum):
    """The way in which a spec separates a replica from its data."""

    UNMOUNTED = auto()
    """No mount has the volume as its source."""
    UNBOUND = auto()
    """A label or driver option lets the replica run on other nodes."""
    OTHER_MODE = auto()
    """The service becomes or ceases to be global, and its replicas may get other nodes."""
    MOVED = auto()
    """The volume has another target."""
    COVERED = auto()
    """A new writable mount is inside the volume."""
    OUTDATED_COPY = auto()
    """A restored volume takes the place of one that may have been written to since."""


@dataclass(frozen=True, slots=True)
class HiddenData:
    """A bound volume whose files its replica would no longer see."""

    binding: VolumeBinding
    cause: Cause
    mount: Mount | None = None
    """The volume's mount in the stored spec, or None if the service is being created."""
    path: str = ""
    """The path in the container whose files would change. Empty if `mount` is None."""
    successor: str = ""
    """The bindable volume that the new spec mounts at `path` instead, if any."""


@dataclass(frozen=True, slots=True)
class ReplicaMount:
    """A mount with its templates expanded for one replica."""

    mount: Mount
    volume: str
    target: str
    is_local: bool
    """Whether it keeps the replica on the node of its volume."""
    host_path: str
    """The source of a bind mount or of a volume with `o=bind`, or else ""."""


def find_hidden_data(service: Service, snapshot: Snapshot) -> list[HiddenData]:
    """Return the data that replicas would lose if `service` were stored in `snapshot`.

    A binding that the stored spec already ignores is not reported. The replica may have written
    newer data elsewhere since, and its service must remain changeable.
    """
    stored = snapshot.services.get(service.id)
    found: list[HiddenData] = []
    for binding in own_bindings(service, snapshot):
        if stored is None:
            found += _hidden_by_creation(binding, service, snapshot)
        else:
            found += _hidden_by_update(binding, stored, service, snapshot)
    remaining: list[HiddenData] = []
    for it in found:
        if not _is_succeeded(it, found, service, snapshot):
            remaining.append(it)
        elif _is_outdated(it.successor, it.binding, snapshot) or _is_still_written(it, stored):
            remaining.append(replace(it, cause=Cause.OUTDATED_COPY))
    return remaining


def is_given_up(hidden: HiddenData, service: Service) -> bool:
    """Return whether the spec of `service` states that the hidden files are not needed."""
    if service.spec.settings.node_bound is False:
        return True
    if hidden.cause is not Cause.UNMOUNTED:
        return False  # the replica keeps the volume, so a part of it may be hidden by mistake
    paths = [hidden.path] if hidden.path else hidden.binding.mounted_at
    return has_tmpfs_at(paths, service, hidden.binding)


def has_tmpfs_at(paths: Collection[str], service: Service, binding: VolumeBinding) -> bool:
    """Return whether there are paths, and a service gives a replica a tmpfs at each of them."""
    mounts = replica_mounts(service, binding)
    tmpfs = {it.target for it in mounts if it.mount.kind is MountKind.TMPFS}
    return bool(paths) and tmpfs.issuperset(paths)


def find_other_views(job: Service, snapshot: Snapshot) -> list[HiddenData]:
    """Return the data of a derived job's parent in whose place the job would mount other files.

    The job is compared with the first bound replica. The result is empty for any other service.
    """
    name = job.spec.settings.job_of
    parent = next((it for it in snapshot.services.values() if it.spec.name == name), None)
    if parent is None:
        return []
    bindings = own_bindings(parent, snapshot)
    first_slot = min((it.slot for it in bindings), default=0)
    found = [
        hidden
        for binding in bindings
        if binding.slot == first_slot and not binding.target
        for hidden in _hidden_by_update(binding, parent, job, snapshot)
        if hidden.successor
    ]
    return [
        hidden
        for hidden in found
        if not _is_succeeded(hidden, found, parent, snapshot)
        or _is_outdated(hidden.successor, hidden.binding, snapshot)
    ]


def is_unmounted(binding: VolumeBinding, service: Service, snapshot: Snapshot) -> bool:
    """Return whether no service mounts the volume of one of `service`'s bindings.

    It is the original of a copy, or was left by an update that an earlier release accepted.
    """

    def mounts(user: Service) -> bool:
        return any(it.volume == binding.volume for it in replica_mounts(user, binding))

    if mounts(service):
        return False
    names = {it.service for it in bindings_of(snapshot, binding.volume) if it.node == binding.node}
    return not any(
        mounts(other)
        for other in snapshot.services.values()
        if other.id != service.id and (other.spec.settings.job_of or other.spec.name) in names
    )


def summary(hidden: HiddenData) -> str:
    """Say which replica would lose which data, and how."""
    binding = hidden.binding
    causes = {
        Cause.UNMOUNTED: "would not be mounted",
        Cause.UNBOUND: "would not keep it on that node",
        Cause.OTHER_MODE: "would not keep it on that node in the new mode",
        Cause.MOVED: f"would no longer be mounted at {hidden.path}",
        Cause.COVERED: f"would be covered by the new mount at {hidden.path}",
        Cause.OUTDATED_COPY: f"may be newer than its copy {hidden.successor}",
    }
    return (
        f"{binding.owner} would start without its data: it is bound to {binding.volume} on node "
        f"{binding.node_name}, which {causes[hidden.cause]}"
    )


def own_bindings(service: Service, snapshot: Snapshot) -> list[VolumeBinding]:
    """Return the bindings of a service's name, including those that its tasks only imply so far.

    A global service has no replica on a removed node, so its bindings there are omitted.
    """
    bindings = (*all_bindings(snapshot), *unrecorded_bindings(snapshot, service.id))
    own = {(it.volume, it.owner): it for it in bindings if it.service == service.spec.name}
    return [it for _, it in sorted(own.items()) if it.slot or it.node in snapshot.nodes]


def replica_mounts(service: Service, binding: VolumeBinding) -> list[ReplicaMount]:
    """Return the mounts that a service gives to the replica of a binding."""
    spec = service.spec
    slot = 1 if spec.settings.job_of else binding.slot or 1
    task = Task(
        TaskId(""),
        service.id,
        spec.name,
        spec.task,
        slot=0 if spec.mode.is_global else slot,
        node=binding.node,
        service_labels=spec.labels,
    )
    # A job gets no anonymous volumes, and another mode has other replicas.
    is_same_replica = not spec.mode.is_job and spec.mode.is_global == (not binding.slot)
    if is_same_replica or not binding.target:
        task = replace(task, data=data_of_binding(binding))
    local = local_mounts(task, spec.settings)
    return [
        ReplicaMount(
            mount,
            volume_name(task, mount),
            normpath(expand_path(task, mount.target)),
            mount in local,
            host_path(task, mount),
        )
        for mount in mounts_of(task)
    ]


def has_only_one_heir(hidden: HiddenData, found: list[HiddenData], service: Service) -> bool:
    """Return whether one copy of a volume, as its successor, serves all replicas that mount that.

    Replicas that have separate data cannot all continue with a single restored volume.
    """
    heirs = {it.binding for it in found if it.successor == hidden.successor}
    if service.spec.settings.shares_volumes:
        return len({(it.volume, it.node) for it in heirs}) == 1
    return len(heirs) == 1


def is_not_used_yet(binding: VolumeBinding, stored: Service, snapshot: Snapshot) -> bool:
    """Return whether a replica still runs its task from before the volume was added.

    A binding is created with the task's assignment. If that task fails while it waits for its
    predecessor, as when its image is missing, the volume has received no data. Only the control
    loops can rely on that, because they may start the next task while a request is committed.
    """
    if not is_at_most_one(stored.spec.task, stored.spec.settings):
        return False
    tasks = snapshot.tasks.by_service.get(stored.id, NO_TASKS).values()
    of_replica = [it for it in tasks if slot_name(it) == binding.owner]
    users = [it for it in of_replica if _mounts_volume(it, binding.volume)]
    has_predecessor = any(
        should_run(task) and task.status.state is TaskState.RUNNING and task not in users
        for task in of_replica
    )
    return has_predecessor and all(it.standby_for for it in users)


def _hidden_by_creation(
    binding: VolumeBinding, service: Service, snapshot: Snapshot
) -> list[HiddenData]:
    mounts = [it for it in replica_mounts(service, binding) if it.volume == binding.volume]
    if not mounts:
        return [HiddenData(binding, Cause.UNMOUNTED)]
    if not any(it.is_local for it in mounts):
        return [HiddenData(binding, Cause.UNBOUND)]
    if not _reaches_node(binding, service, snapshot):
        return [HiddenData(binding, Cause.OTHER_MODE)]
    return []


def _reaches_node(binding: VolumeBinding, service: Service, snapshot: Snapshot) -> bool:
    """Return whether a service runs where a binding is, even if that is from another mode."""
    was_global = not binding.slot
    if service.spec.mode.is_global == was_global:
        return True
    if was_global:
        return follows_volumes(service)
    node = snapshot.nodes.get(binding.node)
    return node is not None and meets(node, service.spec.task.placement.constraints)


def _hidden_by_update(
    binding: VolumeBinding, stored: Service, service: Service, snapshot: Snapshot
) -> list[HiddenData]:
    before = replica_mounts(stored, binding)
    after = {it.target: it for it in replica_mounts(service, binding)}
    is_mounted = any(it.volume == binding.volume for it in after.values())
    found: list[HiddenData] = []
    for old in before:
        if old.volume != binding.volume or not old.is_local:
            continue
        new = after.get(old.target)
        if new is None or new.volume != old.volume:
            cause = Cause.MOVED if is_mounted else Cause.UNMOUNTED
            successor = ""
            if new is not None and (new.is_local or writes_to_host(new.mount)):
                successor = new.volume
            found.append(HiddenData(binding, cause, old.mount, old.target, successor))
        elif not new.is_local:
            found.append(HiddenData(binding, Cause.UNBOUND, old.mount, old.target))
        else:
            found += (
                HiddenData(binding, Cause.COVERED, old.mount, mounted.target)
                for mounted in after.values()
                if _innermost(before, mounted.target) is old and mounted is not new
                if _takes_data(mounted.mount)
                and not _is_current_copy(mounted.volume, binding, snapshot)
            )
    return found


def _innermost(mounts: list[ReplicaMount], path: str) -> ReplicaMount | None:
    """Return the mount that stores the files at a normalized path."""
    above = (it for it in mounts if f"{path}/".startswith(f"{it.target}/"))
    return max(above, key=lambda it: len(it.target), default=None)


def _takes_data(mount: Mount) -> bool:
    """Return whether a program could initialize a new data directory in a mount."""
    is_system = mount.kind is MountKind.BIND and is_system_path(mount.source)
    return not (mount.is_read_only or is_system)


def _mounts_volume(task: Task, volume: str) -> bool:
    return any(volume_name(task, it) == volume for it in mounts_of(task))


def _is_succeeded(
    hidden: HiddenData, found: list[HiddenData], service: Service, snapshot: Snapshot
) -> bool:
    """Return whether the operator has restored the volume that takes the place of a bound one."""
    return (
        _is_restored(hidden.successor, hidden.binding, snapshot)
        and has_only_one_heir(hidden, found, service)
        and not _has_other_data(hidden, snapshot)
    )


def _is_still_written(hidden: HiddenData, stored: Service | None) -> bool:
    """Return whether a replica is meant to run with write access. Only replicas can be stopped."""
    if stored is None:
        return False
    spec = stored.spec
    should_be_running = spec.mode is ServiceMode.REPLICATED and hidden.binding.slot <= spec.replicas
    return should_be_running and hidden.mount is not None and not hidden.mount.is_read_only


def _is_outdated(copy: str, original: VolumeBinding, snapshot: Snapshot) -> bool:
    """Return whether a task may have written to a bound volume since `copy` was restored.

    Any other task or container with a writable mount counts too (`writers.record_absences`).
    """
    if original.node in locked_nodes(snapshot, copy):
        return True  # the restore may yet fail, and leave the files of an earlier one
    others = (it for it in bindings_of(snapshot, original.volume) if it.node == original.node)
    writers = (original, *(it for it in others if it.slot))
    return any(copy not in it.restored_since for it in writers)


def _is_current_copy(volume: str, original: VolumeBinding, snapshot: Snapshot) -> bool:
    return _is_restored(volume, original, snapshot) and not _is_outdated(volume, original, snapshot)


def _has_other_data(hidden: HiddenData, snapshot: Snapshot) -> bool:
    """Return whether a successor is an earlier volume of the replica, or that of an unrelated one.

    It is neither if it is bound only because another user of the old volume has switched first.
    That is a replica that shared it, or a derived job, which binds on behalf of its parent.
    """
    binding = hidden.binding
    switched = {it.owner for it in bindings_of(snapshot, binding.volume)}
    jobs = (it for it in snapshot.services.values() if it.spec.settings.job_of == binding.service)
    if all(it.volume != hidden.successor for job in jobs for it in replica_mounts(job, binding)):
        switched.discard(binding.owner)
    users = (it for it in bindings_of(snapshot, hidden.successor) if it.service != RESTORED)
    return any(it.owner not in switched for it in users)


def _is_restored(volume: str, near: VolumeBinding, snapshot: Snapshot) -> bool:
    bindings = bindings_of(snapshot, volume)
    return any(it.service == RESTORED and it.node == near.node for it in bindings)
