"""Converts the cluster state to dashboard rows (pure).

The `level` and `problem` of a node or service show its worst problem (`cluster.control.problems`).
The level is `critical` only if it does not serve. Those of a task describe its state, in which
`warning` also means that it is starting.

The counts and conditions are those of `cluster.control.progress`, so they agree with `service ls`.

Invariant: the cache in `ServiceRows` does not affect results. A new instance would produce the same
rows, except that it cannot know when a node fell silent in gossip.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from msgspec import structs

from cluster.api.dashboard.rows import (
    EventRow,
    Level,
    NetworkRow,
    NodeRow,
    ServiceRow,
    TaskRow,
    Update,
    VolumeRow,
)
from cluster.api.dashboard.timeline import failures
from cluster.control.ipam.addresses import capacity
from cluster.control.progress.replicas import (
    ReplicaCounts,
    condition_of,
    count_replicas,
    is_working,
)
from cluster.control.slots import (
    SlotKey,
    accepts_traffic,
    is_in_service,
    is_ready,
    slot_key,
)
from cluster.model.access import describe_access
from cluster.model.ids import NetworkId, NodeId, ServiceId, TaskId
from cluster.model.label_names import STACK_LABEL
from cluster.model.network import Network
from cluster.model.node import Node, NodeState, Severity, node_name
from cluster.model.problems import FAILS_REQUESTS, STOPS_NODE, Problem
from cluster.model.service import (
    Endpoint,
    PortSpec,
    PublishMode,
    Service,
)
from cluster.model.stack.replica_condition import ReplicaCondition
from cluster.model.syntax.text import short_image
from cluster.model.task import (
    Readiness,
    Task,
    can_use_ipv6,
    fails_checks,
    guest_state,
    has_failed,
    is_ended,
    replica_name,
    restart_count,
)
from cluster.model.thresholds import RECENT_S
from cluster.state.https import acme_certificates
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volume_moves import locked_nodes
from cluster.state.volumes import all_bindings, last_exports
from dataplane.port_ranges import format_range

type _Networks = Mapping[NetworkId, Network]
_ON_THE_WAY = (ReplicaCondition.STARTING, ReplicaCondition.OPENING)


class _TaskStatus(NamedTuple):
    """The fields of a `TaskRow` that tell how the task is doing."""

    state: str
    level: Level
    problem: str


def status_of(
    problems: Sequence[Problem], subject: str, is_outage: Callable[[Problem], bool] = bool
) -> tuple[Level, str]:
    """Return the level of the row of `subject`, and the text of its first problem.

    `is_outage` tells whether an error means that the subject does not serve. By default, all do.
    """
    if not problems:
        return "ok", ""
    errors = (it for it in problems if it.severity is Severity.ERROR)
    level: Level = "critical" if any(map(is_outage, errors)) else "warning"
    worst = problems[0]
    # A service's row also shows problems of its nodes, and must then name the node.
    is_own = worst.subject.startswith(subject)
    return level, worst.cause if is_own else worst.text


def node_row(
    node: Node,
    leader: NodeId | None,
    problems: Sequence[Problem] = (),
    *,
    is_unreachable: bool = False,
) -> NodeRow:
    """Return a node's row. `is_unreachable` tells whether it is down or silent in gossip."""
    # Gossip notices a failure before the managers mark the node DOWN.
    is_only_silent = is_unreachable and node.state is not NodeState.DOWN
    state = "unreachable" if is_only_silent else node.state.value
    level, problem = status_of(problems, "node", lambda it: is_unreachable or it.kind in STOPS_NODE)
    return NodeRow(
        name=node_name(node),
        role="leader" if node.id == leader else node.spec.role.value,
        state=state,
        availability=node.spec.availability.value,
        level=level,
        problem=problem,
        address=node.address,
        zone=node.spec.zone,
        version=node.description.engine_version,
        cpus=node.description.nano_cpus / 1e9 or None,
        memory_bytes=node.description.memory_bytes or None,
    )


def network_row(network: Network) -> NetworkRow:
    """Return a network's row, including its address capacity."""
    spec = network.spec
    subnets = [*(it.subnet for it in network.subnets), network.subnet6]
    return NetworkRow(
        name=spec.name,
        subnets=[subnet for subnet in subnets if subnet],
        capacity=sum(map(capacity, network.subnets)),
        vni=network.vni,
        is_encrypted=spec.is_encrypted,
        is_attachable=spec.attachable,
        mtu=spec.mtu,
    )


