"""Keeps tasks on the nodes of their volumes, and keeps at-most-one tasks from overlapping (pure).

A *volume binding* records which node stores a replica's local volume. An *at-most-one* replica,
such as a database, must never have two tasks running at the same time.

The scheduler consults `StatefulPlacement` before it assigns any task, so both rules hold regardless
of why the task was created. `cluster.control.volumes.bindings` records the bindings.

Invariants:
- A binding is committed before, or together with, the assignment of the task to its node.
- An at-most-one task is assigned only after all other tasks of the same replica have ended. This
  includes the tasks of a removed service with the same name. The new task of a stop-first
  replacement is assigned earlier, but `slot_updates` delays its start.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain
from typing import NamedTuple

from cluster.control.derived_jobs import is_interrupted, rival_tasks
from cluster.control.slots import is_live
from cluster.control.volumes.bindings import (
    bindings_for,
    last_scheduled,
    recorded_binding,
    unrecorded_bindings,
)
from cluster.model.container import Mount
from cluster.model.faults import FaultKind
from cluster.model.ids import NodeId, ServiceId
from cluster.model.labels import VOLUMES_MISSING_LABEL
from cluster.model.node import Availability, Node, NodeState, can_start_tasks, node_name
from cluster.model.service import Service
from cluster.model.task import Task, is_standalone, slot_name
from cluster.model.volume import (
    RESTORED,
    VolumeBinding,
    is_at_most_one,
    local_mounts,
    mounted_volumes,
    mounts_of,
    volume_name,
    written_volumes,
)
from cluster.state.changes import Change, PutVolumeBinding
from cluster.state.kept_hostnames import HostnameChooser, keeps_hostname
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group
from cluster.state.volume_moves import locked_nodes
from cluster.state.volumes import bindings_of, may_be_running, service_settings

LOCATIONS_SHOWN_MAX = 4
"""Maximum number of volume locations that the status of a pending task lists."""


@dataclass(frozen=True, slots=True)
class Restriction:
    """The nodes to which a pending task may be assigned now, and the reason for the limit."""

    nodes: frozenset[NodeId]
    """The allowed nodes. Empty if the task must wait."""
    explanation: str
    is_binding: bool = False
    """Whether the task is limited because its volume is on one of these nodes."""


class _Placed(NamedTuple):
    """A task with its node, which the task lacks if it was assigned in the current pass."""

    task: Task
    node: NodeId


def takes_bound_tasks(node: Node) -> bool:
    """Return whether a node can start the replicas whose local volumes it stores.

    The node must be READY, must not be shutting down, and must not have been restored without its
    volumes. A drained node qualifies too, because these replicas cannot run anywhere else.
    """
    return can_start_tasks(node) and VOLUMES_MISSING_LABEL not in node.spec.labels


def is_bound_to(snapshot: Snapshot, task: Task, node: Node) -> bool:
    """Return whether `snapshot` records that `node` stores a local volume of `task`'s replica."""
    for binding in bindings_for(snapshot, task, node):
        recorded = recorded_binding(snapshot, binding)
        if recorded is not None and recorded.node == node.id and not recorded.is_released:
            return True
    return False


def volume_nodes(snapshot: Snapshot, task: Task) -> set[NodeId]:
    """Return the nodes that store the data of the local volumes which a task mounts.

    Normally, only the volumes of the task's own replica count. If the service `follows_volumes`,
    the volumes that others write to count as well.
    """
    follows = follows_volumes(snapshot.services.get(task.service))
    return {
        binding.node
        for mount in local_mounts(task, service_settings(snapshot, task))
        for binding in bindings_of(snapshot, volume_name(task, mount))
        if follows or binding.slot == task.slot
    }


def is_slot_in_use(snapshot: Snapshot, standby: Task) -> bool:
    """Return whether an older task of the same replica as `standby` may still be running.

    `standby` is a replacement task that is waiting to start.
    """
    return slot_name(standby) in snapshot.tasks.by_service[standby.service].derive(_slots_in_use)


