"""Chooses a node for each pending task (pure).

A node must pass every filter; among those that do, the task goes where it spreads its service best.
A task that fits nowhere says why, in swarmkit's words, and waits. `stateful` narrows the choice
for tasks with local volumes, and holds back at-most-one tasks. `slot_history` names the nodes
that a restart prefers and avoids. A node with a condition is used last, and one under disk pressure
only for tasks that already belong there.

Invariants: only READY nodes get tasks, and only ACTIVE ones unless the slot is bound to the node.
The tasks of a node that have not ended have different gateway hosts. Those that can run at the same
time have different host-mode ports, and together reserve no more than the node has.
Source: swarmkit manager/scheduler (filter.go, nodeinfo.go, scheduler.go).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from heapq import heapify, heappop, heapreplace

from cluster.control.constraints import label_of, meets, required_features
from cluster.control.moves import rebalance_target
from cluster.control.reboots import replicas_max
from cluster.control.slot_history import (
    FAILURES_MAX,
    FAILURES_WINDOW_S,
    avoided_nodes,
    preferred_nodes,
    slot_nodes,
)
from cluster.control.slots import is_wanted
from cluster.control.stateful import (
    Restriction,
    StatefulPlacement,
    is_bound_to,
    takes_bound_tasks,
    volume_nodes,
)
from cluster.model.barrier import Barrier, no_barrier
from cluster.model.conditions import Condition
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import (
    Availability,
    Feature,
    Node,
    can_start_tasks,
    go_architecture,
    node_name,
)
from cluster.model.service import PortSpec, Resources
from cluster.model.task import Task, TaskState, is_ended
from cluster.state.changes import AssignTask, Change, ReportStatus
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group
from dataplane.addressing import GATEWAY_HOSTS

TASKS_PER_NODE_MAX = 250
"""Each needs a host of the node's /24 gateway subnet (see `dataplane.addressing`)."""
ASSIGNMENTS_MAX = 1000
"""Most assignments of one look; the rest waits for the next."""
_NOTHING = Resources()


def decide(snapshot: Snapshot, now: float, barrier: Barrier = no_barrier) -> list[Change]:
    """Return an assignment for each pending task that fits somewhere, and why others do not."""
    pending = snapshot.tasks.by_node.get(None, NO_TASKS).derive(_pending)
    if not pending:
        return []
    filters = _Filters(snapshot)
    seats = _Seats(snapshot, now)
    stateful = StatefulPlacement(snapshot)
    changes: list[Change] = []
    left: list[tuple[Task, _Equals]] = []
    candidates: dict[_Key, list[_Rank]] = {}

    def choose(task: Task, equals: _Equals, restriction: Restriction | None) -> _Candidate | None:
        key = (equals, restriction, filters.exemptions(task))
        if key not in candidates:
            candidates[key] = _candidates(task, seats, restriction)
        return _choose(task, candidates[key], seats, filters) if candidates[key] else None

    for task, equals in pending:
        with barrier(task.service), seats.lent_to(task):
            restriction = _restriction(snapshot, task, stateful)
            first_choice = stateful.preference(task, restriction)
            seat = choose(task, equals, first_choice) if first_choice else None
            for nodes in preferred_nodes(snapshot, task):
                allowed = nodes if restriction is None else nodes & restriction.nodes
                seat = seat or choose(task, equals, Restriction(allowed, ""))
            seat = seat or choose(task, equals, restriction)
            if seat is None:
                left.append((task, equals))
            else:
                changes += stateful.assign(task, seat.node)
                host = seat.add(task)
                changes.append(AssignTask(task.id, seat.node.id, host, now))
                if len(changes) >= ASSIGNMENTS_MAX:
                    return changes
    return changes + _explain(left, seats, filters, now, barrier, stateful=stateful)


def first_misfit(
    snapshot: Snapshot, tasks: Iterable[Task], node: NodeId, now: float
) -> tuple[Task, str] | None:
    """Return the first task that would not fit if all were added to the node, and the reason."""
    placement = TrialPlacement(snapshot, now)
    return next(((it, reason) for it in tasks if (reason := placement.add(it, node))), None)


