"""The problems of nodes and addresses: liveness, reported faults and overlapping routes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Network

from cluster.consensus.members import is_majority
from cluster.control.ipam.overlaps import overlaps
from cluster.control.liveness import NO_SESSION
from cluster.control.problem_rules.observations import Observations, elapsed_s
from cluster.control.slots import is_live
from cluster.model.assignment import ClusterInfo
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
    Feature,
    Node,
    NodeDescription,
    NodeState,
    Role,
    describe_conditions,
    node_name,
)
from cluster.model.problems import Problem, problem
from cluster.model.service import Service
from cluster.model.task import TaskState, is_standalone, replica_name
from cluster.model.thresholds import CHANGE_TIMEOUT_S
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group
from dataplane.addressing import gateway_subnet

RECONNECT_S = 10.0
"""`CHANGE_TIMEOUT_S` for a missing session, whose loss a node notices only at a heartbeat."""
_STOPPING_DAMAGE = (FaultKind.IDENTITY_DAMAGED, FaultKind.RAFT_DAMAGED)
_OF_ALL_TASKS = (FaultKind.DATA_PLANE_FAILED, FaultKind.FIREWALL_BLOCKS)
_NO_DATA_PLANE = Fault(FaultKind.DATA_PLANE_FAILED)


def _of_node(
    kind: str, node: str, name: str, services: Iterable[str] = (), /, **values: object
) -> Problem:
    name = safe_identifier(name)
    return problem(kind, f"node {name}", node, tuple(services), node=name, node_id=node, **values)


def local_problems(
    snapshot: Snapshot, seen: Observations, unreachable: frozenset[str]
) -> Iterator[Problem]:
    """Yield the local node's problems from its own data, which is newer than the managers'."""
    own = snapshot.nodes.get(NodeId(seen.node))
    local = seen.node, node_name(own) if own else seen.hostname
    yield from _reported(local, seen, snapshot, unreachable, seen.info)
    is_explained = any(it.kind in _STOPPING_DAMAGE for it in seen.faults)
    if seen.error and not is_explained:
        yield _of_node("node-error", *local, error=seen.error)
    if seen.lacks_leader:  # no service may look healthy on the basis of an outdated state
        yield _of_node("no-leader", *local, snapshot.services)
    elif (
        seen.disconnected_at is not None and elapsed_s(seen.disconnected_at, seen.now) > RECONNECT_S
    ):
        yield _of_node("no-manager", *local, snapshot.services if seen.is_partial else ())


def _reported(
    about: tuple[str, str],
    report: NodeDescription | Observations,
    snapshot: Snapshot,
    unreachable: frozenset[str],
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
        if peer and (peer.id in unreachable or _NO_DATA_PLANE in peer.description.faults):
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
    node: Node, snapshot: Snapshot, seen: Observations, unreachable: frozenset[str]
) -> Iterator[Problem]:
    about = node.id, node_name(node)
    is_settled = (
        not seen.is_partial and elapsed_s(node.meta.updated_at, seen.now) > CHANGE_TIMEOUT_S
    )
    is_long_absent = not seen.is_partial and node.id in seen.long_absent
    if node.state is NodeState.DOWN:
        yield _of_node("no-report" if node.id in seen.alive else "node-down", *about)
    elif node.id in unreachable:
        is_awaited = _is_needed_for_quorum(node, seen)
        yield _of_node("node-unreachable", *about, snapshot.services if is_awaited else ())
    elif node.message == NO_SESSION or (is_settled and node.state is NodeState.UNKNOWN):
        yield _of_node("no-report", *about)
    elif (is_settled or is_long_absent) and node.state is NodeState.DISCONNECTED:
        yield _of_node("daemon-stopped", *about)
    elif not seen.is_partial and _has_shut_down(node, snapshot):
        yield _of_node("node-shut-down", *about)
    elif is_long_absent and elapsed_s(node.meta.created_at, seen.now) > CHANGE_TIMEOUT_S:
        yield _of_node("node-unreachable", *about)  # since before this daemon started
    if is_settled and node.spec.role is Role.MANAGER and node.id not in seen.reachable_managers:
        yield _of_node("manager-unreachable", *about)


def _is_needed_for_quorum(node: Node, seen: Observations) -> bool:
    """Return whether a leader waits for a hung manager, so that the state may be outdated."""
    if seen.lacks_leader or node.id not in seen.reachable_managers:
        return False
    return not is_majority(len(seen.reachable_managers - seen.silent), seen.voter_count)


def node_problems(
    node: Node, snapshot: Snapshot, seen: Observations, unreachable: frozenset[str]
) -> Iterator[Problem]:
    """Yield the problems of a node's liveness, of its last report and of its features."""
    about = node.id, node_name(node)
    yield from _liveness_problems(node, snapshot, seen, unreachable)
    if seen.is_partial or node.state is NodeState.DOWN:
        return  # its report is unknown or outdated
    if node.id != seen.node:
        yield from _reported(about, node.description, snapshot, unreachable, seen.info)
    is_encrypted = seen.info is not None and seen.info.is_ingress_encrypted
    needed = Feature.ENCRYPTION if is_encrypted else Feature.CLEAR_NETWORKS
    if needed not in node.description.features:  # see `scheduler.filters`
        yield _of_node("no-encryption" if is_encrypted else "needs-encryption", *about)


def overlap_problems(snapshot: Snapshot) -> Iterator[Problem]:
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


def ingress_problems(
    info: ClusterInfo, snapshot: Snapshot, unreachable: frozenset[str]
) -> Iterator[Problem]:
    """Yield the problems of floating addresses, and of hostnames that need HAProxy."""
    for floating in info.floating:
        address = floating.spec.address
        known = filter(None, map(snapshot.nodes.get, floating.candidates))
        reports = {it.id: it.description.faults for it in known if it.state is not NodeState.DOWN}
        holders = {key for key in reports if Fault(FaultKind.ADDRESS_HELD, address) in reports[key]}
        not_held = Fault(FaultKind.ADDRESS_NOT_HELD, address)
        if not holders and all(not_held in reports[key] for key in reports.keys() - unreachable):
            yield problem("address-without-holder", f"address {address}", address=address)
        elif len(holders - unreachable) > 1:
            yield problem("address-held-twice", f"address {address}", address=address)
    if routed := sorted({key for it in info.https if it.routing for key in it.services}):
        nodes = [it for it in info.nodes if it.terminates_tls and it.state is not NodeState.DOWN]
        is_served = any(node.has_haproxy for node in nodes)
        kind, services = ("haproxy-missing", []) if is_served else ("haproxy-nowhere", routed)
        yield from (_of_node(kind, n.id, n.hostname, services) for n in nodes if not n.has_haproxy)
