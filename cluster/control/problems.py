"""Turns the cluster state and one node's observations into a list of problems (pure).

`doctor`, the dashboard, `top`, `service ls`, `node ls` and the metrics all call `find_problems`,
and have no diagnosis of their own. The texts are in `cluster.model.problems`.

Invariants:
- Normal progress, such as an update, a drain or a join, is no problem unless it stalls.
- An outage counts from the moment at which the last replica stopped serving, whatever has happened
  to the tasks since.
- A node's fault yields only a problem whose subject is that node, unless another node has the same
  fault with the same service.
- Waiting times start at timestamps of the managers, which a worker cannot choose.

Source: `docs/decisions/0058-one-account-of-health.md`.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from ipaddress import IPv4Network

from cluster.consensus.members import is_majority
from cluster.control.certificates.acme_certificates import managers_without_dns_hook
from cluster.control.clock import SKEW_S_MAX
from cluster.control.ipam.overlaps import overlaps
from cluster.control.liveness import NO_SESSION
from cluster.control.outages import estimated_outage
from cluster.control.slot_updates import EligibleNodes
from cluster.control.slots import (
    SlotKey,
    accepts_traffic,
    creation_time,
    exited_replicas,
    is_live,
    is_serving,
    should_run,
    slot_key,
)
from cluster.control.volumes.hidden_data import is_unmounted
from cluster.model.assignment import ClusterInfo
from cluster.model.container import MountKind
from cluster.model.faults import (
    STORAGE_FAULTS,
    Fault,
    FaultKind,
    safe_identifier,
    split_storage_subject,
)
from cluster.model.https.settings import PORT
from cluster.model.ids import ClusterId, NodeId, ServiceId, TaskId
from cluster.model.nat import may_nat_separate
from cluster.model.node import (
    Condition,
    Feature,
    Node,
    NodeDescription,
    NodeState,
    Role,
    Severity,
    describe_conditions,
    node_name,
)
from cluster.model.problems import KINDS, REMEDIES, Problem, problem, task_remedy
from cluster.model.service import (
    Outage,
    RestartCondition,
    Service,
    ServiceMode,
    ServiceSpec,
    UpdateState,
)
from cluster.model.stack.compose_defaults import default_start_period_s
from cluster.model.stack.purpose import Purpose
from cluster.model.task import (
    Reason,
    Task,
    TaskState,
    TaskStatus,
    guest_state,
    has_failed,
    is_ended,
    is_standalone,
    is_stopping,
    replica_name,
)
from cluster.model.thresholds import CHANGE_TIMEOUT_S, RECENT_S
from cluster.state.https import acme_certificates
from cluster.state.sites import sites
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group
from cluster.state.volumes import all_bindings
from dataplane.addressing import gateway_subnet

RECONNECT_S = 10.0
"""`CHANGE_TIMEOUT_S` for a missing session, whose loss a node notices only at a heartbeat."""
SLOW_START_S = 300.0
"""The same for a task that starts without an error, while other replicas of its service serve."""
_STOPPING_DAMAGE = (FaultKind.IDENTITY_DAMAGED, FaultKind.RAFT_DAMAGED)
_OF_SERVICES = (FaultKind.SERVER_ERRORS, FaultKind.NO_RESPONSES, FaultKind.TLS_SECRET_EXPIRED)
_OF_ALL_TASKS = (FaultKind.DATA_PLANE_FAILED, FaultKind.FIREWALL_BLOCKS)
_STORAGE_SYMPTOMS = (
    "replica-failed", "replica-restarted", "replica-unhealthy", "replica-slow", "replica-stuck",
    "service-down", "job-failed", "job-stuck",
)  # fmt: skip
_STORAGE_REASONS = (Reason.NONE, Reason.EXITED, Reason.UNHEALTHY)
_NO_DATA_PLANE = Fault(FaultKind.DATA_PLANE_FAILED)
_Slots = list[tuple[Task, Task | None]]
_UPDATES = {
    UpdateState.PAUSED: "update-paused",
    UpdateState.ROLLBACK_PAUSED: "update-paused",
    UpdateState.ROLLBACK_STARTED: "rolled-back",
    UpdateState.ROLLBACK_COMPLETED: "rolled-back",
}


@dataclass(frozen=True, slots=True)
class Observations:
    """What the local node knows besides the cluster state. Times are Unix seconds."""

    now: float
    node: str = ""
    """The local node's ID, or "" outside a cluster."""
    hostname: str = ""
    faults: tuple[Fault, ...] = ()
    conditions: frozenset[Condition] = frozenset()
    error: str = ""
    """Why the node, or its manager component, does not take part in the cluster."""
    disconnected_at: float | None = None
    info: ClusterInfo | None = None
    silent: frozenset[str] = frozenset()
    """The IDs of the nodes that do not respond to gossip."""
    alive: frozenset[str] = frozenset()
    """The IDs of those that do. A node that gossip has not seen, or suspects, is in neither set."""
    long_absent: frozenset[str] = frozenset()
    """Those not seen alive for `CHANGE_TIMEOUT_S`. An update of a node does not restart that."""
    is_partial: bool = False
    """Whether the state is only a worker's part, as `worker_snapshot` builds it."""
    lacks_leader: bool = False
    reachable_managers: frozenset[str] = frozenset()
    voter_count: int = 0
    """The size of the Raft group, which follows a promotion or demotion with a delay."""


