"""Converts the cluster state to dashboard rows, and diagnoses each object's problems (pure).

Each node, task and service gets a severity (`level`) and a description (`problem`). The dashboard
and `hivewire top` display these fields without a diagnosis of their own, so they always agree.

Invariant: the cache in `ServiceRows` does not affect results. A new instance would produce the same
rows.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from cluster.api.dashboard.rows import (
    EventRow,
    Level,
    NetworkRow,
    NodeRow,
    ServiceRow,
    TaskRow,
    Update,
)
from cluster.api.dashboard.timeline import failures, has_failed, replica_name
from cluster.control.ipam.addresses import capacity
from cluster.control.slot_updates import EligibleNodes
from cluster.control.slots import SlotKey, slot_key
from cluster.model.access import describe_access
from cluster.model.ids import NetworkId, NodeId, ServiceId
from cluster.model.network import Network
from cluster.model.node import Node, NodeState, describe_conditions, node_name
from cluster.model.service import (
    Endpoint,
    PortSpec,
    PublishMode,
    RestartCondition,
    Service,
    ServiceMode,
    UpdateState,
)
from cluster.model.task import Task, TaskState, can_use_ipv6, guest_state, is_ended
from cluster.state.https import acme_certificates
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS

RECENT_S = 120.0
"""How long the dashboard keeps showing a warning after a task restart or a service rollback.

Without it, a task that crashes repeatedly would look healthy between its crashes.
"""
_Networks = Mapping[NetworkId, Network]
_FAILED = ("failed", "rejected")
_UPDATES: Mapping[UpdateState, Level] = {
    UpdateState.UPDATING: "warning",
    UpdateState.PAUSED: "critical",
    UpdateState.ROLLBACK_STARTED: "warning",
    UpdateState.ROLLBACK_PAUSED: "critical",
}


def node_row(node: Node, leader: NodeId | None, gossip_state: str) -> NodeRow:
    """Return a node's row, with its severity level and problem.

    Args:
        node: The node to describe.
        leader: The current Raft leader, if any.
        gossip_state: The node's lowercase state in the local gossip membership, or an empty string.
            Gossip detects failures earlier than the managers do.
    """
    state, problem = node.state.value, ""
    level: Level = "ok"
    if node.state is NodeState.DOWN:
        level, problem = "critical", f"is down: {node.message}".removesuffix(": ")
    elif node.state is NodeState.DISCONNECTED:
        level, problem = "warning", "is restarting its daemon"
    elif gossip_state in ("dead", "left"):
        state, level, problem = "unreachable", "critical", "is not responding to gossip probes"
    elif gossip_state == "suspect":
        state, level, problem = gossip_state, "warning", "has missed a gossip probe"
    elif node.state is not NodeState.READY:
        level, problem = "warning", "has no session with a manager"
    elif node.description.conditions:
        level, problem = "warning", describe_conditions(node.description.conditions)
    return NodeRow(
        name=node_name(node),
        role="leader" if node.id == leader else node.spec.role.value,
        state=state,
        availability=node.spec.availability.value,
        level=level,
        problem=problem,
        address=node.address,
        version=node.description.engine_version,
        cpus=node.description.nano_cpus / 1e9,
        memory_bytes=node.description.memory_bytes,
    )


def network_row(network: Network) -> NetworkRow:
    """Return a network's row, including its address capacity."""
    spec = network.spec
    return NetworkRow(
        name=spec.name,
        subnets=list(filter(None, (*(it.subnet for it in network.subnets), network.subnet6))),
        capacity=sum(map(capacity, network.subnets)),
        vni=network.vni,
        is_encrypted=spec.is_encrypted,
        is_attachable=spec.attachable,
        mtu=spec.mtu,
    )


def task_rows(
    tasks: Collection[Task], networks: _Networks, lost: Collection[str], now: float
) -> dict[str, TaskRow]:
    """Return the rows of one service's tasks by task ID, oldest first.

    Args:
        tasks: All tasks of the service, including its task history.
        networks: The known networks, by ID.
        lost: The IDs of the nodes that are down or unreachable.
        now: The current Unix time in seconds.
    """
    rows: dict[str, TaskRow] = {}
    latest: dict[SlotKey, Task] = {}
    for task in sorted(tasks, key=lambda task: task.meta.created_at):
        slot = slot_key(task)
        state, level, problem = _diagnose(task, latest.get(slot), lost, now)
        latest[slot] = task
        is_open = task.status.state is TaskState.RUNNING and not task.status.is_opening
        addresses: dict[str, str] = {a.network: a.address for a in task.attachments}
        # A worker does not have the specs of other nodes' tasks, which may disable IPv6.
        has_ipv6 = bool(task.spec.image) and can_use_ipv6(task)
        ports = (task.host_ports or ()) if task.guest is None else task.guest.ports
        rows[task.id] = TaskRow(
            name=replica_name(task),
            service=task.service,
            node=task.node or "",
            state=state,
            level=level,
            problem=problem,
            since=task.status.timestamp,
            is_serving=is_open and level != "ended" and task.node not in lost,
            addresses=addresses,
            guest="" if task.guest is None else task.guest.kind.value,
            addresses6=_addresses6(addresses, networks) if has_ipv6 else {},
            ports=tuple(map(_describe_port, ports)),
        )
    return rows


