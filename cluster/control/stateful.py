"""Limits a task to the nodes on which it finds its data, and may write to it (pure).

Invariant: a replica starts only on a node that has its data, and waits while that node cannot run
it. A *volume binding* records that node. It is committed before, or together with, the assignment
of the replica's first task, so no data is ever written where the cluster would not look for it.

Example: `db` and `web` start on the only node. When that fails, only `web` moves::

    > node a
    > service db volumes=data
    > service web
    > node b
    > node a state=down
    > an hour passes
    db.1 waits: ...volume data is on node a, which is down...
    web.1 runs on b
    > node a state=ready
    db.1 runs on a
    web.1 runs on b

The scheduler consults `StatefulPlacement` before it assigns any task, so these rules hold
regardless of why the task was created:

- A replica runs on the node of its binding, or of the copy that it inherits (`bindings.heirs`).
- It does not become the undeclared second writer of a volume (`bindings.writers`).
- It waits for its previous task, if two must not overlap (`at_most_one`).
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain

from cluster.control.at_most_one import Overlaps, Placed
from cluster.control.bindings.explanations import (
    LOCATIONS_SHOWN_MAX,
    explain_foreign_copy,
    explain_location,
    explain_stale_copy,
    explain_unknown_heir,
)
from cluster.control.bindings.heirs import Inheritance, find_inheritance, orphans_of
from cluster.control.bindings.host_paths import COMMON_DIRECTORIES
from cluster.control.bindings.locations import (
    follows_volumes,
    is_plain_host_path,
    volume_readers,
)
from cluster.control.bindings.recording import (
    bindings_for,
    bound_slot,
    last_scheduled,
    recorded_binding,
    unrecorded_bindings,
)
from cluster.control.bindings.writers import Writers
from cluster.control.constraints import meets
from cluster.model.container import Mount, MountKind
from cluster.model.ids import NodeId, ServiceId
from cluster.model.node import Node
from cluster.model.task import Reason, Task, is_standalone, slot_name
from cluster.model.volume import (
    VolumeBinding,
    is_at_most_one,
    is_node_bound,
    local_mounts,
    mounted_volumes,
    mounts_of,
    volume_name,
    written_volumes,
)
from cluster.state.changes import Change, PutVolumeBinding
from cluster.state.kept_hostnames import HostnameChooser, keeps_hostname
from cluster.state.restores import holding_restore
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volume_moves import locked_nodes
from cluster.state.volumes import bindings_of, service_settings


@dataclass(frozen=True, slots=True)
class Restriction:
    """The nodes to which a pending task may be assigned now, and the reason for the limit."""

    nodes: frozenset[NodeId]
    """The allowed nodes. Empty if the task must wait."""
    explanation: str
    reason: Reason = Reason.NONE
    """The code to report if none of these nodes fits, if a volume is the cause."""


class StatefulPlacement:
    """Limits where and when the scheduler may place tasks that have persistent data.

    An instance lasts for one scheduler pass, and takes that pass's assignments into account.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._added = defaultdict[str, dict[str, VolumeBinding]](dict)
        """Bindings that are not in the snapshot yet, by volume name and slot name."""
        self._adopted: set[ServiceId] = set()
        """The services whose unrecorded bindings are in `_added`."""
        self._assigned: dict[str, Placed] = {}
        """Assignments of this pass, by slot name."""
        self._hostnames = HostnameChooser(snapshot, self._added)
        self._overlaps = Overlaps(snapshot, self._assigned)
        self._writers = Writers(snapshot)

    def restriction(self, task: Task) -> Restriction | None:
        """Return the nodes to which a pending task is limited, or None if there is no limit."""
        if restore := holding_restore(self._snapshot, task):
            return Restriction(frozenset(), f"stack {restore.stack} is being restored")
        return self._volume_restriction(task)

    def _volume_restriction(self, task: Task) -> Restriction | None:
        bound = self._binding_restriction(task)
        if not mounts_of(task):
            return bound
        if volume := self._moving_volume(task, bound):
            return Restriction(frozenset(), f"volume {volume} is being moved")
        if is_standalone(task):
            return None  # it is checked when it starts
        allowed = self._allowed(task, bound)
        conflicts = self._writers.conflicts(task, self._added)
        stale = self._stale_copies(task)
        contested = {node: it.reason for node, it in conflicts.items()}
        excluded = {**self._foreign_copies(task, bound), **contested, **stale}
        relevant = self._matching(task, allowed.intersection(excluded))
        if not relevant:
            return bound
        reasons = sorted({excluded[node] for node in relevant})[:LOCATIONS_SHOWN_MAX]
        nodes = allowed.difference(excluded)
        labels = {conflicts[node].label for node in relevant & (conflicts.keys() - stale)} - {""}
        if not labels:
            return Restriction(nodes, "; ".join(reasons))
        advice = f"if they can share the files, add the service label {min(labels)}"
        return Restriction(nodes, f"{'; '.join(reasons)}: {advice}", Reason.SECOND_WRITER)

    def _allowed(self, task: Task, restriction: Restriction | None) -> frozenset[NodeId]:
        if restriction is not None:
            return restriction.nodes
        return self._nodes if task.node is None else frozenset({task.node})

    def _matching(self, task: Task, nodes: Iterable[NodeId]) -> frozenset[NodeId]:
        """Return those of some nodes that exist, and that meet a task's constraints."""
        known = (self._snapshot.nodes[it] for it in nodes if it in self._nodes)
        return frozenset(it.id for it in known if meets(it, task.spec.placement.constraints))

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

    def _stale_copies(self, task: Task) -> dict[NodeId, str]:
        """Return the nodes that have a stale copy of a replica's volume, each with the reason."""
        volumes = mounted_volumes(task)
        if task.node is not None:  # a global service has no other node, but must not begin to write
            written = written_volumes(task, service_settings(self._snapshot, task))
            volumes &= {it for it in written if slot_name(task) not in self._bindings(it)}
        return {
            node: explain_stale_copy(self._snapshot, volume, node)
            for volume in sorted(volumes)
            for node in self._nodes.intersection(self._snapshot.stale_copies.get(volume, ()))
        }

    def _foreign_copies(self, task: Task, bound: Restriction | None) -> dict[NodeId, str]:
        """Return the nodes on which a new replica would find a copy that it does not inherit."""
        settings = service_settings(self._snapshot, task)
        if bound or task.node or task.service not in self._snapshot.services:
            return {}
        return {
            orphan.node: explain_foreign_copy(orphan)
            for mount in local_mounts(task, settings)
            if not mount.is_read_only and not is_plain_host_path(mount, settings)
            for orphan in orphans_of(self._all_bindings(task, mount), self._replicas)
        }

    def _bindings(self, volume: str) -> dict[str, VolumeBinding]:
        """Return a volume's bindings by slot name, including those that this pass has added."""
        return {**self._snapshot.volumes.get(volume, {}), **self._added[volume]}

    def _all_bindings(self, task: Task, mount: Mount) -> list[VolumeBinding]:
        return list(self._bindings(volume_name(task, mount)).values())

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
                required = self._required(task, mount)
                if isinstance(required, Restriction):
                    return required
                if required:
                    holders = frozenset(binding.node for binding in required)
                    nodes = holders if nodes is None else nodes & holders
                    locations.update(explain_location(self._snapshot, it) for it in required)
        reasons = sorted(locations)[:LOCATIONS_SHOWN_MAX]
        if is_exclusive and (wait := self._overlaps.reason_to_wait(task, nodes or frozenset())):
            reasons.append(wait)
            nodes = frozenset[NodeId]()
        if nodes is None or not reasons:
            return None
        return Restriction(nodes, "; ".join(reasons), Reason.VOLUME if locations else Reason.NONE)

    def preference(self, task: Task, restriction: Restriction | None) -> Restriction | None:
        """Return the nodes to try first for a task with volumes, or None without a preference.

        The result is a subset of the nodes that `restriction` allows. It favors a node to which the
        volume was moved, or else the node of the volumes in the label `hivewire.near-volumes`, or
        else a node on which other tasks already mount the volume read-only.
        """
        if task.node is not None or not mounts_of(task):
            return None
        allowed = self._nodes if restriction is None else restriction.nodes
        if len(allowed) <= 1:
            return None
        favored = self._move_targets(task) or self._near_nodes(task) or self._reader_nodes(task)
        nodes = allowed & favored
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
        self._assigned[slot_name(task)] = Placed(task, node.id)
        self._writers.add(task, node.id)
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

    def _required(self, task: Task, mount: Mount) -> list[VolumeBinding] | Restriction:
        """Return the bindings whose nodes the task is limited to, or why that is not decided.

        An empty list means no limit.
        """
        self._adopt(task.service)
        parent = task.service_settings.job_of  # a derived job uses the volumes of its parent
        volume = volume_name(task, mount)
        slot = bound_slot(self._snapshot, task, volume)
        own = self._bindings(volume).get(f"{parent}.{slot}" if parent else slot_name(task))
        if own is not None and not own.is_released:
            return [own]
        settings = service_settings(self._snapshot, task)
        bindings = self._all_bindings(task, mount)
        if is_plain_host_path(mount, settings):
            bindings = [it for it in bindings if self._is_related(task, it)]
        service = self._snapshot.services.get(task.service)
        is_follower = follows_volumes(service)
        is_shared = mount.is_read_only or settings.shares_volumes
        if is_shared or (service is not None and service.spec.mode.is_job):
            # A copy that may be stale is still better than an empty volume. But an earlier service
            # with a job's name may have left the data of other replicas.
            others = bindings if is_shared else _of_others(task, bindings)
            copies = self._current(bindings) or _unreleased(others)
            if is_follower:
                return copies
            # Replicas with data of their own need a node each, so they cannot all follow.
            is_reader = _reads_volume(mount) and not is_node_bound(task, settings)
            follows = is_reader and not self._has_read_elsewhere(task, volume, copies)
            return copies if follows else []
        existing = [it for it in _of_others(task, bindings) if it.service in self._replicas]
        if is_follower and (current := self._current(existing)):
            return current
        inheritance = find_inheritance(task, mount, bindings, self._replicas)
        if inheritance.bindings:
            return self._inherited(task, inheritance)
        return _unreleased(existing) if is_follower else []

    def _has_read_elsewhere(self, task: Task, volume: str, copies: list[VolumeBinding]) -> bool:
        """Return whether a replica last ran with a copy that is neither among `copies` nor stale.

        An operator may have filled that one by hand, so the replica is not made to leave it.
        """
        known = {*(it.node for it in copies), *self._snapshot.stale_copies.get(volume, ())}
        tasks = self._snapshot.tasks.by_service.get(task.service, NO_TASKS).derive(last_scheduled)
        of_slot = (it for it in tasks if it.slot == task.slot and volume in mounted_volumes(it))
        return any(it.node not in known for it in of_slot)

    def _is_related(self, task: Task, binding: VolumeBinding) -> bool:
        """Return whether a host path has the data of a task's service, perhaps by an old name."""
        if not binding.slot:
            return False
        if binding.service in self._replicas:
            return binding.service == (task.service_settings.job_of or task.service_name)
        if binding.volume in COMMON_DIRECTORIES:
            return False
        return binding.node not in self._nodes or bool(self._matching(task, [binding.node]))

    def _inherited(self, task: Task, inheritance: Inheritance) -> list[VolumeBinding] | Restriction:
        """Return the bindings of the one copy that a replica inherits, or why it must wait."""
        nodes = inheritance.nodes
        if len(nodes) > 1:
            nodes = self._matching(task, nodes)  # a constraint is the operator's choice
        if len(nodes) == 1 and not inheritance.has_rival:
            return [it for it in inheritance.bindings if it.node in nodes]
        text = explain_unknown_heir(inheritance.bindings)
        return Restriction(frozenset(), text, Reason.UNKNOWN_HEIR)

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

    @cached_property
    def _nodes(self) -> frozenset[NodeId]:
        return frozenset(self._snapshot.nodes)

    @cached_property
    def _replicas(self) -> dict[str, int]:
        """The replica count of each service, by name."""
        return {it.spec.name: it.spec.replicas for it in self._snapshot.services.values()}

    @cached_property
    def _readers(self) -> list[Placed]:
        """The latest task of each replica of the `volume_readers`."""
        groups = self._snapshot.tasks.by_service
        return [
            Placed(task, task.node)
            for service in volume_readers(self._snapshot)
            for task in groups.get(service, NO_TASKS).derive(last_scheduled)
            if task.node
        ]


def _reads_volume(mount: Mount) -> bool:
    """Return whether a mount is a read-only volume, which a node without it would create empty."""
    return mount.is_read_only and mount.kind is MountKind.VOLUME and not mount.driver_options


def _of_others(task: Task, bindings: Iterable[VolumeBinding]) -> list[VolumeBinding]:
    return [it for it in bindings if it.service != task.service_name]


def _unreleased(bindings: Iterable[VolumeBinding]) -> list[VolumeBinding]:
    return [it for it in bindings if not it.is_released]