@dataclass(frozen=True, slots=True)
class _Diagnosis:
    """The kind of a replica's problem, the task that shows it, and the error with its code."""

    kind: str
    task: Task
    error: str
    reason: Reason = Reason.NONE


def find_problems(
    snapshot: Snapshot, seen: Observations, *, of_services: bool = True
) -> list[Problem]:
    """Return all problems, errors first. `of_services=False` saves a pass over the tasks."""
    lost = lost_nodes(snapshot, seen.silent)
    found = list(_local_problems(snapshot, seen, lost))
    for node in snapshot.nodes.values():
        found += _node_problems(node, snapshot, seen, lost)
    found += _overlap_problems(snapshot)
    if of_services:
        for service in snapshot.services.values():
            found += _service_problems(service, snapshot, seen, lost)
        if not seen.is_partial:
            found += _hostname_problems(snapshot)
            found += _unmounted_volume_problems(snapshot)
    for key in snapshot.tasks.by_service.keys() - snapshot.services.keys():
        task = snapshot.tasks.get(TaskId(key))
        if task and task.guest and should_run(task):
            state = "lost" if task.node in lost else guest_state(task)
            if state in ("lost", "disconnected"):
                name = safe_identifier(task.service_name)
                found.append(problem(f"guest-{state}", f"guest {name}", "", (key,), guest=name))
    if seen.info is not None:
        found += _ingress_problems(seen.info, snapshot, lost)
    found = _with_storage_remedies(found)
    wrong = (it for it in _merged(found, snapshot) if it.severity is not Severity.OK)
    return sorted(wrong, key=lambda it: (it.severity is not Severity.ERROR, it.subject))


def lost_nodes(snapshot: Snapshot, silent: frozenset[str]) -> frozenset[str]:
    """Return the IDs of the nodes that are down, or are silent without an announced restart."""
    return frozenset(
        it.id
        for it in snapshot.nodes.values()
        if it.state is NodeState.DOWN
        or (it.id in silent and it.state is not NodeState.DISCONNECTED)
    )


def _age_s(timestamp: float, now: float) -> float:
    """Return the time since a timestamp. One in the future counts as old, as in `wait_start`.

    Otherwise, a wrong clock would hide a problem for as long as its error.
    """
    return now - timestamp if timestamp <= now + SKEW_S_MAX else math.inf


