"""Tracks the resources, host ports and gateway addresses in use on each node (pure)."""

from collections import Counter
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from cluster.control.slot_history import FAILURES_WINDOW_S
from cluster.control.slots import should_run
from cluster.model.generic_resources import GenericResource, named_units, select_units
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import Node
from cluster.model.service import Resources, port_keys
from cluster.model.task import Task, TaskState, is_ended
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group
from dataplane.addressing import GATEWAY_HOSTS

_NO_RESOURCES = Resources()


def host_port_keys(task: Task) -> set[tuple[str, int]]:
    """Return the (protocol, port) pairs that the task occupies on its node."""
    return port_keys(task.host_ports or ())


@dataclass(slots=True, eq=False)
class NodeLoad:
    """The total reservations, ports and addresses of the tasks on one node."""

    nano_cpus: int = 0
    memory_bytes: int = 0
    generic_counts: Counter[str] = field(default_factory=Counter)
    """Number of reserved units of each kind of generic resource."""
    generic_names: set[tuple[str, str]] = field(default_factory=set)
    """The named units that tasks have, as (kind, name)."""
    active: Counter[ServiceId] = field(default_factory=Counter)
    """Number of tasks that should be running, by service."""
    active_total: int = 0
    failures: list[tuple[ServiceId, float]] = field(default_factory=list)
    """Service and Unix time in seconds of each task failure on the node."""
    host_ports: set[tuple[str, int]] = field(default_factory=set)
    gateway_hosts: set[int] = field(default_factory=set)
    recent_host: tuple[float, int] = (0.0, 0)
    """The node's newest task, as (Unix creation time, last octet of its node-local IP address).

    The search for the next free address in the node's gateway subnet starts after that octet.
    """

    def hold(self, task: Task, gateway_host: int, partner: Task | None = None) -> None:
        """Count a task's reservations, ports and address as in use on the node.

        Args:
            task: An unfinished task.
            gateway_host: Last octet of the task's IP address in the node's local gateway subnet.
            partner: The other task of a stop-first replacement, if it is already counted. The old
                and the new task never run at the same time, so they count as one replica with the
                larger of their reservations.
        """
        own = task.spec.reservations
        shared = partner.spec.reservations if partner else _NO_RESOURCES
        self.nano_cpus += max(0, own.nano_cpus - shared.nano_cpus)
        self.memory_bytes += max(0, own.memory_bytes - shared.memory_bytes)
        if task.spec.generic_reservations:
            self.generic_counts += _generic_counts(task) - _generic_counts(partner)
            self.generic_names.update(named_units(task.generic_resources))
        self.host_ports.update(host_port_keys(task))
        self.gateway_hosts.add(gateway_host)
        if should_run(task) and not (partner and should_run(partner)):
            self.active[task.service] += 1
            self.active_total += 1

    def release(self, task: Task) -> None:
        """Stop counting a task's reservations and ports as in use on the node.

        The task's IP address stays in use. The task must have been added by `hold` without
        `partner`.
        """
        self.nano_cpus -= task.spec.reservations.nano_cpus
        self.memory_bytes -= task.spec.reservations.memory_bytes
        self.generic_counts -= _generic_counts(task)
        self.generic_names.difference_update(named_units(task.generic_resources))
        self.host_ports.difference_update(host_port_keys(task))
        self.active[task.service] -= should_run(task)
        self.active_total -= should_run(task)

    def copy(self) -> NodeLoad:
        """Return a copy that `hold` and `release` can modify without affecting the original."""
        return replace(
            self,
            generic_counts=Counter(self.generic_counts),
            generic_names=set(self.generic_names),
            active=Counter(self.active),
            host_ports=set(self.host_ports),
            gateway_hosts=set(self.gateway_hosts),
        )


def _generic_counts(task: Task | None) -> Counter[str]:
    return Counter(dict(task.spec.generic_reservations if task else ()))


def _load(tasks: Group) -> NodeLoad:
    load = NodeLoad()
    for task in tasks.values():
        load.recent_host = max(load.recent_host, (task.meta.created_at, task.gateway_host))
        if is_ended(task.status.state):
            if task.status.state in (TaskState.FAILED, TaskState.REJECTED):
                load.failures.append((task.service, task.status.timestamp))
        elif task.standby_for and not should_run(task):
            load.gateway_hosts.add(task.gateway_host)  # a canceled standby will never run
        else:
            load.hold(task, task.gateway_host, _predecessor(task, tasks.get))
    return load