def volume_rows(snapshot: Snapshot) -> dict[str, VolumeRow]:
    """Return the rows of bound volumes and of stale copies. A worker knows neither."""
    rows = [
        VolumeRow(volume, node_name(snapshot.nodes[node]), "", "stale copy")
        for volume, nodes in snapshot.stale_copies.items()
        for node in nodes
        if node in snapshot.nodes
    ]
    exports = last_exports(snapshot)
    for binding in all_bindings(snapshot):
        node = snapshot.nodes.get(binding.node)
        if node is None:
            state = "node removed"
        elif node.state is not NodeState.READY:
            state = f"node {node.state}"
        elif binding.node in locked_nodes(snapshot, binding.volume):
            state = "moving"
        else:
            state = "bound"
        name = node_name(node) if node else binding.node_name
        exported_at = exports[binding.volume, binding.node]
        rows.append(VolumeRow(binding.volume, name, binding.service, state, exported_at))
    return {f"{row.name} {row.node} {row.service}": row for row in rows}


def task_rows(
    tasks: Collection[Task], networks: _Networks, unreachable: Collection[str], now: float
) -> dict[str, TaskRow]:
    """Return the rows of one service's tasks by task ID, oldest first.

    Args:
        tasks: All tasks of the service, including its task history.
        networks: The known networks, by ID.
        unreachable: The IDs of the nodes that are down, or do not respond to gossip.
        now: The current Unix time in seconds.
    """
    rows: dict[str, TaskRow] = {}
    latest: dict[SlotKey, Task] = {}
    for task in sorted(tasks, key=lambda task: task.meta.created_at):
        slot = slot_key(task)
        status = _task_status(task, latest.get(slot), unreachable, now)
        latest[slot] = task
        addresses: dict[str, str] = {it.network: it.address for it in task.attachments}
        # A worker does not have the specs of other nodes' tasks, which may disable IPv6.
        has_spec = bool(task.spec.image)
        has_ipv6 = has_spec and can_use_ipv6(task)
        ports = (task.host_ports or ()) if task.guest is None else task.guest.ports
        rows[task.id] = TaskRow(
            name=replica_name(task),
            service=task.service,
            node=task.node or "",
            state=status.state,
            level=status.level,
            problem=status.problem,
            since=task.status.timestamp,
            is_serving=is_working(task, unreachable),
            addresses=addresses,
            guest="" if task.guest is None else task.guest.kind.value,
            addresses6=_addresses6(addresses, networks) if has_ipv6 else {},
            ports=tuple(map(_describe_port, ports)),
            restarts=restart_count(task) if has_spec else None,
            reason=task.status.reason,
        )
    return rows


def _with_readiness(
    rows: Mapping[str, TaskRow], tasks: Mapping[TaskId, Task], away: Collection[str]
) -> dict[str, TaskRow]:
    """Return the rows of a service with `hivewire.ready`, showing which replicas are ready.

    Args:
        rows: The result of `task_rows`.
        tasks: The same tasks, by ID.
        away: The IDs of the nodes whose daemon does not run, so that their results are frozen.
    """
    checked = [it for it in tasks.values() if is_in_service(it) and rows[it.id].state != "lost"]
    stale = {it.id for it in checked if it.node in away or it.status.readiness is Readiness.STALE}
    ready = [task for task in checked if is_ready(task)]
    # This is the order of preference in `cluster.agent.plan.traffic`.
    current = [task for task in ready if task.id not in stale] or ready
    backends = {it.id for it in [*filter(accepts_traffic, current)] or current}
    changed = {key: structs.replace(row, is_serving=key in backends) for key, row in rows.items()}
    for task in checked:
        row = changed[task.id]
        result = "ready" if is_ready(task) else "not ready"
        state = result if row.state == "running" else f"{row.state}, {result}"
        if task.id in stale:
            level = "warning" if row.level == "ok" else row.level
            row = structs.replace(row, level=level)
            state = f"stale: was {state}"
        problem = row.problem if ready else row.problem or task.status.ready_error
        changed[task.id] = structs.replace(row, state=state, problem=problem)
    return changed


def _addresses6(addresses: Mapping[str, str], networks: _Networks) -> dict[str, str]:
    """Return the IPv6 counterparts of IPv4 addresses. Both are keyed by network ID."""
    return {
        key: str(found.ip)
        for key, address in addresses.items()
        if (network := networks.get(NetworkId(key))) and (found := network.address6(address))
    }


def _describe_port(port: PortSpec) -> str:
    access = describe_access(port.access).replace(",", ", ")  # lets long lists wrap
    published = format_range(port.published_port, port.count) if port.published_port else "*"
    return (
        f"{published}:{format_range(port.target_port, port.count)}/{port.protocol}"
        + (" (host)" if port.mode is PublishMode.HOST else "")
        + (f" {access}" if access else "")
    )


