"""Tracks the resources, host ports and gateway addresses in use on each node (pure)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from cluster.control.slot_history import FAILURES_WINDOW_S
from cluster.control.slots import should_run
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import Node
from cluster.model.service import Resources
from cluster.model.task import Task, TaskState, is_ended
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group
from dataplane.addressing import GATEWAY_HOSTS

_NO_RESOURCES = Resources()


def host_port_keys(task: Task) -> list[tuple[str, int]]:
    """Return the (protocol, port) pairs that the task occupies on its node."""
    return [(port.protocol, port.published_port) for port in task.host_ports or ()]


@dataclass(slots=True, eq=False)
class NodeLoad:
    """The total reservations, ports and addresses of the tasks on one node."""

    nano_cpus: int = 0
    memory_bytes: int = 0
    active: Counter[ServiceId] = field(default_factory=Counter[ServiceId])
    """Number of tasks that should be running, by service."""
    active_total: int = 0
    failures: list[tuple[ServiceId, float]] = field(default_factory=list[tuple[ServiceId, float]])
    """Service and Unix time in seconds of each task failure on the node."""
    host_ports: set[tuple[str, int]] = field(default_factory=set[tuple[str, int]])
    gateway_hosts: set[int] = field(default_factory=set[int])
    recent_host: tuple[float, int] = (0.0, 0)
    """Creation time (Unix seconds) and `Task.gateway_host` of the node's newest task."""

    def hold(self, task: Task, gateway_host: int, partner: Task | None = None) -> None:
        """Add the reservations and ports of an unfinished task.

        Args:
            task: The task to add.
            gateway_host: Host part of the task's address in the node's gateway subnet.
            partner: The task's standby or predecessor, if that was already added. The two never
                run together, so they count as one replica with the larger of their reservations.
        """
        own = task.spec.reservations
        shared = partner.spec.reservations if partner else _NO_RESOURCES
        self.nano_cpus += max(0, own.nano_cpus - shared.nano_cpus)
        self.memory_bytes += max(0, own.memory_bytes - shared.memory_bytes)
        self.host_ports.update(host_port_keys(task))
        self.gateway_hosts.add(gateway_host)
        if should_run(task) and not (partner and should_run(partner)):
            self.active[task.service] += 1
            self.active_total += 1

    def release(self, task: Task) -> None:
        """Undo `hold` for a task that was added without a partner, but keep its gateway address."""
        self.nano_cpus -= task.spec.reservations.nano_cpus
        self.memory_bytes -= task.spec.reservations.memory_bytes
        self.host_ports.difference_update(host_port_keys(task))
        self.active[task.service] -= should_run(task)
        self.active_total -= should_run(task)

    def copy(self) -> NodeLoad:
        """Return a copy that `hold` and `release` can modify without affecting the original."""
        return replace(
            self,
            active=Counter(self.active),
            host_ports=set(self.host_ports),
            gateway_hosts=set(self.gateway_hosts),
        )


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
    """A node and its load, including the tasks assigned earlier in this scheduler pass."""

    node: Node
    load: NodeLoad
    """Cached across passes, so it must be modified only through `own_load`."""
    failures: Mapping[ServiceId, int]
    """Number of recent task failures on the node, by service."""
    owns_load: bool = False
    """Whether `load` is a private copy."""
    excludes_predecessor: bool = False
    """Whether `load` currently omits the predecessor of the standby task being scheduled."""

    def own_load(self) -> NodeLoad:
        """Return the node's load for modification, copying the cached value on first use."""
        if not self.owns_load:
            self.load, self.owns_load = self.load.copy(), True
        return self.load

    def add(self, task: Task) -> int:
        """Add the task to the node's load, and return the host part of its gateway address.

        Addresses are allocated round-robin, so a released address is not reused immediately.
        """
        load = self.own_load()
        after = load.recent_host[1]
        order = (*range(after + 1, GATEWAY_HOSTS.stop), *GATEWAY_HOSTS)
        host: int = next(h for h in order if h in GATEWAY_HOSTS and h not in load.gateway_hosts)
        load.hold(task, host)
        load.recent_host = (max(load.recent_host[0], task.meta.created_at), host)
        return host


class Candidates:
    """The candidate nodes of one scheduler pass, each created on first use.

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
        """Return the candidate for the node with this ID."""
        if node not in self._created:
            load = self.load(node)
            recent = [service for service, at in load.failures if at > self._since]
            failures: Mapping[ServiceId, int] = Counter(recent) if recent else {}
            self._created[node] = Candidate(self.nodes[node], load, failures)
        return self._created[node]

    def load(self, node: NodeId) -> NodeLoad:
        """Return a node's load, including the tasks assigned earlier in this pass."""
        candidate = self._created.get(node)
        if candidate is None:
            return self._tasks.get(node, NO_TASKS).derive(_load)
        return candidate.load

    @contextmanager
    def without_predecessor(self, task: Task) -> Generator[None]:
        """Let a standby task use the ports and reservations of the task that it will replace.

        The predecessor is removed from its node's load for the duration of the block. This has no
        effect if `task` is not a standby.
        """
        old = _predecessor(task, self.snapshot.tasks.get)
        if old is None or old.node is None or old.node not in self.nodes:
            yield
            return
        candidate = self.of(old.node)
        load = candidate.own_load()
        load.release(old)
        candidate.excludes_predecessor, count = True, load.active_total
        try:
            yield
        finally:
            candidate.excludes_predecessor = False
            load.hold(old, old.gateway_host, task if load.active_total > count else None)