def _addresses6(addresses: Mapping[str, str], networks: _Networks) -> dict[str, str]:
    """Return the IPv6 counterparts of IPv4 addresses. Both are keyed by network ID."""
    return {
        key: str(found.ip)
        for key, address in addresses.items()
        if (network := networks.get(NetworkId(key))) and (found := network.address6(address))
    }


def _describe_port(port: PortSpec) -> str:
    access = describe_access(port.access).replace(",", ", ")  # lets long lists wrap
    return (
        f"{port.published_port or '*'}:{port.target_port}/{port.protocol}"
        + (" (host)" if port.mode is PublishMode.HOST else "")
        + (f" {access}" if access else "")
    )


def _diagnose(
    task: Task, previous: Task | None, lost: Collection[str], now: float
) -> tuple[str, Level, str]:
    """Return a task's state, level and problem, given the previous task in its slot."""
    status = task.status
    state = "starting" if status.is_opening else status.state.name.lower()
    if is_ended(status.state):
        return status.state.name.lower(), "ended", status.error
    if is_ended(task.desired_state):
        return "lost" if task.node in lost else "stopping", "ended", status.error
    level: Level = "warning"
    crash = previous.status if previous is not None and has_failed(previous) else None
    if task.node in lost:
        state, level, problem = "lost", "critical", "its node is not responding"
    elif task.guest is not None:
        state, problem = guest_state(task), status.error
        level = "ok" if state == "connected" and not problem else "warning"
    elif status.error and status.state is TaskState.RUNNING:
        state, level, problem = "unhealthy", "critical", status.error
    elif crash is not None and state != "running":
        state, level, problem = "restarting", "critical", status.error or crash.error
    elif state != "running":
        problem = status.error
    elif crash is not None and now < crash.timestamp + RECENT_S:
        problem = f"restarted after {crash.error}"
    else:
        level, problem = "ok", ""
    return state, level, problem


@dataclass(frozen=True, slots=True)
class _Entry:
    """The cached rows of one service, and the inputs from which they were computed."""

    inputs: tuple[object, ...]
    valid_until: float
    service: ServiceRow | None
    """None if the service was removed, or if the tasks are standalone containers."""
    tasks: dict[str, TaskRow]
    failures: dict[str, EventRow]


class ServiceRows:
    """The tables of services, tasks and failures, recomputed only for changed services."""

    def __init__(self) -> None:
        self._entries: dict[ServiceId, _Entry] = {}
        self.services: dict[str, ServiceRow] = {}
        self.tasks: dict[str, TaskRow] = {}
        self.failures: dict[str, EventRow] = {}

    def update(self, snapshot: Snapshot, lost: frozenset[str], now: float) -> None:
        """Bring the tables up to date. If nothing has changed, the same objects are kept.

        Args:
            snapshot: The current cluster state.
            lost: The IDs of the nodes that are down or unreachable.
            now: The current Unix time in seconds.
        """
        entries: dict[ServiceId, _Entry] = {}
        for key in snapshot.services.keys() | snapshot.tasks.by_service.keys():
            service = snapshot.services.get(key)
            group = snapshot.tasks.by_service.get(key, NO_TASKS)
            nodes = snapshot.nodes if service and service.spec.mode.is_global else None
            inputs = (service, group, lost, snapshot.certificates, snapshot.networks, nodes)
            entry = self._entries.get(key)
            if entry is None or entry.inputs != inputs or now >= entry.valid_until:
                tasks = task_rows(group.values(), snapshot.networks, lost, now)
                row = _service_row(service, snapshot, tasks, now) if service else None
                failed = failures(group.values())
                entry = _Entry(inputs, _valid_until(service, failed, now), row, tasks, failed)
            entries[key] = entry
        if entries != self._entries:
            self._entries = entries
            self.services = {key: e.service for key, e in entries.items() if e.service}
            self.tasks, self.failures = {}, {}
            for entry in entries.values():
                self.tasks |= entry.tasks
                self.failures |= entry.failures


def _valid_until(service: Service | None, failed: Mapping[str, EventRow], now: float) -> float:
    """Return the Unix time at which the next warning expires, or infinity."""
    times = [event.at for event in failed.values()]
    if service is not None and service.update_status is not None:
        times.append(service.update_status.completed_at)
    return min((at + RECENT_S for at in times if at + RECENT_S > now), default=math.inf)


