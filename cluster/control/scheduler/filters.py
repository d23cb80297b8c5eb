"""The conditions that a node must meet to receive a task (pure)."""

from collections.abc import Callable, Iterable
from collections.abc import Set as AbstractSet
from dataclasses import replace
from functools import cached_property, partial
from itertools import chain
from zlib import crc32

from cluster.control.bindings.locations import is_bound_to, takes_bound_tasks, volume_nodes
from cluster.control.constraints import meets, required_features
from cluster.control.reboots import RebootShares
from cluster.control.scheduler.candidates import Candidate
from cluster.control.slot_history import slot_nodes
from cluster.model.container import is_container_image
from cluster.model.faults import IMAGE_STORE, TASK_DIRECTORIES, has_hung_disk
from cluster.model.ids import NodeId
from cluster.model.node import Availability, Condition, Feature, can_start_tasks, go_architecture
from cluster.model.service import PortSpec, Resources, port_keys, publishes_sctp
from cluster.model.task import Reason, Task, can_use_ipv6
from cluster.state.ports import TASK_PORTS, used_ports
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS

TASKS_PER_NODE_MAX = 250
"""Task limit per node: each task needs an address in the node's /24 gateway subnet."""

type Port = tuple[str, int]
"""A protocol name and a port number."""


class HostPortChooser:
    """Chooses host-mode ports from `TASK_PORTS` during one scheduler pass.

    A chosen port is not used by another task on the node, a service or the cluster itself.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    @cached_property
    def _reserved(self) -> set[Port]:
        return used_ports(self._snapshot)

    def choose(self, task: Task, on_node: AbstractSet[Port]) -> tuple[PortSpec, ...] | None:
        """Return the task's host-mode ports with all numbers set, or None if one is not free.

        The search starts at a position that depends on the task. If a program on the host has the
        chosen port, the task fails, and its replacement gets another one.

        Args:
            task: The task to assign.
            on_node: The host-mode ports of the node's other tasks.
        """
        ports = task.host_ports
        if not ports:
            return ()
        if on_node and any((port.protocol, n) in on_node for port in ports for n in port.numbers):
            return None
        if all(port.published_port for port in ports):
            return ports
        start = crc32(task.id.encode()) % len(TASK_PORTS)
        numbers = chain(TASK_PORTS[start:], TASK_PORTS[:start])
        taken = self._reserved | on_node | port_keys(ports)
        chosen: list[PortSpec] = []
        for port in ports:
            free = (number for number in numbers if (port.protocol, number) not in taken)
            number = port.published_port or next(free, 0)
            if not number:
                return None
            chosen.append(replace(port, published_port=number))
        return tuple(chosen)


class Filters:
    """The checks that a node must pass to receive a task, such as constraints and free memory.

    Their order and their failure messages follow SwarmKit.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        encrypted = [n for n in snapshot.networks.values() if n.spec.is_encrypted]
        self._encrypted = {network.id for network in encrypted}
        self._is_ingress_encrypted = any(network.spec.ingress for network in encrypted)
        self._snapshot = snapshot
        self._can_limit_by_constraints: dict[tuple[str, ...], bool] = {}
        self._shares = RebootShares(snapshot)
        self.host_ports = HostPortChooser(snapshot)
        self._full = frozenset(
            node.id
            for node in snapshot.nodes.values()
            if Condition.DISK_PRESSURE in node.description.conditions
        )
        self._without_images = _nodes_with_hung_disk(snapshot, IMAGE_STORE)
        self._without_tasks = _nodes_with_hung_disk(snapshot, TASK_DIRECTORIES)
        self._all: tuple[tuple[Callable[[Task, Candidate], bool], str], ...] = (
            (partial(_is_available, snapshot), "{nodes} not available for new tasks"),
            (_has_resources, "insufficient resources on {nodes}"),
            (_meets_constraints, "scheduling constraints not satisfied on {nodes}"),
            (_has_platform, "unsupported platform on {nodes}"),
            (partial(_has_feature, Feature.USERS), "`--user` not supported on {nodes}"),
            (partial(_has_feature, Feature.IMAGES), "crun not installed on {nodes}"),
            (self._has_cgroups, "resource limits not supported on {nodes}"),
            (self._has_networks, "networks not supported on {nodes}"),
            (self._has_host_ports, "host-mode port already in use on {nodes}"),
            (self._has_protocols, "SCTP not supported on {nodes}"),
            (self._has_ipv6, "IPv6 disabled in the kernel on {nodes}"),
            (_has_replicas_left, "max replicas per node limit exceed"),
            (self._has_share_left, "{nodes} waiting for other nodes to reboot"),
            (_has_gateway_host, "task limit reached on {nodes}"),
        )
        if self._full:
            self._all += ((self._has_disk_space, "disk pressure on {nodes}"),)
        if self._without_images:
            self._all += ((self._has_image_store, "image store does not respond on {nodes}"),)
        if self._without_tasks:
            self._all += ((self._has_task_disk, "disk for tasks does not respond on {nodes}"),)

    def rejection(self, task: Task, candidate: Candidate) -> str | None:
        """Return the message of the first filter that the node fails, or None if the task fits.

        The message may contain the placeholder `{nodes}`, which the caller fills in.
        """
        return next((text for passes, text in self._all if not passes(task, candidate)), None)

    def reason(self, task: Task, candidates: Iterable[Candidate]) -> Reason:
        """Return why a task fits on none of the nodes, judging by the nodes that come closest."""
        available = [it for it in candidates if _is_available(self._snapshot, task, it)]
        if not available:
            return Reason.NO_NODE
        matching = [it for it in available if _meets_constraints(task, it)]
        if not matching:
            return Reason.CONSTRAINTS
        has_room = any(_has_resources(task, it) for it in matching)
        return Reason.NO_NODE if has_room else Reason.RESOURCES

    def exemptions(self, task: Task) -> frozenset[NodeId]:
        """Return the nodes that may receive this task despite the state of their disks.

        A node qualifies if it stores the task's volumes. If it is only low on disk space, it also
        does if it has run the same replica before.
        """
        hung = self._without_tasks
        if self._without_images and is_container_image(task.spec.image):
            hung |= self._without_images
        if not (self._full or hung):
            return frozenset()
        with_data = volume_nodes(self._snapshot, task)
        own = slot_nodes(self._snapshot, task) | with_data
        only_full = self._full - hung
        return only_full.intersection(own) | hung.intersection(with_data)

    def _has_image_store(self, task: Task, candidate: Candidate) -> bool:
        if candidate.node.id not in self._without_images or not is_container_image(task.spec.image):
            return True
        return candidate.node.id in self.exemptions(task)

    def _has_task_disk(self, task: Task, candidate: Candidate) -> bool:
        node = candidate.node.id
        return node not in self._without_tasks or node in self.exemptions(task)

    def _has_disk_space(self, task: Task, candidate: Candidate) -> bool:
        return candidate.node.id not in self._full or candidate.node.id in self.exemptions(task)

    def _has_cgroups(self, task: Task, candidate: Candidate) -> bool:
        """Keep a task with limits off a node that cannot enforce them.

        The managers refuse new limits that only such nodes could get. The exceptions here keep the
        services running that had their limits before: a replica may stay with its data, and on the
        node where it has run with the same limits. It may use any node if none is better.
        """
        node, limits = candidate.node, task.spec.limits
        if Feature.LIMITS in node.description.features or limits == Resources():
            return True
        service = self._snapshot.services.get(task.service)
        if service is None or node.id in volume_nodes(self._snapshot, task):
            return True  # the node of a standalone container has checked its limits
        if service.requires_limits:
            return False
        siblings = self._snapshot.tasks.by_service.get(task.service, NO_TASKS).values()
        return not self._can_limit(task.spec.placement.constraints) or any(
            (other.slot, other.node, other.spec.limits) == (task.slot, node.id, limits)
            for other in siblings
            if other.gateway_host  # a global task names its node before it is assigned
        )

    def _can_limit(self, constraints: tuple[str, ...]) -> bool:
        """Return whether any node that meets the constraints enforces limits."""
        if constraints not in self._can_limit_by_constraints:
            self._can_limit_by_constraints[constraints] = any(
                Feature.LIMITS in node.description.features and meets(node, constraints)
                for node in self._snapshot.nodes.values()
            )
        return self._can_limit_by_constraints[constraints]

    def _has_networks(self, task: Task, candidate: Candidate) -> bool:
        is_encrypted = {attachment.network in self._encrypted for attachment in task.attachments}
        needed = {
            Feature.ENCRYPTION if each else Feature.CLEAR_NETWORKS
            for each in (self._is_ingress_encrypted, *is_encrypted)
        }
        return needed <= candidate.node.description.features

    def _has_host_ports(self, task: Task, candidate: Candidate) -> bool:
        return self.host_ports.choose(task, candidate.load.host_ports) is not None

    def _has_protocols(self, task: Task, candidate: Candidate) -> bool:
        if candidate.node.description.has_sctp:
            return True
        service = self._snapshot.services.get(task.service)
        return service is None or not publishes_sctp(service.spec)

    def _has_ipv6(self, task: Task, candidate: Candidate) -> bool:
        if not candidate.node.description.lacks_ipv6 or not can_use_ipv6(task):
            return True
        networks = (self._snapshot.networks.get(it.target) for it in task.spec.networks)
        return not any(network and network.spec.is_dual_stack for network in networks)

    def _has_share_left(self, task: Task, candidate: Candidate) -> bool:
        return candidate.load.active[task.service] < self._shares.replicas_max(task, candidate.node)