def _task_status(
    task: Task, previous: Task | None, unreachable: Collection[str], now: float
) -> _TaskStatus:
    """Return how a task is doing, given the previous task in its slot."""
    status = task.status
    condition = condition_of(task, unreachable)
    if is_ended(status.state):
        return _TaskStatus(status.state.name.lower(), "ended", status.error)
    # The status of a task on an unreachable node is only its last report.
    if is_ended(task.desired_state):
        return _TaskStatus(condition.value, "ended", status.error)
    if task.node in unreachable:
        return _TaskStatus("lost", "critical", "its node is not responding")
    if task.guest is not None:
        state = guest_state(task)
        is_well = state == "connected" and not status.error
        return _TaskStatus(state, "ok" if is_well else "warning", status.error)
    if fails_checks(status):
        return _TaskStatus("unhealthy", "critical", status.error)
    return _progress(task, condition, previous, now)


def _progress(
    task: Task, condition: ReplicaCondition, previous: Task | None, now: float
) -> _TaskStatus:
    """Return the status of a task that starts or runs, which may have replaced a crashed one."""
    status = task.status
    if condition is ReplicaCondition.NOT_LISTENING:
        return _TaskStatus("not listening", "critical", status.message)
    if condition is ReplicaCondition.STOPPING:
        return _TaskStatus("stopping", "warning", "")
    state = "starting" if condition is ReplicaCondition.OPENING else status.state.name.lower()
    crash = previous.status if previous is not None and has_failed(previous) else None
    if condition is not ReplicaCondition.SERVING:
        if crash is not None:
            return _TaskStatus("restarting", "critical", status.error or crash.error)
        return _TaskStatus(state, "warning", status.error)
    # Without this, a replica in a crash loop would look healthy between its crashes.
    if crash is not None and now < crash.timestamp + RECENT_S:
        return _TaskStatus(state, "warning", f"restarted after {crash.error}")
    return _TaskStatus(state, "ok", "")


@dataclass(frozen=True, slots=True)
class _Entry:
    """The cached rows of one service, and the inputs from which they were computed."""

    inputs: tuple[object, ...]
    valid_until: float
    """The Unix time at which the rows change although their inputs do not."""
    service: ServiceRow | None
    """None if the service was removed, or if the tasks are standalone containers."""
    tasks: dict[str, TaskRow]
    failures: dict[str, EventRow]


class ServiceRows:
    """The tables of services, tasks and failures, recomputed only for changed services."""

    def __init__(self) -> None:
        self._entries: dict[ServiceId, _Entry] = {}
        self._lost_since: dict[str, float] = {}
        """When each unreachable node was lost, in Unix seconds."""
        self.services: dict[str, ServiceRow] = {}
        self.tasks: dict[str, TaskRow] = {}
        self.failures: dict[str, EventRow] = {}

    def update(
        self,
        snapshot: Snapshot,
        unreachable: frozenset[str],
        now: float,
        problems: Mapping[str, Sequence[Problem]],
    ) -> None:
        """Bring the tables up to date. If nothing has changed, the same objects are kept.

        Args:
            snapshot: The current cluster state.
            unreachable: The IDs of the nodes that are down, or do not respond to gossip.
            now: The current Unix time in seconds.
            problems: The result of `by_object`.
        """
        restarting = (it.id for it in snapshot.nodes.values() if it.state is NodeState.DISCONNECTED)
        away = unreachable.union(restarting)
        self._lost_since = {
            key: self._lost_since.get(key, _marked_down_at(snapshot.nodes.get(NodeId(key)), now))
            for key in unreachable
        }
        entries: dict[ServiceId, _Entry] = {}
        for key in snapshot.services.keys() | snapshot.tasks.by_service.keys():
            service = snapshot.services.get(key)
            group = snapshot.tasks.by_service.get(key, NO_TASKS)
            # Only the desired count of a global service depends on the nodes.
            nodes = snapshot.nodes if service and service.spec.mode.is_global else None
            own = problems.get(key, ())
            inputs = (
                service,
                group,
                unreachable,
                snapshot.certificates,
                snapshot.networks,
                nodes,
                away,
                own,
            )
            entry = self._entries.get(key)
            if entry is None or entry.inputs != inputs or now >= entry.valid_until:
                tasks = task_rows(group.values(), snapshot.networks, unreachable, now)
                tasks = _with_loss_times(tasks, self._lost_since)
                row = None
                if service:
                    row = _service_row(
                        service, snapshot, tasks, own, unreachable=unreachable, now=now
                    )
                if service and service.spec.settings.ready_command:
                    tasks = _with_readiness(tasks, group, away)
                failed = failures(group.values())
                entry = _Entry(inputs, _valid_until(failed, now), row, tasks, failed)
            entries[key] = entry
        if entries != self._entries:
            self._entries = entries
            self.services = {key: e.service for key, e in entries.items() if e.service}
            self.tasks = {}
            self.failures = {}
            for entry in entries.values():
                self.tasks |= entry.tasks
                self.failures |= entry.failures


def _marked_down_at(node: Node | None, now: float) -> float:
    """Return when the managers marked an unreachable node DOWN, or `now` if they have yet to."""
    return node.meta.updated_at if node and node.state is NodeState.DOWN else now