class TrialPlacement:
    """Applies the scheduler's filters to hypothetical assignments."""

    def __init__(self, snapshot: Snapshot, now: float) -> None:
        self._filters = _Filters(snapshot)
        self._seats = _Seats(snapshot, now)

    def add(self, task: Task, node: NodeId) -> str | None:
        """Reserve room for a copy of `task` on `node`, or return why it does not fit."""
        seat = self._seats.of(node)
        for is_fit, text in self._filters.all:
            if not is_fit(task, seat):
                return text.format(nodes=f"node {node_name(seat.node)}")
        seat.add(task)
        return None


def _restriction(snapshot: Snapshot, task: Task, stateful: StatefulPlacement) -> Restriction | None:
    restriction = stateful.restriction(task)
    if restriction is None and (target := rebalance_target(snapshot, task)):
        return Restriction(frozenset({target}), f"a rebalance chose node {target}")
    return restriction


_Equals = tuple[
    ServiceId, int, TaskId | None, tuple[PortSpec, ...] | None, NodeId | None, tuple[NodeId, ...]
]
"""What tasks have in common that differ in nothing the scheduler looks at."""
_Key = tuple[_Equals, Restriction | None, frozenset[NodeId]]
"""Tasks with the same key fit the same nodes. The set is `_Filters.exemptions`."""


def _pending(waiting: Group) -> list[tuple[Task, _Equals]]:
    """Return the tasks that are to get a node."""
    return [
        (
            task,
            (
                task.service,
                task.spec_version,
                task.standby_for,
                task.host_ports,
                task.node,
                avoided_nodes(task),
            ),
        )
        for task in waiting.values()
        if task.status.state is TaskState.PENDING and task.desired_state <= TaskState.RUNNING
    ]


@dataclass(slots=True, eq=False)
class _Load:
    """What the tasks of one node take from it."""

    nano_cpus: int = 0
    memory_bytes: int = 0
    active: Counter[ServiceId] = field(default_factory=Counter[ServiceId])
    """Tasks that are meant to run, by service."""
    active_total: int = 0
    failures: list[tuple[ServiceId, float]] = field(default_factory=list[tuple[ServiceId, float]])
    """Of which service, and when, unix seconds."""
    host_ports: set[tuple[str, int]] = field(default_factory=set[tuple[str, int]])
    gateway_hosts: set[int] = field(default_factory=set[int])
    recent_host: tuple[float, int] = (0.0, 0)
    """When the latest task was made, and its gateway host."""

    def hold(self, task: Task, gateway_host: int, partner: Task | None = None) -> None:
        """Count a task that has not ended.

        A standby and its predecessor never run together. If one is counted already, pass it as
        `partner`: the pair then takes the larger reservation, and counts as one replica.
        """
        own, shared = task.spec.reservations, partner.spec.reservations if partner else _NOTHING
        self.nano_cpus += max(0, own.nano_cpus - shared.nano_cpus)
        self.memory_bytes += max(0, own.memory_bytes - shared.memory_bytes)
        self.host_ports.update(_host_ports(task))
        self.gateway_hosts.add(gateway_host)
        if is_wanted(task) and not (partner and is_wanted(partner)):
            self.active[task.service] += 1
            self.active_total += 1

    def release(self, task: Task) -> None:
        """Undo `hold` for a task without a partner. Its gateway host stays taken."""
        self.nano_cpus -= task.spec.reservations.nano_cpus
        self.memory_bytes -= task.spec.reservations.memory_bytes
        self.host_ports.difference_update(_host_ports(task))
        self.active[task.service] -= is_wanted(task)
        self.active_total -= is_wanted(task)

    def copy(self) -> _Load:
        """Return a load that can be changed without this one."""
        return replace(
            self,
            active=Counter(self.active),
            host_ports=set(self.host_ports),
            gateway_hosts=set(self.gateway_hosts),
        )


def _load(tasks: Group) -> _Load:
    load = _Load()
    for task in tasks.values():
        load.recent_host = max(load.recent_host, (task.meta.created_at, task.gateway_host))
        if is_ended(task.status.state):
            if task.status.state in (TaskState.FAILED, TaskState.REJECTED):
                load.failures.append((task.service, task.status.timestamp))
        elif task.standby_for and not is_wanted(task):
            load.gateway_hosts.add(task.gateway_host)  # it will never run
        else:
            load.hold(task, task.gateway_host, _predecessor(task, tasks.get))
    return load