def follows_volumes(service: Service | None) -> bool:
    """Return whether a service must run on the node where another service stores a shared volume.

    This applies to replicated jobs and single-replica services, such as a backup of a database,
    and to services whose replicas share their volumes.
    """
    if service is None or service.spec.mode.is_global:
        return False
    spec = service.spec
    return spec.mode.is_job or spec.replicas == 1 or spec.settings.shares_volumes


def volume_readers(snapshot: Snapshot) -> list[ServiceId]:
    """Return the services that have a read-only mount and must run where that volume is stored."""
    return [
        service.id
        for service in snapshot.services.values()
        if any(it.is_read_only for it in service.spec.task.mounts) and follows_volumes(service)
    ]


def is_misplaced_reader(snapshot: Snapshot, task: Task) -> bool:
    """Return whether a task mounts a local volume read-only, but the data is on another node.

    For example, a stack may start its backup service before its database. If the database is then
    scheduled on another node, the backup task is left with an empty volume.
    """
    if not mounts_of(task) or not follows_volumes(snapshot.services.get(task.service)):
        return False
    for mount in local_mounts(task, service_settings(snapshot, task)):
        if mount.is_read_only:
            holders = {it.node for it in bindings_of(snapshot, volume_name(task, mount))}
            if holders and task.node not in holders:
                return True
    return False


