"""The problems of nodes and addresses: liveness, reported faults and overlapping routes."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from ipaddress import IPv4Network

from cluster.consensus.members import is_majority
from cluster.control.ipam.overlaps import overlaps
from cluster.control.liveness import NO_SESSION
from cluster.control.problem_rules.observations import Observations, elapsed_s
from cluster.control.slots import is_live
from cluster.model.assignment import ClusterInfo
from cluster.model.cluster import FloatingInfo
from cluster.model.faults import (
    STORAGE_FAULTS,
    Fault,
    FaultKind,
    quoted_name,
    quoted_path,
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
    describe_conditions,
    node_name,
)
from cluster.model.problems import FRAGILE_MANAGER_COUNT, Problem, problem
from cluster.model.service import Service
from cluster.model.task import Reason, TaskState, is_standalone, replica_name
from cluster.model.thresholds import CHANGE_TIMEOUT_S
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group
from dataplane.addressing import gateway_subnet

RECONNECT_S = 10.0
"""`CHANGE_TIMEOUT_S` for a missing session, whose loss a node notices only at a heartbeat."""
_STOPPING_DAMAGE = (FaultKind.IDENTITY_DAMAGED, FaultKind.RAFT_DAMAGED)
"""Faults that keep a node out of its cluster, and so explain `Observations.error`."""
_OF_PORTS = (FaultKind.PORT_TAKEN, FaultKind.PORTS_EXCEED_FILES, FaultKind.PORTS_EXCEED_EPHEMERAL)
"""The faults whose subject is a port or a range."""
_OF_ALL_TASKS = (FaultKind.DATA_PLANE_FAILED, FaultKind.FIREWALL_BLOCKS)
"""Faults that affect every service on the reporting node, whatever their subject is."""
_NO_DATA_PLANE = Fault(FaultKind.DATA_PLANE_FAILED)


@dataclass(frozen=True, slots=True)
class _NamedNode:
    """The node that a problem is about. It need not be in the cluster state."""

    id: str
    name: str
    """Untrusted, because a worker chooses its hostname."""

    @staticmethod
    def of(node: Node) -> _NamedNode:
        return _NamedNode(node.id, node_name(node))

    def problem(self, kind: str, services: Iterable[str] = (), /, **values: object) -> Problem:
        """Return a problem of this node, which also shows in the rows of `services`."""
        name = quoted_name(self.name)
        return problem(
            kind, f"node {name}", self.id, tuple(services), node=name, node_id=self.id, **values
        )


def local_problems(
    snapshot: Snapshot, seen: Observations, unreachable: frozenset[str]
) -> Iterator[Problem]:
    """Yield the local node's problems from its own data, which is newer than the managers'."""
    own = snapshot.nodes.get(NodeId(seen.node))
    local = _NamedNode(seen.node, node_name(own) if own else seen.hostname)
    yield from _reported_problems(local, seen, snapshot, unreachable, seen.info)
    is_error_explained = any(fault.kind in _STOPPING_DAMAGE for fault in seen.faults)
    if seen.error and not is_error_explained:
        yield local.problem("node-error", error=seen.error)
    is_long_disconnected = (
        seen.disconnected_at is not None and elapsed_s(seen.disconnected_at, seen.now) > RECONNECT_S
    )
    others = [node for node in _managers(snapshot) if node.id != seen.node]
    missing = [node for node in others if node.id in seen.silent | seen.long_absent]
    # No service may look healthy on the basis of an outdated state. A manager's state does not
    # depend on its session, but a worker's does.
    if seen.lacks_leader:
        yield _naming(local.problem("no-leader", snapshot.services), missing)
    elif is_long_disconnected:
        found = local.problem("no-manager", snapshot.services if seen.is_partial else ())
        # While one manager responds, the absence of the others does not explain it.
        yield _naming(found, missing if missing == others else [])


def _naming(found: Problem, missing: list[Node]) -> Problem:
    """Make a problem of the local node the one report of the managers that do not respond."""
    if not missing:
        return found
    names = ", ".join(sorted(quoted_name(node_name(node)) for node in missing))
    noun = "manager" if len(missing) == 1 else "managers"
    return replace(
        found,
        cause=f"cannot reach {noun} {names} and {found.cause}",
        origins=(*found.origins, *(node.id for node in missing)),
    )


def quorum_problems(snapshot: Snapshot, seen: Observations) -> Iterator[Problem]:
    """Yield a problem if the cluster has two managers."""
    # The voters follow a promotion or demotion with a delay.
    has_two = seen.voter_count == len(_managers(snapshot)) == FRAGILE_MANAGER_COUNT
    if has_two and not seen.lacks_leader:
        yield problem("two-managers", "the cluster")


def _managers(snapshot: Snapshot) -> list[Node]:
    return [node for node in snapshot.nodes.values() if node.spec.role is Role.MANAGER]


def _reported_problems(
    reporter: _NamedNode,
    report: NodeDescription | Observations,
    snapshot: Snapshot,
    unreachable: frozenset[str],
    info: ClusterInfo | None,
) -> Iterator[Problem]:
    """Yield the conditions and faults that a node reports about itself."""
    if report.conditions:
        low = reporter.problem("low-resources", shortages=describe_conditions(report.conditions))
        lacks_space = Condition.DISK_PRESSURE in report.conditions
        yield replace(low, reason=Reason.DISK_FULL) if lacks_space else low
    yield from _storage_problems(reporter, report.faults, snapshot)
    for fault in report.faults:
        if fault.kind in STORAGE_FAULTS:
            continue
        peer = snapshot.nodes.get(NodeId(fault.subject))
        if peer and (peer.id in unreachable or _NO_DATA_PLANE in peer.description.faults):
            continue  # that node's own problem is the cause, and not the link to it
        yield _fault_problem(reporter, fault, peer, snapshot, info or ClusterInfo(ClusterId("")))


def _fault_problem(
    reporter: _NamedNode, fault: Fault, peer: Node | None, snapshot: Snapshot, info: ClusterInfo
) -> Problem:
    """Return the problem of one fault. `peer` is its subject, if that is a node."""
    affected = reporter.id if fault.kind in _OF_ALL_TASKS else fault.subject
    subject, services = _resolve(affected, snapshot)
    if fault.kind in _OF_PORTS:
        services = [it.id for it in snapshot.services.values() if subject in _ports(it)]
    service = snapshot.services.get(services[0]) if services else None
    values: dict[str, object] = {
        "subject": quoted_name(subject),
        "service": service.spec.name if service else "SERVICE",
        "vxlan_port": info.data_path_port,
        "wireguard_port": info.encrypted_path_port,
    }
    is_link_broken = fault.kind == FaultKind.LINK_BROKEN
    if is_link_broken and peer and may_nat_separate(info, reporter.id, peer.id):
        return reporter.problem("nat-blocked", services, gossip_port=peer.gossip_port, **values)
    return reporter.problem(fault.kind, services, **values)


def _storage_problems(
    reporter: _NamedNode, faults: Iterable[Fault], snapshot: Snapshot
) -> Iterator[Problem]:
    """Yield one problem for each kind of storage fault and mount point of a node."""
    tasks = snapshot.tasks.by_node.get(NodeId(reporter.id), NO_TASKS)
    affected: dict[tuple[FaultKind, str], set[str]] = {}
    for fault in faults:
        if fault.kind not in STORAGE_FAULTS:
            continue
        service, mount_point = split_storage_subject(fault.subject)
        services = affected.setdefault((fault.kind, quoted_path(mount_point)), set())
        # A worker must not change the remedy of a service that it has no task of.
        if any(task.service == service for task in tasks.values()):
            services.add(service)
    for (kind, mount_point), services in affected.items():
        yield reporter.problem(kind, sorted(services), subject=mount_point)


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
    ports = [it.text for it in published]
    return [*ports, f"{PORT}/tcp"] if service.spec.https else ports


def _services(tasks: Group) -> list[ServiceId]:
    return sorted({task.service for task in tasks.values() if is_live(task)})


def _liveness_problems(
    node: Node, snapshot: Snapshot, seen: Observations, unreachable: frozenset[str]
) -> Iterator[Problem]:
    """Yield at most one problem of a node's state, and one of its part in Raft."""
    named = _NamedNode.of(node)
    # A worker knows neither the timestamps of other nodes nor all of their tasks.
    has_whole_state = not seen.is_partial
    # A join, a promotion or a daemon restart is no problem until it stalls.
    is_settled = has_whole_state and elapsed_s(node.meta.updated_at, seen.now) > CHANGE_TIMEOUT_S
    is_long_absent = has_whole_state and node.id in seen.long_absent
    has_joined_long_ago = elapsed_s(node.meta.created_at, seen.now) > CHANGE_TIMEOUT_S
    is_join_stalled = is_settled and node.state is NodeState.UNKNOWN
    is_restart_stalled = (is_settled or is_long_absent) and node.state is NodeState.DISCONNECTED
    is_gone_from_gossip = is_long_absent and has_joined_long_ago
    lacks_only_session = node.message == NO_SESSION and not is_gone_from_gossip
    # A leader would have marked a dead node as down by now, so only gossip fails.
    is_heard_only_by_session = (
        is_gone_from_gossip
        and node.state is NodeState.READY
        and node.message != NO_SESSION
        and not seen.lacks_leader
    )

    if node.state is NodeState.DOWN:
        # If it still responds to gossip, only its way to the managers is broken.
        yield named.problem("no-report" if node.id in seen.alive else "node-down")
    elif is_heard_only_by_session and (blocked := _nat_problem(named, snapshot, seen)):
        yield blocked
    elif node.id in unreachable:
        may_state_be_outdated = _is_needed_for_quorum(node, seen)
        yield named.problem("node-unreachable", snapshot.services if may_state_be_outdated else ())
    elif lacks_only_session or is_join_stalled:
        yield named.problem("no-report")
    elif is_restart_stalled:
        yield named.problem("daemon-stopped")
    elif has_whole_state and _has_shut_down(node, snapshot):
        yield named.problem("node-shut-down")
    elif is_gone_from_gossip:
        yield named.problem("node-unreachable")  # since before this daemon started
    if is_settled and node.spec.role is Role.MANAGER and node.id not in seen.reachable_managers:
        yield named.problem("manager-unreachable")