def _predecessor(task: Task, find: Callable[[TaskId], Task | None]) -> Task | None:
    """Return the task for whose end a standby waits, if `find` knows it."""
    old = find(task.standby_for) if task.standby_for else None
    return None if old is None or is_ended(old.status.state) else old


@dataclass(slots=True, eq=False)
class _Candidate:
    """One node, and what it has left, in the making."""

    node: Node
    load: _Load
    """Shared with other looks until a task is added."""
    failures: Mapping[ServiceId, int]
    """The recent ones, by service."""
    is_own: bool = False
    """Whether `load` is this seat's own."""
    is_lent: bool = False
    """Whether the task being placed may use the place of its predecessor here."""

    def own_load(self) -> _Load:
        """Return the load for modification."""
        if not self.is_own:
            self.load, self.is_own = self.load.copy(), True
        return self.load

    def add(self, task: Task) -> int:
        """Give `task` a place, and return its gateway host.

        Hosts are given in rising order and around, so that one just freed is not given at once.
        """
        load = self.own_load()
        after = load.recent_host[1]
        order = (*range(after + 1, GATEWAY_HOSTS.stop), *GATEWAY_HOSTS)
        host: int = next(h for h in order if h in GATEWAY_HOSTS and h not in load.gateway_hosts)
        load.hold(task, host)
        load.recent_host = (max(load.recent_host[0], task.meta.created_at), host)
        return host


class _Seats:
    """The seats of one look; each is made when it is first needed."""

    def __init__(self, snapshot: Snapshot, now: float) -> None:
        self.snapshot = snapshot
        self.nodes = snapshot.nodes
        self._tasks = snapshot.tasks.by_node
        self._since = now - FAILURES_WINDOW_S
        self._made: dict[NodeId, _Candidate] = {}

    def load(self, node: NodeId) -> _Load:
        """Return a node's load, with the tasks that this look has placed."""
        seat = self._made.get(node)
        return self._tasks.get(node, NO_TASKS).derive(_load) if seat is None else seat.load

    def ranked(self, nodes: Iterable[NodeId]) -> list[_Rank]:
        """Return a heap with a lower bound of each node's rank."""
        ranked: list[_Rank] = [(0, 0, 0, (), 0, self.load(it).active_total, it) for it in nodes]
        heapify(ranked)
        return ranked

    @cached_property
    def all_ranked(self) -> list[_Rank]:
        """The heap of all nodes. Its bounds stay valid, because placing a task lowers no rank."""
        return self.ranked(self.nodes)

    @contextmanager
    def lent_to(self, task: Task) -> Generator[None]:
        """Let a standby use its predecessor's ports and reservations during the block."""
        old = _predecessor(task, self.snapshot.tasks.get)
        if old is None or old.node is None or old.node not in self.nodes:
            yield
            return
        seat = self.of(old.node)
        load = seat.own_load()
        load.release(old)
        seat.is_lent, count = True, load.active_total
        try:
            yield
        finally:
            seat.is_lent = False
            load.hold(old, old.gateway_host, task if load.active_total > count else None)

    def of(self, node: NodeId) -> _Candidate:
        """Return a node's seat."""
        if node not in self._made:
            load = self.load(node)
            recent = [service for service, at in load.failures if at > self._since]
            self._made[node] = _Candidate(self.nodes[node], load, Counter(recent) if recent else {})
        return self._made[node]