class StatefulPlacement:
    """Limits where and when the scheduler may place tasks that have persistent data.

    A replica with a local volume must run on the node that stores the volume. A replica that must
    never run twice at once waits until its previous task has stopped. An instance lasts for one
    scheduler run, and takes that run's earlier assignments into account.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._added = defaultdict[str, dict[str, VolumeBinding]](dict)
        """Bindings that are not in the snapshot yet, by volume name and slot name."""
        self._adopted: set[ServiceId] = set()
        """The services whose unrecorded bindings are in `_added`."""
        self._assigned: dict[str, _Placed] = {}
        """Assignments of this pass, by slot name."""
        self._hostnames = HostnameChooser(snapshot, self._added)

    def restriction(self, task: Task) -> Restriction | None:
        """Return the nodes to which a pending task is limited, or None if there is no limit."""
        bound = self._binding_restriction(task)
        if not mounts_of(task):
            return bound
        if volume := self._moving_volume(task, bound):
            return Restriction(frozenset(), f"volume {volume} is being moved")
        if task.node is not None:
            return bound  # the task of a global service cannot choose another node
        excluded = self._excluded(task, is_bound=bound is not None)
        allowed = self._nodes if bound is None else bound.nodes
        reasons = sorted({reason for node, reason in excluded.items() if node in allowed})
        if not reasons:
            return bound
        return Restriction(allowed.difference(excluded), "; ".join(reasons[:LOCATIONS_SHOWN_MAX]))

    def _moving_volume(self, task: Task, bound: Restriction | None) -> str | None:
        """Return a volume of the task that is being moved from or to a node where it may start.

        The task must wait, because the copy would lack whatever it writes.
        """
        if not self._snapshot.moves:
            return None
        nodes: frozenset[NodeId] | None = None  # any node
        if task.node:
            nodes = frozenset({task.node})
        elif bound:
            nodes = bound.nodes
        for volume in sorted(mounted_volumes(task)):
            locked = locked_nodes(self._snapshot, volume)
            if locked and (nodes is None or not locked.isdisjoint(nodes)):
                return volume
        return None

    def _excluded(self, task: Task, *, is_bound: bool) -> dict[NodeId, str]:
        """Return the nodes on which a task must not start, each with the reason."""
        excluded = {
            node: self._stale_reason(volume, node)
            for volume in sorted(mounted_volumes(task))
            for node in self._nodes.intersection(self._snapshot.stale_copies.get(volume, ()))
        }
        # Avoiding the other replicas' nodes is normally only a `preference`.
        must_avoid_siblings = (
            bool(excluded)  # a stale copy must not push the task onto another replica's files
            or task.spec.placement.replicas_max_per_node == 1  # a stopped replica counts too
            or service_settings(self._snapshot, task).at_most_one is True
        )
        if must_avoid_siblings and not is_bound:
            reason = "replicas of this service do not share a volume"
            excluded |= dict.fromkeys(self._sibling_nodes(task), reason)
        return excluded

    def _stale_reason(self, volume: str, node: NodeId) -> str:
        name = node_name(self._snapshot.nodes[node])
        current_copy = self._snapshot.stale_copies[volume][node]
        if current_copy == node:  # only a restore replaces a copy with another on the same node
            return f"volume {volume} was not fully restored on node {name}: repeat the restore"
        return (
            f"node {name} has a stale copy of volume {volume}: if you no longer need it, run "
            f"`hivewire volume rm --node {node} {volume}`"
        )

    def _sibling_nodes(self, task: Task) -> set[NodeId]:
        """Return the nodes on which an at-most-one task would write to another replica's volume."""
        settings = service_settings(self._snapshot, task)
        if not is_at_most_one(task, settings):
            return set()
        replicas = self._replicas.get(task.service_name, 0)
        nodes: set[NodeId] = set()
        for volume in written_volumes(task, settings):
            bindings = list(self._bindings(volume).values())
            surplus_slot = self._surplus_slot(task.service_name, bindings)
            for binding in bindings:
                is_own_service = binding.service == task.service_name
                # One of the service's slots is about to take over from a removed service.
                has_heir = binding.slot <= replicas or binding.slot == surplus_slot
                is_inherited = self._is_ownerless(binding) and has_heir
                is_other_slot = binding.slot not in (0, task.slot)
                if (is_own_service or is_inherited) and is_other_slot and not binding.is_released:
                    nodes.add(binding.node)
        return nodes

    def _bindings(self, volume: str) -> dict[str, VolumeBinding]:
        """Return a volume's bindings by slot name, including those that this pass has added."""
        return {**self._snapshot.volumes.get(volume, {}), **self._added[volume]}

    def _is_ownerless(self, binding: VolumeBinding) -> bool:
        """Return whether a binding's service does not exist, so another may inherit its data."""
        return binding.service not in self._replicas

    def _binding_restriction(self, task: Task) -> Restriction | None:
        """Limit a task to the nodes that have all of its volumes, or to none while it must wait."""
        settings = service_settings(self._snapshot, task)
        is_exclusive = is_at_most_one(task, settings)
        if is_standalone(task) or not (mounts_of(task) or is_exclusive):
            return None
        nodes: frozenset[NodeId] | None = None  # any node
        locations: set[str] = set()
        if task.node is not None:
            nodes = frozenset({task.node})
        else:
            for mount in local_mounts(task, settings):
                if bindings := self._required(task, mount):
                    holders = frozenset(binding.node for binding in bindings)
                    nodes = holders if nodes is None else nodes & holders
                    locations.update(map(self._location, bindings))
        reasons = sorted(locations)[:LOCATIONS_SHOWN_MAX]
        if is_exclusive and (blocker := self._blocker(task, nodes or frozenset())):
            reasons.append(self._waiting_reason(task, blocker))
            nodes = frozenset[NodeId]()
        if nodes is None or not reasons:
            return None
        return Restriction(nodes, "; ".join(reasons), is_binding=bool(locations))

    def _waiting_reason(self, task: Task, blocker: _Placed) -> str:
        node = self._snapshot.nodes.get(blocker.node)
        name = blocker.node if node is None else node_name(node)
        other = blocker.task
        if other.service_name == task.service_settings.job_of and is_live(other):
            replica = f"{slot_name(other)} on node {name}"
            return f"{replica} is using the volume, and is not being stopped"
        return f"waiting for node {name} to confirm that task {other.id} has stopped"

    def preference(self, task: Task, restriction: Restriction | None) -> Restriction | None:
        """Return the nodes to try first for a task with volumes, or None without a preference.

        The result is a subset of the nodes that `restriction` allows. It leaves out nodes on which
        another replica uses a volume of the same name. Of the rest, it favors a node to which the
        volume was moved, or else the node of the volumes in the label `hivewire.near-volumes`, or
        else a node on which other tasks already mount the volume read-only.
        """
        if task.node is not None or not mounts_of(task):
            return None
        allowed = self._nodes if restriction is None else restriction.nodes
        if len(allowed) <= 1:
            return None
        unshared = allowed - self._sibling_nodes(task)
        favored = self._move_targets(task) or self._near_nodes(task) or self._reader_nodes(task)
        nodes = (unshared & favored) or unshared
        return Restriction(nodes, "") if nodes and nodes != allowed else None

    def _move_targets(self, task: Task) -> set[NodeId]:
        """Return the nodes to which the task's volumes have been moved."""
        stale = self._snapshot.stale_copies
        return {node for volume in mounted_volumes(task) for node in stale.get(volume, {}).values()}

    def _near_nodes(self, task: Task) -> set[NodeId]:
        """Return the nodes of the volumes in the label `hivewire.near-volumes`."""
        return {
            binding.node
            for volume in service_settings(self._snapshot, task).near_volumes
            for binding in (*bindings_of(self._snapshot, volume), *self._added[volume].values())
        }

    def _reader_nodes(self, task: Task) -> set[NodeId]:
        """Return the nodes on which other tasks read the task's new volumes.

        A backup service that was scheduled first may be bound there by a volume of its own.
        """
        written = written_volumes(task, service_settings(self._snapshot, task))
        new = {it for it in written if not self._added[it] and not bindings_of(self._snapshot, it)}
        if not new:
            return set()
        return {
            node
            for reader, node in chain(self._readers, self._assigned.values())
            for mount in reader.spec.mounts
            if mount.is_read_only and volume_name(reader, mount) in new
        }

    def assign(self, task: Task, node: Node) -> tuple[list[Change], str]:
        """Note that `task` was assigned to `node`, and tie its local volumes to that node.

        Returns:
            The changes that record that `node` stores the volumes. Commit them before the
            assignment. The second value is the task's `kept_hostname`.
        """
        if is_standalone(task):  # workers create these, so they must not affect placement
            return [], ""
        self._assigned[slot_name(task)] = _Placed(task, node.id)
        bindings = bindings_for(self._snapshot, task, node)
        hostname = ""
        if bindings and keeps_hostname(self._snapshot, task):
            self._adopt(task.service)
            hostname = self._hostnames.choose(bindings)
            bindings = [replace(it, hostname=hostname) for it in bindings]
        changes: list[Change] = []
        for binding in bindings:
            self._added[binding.volume][binding.owner] = binding
            if recorded_binding(self._snapshot, binding) != binding:
                changes.append(PutVolumeBinding(binding))
        return changes, hostname

    def _adopt(self, service: ServiceId) -> None:
        """Take the bindings into account that the service's earlier tasks only imply so far."""
        if service not in self._adopted:
            self._adopted.add(service)
            for binding in unrecorded_bindings(self._snapshot, service):
                self._added[binding.volume][binding.owner] = binding

    def _required(self, task: Task, mount: Mount) -> list[VolumeBinding]:
        """Return the bindings whose nodes the task is limited to, or an empty list for no limit."""
        self._adopt(task.service)
        volume = volume_name(task, mount)
        by_owner = self._bindings(volume)
        parent = task.service_settings.job_of  # a derived job uses the volumes of its parent
        owner = f"{parent}.{task.slot}" if parent else slot_name(task)
        own = by_owner.get(owner)
        if own is not None and not own.is_released:
            return [own]
        bindings = list(by_owner.values())
        service = self._snapshot.services.get(task.service)
        if service is not None and follows_volumes(service):
            return self._followed(task, mount, service, bindings)
        return [] if mount.is_read_only else self._inherited(task, mount, bindings)

    def _inherited(
        self, task: Task, mount: Mount, bindings: list[VolumeBinding]
    ) -> list[VolumeBinding]:
        """Return those of a volume's bindings whose data a replica without its own takes over.

        A service that is redeployed under another name takes over slot by slot. Otherwise, it would
        start with empty volumes.
        """
        has_one_of_its_slot = any(it.slot == task.slot for it in bindings)
        surplus_slot = self._surplus_slot(task.service_name, bindings) if task.slot == 1 else None
        inherited: list[VolumeBinding] = []
        for binding in bindings:
            # A restore is recorded for slot 1, and may follow a release of this slot's old copy.
            is_wanted = binding.service == RESTORED or not has_one_of_its_slot
            is_spare = is_wanted and _has_no_heir(binding, task, mount)
            is_of_slot = binding.slot in (task.slot, surplus_slot) or is_spare
            is_free = self._is_ownerless(binding) and not binding.is_released
            if is_of_slot and is_free and not self._belongs_to_sibling(binding, task, bindings):
                inherited.append(binding)
        return inherited

    def _surplus_slot(self, service: str, bindings: list[VolumeBinding]) -> int | None:
        """Return the old slot that the first replica takes over if no replica has an old number.

        For example, `data-3` may have belonged to slot 3 alone, and now be mounted by two replicas.
        """
        if any(it.service == service and it.slot == 1 for it in bindings):
            return None  # it has had a copy of its own, so the old slot's is not its data
        old_slots = [it.slot for it in bindings if it.slot and self._is_ownerless(it)]
        lowest = min(old_slots, default=0)
        return lowest if lowest > self._replicas.get(service, 0) else None

    def _followed(
        self, task: Task, mount: Mount, service: Service, bindings: list[VolumeBinding]
    ) -> list[VolumeBinding]:
        """Return those of a volume's bindings that a service which `follows_volumes` must join."""
        is_shared = mount.is_read_only or service.spec.settings.shares_volumes
        if not is_shared and not service.spec.mode.is_job:
            bindings = [it for it in bindings if not self._belongs_to_sibling(it, task, bindings)]
        if current := self._current(bindings):
            return current
        # A copy that may be stale is still better than an empty volume.
        remaining = [binding for binding in bindings if not binding.is_released]
        if is_shared:
            return remaining
        # Two replicas of one service must not be sent to write to the same files.
        return [it for it in remaining if not it.slot or it.service != task.service_name]

    def _belongs_to_sibling(
        self, binding: VolumeBinding, task: Task, bindings: Iterable[VolumeBinding]
    ) -> bool:
        """Return whether the volume of a binding holds the data of another replica of the service.

        That replica may have inherited the volume from a removed service. Replicas that shared a
        volume under the old service name continue to share it.
        """
        if binding.service == task.service_name:
            return binding.slot not in (0, task.slot)
        if not self._is_ownerless(binding):
            return False
        on_node = [it for it in bindings if it.node == binding.node and not it.is_released]
        heir_slots = {it.slot for it in on_node if it.service == task.service_name and it.slot}
        if not heir_slots:
            return False
        old_slots = {it.slot for it in on_node if it.service == binding.service}
        was_shared_with_heir = task.slot in old_slots and not heir_slots.isdisjoint(old_slots)
        return not was_shared_with_heir

    def _current(self, bindings: Iterable[VolumeBinding]) -> list[VolumeBinding]:
        """Return one volume's bindings that belong to current replicas, or to a first replica.

        The others may be stale or empty: a scale-down leaves volumes behind, and a global service
        creates one on every node.
        """
        by_service = defaultdict[str, list[VolumeBinding]](list)
        for binding in sorted(bindings, key=lambda it: it.slot):
            if binding.slot:
                by_service[binding.service].append(binding)
        current: list[VolumeBinding] = []
        for service, by_slot in by_service.items():
            count = self._replicas.get(service) or 1  # the service may be removed, or scaled to 0
            current += (binding for binding in by_slot[:count] if not binding.is_released)
        return current

    def _blocker(self, task: Task, nodes: frozenset[NodeId]) -> _Placed | None:
        """Return a task that must end before an at-most-one task starts on one of `nodes`."""
        service = self._snapshot.services.get(task.service)
        rivals = list(rival_tasks(self._snapshot, service.spec)) if service else []

        # Another task of the same replica, perhaps of a removed service with the same name.
        slot = slot_name(task)
        running = self._snapshot.tasks.by_service[task.service].derive(_running_by_slot)
        sibling = running.get(slot)
        if sibling and task.standby_for and not is_interrupted(sibling.task, rivals):
            sibling = None  # a standby may prepare beside it: `slot_updates` delays its start
        if found := self._assigned.get(slot) or sibling or self._leftovers.get(slot):
            return found

        # A derived job and its parent write to the same volumes.
        if service and rivals:
            removed_jobs = (
                leftover
                for leftover in self._leftovers.values()
                if leftover.task.service_settings.job_of == service.spec.identity
            )
            if found := self._rival_blocker(rivals, chain(running.values(), removed_jobs)):
                return found

        # The service may have been redeployed under another name or in another mode.
        volumes = set(written_volumes(task, service_settings(self._snapshot, task)))
        for other, node in self._leftovers.values():
            if node in nodes and volumes.intersection(
                written_volumes(other, other.service_settings)
            ):
                return _Placed(other, node)
        return None

    def _rival_blocker(self, rivals: list[Task], others: Iterable[_Placed]) -> _Placed | None:
        """Return the blocker among a service's `rival_tasks`, or among `others` that they await."""
        for rival in rivals:
            if rival.node and _may_write(rival):
                return _Placed(rival, rival.node)
        for rival in rivals:
            if found := self._assigned.get(slot_name(rival)):
                return found
        # A job stops its parent only once, so no replica resumes while the job waits for another.
        for other in others:
            if is_interrupted(other.task, rivals) and self._can_stop_tasks(other.node):
                return other
        return None

    def _can_stop_tasks(self, node_id: NodeId) -> bool:
        """Return whether a node will confirm a stop. No signal ends a call to a disk that hangs."""
        node = self._snapshot.nodes.get(node_id)
        if node is None or node.state is not NodeState.READY:
            return False
        return all(it.kind is not FaultKind.STORAGE_HUNG for it in node.description.faults)

    @cached_property
    def _nodes(self) -> frozenset[NodeId]:
        return frozenset(self._snapshot.nodes)

    @cached_property
    def _replicas(self) -> dict[str, int]:
        """The replica count of each service, by name."""
        return {it.spec.name: it.spec.replicas for it in self._snapshot.services.values()}

    @cached_property
    def _readers(self) -> list[_Placed]:
        """The latest task of each replica of the `volume_readers`."""
        groups = self._snapshot.tasks.by_service
        return [
            _Placed(task, task.node)
            for service in volume_readers(self._snapshot)
            for task in groups.get(service, NO_TASKS).derive(last_scheduled)
            if task.node
        ]

    @cached_property
    def _leftovers(self) -> dict[str, _Placed]:
        """Tasks of removed services that may still be running, by slot name."""
        groups = self._snapshot.tasks.by_service
        found: dict[str, _Placed] = {}
        for service in sorted(groups.keys() - self._snapshot.services.keys()):
            found |= groups[service].derive(_running_by_slot)
        return found

    def _location(self, binding: VolumeBinding) -> str:
        node = self._snapshot.nodes.get(binding.node)
        text = f"volume {binding.volume} is on node "
        if node is None:
            volume = shlex.quote(binding.volume)  # it may be a host path
            return (
                f"{text}{binding.node_name}, which was removed: run `hivewire volume restore "
                f"{volume} --node NODE --from {binding.node} <FILE`, or `hivewire volume release "
                f"{volume} --node {binding.node}` to start with an empty volume"
            )
        text += node_name(node)
        if node.state is not NodeState.READY:
            return f"{text}, which is {node.state}"
        if node.description.is_shutting_down:
            return f"{text}, which is shutting down"
        if node.spec.availability is not Availability.ACTIVE:
            return f"{text}, whose availability is {node.spec.availability}"
        return text


def _has_no_heir(binding: VolumeBinding, task: Task, mount: Mount) -> bool:
    """Return whether the task's service mounts another volume in the slot of a binding.

    With a name such as `data-{{.Task.Slot}}`, a volume's number need not be that of its old slot.
    """
    in_old_slot = replace(task, slot=binding.slot)
    return binding.slot > 0 and volume_name(in_old_slot, mount) != binding.volume


def _may_write(task: Task) -> bool:
    """Return whether a task is assigned to a node, and is running or may yet run there.

    A canceled standby will never run, but may be busy with a pull for a long time.
    """
    return may_be_running(task) and (is_live(task) or not task.standby_for)


def _running_by_slot(tasks: Group) -> dict[str, _Placed]:
    return {
        slot_name(task): _Placed(task, task.node)
        for task in tasks.values()
        if task.node and _may_write(task)
    }


def _slots_in_use(tasks: Group) -> set[str]:
    return {slot_name(it) for it in tasks.values() if may_be_running(it) and not it.standby_for}