def _nat_problem(node: _NamedNode, snapshot: Snapshot, seen: Observations) -> Problem | None:
    """Return the problem of a node that NAT may separate from the local one, without any relay."""
    own = snapshot.nodes.get(NodeId(seen.node))
    if own is None or seen.info is None or not may_nat_separate(seen.info, node.id, own.id):
        return None
    ports = {"gossip_port": own.gossip_port, "wireguard_port": seen.info.encrypted_path_port}
    return node.problem("nat-blocked", subject=quoted_name(node_name(own)), **ports)


def _is_needed_for_quorum(node: Node, seen: Observations) -> bool:
    """Return whether a leader waits for a hung manager, so that the state may be outdated."""
    if seen.lacks_leader or node.id not in seen.reachable_managers:
        return False
    return not is_majority(len(seen.reachable_managers - seen.silent), seen.voter_count)


def node_problems(
    node: Node, snapshot: Snapshot, seen: Observations, unreachable: frozenset[str]
) -> Iterator[Problem]:
    """Yield the problems of a node's liveness, of its last report and of its features."""
    named = _NamedNode.of(node)
    yield from _liveness_problems(node, snapshot, seen, unreachable)
    if seen.is_partial or node.state is NodeState.DOWN:
        return  # its report is unknown or outdated
    if node.id != seen.node:  # `local_problems` has the newer report of the local node
        yield from _reported_problems(named, node.description, snapshot, unreachable, seen.info)
    is_encrypted = seen.info is not None and seen.info.is_ingress_encrypted
    needed = Feature.ENCRYPTION if is_encrypted else Feature.CLEAR_NETWORKS
    if needed not in node.description.features:  # see `scheduler.filters`
        yield named.problem("no-encryption" if is_encrypted else "needs-encryption")