class _Filters:
    """What a seat must offer to a task; in swarmkit's order, with its words."""

    def __init__(self, snapshot: Snapshot) -> None:
        encrypted = [n for n in snapshot.networks.values() if n.spec.is_encrypted]
        self._encrypted = {network.id for network in encrypted}
        self._is_ingress_encrypted = any(network.spec.ingress for network in encrypted)
        self._snapshot = snapshot
        short = [node for node in snapshot.nodes.values() if node.description.conditions]
        self._full = frozenset(
            node.id for node in short if Condition.DISK_PRESSURE in node.description.conditions
        )
        self.all: tuple[tuple[Callable[[Task, _Candidate], bool], str], ...] = (
            (partial(_is_available, snapshot), "{nodes} not available for new tasks"),
            (_has_resources, "insufficient resources on {nodes}"),
            (_meets_constraints, "scheduling constraints not satisfied on {nodes}"),
            (_has_platform, "unsupported platform on {nodes}"),
            (partial(_has_feature, Feature.USERS), "tasks have no choice of `--user` on {nodes}"),
            (partial(_has_feature, Feature.IMAGES), "crun or skopeo not installed on {nodes}"),
            (self._has_networks, "networks not supported on {nodes}"),
            (_has_host_ports, "host-mode port already in use on {nodes}"),
            (_has_replicas_left, "max replicas per node limit exceed"),
            (partial(_has_share_left, snapshot), "{nodes} waiting for other nodes to reboot"),
            (_has_gateway_host, "task limit reached on {nodes}"),
        )
        if self._full:
            self.all += ((self._has_disk_space, "disk pressure on {nodes}"),)

    def exemptions(self, task: Task) -> frozenset[NodeId]:
        """Return the nodes under disk pressure to which a task belongs, and may therefore go."""
        if not self._full:
            return self._full
        own = slot_nodes(self._snapshot, task) | volume_nodes(self._snapshot, task)
        return self._full.intersection(own)

    def _has_disk_space(self, task: Task, seat: _Candidate) -> bool:
        return seat.node.id not in self._full or seat.node.id in self.exemptions(task)

    def _has_networks(self, task: Task, seat: _Candidate) -> bool:
        is_encrypted = {attachment.network in self._encrypted for attachment in task.attachments}
        needed = {
            Feature.ENCRYPTION if each else Feature.CLEAR_NETWORKS
            for each in (self._is_ingress_encrypted, *is_encrypted)
        }
        return needed <= seat.node.description.features


def _meets_constraints(task: Task, seat: _Candidate) -> bool:
    return meets(seat.node, task.spec.placement.constraints)


def _host_ports(task: Task) -> list[tuple[str, int]]:
    """Return the ports that `task` takes on its node, with their protocols."""
    return [(port.protocol, port.published_port) for port in task.host_ports or ()]


def _has_host_ports(task: Task, seat: _Candidate) -> bool:
    return seat.load.host_ports.isdisjoint(_host_ports(task))


def _is_available(snapshot: Snapshot, task: Task, seat: _Candidate) -> bool:
    node = seat.node
    if node.spec.availability is Availability.ACTIVE:
        return can_start_tasks(node)
    return takes_bound_tasks(node) and is_bound_to(snapshot, task, node)


def _has_resources(task: Task, seat: _Candidate) -> bool:
    asked, has = task.spec.reservations, seat.node.description
    return not (
        (asked.nano_cpus and asked.nano_cpus > has.nano_cpus - seat.load.nano_cpus)
        or (asked.memory_bytes and asked.memory_bytes > has.memory_bytes - seat.load.memory_bytes)
    )


def _has_platform(task: Task, seat: _Candidate) -> bool:
    platforms, node = task.spec.placement.platforms, seat.node.description
    architecture = go_architecture(node.architecture)
    return not platforms or any(
        p.os.lower() in ("", node.os)
        and go_architecture(p.architecture.lower()) in ("", architecture)
        for p in platforms
    )


def _has_feature(feature: Feature, task: Task, seat: _Candidate) -> bool:
    return feature in seat.node.description.features or feature not in required_features(task.spec)


def _has_replicas_left(task: Task, seat: _Candidate) -> bool:
    limit = task.spec.placement.replicas_max_per_node
    return not limit or seat.load.active[task.service] < limit


def _has_share_left(snapshot: Snapshot, task: Task, seat: _Candidate) -> bool:
    return seat.load.active[task.service] < replicas_max(snapshot, task, seat.node)


def _has_gateway_host(_: Task, seat: _Candidate) -> bool:
    return len(seat.load.gateway_hosts) < TASKS_PER_NODE_MAX + seat.is_lent


_Rank = tuple[int, int, int, tuple[int, ...], int, int, NodeId]


def _candidates(task: Task, seats: _Seats, restriction: Restriction | None) -> list[_Rank]:
    """Return the nodes to look at for a task and its equals, as a heap.

    Each has a lower bound of its rank, which is cheap; `_choose` corrects those that come first.
    """
    if restriction is None and task.node is None and task.standby_for is None:
        return seats.all_ranked.copy()  # a standby is excluded because lending lowers a rank
    return seats.ranked(_eligible(task, seats, restriction))