def _merged(problems: Iterable[Problem], snapshot: Snapshot) -> Iterator[Problem]:
    """Turn the equal reports of several nodes about a service into one problem of that service."""
    reports: dict[object, list[Problem]] = {}
    for it in problems:
        if it.kind in _OF_SERVICES:
            reports.setdefault((it.kind, it.cause, it.services), []).append(it)
        else:
            yield it
    for first, *others in reports.values():
        service = snapshot.services.get(ServiceId(first.services[0])) if first.services else None
        if service is None or not others:
            yield from (first, *others)
        else:
            cause = f"is reported by {1 + len(others)} nodes, each of which {first.cause}"
            yield replace(first, subject=f"service {service.spec.name}", node="", cause=cause)


def _with_storage_remedies(problems: list[Problem]) -> list[Problem]:
    """Give a replica that fails on faulty storage the remedy of that storage.

    Its own remedy, such as a longer start period, would treat a symptom.
    """
    of_storage = (it for it in problems if it.kind in STORAGE_FAULTS)
    causes = {service: it for it in of_storage for service in it.services}
    explained: list[Problem] = []
    for it in problems:
        is_symptom = it.kind in _STORAGE_SYMPTOMS and it.reason in _STORAGE_REASONS
        cause = causes.get(it.services[0]) if is_symptom else None
        explained.append(it if cause is None else replace(it, remedy=cause.remedy))
    return explained


def _of_node(
    kind: str, node: str, name: str, services: Iterable[str] = (), /, **values: object
) -> Problem:
    name = safe_identifier(name)
    return problem(kind, f"node {name}", node, tuple(services), node=name, node_id=node, **values)


def _local_problems(
    snapshot: Snapshot, seen: Observations, lost: frozenset[str]
) -> Iterator[Problem]:
    """Yield the local node's problems from its own data, which is newer than the managers'."""
    own = snapshot.nodes.get(NodeId(seen.node))
    local = seen.node, node_name(own) if own else seen.hostname
    yield from _reported(local, seen, snapshot, lost, seen.info)
    is_explained = any(it.kind in _STOPPING_DAMAGE for it in seen.faults)
    if seen.error and not is_explained:
        yield _of_node("node-error", *local, error=seen.error)
    if seen.lacks_leader:  # no service may look healthy on the basis of an outdated state
        yield _of_node("no-leader", *local, snapshot.services)
    elif seen.disconnected_at is not None and _age_s(seen.disconnected_at, seen.now) > RECONNECT_S:
        yield _of_node("no-manager", *local, snapshot.services if seen.is_partial else ())


def _reported(
    about: tuple[str, str],
    report: NodeDescription | Observations,
    snapshot: Snapshot,
    lost: frozenset[str],
    info: ClusterInfo | None,
) -> Iterator[Problem]:
    """Yield the conditions and faults of the node whose ID and name are `about`."""
    info = info or ClusterInfo(ClusterId(""))
    ports = {"vxlan_port": info.data_path_port, "wireguard_port": info.encrypted_path_port}
    if report.conditions:
        yield _of_node("low-resources", *about, shortages=describe_conditions(report.conditions))
    yield from _storage_problems(about, report.faults, snapshot)
    for fault in report.faults:
        if fault.kind in STORAGE_FAULTS:
            continue
        peer = snapshot.nodes.get(NodeId(fault.subject))
        if peer and (peer.id in lost or _NO_DATA_PLANE in peer.description.faults):
            continue  # that node's own problem is the cause, and not the link to it
        affected = about[0] if fault.kind in _OF_ALL_TASKS else fault.subject
        subject, services = _resolve(affected, snapshot)
        if fault.kind is FaultKind.PORT_TAKEN:
            services = [it.id for it in snapshot.services.values() if subject in _ports(it)]
        service = snapshot.services.get(services[0]) if services else None
        name = service.spec.name if service else "SERVICE"
        subject = safe_identifier(subject)
        kind: str = fault.kind
        if peer and kind == FaultKind.LINK_BROKEN and may_nat_separate(info, about[0], peer.id):
            kind = "nat-blocked"
            ports["gossip_port"] = peer.gossip_port
        yield _of_node(kind, *about, services, subject=subject, service=name, **ports)