def overlap_problems(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield the hosts' routes that the subnet of an overlay network or of a node hides."""
    if snapshot.cluster is None:
        return
    nodes = [it for it in snapshot.nodes.values() if it.state is not NodeState.DOWN]
    # No task has an interface on the ingress network.
    networks = (it for it in snapshot.networks.values() if not it.spec.ingress)
    names = {it.subnet: network.spec.name for network in networks for it in network.subnets}
    for node, route, subnet in overlaps(nodes, names):
        yield _NamedNode.of(node).problem(
            "subnet-overlap", route=route, subnet=subnet, network=names[subnet]
        )
    pool = IPv4Network(snapshot.cluster.gateway_pool)
    gateways = (str(gateway_subnet(it.index, pool)) for it in nodes if it.index)
    for node, route, subnet in overlaps(nodes, gateways):
        yield _NamedNode.of(node).problem("gateway-overlap", route=route, subnet=subnet)


def _has_shut_down(node: Node, snapshot: Snapshot) -> bool:
    """Return whether a node has announced a shutdown, and no longer runs a task of a service."""
    tasks = snapshot.tasks.by_node.get(node.id, NO_TASKS).values()
    running = (it for it in tasks if it.status.state is TaskState.RUNNING)
    return node.description.is_shutting_down and all(map(is_standalone, running))


def ingress_problems(
    info: ClusterInfo, snapshot: Snapshot, unreachable: frozenset[str]
) -> Iterator[Problem]:
    """Yield the problems of floating addresses, and of hostnames that need HAProxy."""
    for floating in info.floating:
        yield from _address_problems(floating, snapshot, unreachable)
    yield from _haproxy_problems(info)


def _address_problems(
    floating: FloatingInfo, snapshot: Snapshot, unreachable: frozenset[str]
) -> Iterator[Problem]:
    """Yield a problem if no node holds a floating address, or if several do."""
    address = floating.spec.address
    holders: set[str] = set()
    deniers: set[str] = set()
    candidates: set[str] = set()
    for node_id in floating.candidates:
        node = snapshot.nodes.get(node_id)
        if node is None or node.state is NodeState.DOWN:
            continue  # its report is unknown or outdated
        candidates.add(node.id)
        if Fault(FaultKind.ADDRESS_HELD, address) in node.description.faults:
            holders.add(node.id)
        if Fault(FaultKind.ADDRESS_NOT_HELD, address) in node.description.faults:
            deniers.add(node.id)
    # A candidate that has reported nothing yet may be about to take the address.
    have_all_denied = candidates - unreachable <= deniers
    # An unreachable holder cannot withdraw its report, although another node has taken over.
    reachable_holders = holders - unreachable
    if not holders and have_all_denied:
        found = problem("address-without-holder", f"address {address}", address=address)
        yield replace(found, origins=tuple(floating.candidates))
    elif len(reachable_holders) > 1:
        yield problem("address-held-twice", f"address {address}", address=address)


def _haproxy_problems(info: ClusterInfo) -> Iterator[Problem]:
    """Yield a problem for each node that terminates TLS without HAProxy, if a hostname needs it."""
    routed = sorted(
        {service for route in info.https if route.routing for service in route.services}
    )
    if not routed:
        return
    nodes = [it for it in info.nodes if it.terminates_tls and it.state is not NodeState.DOWN]
    is_served_elsewhere = any(node.has_haproxy for node in nodes)
    for node in nodes:
        if node.has_haproxy:
            continue
        named = _NamedNode(node.id, node.hostname)
        if is_served_elsewhere:  # it passes the connections on, so no service is affected
            yield named.problem("haproxy-missing")
        else:
            yield named.problem("haproxy-nowhere", routed)