def _choose(
    task: Task, candidates: list[_Rank], seats: _Seats, filters: _Filters
) -> _Candidate | None:
    """Return the best of `candidates` that `task` fits in.

    Those found unfit on the way leave the heap: placing only takes room away, so neither will the
    task's equals fit in them. It also makes no rank better, so the heap is put right where it is
    looked at.
    """
    groups = _preference_groups(task, map(seats.of, seats.nodes))
    while candidates:
        known = candidates[0]
        best = seats.of(known[-1])
        rank = _rank(task, best, groups)
        if rank != known:
            heapreplace(candidates, rank)
        elif all(is_fit(task, best) for is_fit, _ in filters.all):
            return best
        else:
            heappop(candidates)
    return None


def _eligible(task: Task, seats: _Seats, restriction: Restriction | None) -> Iterable[NodeId]:
    """Return the nodes to look at: for a global service's task, its own only."""
    if restriction is not None:
        return [node for node in restriction.nodes if node in seats.nodes]
    if task.node is None:
        return seats.nodes
    return [task.node] if task.node in seats.nodes else []


def _preference_groups(task: Task, seats: Iterable[_Candidate]) -> Counter[tuple[str, ...]]:
    """Count the service's tasks in every branch of the tree that the preferences make of nodes."""
    groups: Counter[tuple[str, ...]] = Counter()
    for seat in seats if task.spec.placement.spread_over else ():
        path = _path(task, seat)
        for depth in range(1, len(path) + 1):
            groups[path[:depth]] += seat.load.active[task.service]
    return groups


def _path(task: Task, seat: _Candidate) -> tuple[str, ...]:
    """Return the values of the labels that `task` is spread over, on this node."""
    values = (label_of(seat.node, descriptor) for descriptor in task.spec.placement.spread_over)
    return tuple(value for value in values if value is not None)


def _rank(task: Task, seat: _Candidate, groups: Counter[tuple[str, ...]]) -> _Rank:
    """Return how bad this seat is for `task`; the node's id breaks ties."""
    failures = seat.failures.get(task.service, 0)
    path = _path(task, seat) if groups else ()
    avoided = avoided_nodes(task)
    return (
        avoided.index(seat.node.id) + 1 if seat.node.id in avoided else 0,
        failures if failures >= FAILURES_MAX else 0,
        len(seat.node.description.conditions),
        tuple(groups[path[:depth]] for depth in range(1, len(path) + 1)) if path else (),
        seat.load.active.get(task.service, 0),
        seat.load.active_total,
        seat.node.id,
    )


def _explain(
    left: list[tuple[Task, _Equals]],
    seats: _Seats,
    filters: _Filters,
    now: float,
    barrier: Barrier,
    *,
    stateful: StatefulPlacement,
) -> list[Change]:
    """Tell each task of `left`, unless it was told, what kept it from every node."""
    errors: dict[_Key, str] = {}
    changes: list[Change] = []
    for task, equals in left:
        with barrier(task.service), seats.lent_to(task):
            restriction = _restriction(seats.snapshot, task, stateful)
            key = (equals, restriction, filters.exemptions(task))
            if key not in errors:
                eligible = map(seats.of, sorted(_eligible(task, seats, restriction)))
                errors[key] = _no_suitable_node(task, eligible, filters, restriction)
            error = errors[key]
            if task.status.error != error:
                status = replace(task.status, timestamp=now, error=error)
                changes.append(ReportStatus(task.id, task.node, status))
    return changes


def _no_suitable_node(
    task: Task, seats: Iterable[_Candidate], filters: _Filters, restriction: Restriction | None
) -> str:
    failed = [next((text for fits, text in filters.all if not fits(task, s)), "") for s in seats]
    reasons = [
        text.format(nodes="1 node" if count == 1 else f"{count} nodes")
        for text, count in Counter(failed).most_common()
        if text
    ]
    if restriction is not None:
        reasons.insert(0, restriction.reason)
    return f"no suitable node ({'; '.join(reasons)})" if reasons else "no suitable node"