def _storage_problems(
    about: tuple[str, str], faults: Iterable[Fault], snapshot: Snapshot
) -> Iterator[Problem]:
    """Yield one problem for each kind of storage fault and mount point of a node."""
    # A worker must not change the remedy of a service that it has no task of.
    tasks = snapshot.tasks.by_node.get(NodeId(about[0]), NO_TASKS)
    affected: dict[tuple[FaultKind, str], set[str]] = {}
    for fault in faults:
        if fault.kind not in STORAGE_FAULTS:
            continue
        service, mount_point = split_storage_subject(fault.subject)
        services = affected.setdefault((fault.kind, safe_identifier(mount_point)), set())
        if any(task.service == service for task in tasks.values()):
            services.add(service)
    for (kind, mount_point), services in affected.items():
        yield _of_node(kind, *about, sorted(services), subject=mount_point)


def _resolve(subject: str, snapshot: Snapshot) -> tuple[str, list[ServiceId]]:
    """Return the display name of a fault's subject, and the services that it affects."""
    if task := snapshot.tasks.get(TaskId(subject)):
        return replica_name(task), [task.service]
    if service := snapshot.services.get(ServiceId(subject)):
        return service.spec.name, [service.id]
    if node := snapshot.nodes.get(NodeId(subject)):
        return node_name(node), snapshot.tasks.by_node.get(node.id, NO_TASKS).derive(_services)
    return subject, []


def _ports(service: Service) -> list[str]:
    """Return the ports at which clients reach a service, such as `8080/tcp`."""
    published = service.endpoint.ports if service.endpoint else ()
    ports = [f"{it.published_port}/{it.protocol}" for it in published]
    return [*ports, f"{PORT}/tcp"] if service.spec.https else ports


def _services(tasks: Group) -> list[ServiceId]:
    return sorted({task.service for task in tasks.values() if is_live(task)})


def _liveness_problems(
    node: Node, snapshot: Snapshot, seen: Observations, lost: frozenset[str]
) -> Iterator[Problem]:
    about = node.id, node_name(node)
    is_settled = not seen.is_partial and _age_s(node.meta.updated_at, seen.now) > CHANGE_TIMEOUT_S
    is_long_absent = not seen.is_partial and node.id in seen.long_absent
    if node.state is NodeState.DOWN:
        yield _of_node("no-report" if node.id in seen.alive else "node-down", *about)
    elif node.id in lost:
        is_awaited = _is_needed_for_quorum(node, seen)
        yield _of_node("node-unreachable", *about, snapshot.services if is_awaited else ())
    elif node.message == NO_SESSION or (is_settled and node.state is NodeState.UNKNOWN):
        yield _of_node("no-report", *about)
    elif (is_settled or is_long_absent) and node.state is NodeState.DISCONNECTED:
        yield _of_node("daemon-stopped", *about)
    elif not seen.is_partial and _has_shut_down(node, snapshot):
        yield _of_node("node-shut-down", *about)
    elif is_long_absent and _age_s(node.meta.created_at, seen.now) > CHANGE_TIMEOUT_S:
        yield _of_node("node-unreachable", *about)  # since before this daemon started
    if is_settled and node.spec.role is Role.MANAGER and node.id not in seen.reachable_managers:
        yield _of_node("manager-unreachable", *about)


def _is_needed_for_quorum(node: Node, seen: Observations) -> bool:
    """Return whether a leader waits for a hung manager, so that the state may be outdated."""
    if seen.lacks_leader or node.id not in seen.reachable_managers:
        return False
    return not is_majority(len(seen.reachable_managers - seen.silent), seen.voter_count)


