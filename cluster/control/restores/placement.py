"""Chooses a node for each directory of a restore (pure).

Directories that one replica uses form a group, which goes to one node. Two copies with the same
name never do. Among the nodes that its services allow, a group prefers, in this order:

1. the node that an earlier run of the same plan has chosen;
2. the node to which its replicas are bound;
3. an active node;
4. a node without another replica of its services;
5. the node of the other data from its old node, which a backup job may read together with it;
6. a node with the old node's name;
7. the node with the fewest bindings.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from cluster.control.bindings.locations import follows_volumes
from cluster.control.constraints import meets
from cluster.control.restores.naming import Destination, refusal
from cluster.control.scheduler.dry_run import TrialPlacement
from cluster.control.volumes.callers import NOWHERE
from cluster.control.volumes.exports import path_on_node
from cluster.control.volumes.hidden_data import replica_mounts
from cluster.model.ids import NodeId, TaskId
from cluster.model.label_names import STACK_LABEL
from cluster.model.node import Availability, Node, NodeState, node_name
from cluster.model.restore import RestoredCopy
from cluster.model.task import Task
from cluster.model.volume import VolumeBinding
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import all_bindings, bindings_of

type _Group = list[Destination]


@dataclass(frozen=True, slots=True)
class NodeChoice:
    """The limits on the nodes of a restore, besides the specs of deployed services."""

    stack: str
    constraints: Mapping[str, tuple[str, ...]]
    """The constraints of the services that are not deployed, by name."""
    nodes: Collection[NodeId]
    """If not empty, the only nodes to use."""
    earlier: Mapping[int, NodeId]
    """The nodes that already have the unpacked files, by `Destination.number`."""


def place(
    snapshot: Snapshot, destinations: Sequence[Destination], choice: NodeChoice, now: float
) -> list[RestoredCopy]:
    """Return the copies in the archive's order. Those of global services may be left without node.

    Raises:
        ConflictError: If no node can take a replica's data.
    """
    placer = _Placer(snapshot, destinations, choice, now)
    copies = [
        copy for group in sorted(placer.groups(), key=placer.urgency) for copy in placer.add(group)
    ]
    return sorted(copies, key=lambda it: it.number)


class _Placer:
    """One choice of nodes, which takes its earlier decisions into account."""

    def __init__(
        self,
        snapshot: Snapshot,
        destinations: Sequence[Destination],
        choice: NodeChoice,
        now: float,
    ) -> None:
        self._snapshot = snapshot
        self._destinations = destinations
        self._choice = choice
        self._services = {it.spec.name: it for it in snapshot.services.values()}
        self._trial = TrialPlacement(snapshot, now)
        self._replaced = {it.number: self._replaced_nodes(it) for it in destinations}
        self._readers = {it.number: self._followers(it) for it in destinations}
        self._loads = Counter(it.node for it in all_bindings(snapshot))
        self._placed: list[tuple[Destination, NodeId]] = []

    def groups(self) -> list[_Group]:
        """Return the sets of directories that must be on one node."""
        groups: list[tuple[set[object], _Group]] = []
        for one in self._destinations:
            origin = one.origin
            keys: set[object] = {(it.service, it.slot or origin) for it in one.bindings}
            keys |= {(name, origin) for name in self._readers[one.number]}
            joined = [it for it in groups if not keys.isdisjoint(it[0])]
            groups = [it for it in groups if keys.isdisjoint(it[0])]
            members = [member for _, group in joined for member in group]
            groups.append((keys.union(*(it for it, _ in joined)), [*members, one]))
        return [group for _, group in groups]

    def urgency(self, group: _Group) -> tuple[bool, int, int]:
        """Return a sort key: groups that have a node come first, then those with few choices."""
        allowed = self._allowed(group)
        return self._homes(group).isdisjoint(it.id for it in allowed), len(allowed), group[0].number

    def add(self, group: _Group) -> list[RestoredCopy]:
        """Choose the node of a group, and return its copies."""
        free = [it for it in self._allowed(group) if not self._is_taken(group, it.id)]
        misfit = ""
        for node in sorted(free, key=lambda it: self._rank(group, it)):
            if not (misfit := self._misfit(group, node)):
                self._placed += ((it, node.id) for it in group)
                self._loads[node.id] += len(group)
                return [self._copy(it, node) for it in group]
        bindings = _bindings(group)
        if not any(it.slot for it in bindings):
            return []  # a global service now has fewer tasks
        limits = " and ".join(self._constraints(group))
        owners = ", ".join(sorted({it.owner for it in bindings}))
        cause = misfit or "each ready node has another replica's copy"
        if not self._allowed(group):
            cause = f"no ready node meets {limits or '--node'}"
        raise refusal(group[0].exported, f"{owners} needs a node, but {cause}")

    def _replaced_nodes(self, one: Destination) -> tuple[NodeId, ...]:
        """Return the nodes of the copies whose place a directory takes."""
        owners = {it.owner for it in one.bindings}
        services = {it.service for it in one.bindings}
        is_only_copy = sum(it.volume == one.volume for it in self._destinations) == 1
        # Whoever else is bound to the only copy of a volume has shared it, or has left it behind.
        has_others = is_only_copy and not one.volume.startswith("/")
        nodes = {
            binding.node
            for binding in bindings_of(self._snapshot, one.volume)
            if binding.slot
            and (binding.owner in owners or (has_others and binding.service not in services))
        }
        return tuple(sorted(nodes))

    def _followers(self, one: Destination) -> list[str]:
        """Return the stack's services that must run on the node of a volume, also to read it."""
        return [
            name
            for name, service in self._services.items()
            if service.spec.labels.get(STACK_LABEL) == self._choice.stack
            if follows_volumes(service) and not one.volume.startswith("/")
            if sum(it.volume == one.volume for it in self._destinations) == 1
            if any(it.volume == one.volume for it in replica_mounts(service, one.bindings[0]))
        ]

    def _constraints(self, group: _Group) -> tuple[str, ...]:
        names = {it.service for it in _bindings(group)}
        names.update(name for it in group for name in self._readers[it.number])
        found: set[str] = set()
        for name in names:
            if service := self._services.get(name):
                found.update(service.spec.task.placement.constraints)
            else:
                found.update(self._choice.constraints.get(name, ()))
        return tuple(sorted(found - {NOWHERE}))  # a stopped global service gets its data too

    def _homes(self, group: _Group) -> set[NodeId]:
        """Return the nodes on which a group's replicas have their data now."""
        owners = {it.owner for it in _bindings(group)}
        homes = {node for it in group for node in self._replaced[it.number]}
        homes |= {it.node for it in all_bindings(self._snapshot) if it.owner in owners}
        if not all(it.slot for it in _bindings(group)):
            nodes = self._snapshot.nodes.values()
            homes |= {it.id for it in nodes if node_name(it) == group[0].exported.node}
        return homes

    def _allowed(self, group: _Group) -> list[Node]:
        constraints, homes = self._constraints(group), self._homes(group)
        return [
            node
            for node in self._snapshot.nodes.values()
            if node.state is NodeState.READY and meets(node, constraints)
            if not self._choice.nodes or node.id in self._choice.nodes
            if node.spec.availability is not Availability.DRAIN or node.id in homes
        ]

    def _is_taken(self, group: _Group, node: NodeId) -> bool:
        """Return whether a node has, or gets, another replica's volume with a name of the group."""
        for one in group:
            services = {it.service for it in one.bindings if it.slot}
            bound = (it for it in bindings_of(self._snapshot, one.volume) if it.node == node)
            is_siblings = any(it.service in services for it in bound)
            if is_siblings and node not in self._replaced[one.number]:
                return True
            if any((it.volume, at) == (one.volume, node) for it, at in self._placed):
                return True
        return False

    def _rank(self, group: _Group, node: Node) -> tuple[int, ...]:
        services, origin = {it.service for it in _bindings(group)}, group[0].origin
        here = [it for it, at in self._placed if at == node.id]
        return (
            self._choice.earlier.get(group[0].number) != node.id,
            node.id not in self._homes(group),
            node.spec.availability is not Availability.ACTIVE,
            len({it.owner for it in _bindings(here) if it.service in services}),
            all(it.origin != origin for it in here),
            node_name(node) != group[0].exported.node,
            self._loads[node.id],
            node.index,
        )

    def _misfit(self, group: _Group, node: Node) -> str:
        """Reserve room for the deployed replicas that move to a node, or return why it has none."""
        if node.id in self._homes(group) or node.spec.availability is not Availability.ACTIVE:
            return ""
        for binding in {it.owner: it for it in _bindings(group)}.values():
            service = self._services.get(binding.service)
            if service is not None and binding.slot:
                task = Task(
                    TaskId(""), service.id, binding.service, service.spec.task, binding.slot
                )
                if reason := self._trial.add(task, node.id):
                    return reason
        return ""

    def _copy(self, one: Destination, node: Node) -> RestoredCopy:
        bindings = tuple(
            replace(binding, node=node.id, node_name=node_name(node)) for binding in one.bindings
        )
        return RestoredCopy(
            one.number,
            one.volume,
            node.id,
            bindings,
            self._replaced[one.number],
            one.labels,
            path_on_node(one.host_path, node),
            local_name=path_on_node(one.volume, node),
        )


def _bindings(group: _Group) -> list[VolumeBinding]:
    return [binding for it in group for binding in it.bindings]