def _service_row(
    service: Service, snapshot: Snapshot, tasks: Mapping[str, TaskRow], now: float
) -> ServiceRow:
    spec, status, endpoint = service.spec, service.update_status, service.endpoint
    group = snapshot.tasks.by_service.get(service.id, NO_TASKS)
    current = [tasks[t.id] for t in group.values() if t.spec_version == service.spec_version]
    completed = [row for row in current if spec.mode.is_job and row.state == "complete"]
    live = [row for row in tasks.values() if row.level != "ended"]
    ready = len(completed) if spec.mode.is_job else sum(row.state == "running" for row in live)
    relevant, desired = list(tasks.values()), spec.replicas
    if spec.mode.is_global:  # a failed task is not replaced on a drained or excluded node
        usable = EligibleNodes(snapshot).usable(spec.task.placement)
        relevant = [row for row in relevant if row.level != "ended" or row.node in usable]
        selected = {row.node for row in relevant if row.level != "ended" or row.state in _FAILED}
        desired = len(selected | {row.node for row in completed})
    certificate, certificate_error = _certificate(service, snapshot, now)
    found = [*_update_problems(service, now), *_task_problems(service, relevant, snapshot)]
    if certificate_error:
        found.append(("warning", f"certificate: {certificate_error}"))
    level, problem = min(found, key=lambda each: each[0] != "critical", default=_NO_PROBLEM)
    vips: dict[str, str] = {
        v.network: v.address for v in (endpoint or Endpoint()).virtual_addresses
    }
    done = sum(row.is_serving for row in current)
    update = Update(status.state.value, status.message, status.started_at, done) if status else None
    return ServiceRow(
        name=spec.name,
        image=spec.task.image.partition("@")[0],
        mode=spec.mode.value,
        version=service.meta.version,
        ready=ready,
        desired=desired,
        level=level,
        problem=problem,
        networks={a.target: vips.get(a.target, "") for a in spec.task.networks},
        aliases=sorted({alias for a in spec.task.networks for alias in a.aliases}),
        ports=[_describe_port(port) for port in (endpoint.ports if endpoint else ())],
        hostnames=tuple(map(str, spec.https.locations)) if spec.https else (),
        certificate=certificate,
        update=update,
        can_roll_back=service.previous_spec is not None,
        allow=spec.settings.allowed_names,
        balance=spec.settings.traffic.balance.value,
        anti_spoofing=spec.settings.anti_spoofing,
        vips6=_addresses6(vips, snapshot.networks),
        is_routed=spec.https is not None and spec.https.needs_haproxy,
    )


_Problem = tuple[Level, str]
_NO_PROBLEM: _Problem = ("ok", "")


def _update_problems(service: Service, now: float) -> list[_Problem]:
    status = service.update_status
    if status is None:
        return []
    if status.state is UpdateState.ROLLBACK_COMPLETED and now < status.completed_at + RECENT_S:
        return [("warning", "the last update was rolled back")]
    return [(_UPDATES[status.state], status.message)] if status.state in _UPDATES else []


def _task_problems(
    service: Service, tasks: Collection[TaskRow], snapshot: Snapshot
) -> list[_Problem]:
    """Return the problems of a service's tasks, which must be ordered oldest first."""

    def describe(row: TaskRow) -> str:
        node = snapshot.nodes.get(NodeId(row.node))
        place = f" on {node_name(node)}" if node else ""
        verb = "has" if row.state == "failed" else "is"
        return f"{row.name}{place} {verb} {row.state}: {row.problem}".removesuffix(": ")

    found: list[_Problem] = [
        (row.level, describe(row)) for row in tasks if row.level in ("warning", "critical")
    ]
    # A slot has no live task during the restart delay, or after the last restart attempt.
    spec = service.spec
    ordered = sorted(tasks, key=lambda row: row.level != "ended")
    last = {row.node if spec.mode.is_global else row.name: row for row in ordered}.values()
    may_end = spec.mode.is_job or spec.task.restart.condition is not RestartCondition.ANY
    alive = sum(row.level != "ended" or (may_end and row.state == "complete") for row in last)
    if spec.mode.is_global or alive < spec.replicas:
        found.extend(("critical", describe(r)) for r in last if r.state in _FAILED)
    if spec.mode is ServiceMode.REPLICATED and alive < spec.replicas:
        found.append(("warning", f"{spec.replicas - alive} of its replicas are missing"))
    return found


def _certificate(service: Service, snapshot: Snapshot, now: float) -> tuple[str, str]:
    """Return the status of a service's certificate, and the error of its last ACME order."""
    https = service.spec.https
    if https is None:
        return "", ""
    if not https.is_automatic:
        return f"from secret {https.secret}" if https.secret else "", ""
    worst, *_ = acme_certificates(https, snapshot, now)
    return worst.state(now).value, worst.error