def _node_problems(
    node: Node, snapshot: Snapshot, seen: Observations, lost: frozenset[str]
) -> Iterator[Problem]:
    about = node.id, node_name(node)
    yield from _liveness_problems(node, snapshot, seen, lost)
    if seen.is_partial or node.state is NodeState.DOWN:
        return  # its report is unknown or outdated
    if node.id != seen.node:
        yield from _reported(about, node.description, snapshot, lost, seen.info)
    is_encrypted = seen.info is not None and seen.info.is_ingress_encrypted
    needed = Feature.ENCRYPTION if is_encrypted else Feature.CLEAR_NETWORKS
    if needed not in node.description.features:  # see `scheduler.filters`
        yield _of_node("no-encryption" if is_encrypted else "needs-encryption", *about)


def _overlap_problems(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield the hosts' routes that the subnet of an overlay network or of a node hides."""
    if snapshot.cluster is None:
        return
    nodes = [it for it in snapshot.nodes.values() if it.state is not NodeState.DOWN]
    # No task has an interface on the ingress network.
    networks = (it for it in snapshot.networks.values() if not it.spec.ingress)
    names = {it.subnet: network.spec.name for network in networks for it in network.subnets}
    for node, route, subnet in overlaps(nodes, names):
        about = node.id, node_name(node)
        yield _of_node("subnet-overlap", *about, route=route, subnet=subnet, network=names[subnet])
    pool = IPv4Network(snapshot.cluster.gateway_pool)
    gateways = (str(gateway_subnet(it.index, pool)) for it in nodes if it.index)
    for node, route, subnet in overlaps(nodes, gateways):
        yield _of_node("gateway-overlap", node.id, node_name(node), route=route, subnet=subnet)


def _has_shut_down(node: Node, snapshot: Snapshot) -> bool:
    tasks = snapshot.tasks.by_node.get(node.id, NO_TASKS).values()
    running = (it for it in tasks if it.status.state is TaskState.RUNNING)
    return node.description.is_shutting_down and all(map(is_standalone, running))


def _ingress_problems(
    info: ClusterInfo, snapshot: Snapshot, lost: frozenset[str]
) -> Iterator[Problem]:
    """Yield the problems of floating addresses, and of hostnames that need HAProxy."""
    for floating in info.floating:
        address = floating.spec.address
        known = filter(None, map(snapshot.nodes.get, floating.candidates))
        reports = {it.id: it.description.faults for it in known if it.state is not NodeState.DOWN}
        holders = {key for key in reports if Fault(FaultKind.ADDRESS_HELD, address) in reports[key]}
        not_held = Fault(FaultKind.ADDRESS_NOT_HELD, address)
        if not holders and all(not_held in reports[key] for key in reports.keys() - lost):
            yield problem("address-without-holder", f"address {address}", address=address)
        elif len(holders - lost) > 1:
            yield problem("address-held-twice", f"address {address}", address=address)
    if routed := sorted({key for it in info.https if it.routing for key in it.services}):
        nodes = [it for it in info.nodes if it.terminates_tls and it.state is not NodeState.DOWN]
        is_served = any(node.has_haproxy for node in nodes)
        kind, services = ("haproxy-missing", []) if is_served else ("haproxy-nowhere", routed)
        yield from (_of_node(kind, n.id, n.hostname, services) for n in nodes if not n.has_haproxy)


def _of_service(
    kind: str, service: Service, reason: Reason = Reason.NONE, /, **values: object
) -> Problem:
    name = service.spec.name
    found = problem(kind, f"service {name}", "", (service.id,), service=name, **values)
    remedy = task_remedy(reason, name) if reason in REMEDIES else found.remedy
    return replace(found, cause=found.cause.removesuffix(": "), remedy=remedy, reason=reason)


def _service_problems(
    service: Service, snapshot: Snapshot, seen: Observations, lost: frozenset[str]
) -> Iterator[Problem]:
    spec = service.spec
    if spec.is_scheduled:
        yield from _run_problems(service, snapshot, seen.now, lost)
        return
    slots = snapshot.tasks.by_service.get(service.id, NO_TASKS).derive(_slots)
    by_kind: dict[str, list[_Diagnosis]] = {}
    outage = _overdue_outage(service, snapshot, seen.now, lost)
    for found in _replica_problems(service, slots, snapshot, seen, lost, is_down=bool(outage)):
        by_kind.setdefault(found.kind, []).append(found)
    if outage and outage.has_served:
        by_kind.pop("replica-slow", None)  # only a first start may be merely slow
        if not _is_outage_explained(by_kind, slots, snapshot):
            yield _outage_problem(service, snapshot)
    for first, *others in by_kind.values():
        replica = _located(first.task, snapshot)
        more = f" and {len(others)} more" if others else ""
        yield _of_service(
            first.kind, service, first.reason, replica=replica + more, error=first.error
        )
    if seen.is_partial:
        return
    yield from _setting_problems(service, snapshot, seen.now)
    if spec.purpose is Purpose.UNKNOWN and (exited := exited_replicas(snapshot, service)):
        yield _of_service("purpose-unknown", service, replica=replica_name(exited[0]))
    is_settled = _age_s(service.meta.updated_at, seen.now) > CHANGE_TIMEOUT_S and not by_kind
    missing = spec.replicas - _filled(spec, slots)
    if spec.mode is ServiceMode.REPLICATED and missing > 0 and is_settled:
        yield _of_service("replicas-missing", service, count=missing)


def _located(task: Task, snapshot: Snapshot) -> str:
    """Return a replica's name with that of its node, such as `web.1 on w1`."""
    node = snapshot.nodes.get(task.node) if task.node else None
    return replica_name(task) + (f" on {safe_identifier(node_name(node))}" if node else "")


def _overdue_outage(
    service: Service, snapshot: Snapshot, now: float, lost: frozenset[str]
) -> Outage | None:
    """Return a service's outage, if that has lasted longer than is normal during a change."""
    tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS)
    if any(accepts_traffic(task) and task.node not in lost for task in tasks.values()):
        return None
    outage = service.outage or tasks.derive(estimated_outage)
    return outage if outage and _age_s(outage.since, now) > CHANGE_TIMEOUT_S else None


