"""Keeps a second writer away from a local volume, unless sharing was declared (pure).

Invariant: two replicas, or a replica and a container, write to one copy of a volume only if that
was declared, or if they already share it. A database's own lock does not help, because it does not
work across PID namespaces.

Example: a second replica does not start beside the first, but gets a copy of its own as soon as
there is another node. A different service may write to one of them only if it declares that::

    > node a
    > service db volumes=data replicas=2
    db.1 runs on a
    db.2 waits: ...db.1 writes to data on node a...
    > node b
    > service tool volumes=data
    db.1 runs on a
    db.2 runs on b
    tool.1 waits: ...add the service label hivewire.shared-volumes=true...
    > service tool volumes=data label.hivewire.shared-volumes=true
    db.1 runs on a
    db.2 runs on b
    tool.1 runs on a

These count as a declaration:

- the label `hivewire.shared-volumes` on either of them;
- labels on both that let their tasks overlap or give their data up;
- a job as one of them;
- for different services: a volume that is `external` in either's stack, a host path that either
  names in `hivewire.shared-paths`, a common directory such as `/var/log`, or one stack, unless they
  were deployed from different files (`cluster.api.admission.renamed_services`).

Host paths count as one volume if one contains the other (`host_paths`).

A binding proves that its replica already shares the copy, so it restarts beside the other writers.
That ends if one of them uses the copy while the replica is removed or scaled away
(`record_absences`). Two services that have shared on one node also do on the others.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property

from cluster.control.bindings.host_paths import COMMON_DIRECTORIES, HostPaths, is_within
from cluster.control.bindings.recording import bound_slot
from cluster.control.slots import has_completed, should_run
from cluster.model.container import Mount, MountKind
from cluster.model.errors import ConflictError
from cluster.model.ids import NodeId, TaskId
from cluster.model.label_names import STACK_LABEL
from cluster.model.labels import SHARED_PATHS_LABEL, SHARED_VOLUMES_LABEL
from cluster.model.node import node_name
from cluster.model.service import Service
from cluster.model.task import Task, TaskState, is_ended, is_standalone
from cluster.model.volume import (
    SUPERSEDED_BINDINGS,
    VolumeBinding,
    data_of_binding,
    host_path,
    is_node_directory,
    is_system_path,
    mounts_of,
    volume_name,
    written_volumes,
)
from cluster.state.changes import Change, PutVolumeBinding
from cluster.state.containers import is_idle
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group
from cluster.state.volume_moves import locked_nodes
from cluster.state.volumes import all_bindings, may_be_running, service_settings

_SHARED = f"{SHARED_VOLUMES_LABEL}=true"


@dataclass(frozen=True, slots=True)
class Conflict:
    """Why a task may not write to a volume on one node."""

    reason: str
    label: str
    """The service label, with its value, that would let it, or "" if none would."""


@dataclass(frozen=True, slots=True)
class _Writer:
    """A replica or a container with a writable mount of one volume."""

    service: str
    """The name of its service, of a derived job's parent, or "" for a container."""
    slot: int
    name: str
    stack: str
    deployment: int
    path: str
    """The mount's `host_path`."""
    shared_paths: tuple[str, ...]
    is_job: bool
    has_label: bool
    allows_overlap: bool
    is_external: bool
    may_be_directory: bool
    """Whether it has a host path, and its node has not found that to be a file, or remote."""

    def is_stacked_with(self, other: _Writer) -> bool:
        """Return whether both are different services of one stack."""
        return bool(self.stack) and self.stack == other.stack and self.service != other.service


def _may_share(one: _Writer, other: _Writer) -> bool:
    """Return whether it was declared that two writers use the same copy."""
    if one.has_label or other.has_label or one.is_job or other.is_job:
        return True
    if one.allows_overlap and other.allows_overlap:
        return True
    if one.service == other.service:
        return one.slot == other.slot  # the at-most-one rule keeps a replica's own tasks apart
    if one.is_stacked_with(other) and one.deployment == other.deployment:
        return True
    common = max(one.path, other.path, key=len)
    is_named = any(is_within(common, it) for it in (*one.shared_paths, *other.shared_paths))
    return is_named or common in COMMON_DIRECTORIES or one.is_external or other.is_external