def _meets_constraints(task: Task, candidate: Candidate) -> bool:
    return meets(candidate.node, task.spec.placement.constraints)


def _nodes_with_hung_disk(snapshot: Snapshot, user: str) -> frozenset[NodeId]:
    nodes = snapshot.nodes.values()
    return frozenset(node.id for node in nodes if has_hung_disk(node.description.faults, user))


def _is_available(snapshot: Snapshot, task: Task, candidate: Candidate) -> bool:
    node = candidate.node
    # A guest cannot go elsewhere, and adds no process to a paused or drained node.
    if node.spec.availability is Availability.ACTIVE or task.guest is not None:
        return can_start_tasks(node)
    return takes_bound_tasks(node) and is_bound_to(snapshot, task, node)


def _has_resources(task: Task, candidate: Candidate) -> bool:
    needed, total, used = task.spec.reservations, candidate.node.description, candidate.load
    return not (
        (needed.nano_cpus and needed.nano_cpus > total.nano_cpus - used.nano_cpus)
        or (needed.memory_bytes and needed.memory_bytes > total.memory_bytes - used.memory_bytes)
        or candidate.free_units(task) is None
    )


def _has_platform(task: Task, candidate: Candidate) -> bool:
    platforms, node = task.spec.placement.platforms, candidate.node.description
    architecture = go_architecture(node.architecture)
    return not platforms or any(
        p.os.lower() in ("", node.os)
        and go_architecture(p.architecture.lower()) in ("", architecture)
        for p in platforms
    )


def _has_feature(feature: Feature, task: Task, candidate: Candidate) -> bool:
    supported = candidate.node.description.features
    return feature in supported or feature not in required_features(task.spec)


def _has_replicas_left(task: Task, candidate: Candidate) -> bool:
    limit = task.spec.placement.replicas_max_per_node
    return not limit or candidate.load.active[task.service] < limit


def _has_gateway_host(_: Task, candidate: Candidate) -> bool:
    return len(candidate.load.gateway_hosts) < TASKS_PER_NODE_MAX + candidate.excludes_predecessor