def _is_outage_explained(kinds: Iterable[str], slots: _Slots, snapshot: Snapshot) -> bool:
    """Return whether a replica has an error, given the kinds of the replicas' diagnoses."""
    for task, _ in slots:
        node = snapshot.nodes.get(task.node) if task.node else None
        if node and Fault(FaultKind.NOT_LISTENING, task.id) in node.description.faults:
            return True
    return any(KINDS[kind][0] is Severity.ERROR for kind in kinds)


def _outage_problem(service: Service, snapshot: Snapshot) -> Problem:
    """Return the problem of a service whose replicas neither serve nor have an error."""
    spec = service.spec
    tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
    unfinished = [task for task in tasks if not is_ended(task.status.state)]
    stopping = [task for task in unfinished if not should_run(task) or is_stopping(task.status)]
    reason = Reason.NONE
    if spec.mode.is_global and not EligibleNodes(snapshot).usable(spec.task.placement):
        cause = "all nodes are drained, down or excluded by its constraints"
        reason = Reason.NO_NODE
    elif stopping:
        task = stopping[0]
        grace = f"its grace period is {task.spec.stop_grace_s:g}s"
        cause = f"{_located(task, snapshot)} is still stopping, and {grace}"
    elif unfinished:
        task = unfinished[0]
        cause = f"{_located(task, snapshot)} has yet to start, listen or become healthy"
        cause += f": {task.status.error}" if task.status.error else ""
        reason = task.status.reason
    else:
        cause = "it has no task"
    return _of_service("service-down", service, reason, error=cause)


def _hostname_problems(snapshot: Snapshot) -> Iterator[Problem]:
    for site in sites(snapshot):
        for member in site.members:
            if member.problem:
                yield _of_service("hostname-not-served", member.service, error=member.problem)