class Writers:
    """The writers of all local volumes. An instance lasts for one decision or scheduler pass."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._assigned = defaultdict[str, list[tuple[Task, NodeId]]](list)
        """The tasks of this pass with their nodes, by volume."""
        self._paths = HostPaths(snapshot)

    def add(self, task: Task, node: NodeId) -> None:
        """Note that a replica was assigned in this pass."""
        self._paths.add(task)
        for volume in _writable_mounts(task):
            self._assigned[volume].append((task, node))

    def conflicts(
        self, task: Task, added: Mapping[str, Mapping[str, VolumeBinding]]
    ) -> dict[NodeId, Conflict]:
        """Return the nodes on which a task would be an undeclared writer, each with the other one.

        Args:
            task: A pending task, or a container that is about to start.
            added: The bindings that are not in the snapshot yet, by volume and owner.
        """
        found: dict[NodeId, Conflict] = {}
        for mount in _writable_mounts(task).values():
            for node, conflict in self._conflicts_of(task, mount, added):
                found.setdefault(node, conflict)
        return found

    def _conflicts_of(
        self, task: Task, mount: Mount, added: Mapping[str, Mapping[str, VolumeBinding]]
    ) -> Iterator[tuple[NodeId, Conflict]]:
        """Yield the conflicts of one writable mount. See `conflicts`."""
        volume = volume_name(task, mount)
        binds = not is_standalone(task) and volume in self._bound_volumes(task)
        newcomer = self._writer(task, mount)
        names = self._paths.overlapping(volume, newcomer.path)
        bindings = [
            binding
            for name in names
            for binding in {**self._snapshot.volumes.get(name, {}), **added.get(name, {})}.values()
            if not binding.is_released
        ]
        own = [it for it in bindings if it.volume == volume and self._belongs_to(task, it)]
        for other, node in self._holders(names, bindings, newcomer):
            is_sibling = other.service == newcomer.service
            # A directory is bound only after its node has reported it, which may take a long pull.
            may_be_bound = other.may_be_directory and not (is_sibling or is_standalone(task))
            if not (binds or may_be_bound) and all(it.node != node for it in bindings):
                continue  # no replica keeps its data there
            if _may_share(newcomer, other):
                continue
            is_successor = not is_sibling and self._returns_to(task, other, names, node)
            shares = (it for it in own if is_sibling or not (it.is_superseded or is_successor))
            if any(it.node == node for it in shares):
                continue
            if not binds and self._last_wrote_on(task, volume, node):
                continue
            if not is_sibling and self._share_elsewhere(newcomer, other, names, node):
                continue
            conflict = self._describe(newcomer, other, volume, node)
            if is_sibling and task.spec.placement.replicas_max_per_node == 1:
                conflict = Conflict(f"{conflict.reason}, and max replicas per node is 1", "")
            # A renamed service needs the data of its former self, and not an empty volume.
            is_renamed = newcomer.is_stacked_with(other) and not own
            yield from ((it, conflict) for it in (self._snapshot.nodes if is_renamed else [node]))

    def _returns_to(self, task: Task, other: _Writer, names: list[str], node: NodeId) -> bool:
        """Return whether a task is the first of its replica on a copy that `other` has tasks on.

        This tells that the replica was absent, even if no binding has recorded it: before level 4,
        or before the next pass of `record_absences`.
        """
        if task.history or task.standby_for:
            return False
        started = (it for it in self._users(names, node) if it.gateway_host)
        replicas = {(_identity(it), it.slot) for it in started}
        is_first = (_identity(task), task.slot) not in replicas
        return is_first and (other.service, other.slot) in replicas

    def _share_elsewhere(
        self, one: _Writer, other: _Writer, names: list[str], node: NodeId
    ) -> bool:
        """Return whether two services have both written to a copy on another node."""
        pair = {one.service, other.service}
        return "" not in pair and any(
            pair <= {_identity(it) for it in self._users(names, elsewhere) if it.serving_since}
            for elsewhere in self._snapshot.nodes
            if elsewhere != node
        )

    def _belongs_to(self, task: Task, binding: VolumeBinding) -> bool:
        slot = bound_slot(self._snapshot, task, binding.volume)
        return (_identity(task), slot) == (binding.service, binding.slot)

    def _bound_volumes(self, task: Task) -> list[str]:
        return written_volumes(task, service_settings(self._snapshot, task))

    def _holders(
        self, names: list[str], bindings: Iterable[VolumeBinding], newcomer: _Writer
    ) -> Iterator[tuple[_Writer, NodeId]]:
        """Yield those that write to some volumes or are about to, each with its node."""
        tasks = [it for name in names for it in self._assigned[name]]
        for node in self._snapshot.nodes:
            tasks += ((it, node) for it in self._users(names, node) if _may_be_writing(it))
        for binding in bindings:
            service = self._services.get(binding.service)
            if service is None:
                continue
            # Even a replica that is scaled away has data of its own, unlike a predecessor that had
            # another mode.
            is_sibling = binding.service == newcomer.service
            is_replica = bool(binding.slot) and not service.spec.mode.is_global
            if is_replica if is_sibling else self._is_established(binding):
                tasks.append((_replica_of(service, binding), binding.node))
        for task, node in tasks:
            for name, mount in _writable_mounts(task).items():
                if name in names:
                    yield self._writer(task, mount), node

    def _users(self, names: list[str], node: NodeId) -> list[Task]:
        by_volume = self._snapshot.tasks.by_node.get(node, NO_TASKS).derive(_by_volume)
        return [task for name in names for task in by_volume.get(name, ())]

    def _is_established(self, binding: VolumeBinding) -> bool:
        return not binding.is_superseded and not self._is_absent(binding)

    def _is_absent(self, binding: VolumeBinding) -> bool:
        """Return whether a replica is removed, scaled away or completed, and has stopped."""
        users = self._users([binding.volume], binding.node)
        if any(self._belongs_to(it, binding) and may_be_running(it) for it in users):
            return False
        service = self._services.get(binding.service)
        if service is None or has_completed(self._snapshot, service):
            return True
        if service.spec.mode.is_global:
            return False
        slots = self._snapshot.tasks.by_service.get(service.id, NO_TASKS).derive(_filled_slots)
        return binding.slot not in slots and len(slots) >= service.spec.replicas

    def _last_wrote_on(self, task: Task, volume: str, node: NodeId) -> bool:
        """Return whether a replica that binds nothing replaces a task that wrote to a copy."""
        if task.history and task.history.is_restart:
            return task.history.last_good_node == node
        users = self._users([volume], node)
        of_slot = (it for it in users if (it.service, it.slot) == (task.service, task.slot))
        return any(map(may_be_running, of_slot))

    def _writer(self, task: Task, mount: Mount) -> _Writer:
        service = self._snapshot.services.get(task.service)
        settings = service_settings(self._snapshot, task)
        labels = task.service_labels if service is None else service.spec.labels
        stack = labels.get(STACK_LABEL, "")
        is_container = is_standalone(task)
        is_host_path = mount.kind is MountKind.BIND
        name = f"{_identity(task)}.{task.slot}" if task.slot else f"service {task.service_name}"
        return _Writer(
            service=_identity(task),
            slot=bound_slot(self._snapshot, task, volume_name(task, mount)),
            name=f"container {task.service_name}" if is_container else name,
            stack=stack,
            deployment=0 if service is None else service.deployment,
            path=host_path(task, mount),
            shared_paths=settings.shared_paths,
            # A derived job binds on behalf of its parent, so it gets no more than its parent would.
            is_job=service is not None and service.spec.mode.is_job and not settings.job_of,
            has_label=settings.shares_volumes
            or (is_container and task.spec.labels.get(SHARED_VOLUMES_LABEL) == "true"),
            allows_overlap=is_container or False in (settings.node_bound, settings.at_most_one),
            # Both clients put the stack's label on the mounts of all its other volumes.
            is_external=bool(stack) and not is_host_path and STACK_LABEL not in dict(mount.labels),
            may_be_directory=is_host_path and _may_be_directory(task, volume_name(task, mount)),
        )

    def _describe(self, newcomer: _Writer, other: _Writer, volume: str, node: NodeId) -> Conflict:
        known = self._snapshot.nodes.get(node)
        name = node if known is None else node_name(known)
        reason = f"{other.name} writes to {other.path or volume} on node {name}"
        if newcomer.is_stacked_with(other):
            reason += ", and is not in the same stack file (after a rename, deploy with --prune)"
        has_path = newcomer.path and other.path and newcomer.service != other.service
        return Conflict(reason, f"{SHARED_PATHS_LABEL}={newcomer.path}" if has_path else _SHARED)

    def absences(self) -> Iterator[VolumeBinding]:
        """Yield the new value of each binding whose copy another has used in its absence."""
        for binding in all_bindings(self._snapshot):
            volume = binding.volume
            in_use = self._snapshot.tasks.by_node.get(binding.node, NO_TASKS).derive(_in_use)
            if (volume, binding.service, binding.slot) in in_use and not binding.restored_since:
                continue  # the usual case, which must be cheap
            names = self._paths.overlapping_in_use(binding)
            others = [
                task
                for task in self._users(names, binding.node)
                if _is_meant_to_write(task) and not self._belongs_to(task, binding)
            ]
            if not others or locked_nodes(self._snapshot, binding.volume):
                continue  # writing a binding back could undo a move that completes meanwhile
            changed = binding
            if binding.restored_since:
                changed = replace(changed, restored_since=())
            if self._is_absent(binding):
                changed = self._without_share(changed, others)
            if changed != binding:
                yield changed

    def _without_share(self, binding: VolumeBinding, others: list[Task]) -> VolumeBinding:
        if any(binding.slot and self._is_exclusive_sibling(it, binding) for it in others):
            return replace(binding, is_released=True)  # the files remain bound to that sibling
        if self._snapshot.level < SUPERSEDED_BINDINGS.level:  # COMPAT(0.6): it drops the field.
            return binding
        return replace(binding, is_superseded=True)

    def _is_exclusive_sibling(self, task: Task, binding: VolumeBinding) -> bool:
        service = self._services.get(binding.service)
        mount = _writable_mounts(task).get(binding.volume)
        if service is None or task.service != service.id or mount is None:
            return False
        writer = self._writer(task, mount)
        return not _may_share(writer, replace(writer, slot=binding.slot))

    @cached_property
    def _services(self) -> dict[str, Service]:
        return {it.spec.name: it for it in self._snapshot.services.values()}


def check_container(snapshot: Snapshot, container: Task) -> None:
    """Check that a container may start. Unlike a replica, it cannot wait for its volumes.

    Raises:
        ConflictError: If it would be the undeclared second writer of a replica's volume.
    """
    if container.node is None or not container.spec.mounts:
        return
    if conflict := Writers(snapshot).conflicts(container, {}).get(container.node):
        raise ConflictError(
            f"{conflict.reason}, and two writers can corrupt its files. Mount it read-only (:ro), "
            "or scale that service to 0 and wait for it to stop. If they can share the files, add "
            f"--label {_SHARED}"
        )


def record_absences(snapshot: Snapshot) -> list[Change]:
    """Return the changes that record who has written to a bound volume in its replica's place.

    A copy that was restored earlier is then outdated, and an absent replica no longer shares.
    """
    return [PutVolumeBinding(it) for it in Writers(snapshot).absences()]


def _writable_mounts(task: Task) -> dict[str, Mount]:
    """Return a task's writable mounts of directories on its node, whether or not they bind it."""
    return {
        volume_name(task, mount): mount
        for mount in mounts_of(task)
        if mount.source and not mount.is_read_only
        if is_node_directory(dict(mount.driver_options))
    }