def _with_loss_times(
    rows: Mapping[str, TaskRow], lost_since: Mapping[str, float]
) -> dict[str, TaskRow]:
    """Date each lost task by the loss of its node, instead of by its last report."""
    return {
        key: structs.replace(row, since=lost_since[row.node]) if row.state == "lost" else row
        for key, row in rows.items()
    }


def _valid_until(failed: Mapping[str, EventRow], now: float) -> float:
    """Return the Unix time at which the next warning expires, or infinity."""
    expiries = (event.at + RECENT_S for event in failed.values())
    return min((at for at in expiries if at > now), default=math.inf)


def _service_row(
    service: Service,
    snapshot: Snapshot,
    tasks: Mapping[str, TaskRow],
    problems: Sequence[Problem],
    *,
    unreachable: frozenset[str],
    now: float,
) -> ServiceRow:
    """Return a service's row, given the rows of its tasks and its problems."""
    spec = service.spec
    endpoint = service.endpoint or Endpoint()
    group = snapshot.tasks.by_service.get(service.id, NO_TASKS)
    up_to_date = [tasks[it.id] for it in group.values() if it.spec_version == service.spec_version]
    live = [row for row in tasks.values() if row.level != "ended"]
    ready, desired = _fraction(service, count_replicas(service, snapshot, unreachable))
    is_serving = any(row.is_serving and row.level != "critical" for row in tasks.values())
    is_starting = any(
        condition_of(task, unreachable) in _ON_THE_WAY and tasks[task.id].level == "warning"
        for task in group.values()
    )
    is_idle = spec.is_scheduled or (not live and ready >= desired)

    def is_outage(error: Problem) -> bool:
        # A node's problem cannot take down a service that has nothing to run.
        is_down = not is_serving and not (is_idle and error.node)
        return is_down or error.kind in FAILS_REQUESTS

    level, problem = status_of(problems, "service", is_outage)
    vips: dict[str, str] = {vip.network: vip.address for vip in endpoint.virtual_addresses}
    update = None
    if status := service.update_status:
        done = sum(row.is_serving for row in up_to_date)
        update = Update(status.state.value, status.message, status.started_at, done)
    return ServiceRow(
        name=spec.name,
        image=short_image(spec.task.image),
        mode=spec.mode.value,
        version=service.meta.version,
        ready=ready,
        desired=desired,
        level=level,
        problem=problem,
        networks={it.target: vips.get(it.target, "") for it in spec.task.networks},
        aliases=sorted({alias for it in spec.task.networks for alias in it.aliases}),
        ports=[_describe_port(port) for port in endpoint.ports],
        hostnames=tuple(map(str, spec.https.locations)) if spec.https else (),
        certificate=_certificate(service, snapshot, now),
        update=update,
        can_roll_back=service.previous_spec is not None,
        allow=spec.settings.allowed_names,
        egress=spec.settings.egress,
        balance=spec.settings.traffic.balance.value,
        anti_spoofing=spec.settings.anti_spoofing,
        vips6=_addresses6(vips, snapshot.networks),
        counts_responses=_counts_responses(service),
        stack=spec.labels.get(STACK_LABEL, ""),
        activity=_activity(service, live, is_starting=is_starting, is_ready=0 < desired <= ready),
    )


def _fraction(service: Service, counts: ReplicaCounts) -> tuple[int, int]:
    """Return a row's `ready` and `desired`. A completion counts, which `service ls` lists apart."""
    spec = service.spec
    if not spec.mode.is_job or spec.is_scheduled:
        return counts.running + counts.completed, counts.desired
    total = counts.completed + counts.desired if spec.mode.is_global else spec.replicas
    return counts.completed, total


def _counts_responses(service: Service) -> bool:
    """Return whether the HTTPS proxy can read the status codes of a service's responses."""
    https = service.spec.https
    return https is not None and not https.is_passthrough and https.backend_protocol != "bytes"


def _activity(
    service: Service, live: Sequence[TaskRow], *, is_starting: bool, is_ready: bool
) -> str:
    """Return `ServiceRow.activity`, given the service's tasks that have not ended."""
    if live:
        return "starting" if is_starting and not is_ready else ""
    if not service.spec.is_scheduled:
        return "completed" if is_ready else ""
    if (result := service.runs.result) is None:
        return "no run yet"
    return "last run failed" if result.error else "last run succeeded"


def _certificate(service: Service, snapshot: Snapshot, now: float) -> str:
    """Return the status of a service's certificate."""
    https = service.spec.https
    if https is None:
        return ""
    if not https.is_automatic:
        return f"from secret {https.secret}" if https.secret else ""
    worst, *_ = acme_certificates(https, snapshot, now)
    return worst.state(now).value