def _unmounted_volume_problems(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield one problem for each copy of a volume that its service no longer mounts."""
    services = {it.spec.name: it for it in snapshot.services.values()}
    copies = {(it.volume, it.node, it.service): it for it in all_bindings(snapshot)}
    for binding in copies.values():
        service = services.get(binding.service)
        node = snapshot.nodes.get(binding.node)
        if service and node and is_unmounted(binding, service, snapshot):
            yield _of_service(
                "volume-not-mounted",
                service,
                replica=binding.owner,
                volume=shlex.quote(binding.volume),
                type=MountKind.BIND if "/" in binding.volume else MountKind.VOLUME,
                node=safe_identifier(node_name(node)),
                node_id=node.id,
            )


def _run_problems(
    job: Service, snapshot: Snapshot, now: float, lost: frozenset[str]
) -> Iterator[Problem]:
    """Yield the problems of a scheduled job's last run and of its current one."""
    runs = job.runs
    if runs.result is not None and runs.result.error:
        yield _of_service("job-failed", job, error=runs.result.error)
    if runs.task is None or (task := snapshot.tasks.get(runs.task)) is None:
        return
    is_waiting = task.status.state < TaskState.RUNNING
    timeout_s = CHANGE_TIMEOUT_S if task.status.error else SLOW_START_S
    if task.node in lost:
        yield _of_service("job-stuck", job, error="its node is not responding")
    elif is_waiting and _age_s(creation_time(task), now) > timeout_s:
        yield _of_service("job-stuck", job, task.status.reason, error=task.status.error)
    elif runs.has_overrun:
        yield _of_service("job-overdue", job)


def _setting_problems(service: Service, snapshot: Snapshot, now: float) -> Iterator[Problem]:
    """Yield the problems of a service's update and certificates."""
    status = service.update_status
    if status is not None and status.state in _UPDATES:
        is_over = status.state is UpdateState.ROLLBACK_COMPLETED
        if not is_over or _age_s(status.completed_at, now) < RECENT_S:
            yield _of_service(_UPDATES[status.state], service)
    for it in acme_certificates(service.spec.https, snapshot, now):
        if (kind := f"certificate-{it.state(now)}") in KINDS:
            yield _of_service(kind, service, hostname=it.name, error=it.error)
    https = service.spec.https
    if https and https.dns_validated_names and (lacking := managers_without_dns_hook(snapshot)):
        managers = ", ".join(map(safe_identifier, lacking))
        yield _of_service("acme-dns-hook-missing", service, managers=managers)


def _slots(tasks: Group) -> _Slots:
    """Return each live task, or else its slot's last task, with the task that preceded it."""
    slots: dict[SlotKey, _Slots] = {}
    for task in sorted(tasks.values(), key=lambda it: it.meta.created_at):
        earlier = slots.setdefault(slot_key(task), [])
        earlier.append((task, earlier[-1][0] if earlier else None))
    found: _Slots = []
    for pairs in slots.values():
        pairs.sort(key=lambda pair: should_run(pair[0]))  # a canceled successor does not count
        found += [(task, previous) for task, previous in pairs if is_live(task)] or pairs[-1:]
    return found


def _replica_problems(
    service: Service,
    slots: _Slots,
    snapshot: Snapshot,
    seen: Observations,
    lost: frozenset[str],
    *,
    is_down: bool,
) -> Iterator[_Diagnosis]:
    spec = service.spec
    filled = _filled(spec, slots)
    for task, previous in slots:
        if is_live(task) and task.node in lost:
            yield _Diagnosis("replica-lost", task, "its node is not responding")
        elif seen.is_partial and (task.node != seen.node or not is_live(task)):
            continue  # a worker knows neither its status nor whether it was replaced elsewhere
        elif is_live(task):
            age_s = _age_s(_waiting_since(task, snapshot), seen.now)
            if found := _diagnose(spec, task, previous, age_s, is_down=is_down):
                yield found
        elif _has_crashed(spec, task) and (
            task.node in EligibleNodes(snapshot).usable(spec.task.placement)
            if spec.mode.is_global
            else filled < spec.replicas
        ):
            yield _failure(task)


def _waiting_since(task: Task, snapshot: Snapshot) -> float:
    """Return when a task's wait began. An update does not restart the wait for a node."""
    if task.node is not None or not task.status.error:
        return creation_time(task)
    unassigned = snapshot.tasks.by_service[task.service].derive(_first_unassigned)
    return creation_time(unassigned.get(slot_key(task), task))


def _first_unassigned(tasks: Group) -> dict[SlotKey, Task]:
    """Return, for each slot, the task since which none has had a node."""
    first: dict[SlotKey, Task] = {}
    for task in sorted(tasks.values(), key=lambda it: it.meta.created_at):
        if task.node is None:
            first.setdefault(slot_key(task), task)
        else:
            first.pop(slot_key(task), None)
    return first


def _has_crashed(spec: ServiceSpec, task: Task) -> bool:
    """Return whether a task has failed, or has exited although it should keep running."""
    policy = spec.task.restart
    state = task.status.state
    if spec.mode.is_job and policy.condition is RestartCondition.NONE and is_ended(state):
        return state is not TaskState.COMPLETE  # a stopped or lost task is not replaced either
    return has_failed(task) or (state is TaskState.COMPLETE and spec.purpose is Purpose.SERVER)


def _filled(spec: ServiceSpec, slots: _Slots) -> int:
    """Return the number of tasks that are live, or have completed as they should."""
    return sum(
        is_live(it) or (it.status.state is TaskState.COMPLETE and not _has_crashed(spec, it))
        for it, _ in slots
    )


def _failure(task: Task) -> _Diagnosis:
    status = task.status
    lacks_image = status.reason in (Reason.IMAGE, Reason.DISK_FULL)
    kind = "image-unavailable" if lacks_image else "replica-failed"
    if status.state is TaskState.COMPLETE:
        is_restarted = task.spec.restart.condition is RestartCondition.ANY
        kind = "server-exits" if is_restarted else "server-completed"
    return _Diagnosis(kind, task, status.error or "it has exited", status.reason)


def _waiting_kind(status: TaskStatus) -> str:
    if status.state is not TaskState.PENDING:
        return "replica-stuck"
    return "volume-unavailable" if status.reason is Reason.VOLUME else "unschedulable"


def _crash(spec: ServiceSpec, task: Task, previous: Task | None) -> _Diagnosis | None:
    """Return the failure or unexpected exit because of which a task was created, if any."""
    if previous is None:  # the task history may be turned off
        return _failure(task) if task.history and task.history.is_restart else None
    is_restart = task.history.is_restart if task.history else previous.spec == task.spec
    return _failure(previous) if is_restart and _has_crashed(spec, previous) else None


def _diagnose(
    spec: ServiceSpec, task: Task, previous: Task | None, age_s: float, *, is_down: bool
) -> _Diagnosis | None:
    """Return the problem of a live task, given the previous one in its slot.

    `is_down` tells whether its service has an overdue outage.
    """
    status = task.status
    crash = _crash(spec, task, previous)
    if status.state is TaskState.RUNNING and status.error:
        return _Diagnosis("replica-unhealthy", task, status.error, status.reason)
    if is_serving(task):
        if crash and age_s < RECENT_S:
            return replace(crash, kind="replica-restarted", task=task)
        return None
    if previous is not None and not is_ended(previous.status.state) and not should_run(previous):
        age_s -= previous.spec.stop_grace_s  # it may hold a volume or a port until it stops
    period_s = task.spec.health.start_period_s or default_start_period_s(task.service_labels)
    is_in_start_period = status.pid > 0 and age_s < period_s
    if status.error and (crash or (age_s > CHANGE_TIMEOUT_S and not is_in_start_period)):
        return _Diagnosis(_waiting_kind(status), task, status.error, status.reason)
    is_waiting = task.desired_state is TaskState.READY and status.state is TaskState.READY
    is_slow = is_down or (not is_waiting and age_s > SLOW_START_S)
    if is_slow and not crash:
        return _Diagnosis("replica-slow", task, status.error, status.reason)
    return crash