def _by_volume(tasks: Group) -> dict[str, list[Task]]:
    found = defaultdict[str, list[Task]](list)
    for task in tasks.values():
        for volume in _writable_mounts(task):
            found[volume].append(task)
    return dict(found)


def _in_use(tasks: Group) -> set[tuple[str, str, int]]:
    """Return the volumes that tasks may be writing to, each with the service and the slot."""
    running = filter(may_be_running, tasks.values())
    return {(name, it.service_name, it.slot) for it in running for name in _writable_mounts(it)}


def _filled_slots(tasks: Group) -> set[int]:
    return {task.slot for task in tasks.values() if should_run(task)}


def _may_be_writing(task: Task) -> bool:
    return not is_idle(task) if is_standalone(task) else may_be_running(task)


def _is_meant_to_write(task: Task) -> bool:
    """Return whether a task runs or is about to. A container can start before the next pass."""
    return should_run(task) and not is_ended(task.status.state)


def _identity(task: Task) -> str:
    return "" if is_standalone(task) else task.service_settings.job_of or task.service_name


def _may_be_directory(task: Task, path: str) -> bool:
    """Return whether a bind mount may be of a local directory. No container's node reports that."""
    is_unknown = is_standalone(task) or task.status.state < TaskState.READY
    return not is_system_path(path) and (is_unknown or path in task.status.data.directories)


def _replica_of(service: Service, binding: VolumeBinding) -> Task:
    """Return a task that stands for the replica of a binding."""
    spec = service.spec
    return Task(
        TaskId(""),
        service.id,
        spec.name,
        spec.task,
        slot=binding.slot,
        node=binding.node,
        service_labels=spec.labels,
        service_settings=spec.settings,
        data=data_of_binding(binding),
    )