def _predecessor(task: Task, find: Callable[[TaskId], Task | None]) -> Task | None:
    """Return the unfinished task that a standby task will replace, looked up with `find`."""
    old = find(task.standby_for) if task.standby_for else None
    return None if old is None or is_ended(old.status.state) else old


@dataclass(slots=True, eq=False)
class Candidate:
    """A node that the scheduler is considering for tasks, with the resources in use on it.

    The usage includes the tasks that the current scheduler run has already assigned to the node.
    """

    node: Node
    load: NodeLoad
    """The reservations, ports and addresses in use on the node.

    The object is shared with later scheduler runs. To modify it, get a copy from `own_load`.
    """
    failures: Mapping[ServiceId, int]
    """Number of recent task failures on the node, by service."""
    owns_load: bool = False
    """Whether `load` was already copied from the shared cache, and is therefore safe to modify."""
    excludes_predecessor: bool = False
    """Whether an old task is temporarily left out of `load` while its replacement is scheduled."""

    def own_load(self) -> NodeLoad:
        """Return a modifiable record of the resources in use on the node.

        The first call copies the record, because the original is cached for later scheduler runs.
        """
        if not self.owns_load:
            self.load = self.load.copy()
            self.owns_load = True
        return self.load

    def free_units(self, task: Task) -> tuple[GenericResource, ...] | None:
        """Return the generic resources that a task would get here, or None if too few are free."""
        needed, offers = task.spec.generic_reservations, self.node.description.generic_resources
        if not needed:
            return ()
        free = Counter({it.kind: it.count for it in offers}) - self.load.generic_counts
        if any(count > free[kind] for kind, count in needed):
            return None
        return select_units(needed, offers, self.load.generic_names)

    def add(self, task: Task) -> int:
        """Count a task as assigned to this node, and allocate its node-local IP address.

        Addresses are allocated round-robin, so a released address is not reused immediately.

        Returns:
            The last octet of the task's address in the node's /24 gateway subnet.
        """
        load = self.own_load()
        after = load.recent_host[1]
        order = (*range(after + 1, GATEWAY_HOSTS.stop), *GATEWAY_HOSTS)
        host: int = next(h for h in order if h in GATEWAY_HOSTS and h not in load.gateway_hosts)
        load.hold(task, host)
        load.recent_host = (max(load.recent_host[0], task.meta.created_at), host)
        return host


class Candidates:
    """The nodes that the scheduler can choose from, with the resources in use on each.

    An instance lasts for one scheduler run. It computes a node's usage on first access.

    Args:
        snapshot: The cluster state.
        now: Unix time in seconds.
    """

    def __init__(self, snapshot: Snapshot, now: float) -> None:
        self.snapshot = snapshot
        self.nodes = snapshot.nodes
        self._tasks = snapshot.tasks.by_node
        self._since = now - FAILURES_WINDOW_S
        self._created: dict[NodeId, Candidate] = {}

    def of(self, node: NodeId) -> Candidate:
        """Return the node with this ID, with its resource usage and recent task failures."""
        if node not in self._created:
            load = self.load(node)
            recent = [service for service, at in load.failures if at > self._since]
            failures: Mapping[ServiceId, int] = Counter(recent) if recent else {}
            self._created[node] = Candidate(self.nodes[node], load, failures)
        return self._created[node]

    def load(self, node: NodeId) -> NodeLoad:
        """Return the resources in use on a node, including those of just-assigned tasks."""
        candidate = self._created.get(node)
        if candidate is None:
            return self._tasks.get(node, NO_TASKS).derive(_load)
        return candidate.load

    @contextmanager
    def without_predecessor(self, task: Task) -> Generator[None]:
        """Treat the resources of the task that `task` will replace as free, within a `with` block.

        In a stop-first replacement, the new task is scheduled while the old one still runs, but
        starts only after the old one has stopped. It can therefore reuse the old task's ports and
        reservations. For any other task, this context manager has no effect.
        """
        old = _predecessor(task, self.snapshot.tasks.get)
        if old is None or old.node is None or old.node not in self.nodes:
            yield
            return
        candidate = self.of(old.node)
        load = candidate.own_load()
        load.release(old)
        candidate.excludes_predecessor = True
        count = load.active_total
        try:
            yield
        finally:
            candidate.excludes_predecessor = False
            load.hold(old, old.gateway_host, task if load.active_total > count else None)
