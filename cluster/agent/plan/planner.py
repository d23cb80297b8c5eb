"""Computes a node's data plane plan from its assignment, gossip records and liveness (pure).

The plan is the node's desired network configuration. Invariants:
- Equal inputs, in any order, produce an equal plan.
- A task on another node is in the plan exactly while its gossip record exists, its node is a
  cluster member, and its host is up.
- New connections go only to serving tasks on the nodes that `traffic` selects. If a service slot
  has several such tasks, only the latest receives them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from ipaddress import IPv4Address, IPv4Network, ip_address
from typing import NamedTuple, TypeVar, TypeVarTuple, cast

from cluster.agent.endpoints.conflicts import ResolvedEndpoints, resolve_conflicts, supersede
from cluster.agent.endpoints.dual_stack import (
    PortsByTask,
    TaskPorts,
    ipv6_targets,
    pool6,
    with_ipv6_dnat,
)
from cluster.agent.endpoints.gossip_view import DecodedRecords, Endpoint, balancing_of
from cluster.agent.endpoints.local_records import endpoint_records
from cluster.agent.endpoints.start_delays import starting_tasks
from cluster.agent.plan import access_plan
from cluster.agent.plan.guest_plan import plan_guest
from cluster.agent.plan.https_routes import (
    HttpsRoutes,
    plain_ports,
    plan_https_routes,
    proxy_ports,
    tls_nodes,
)
from cluster.agent.plan.network_plan import plan_network
from cluster.agent.plan.port_access import announced, assigned, with_restrictions
from cluster.agent.plan.readiness import Reachable, reachable_services
from cluster.agent.plan.traffic import TrafficStatus, mark_avoided, prefer_local, traffic_status
from cluster.allocation.build import gateway_address, ingress_ports, published_ports
from cluster.allocation.records import (
    INGRESS_SCOPE,
    PUBLISHED_BY_HOSTNAME,
    Phase,
    RecordPort,
)
from cluster.model.assignment import Assignment, ClusterInfo, DirectoryEntry, NodeInfo
from cluster.model.container import NodeNetwork
from cluster.model.ids import NetworkId, NodeId, ServiceId, TaskId
from cluster.model.service import PublishMode
from cluster.model.task import Attachment, Task, can_use_ipv6, is_standalone
from cluster.runtime.capabilities import NET_ADMIN, granted_capabilities, needs_user_namespace
from cluster.state.containers import is_container
from dataplane.addressing import Address, endpoint_mac, gateway_subnet, wireguard_address
from dataplane.affinity import ROUND_ROBIN, Balancing
from dataplane.driver import Listener
from dataplane.plan import (
    EncryptedPeer,
    IngressBackend,
    Interface,
    Network,
    NodePlan,
    Peer,
    Protocol,
    PublishedPort,
    Sandbox,
    Underlay,
    WireGuardConfig,
)
from dataplane.policy import Policy

_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")
_Calls = dict[tuple[str, object], tuple[object, object]]
"""Maps (key, function) to (arguments, result)."""


class PlanCache:
    """Reuses function results between consecutive computations of a node's network configuration.

    Each computation is one round, and a result is kept until the end of the next round. Arguments
    and results must not be mutated.

    Arguments are compared with `==`, which is fast for identical objects. `functools.lru_cache`
    would hash thousands of records instead, which costs a large part of the time that the cache
    saves.
    """

    def __init__(self) -> None:
        self._previous: _Calls = {}
        self._current: _Calls = {}

    def next_round(self) -> None:
        """Start a new planning round, evicting the results that the last round did not use."""
        self._previous, self._current = self._current, {}

    def call(
        self, key: str, function: Callable[[*_Arguments], _Result], *arguments: *_Arguments
    ) -> _Result:
        """Return `function(*arguments)`, reusing the latest result for equal arguments.

        Args:
            key: Distinguishes calls of the same function within a round.
            function: A pure function.
            *arguments: Its arguments.
        """
        known = self._previous.pop((key, function), None) or self._current.get((key, function))
        result = known[1] if known is not None and known[0] == arguments else function(*arguments)
        self._current[key, function] = (arguments, result)
        return cast("_Result", result)


@dataclass(frozen=True, slots=True)
class PlanInputs:
    """All inputs from which a node's data plane plan is computed."""

    node: NodeId
    assignment: Assignment
    info: ClusterInfo
    sandboxes: Collection[TaskId] = ()
    """The IDs of this node's tasks that have or need their own network namespace."""
    phases: Mapping[TaskId, Phase] = field(default_factory=dict[TaskId, Phase])
    """Whether each task on this node is starting, serving or draining. Unreachable ones are
    omitted.
    """
    reading: DecodedRecords = DecodedRecords()
    """The verified records of the other nodes. This node's own gossip records are ignored."""
    taken: Collection[Listener] = ()
    """The sockets on which other programs on this host listen."""
    has_reachable_ports: bool = True
    """Whether the network driver can serve published ports itself.

    If it cannot, as on a rootless node, the userspace HTTPS proxy forwards those ports instead.
    """
    listening: PortsByTask = field(default_factory=dict[TaskId, TaskPorts])
    unsettled: Collection[NodeId] = ()
    """The nodes whose drain has just begun or ended."""


@dataclass(frozen=True, slots=True)
class PlanResult:
    """A node's data plane plan, with its HTTPS routes, draining tasks and conflicts."""

    plan: NodePlan
    draining: frozenset[tuple[str, TaskId]] = frozenset()
    """The tasks that are about to stop, and so receive no new connections from this node.

    Each is paired with a gossip scope (a network ID, or `ingress`) in which it has an endpoint.
    """
    conflicts: int = 0
    """The number of addresses, names, VIPs and ports that several records claim."""
    yielded: frozenset[tuple[str, int]] = frozenset()
    """The published ports that this node does not serve, because host programs use them."""
    https_routes: HttpsRoutes = HttpsRoutes()
    """The desired configuration of the HTTPS proxy."""
    known: frozenset[tuple[str, TaskId]] = frozenset()
    """The starting tasks that this node's access policies account for, each with its network."""
    reachable: Reachable = Reachable()


@dataclass(frozen=True, slots=True)
class _Scope:
    """The endpoints of all nodes in one network, or in the ingress scope."""

    endpoints: Collection[Endpoint] = ()
    resolved: ResolvedEndpoints = ResolvedEndpoints()
    draining: Collection[TaskId] = ()
    """The tasks that their nodes are draining."""


@dataclass(frozen=True, slots=True)
class _Node:
    """The plan's inputs, with the values that several planning steps derive from them."""

    view: PlanInputs
    own: NodeInfo
    subnet: IPv4Network
    """This node's gateway subnet."""
    nodes: Mapping[NodeId, NodeInfo]
    tunnels: Mapping[NodeId, Address]
    """The data path addresses of the other nodes whose daemon or host is up."""
    scopes: Mapping[str, _Scope]


def plan(view: PlanInputs, cache: PlanCache | None = None) -> PlanResult | None:
    """Compute this node's data plane plan.

    Args:
        view: The assignment, cluster info and gossip records.
        cache: The previous call's cache, to skip networks and ports with unchanged inputs.

    Returns:
        The plan, or None if the cluster info has no data path address for this node yet.
    """
    nodes = {node.id: node for node in view.info.nodes}
    own = nodes.get(view.node)
    if own is None or (address := _address(own.data_address)) is None:
        return None
    view = replace(view, reading=access_plan.without_revoked(view.reading, view.info))
    cache = cache or PlanCache()
    cache.next_round()
    statuses = {peer: traffic_status(peer, view.reading) for peer in nodes}
    statuses[view.node] = TrafficStatus.ACTIVE
    avoided = {peer for peer, status in statuses.items() if status is TrafficStatus.AVOIDED}
    scopes = {
        key: cache.call(
            key, _scope, view.node, found, avoided, view.assignment.directory.get(NetworkId(key))
        )
        for key, found in _endpoints(view, statuses).items()
    }
    live, lost = dict(view.reading.live), dict(view.reading.lost)
    tunnels = cache.call("", _tunnels, view.node, live, lost, nodes)
    pool = IPv4Network(view.info.gateway_pool)
    subnet = gateway_subnet(own.index, pool)
    node = _Node(view, own, subnet, nodes, tunnels, scopes)
    sandboxes = tuple(_sandboxes(node, cache))
    peers = (
        Peer(nodes[peer].index, tunnel)
        for peer, tunnel in sorted(node.tunnels.items())
        if peer in nodes
    )
    ports = _ports(node, pool, cache)
    yielded = _yielded(ports, view.taken)
    networks = tuple(_networks(node, sandboxes, cache))
    made = NodePlan(
        underlay=Underlay(
            own.index,
            address,
            view.info.data_path_port,
            pool,
            view.info.is_ingress_encrypted,
            ingress_mtu=view.info.ingress_mtu,
            pool6=pool6(view.info, networks),
        ),
        peers=tuple(peers),
        networks=networks,
        sandboxes=sandboxes,
        ports=tuple(p for p in ports if (p.protocol, p.port) not in yielded),
        encryption=_wireguard_config(node),
        proxy_ports=proxy_ports(view.info),
        tls_nodes=tls_nodes(view.info, view.unsettled),
        excluded_nodes=frozenset(it.index for it in view.info.nodes if it.is_tls_excluded),
        avoided=_avoided_addresses(scopes.values() if avoided else ()),
    )
    plain = plain_ports(
        made.ports, serves_ipv4=not view.has_reachable_ports, serves_ipv6=view.info.serves_ipv6
    )
    served = plan_https_routes(
        view.info,
        own,
        scopes.get(INGRESS_SCOPE, _Scope()).endpoints,
        {port.port for port in ports if port.protocol is Protocol.TCP},
        plain,
        statuses=statuses,
        unsettled=view.unsettled,
    )
    conflicts = sum(scope.resolved.conflicts for scope in scopes.values())
    draining = frozenset((key, task) for key, scope in scopes.items() for task in scope.draining)
    known = frozenset(
        (key, task)
        for key in access_plan.restricted_networks(view.assignment, view.sandboxes)
        for task in starting_tasks(scopes.get(key, _Scope()).endpoints)
    )
    ingress = scopes.get(INGRESS_SCOPE, _Scope()).endpoints
    reachable = reachable_services(view.node, ingress, view.assignment, view.phases, yielded)
    return PlanResult(made, draining, conflicts, yielded, served, known=known, reachable=reachable)


def _yielded(
    ports: Iterable[PublishedPort], taken: Iterable[Listener]
) -> frozenset[tuple[str, int]]:
    published = {(port.protocol.value, port.port): port.access for port in ports}
    return frozenset(
        key
        for listener in taken
        if (key := (listener.protocol, listener.port)) in published
        and listener.overlaps(published[key])
    )


def _avoided_addresses(scopes: Iterable[_Scope]) -> frozenset[Address]:
    records = (it.record for scope in scopes for it in scope.endpoints if it.is_avoided)
    return frozenset(a for it in records for a in (it.address, it.gateway_address) if a is not None)


def _wireguard_config(node: _Node) -> WireGuardConfig | None:
    port = node.view.info.encrypted_path_port
    if not port:
        return None
    peers = (
        EncryptedPeer(info.index, tunnel, info.tunnel_key)
        for peer, tunnel in sorted(node.tunnels.items())
        if (info := node.nodes.get(peer)) is not None and info.tunnel_key
    )
    return WireGuardConfig(port, tuple(peers))


def _scope(
    own: NodeId,
    received: Collection[Endpoint],
    avoided: Collection[NodeId],
    directory: Mapping[ServiceId, DirectoryEntry] | None,
) -> _Scope:
    endpoints = prefer_local(mark_avoided(supersede(received), avoided), own)
    draining = [e.record.task for e in received if e.record.phase is Phase.DRAINING]
    return _Scope(endpoints, resolve_conflicts(endpoints, directory), draining)


def _endpoints(
    view: PlanInputs, statuses: Mapping[NodeId, TrafficStatus]
) -> dict[str, list[Endpoint]]:
    found: defaultdict[str, list[Endpoint]] = defaultdict(list)
    found.update((network, []) for network in view.assignment.directory)
    # A task's names are in the same plan as its sandbox, so that it resolves itself from the start.
    phases = {**dict.fromkeys(view.sandboxes, Phase.STARTING), **view.phases}
    for place, record in endpoint_records(view.assignment, phases, view.listening).items():
        found[place.scope].append(Endpoint(view.node, record))
    # A removed node can keep publishing records, but its allocations are no longer valid.
    members = {owner for owner in view.reading.live if owner in statuses}
    active = {owner for owner, status in statuses.items() if status is TrafficStatus.ACTIVE}
    for scope, endpoints in view.reading.endpoints.items():
        found[scope].extend(e for e in endpoints if e.owner in members)
    # If a service has no other backend, its endpoints on lost nodes may still be serving.
    for scope, endpoints in view.reading.stranded_endpoints.items():
        if not endpoints:
            continue
        found[scope].extend(e for e in endpoints if e.owner in active)
        served = {e.record.service for e in found[scope] if e.is_backend and e.owner in active}
        found[scope].extend(
            e
            for e in endpoints
            if statuses.get(e.owner) is TrafficStatus.AVOIDED
            and e.record.phase is Phase.SERVING
            and e.record.service not in served
        )
    return dict(found)


def _sandboxes(node: _Node, cache: PlanCache) -> Iterator[Sandbox]:
    assignment = node.view.assignment
    checks = access_plan.network_checks(assignment)
    served_by_all = {it.service for it in node.view.info.https if not it.needs_tls_node}
    for task_id in sorted(node.view.sandboxes):
        task = assignment.tasks.get(task_id)
        if task is None or not all(map(partial(_is_allocated, assignment), task.attachments)):
            continue  # one of its networks is not allocated yet
        addresses = [(a.network, IPv4Address(a.address)) for a in task.attachments]
        service = assignment.services.get(task.service)
        # Open in every phase: other nodes learn of a start or a drain at different times.
        ports = () if service is None else ingress_ports(service)
        backends = [port for port in ports if port.published == PUBLISHED_BY_HOSTNAME]
        if task.service not in served_by_all:
            ports = tuple(port for port in ports if port not in backends)
        yield Sandbox(
            id=task.id,
            interfaces=tuple(
                Interface(n, a, endpoint_mac(a), access_plan.source_check(service, checks[n]))
                for n, a in addresses
            ),
            gateway_address=gateway_address(task, assignment.networks, node.subnet),
            resolvers=tuple(map(ip_address, task.spec.options.dns.servers)),
            ingress_ports=frozenset((port.protocol, port.target) for port in ports),
            backend_ports=frozenset((port.protocol, port.target) for port in backends),
            numbers=_interface_numbers(task),
            allows_link_local=service is not None and service.settings.allows_link_local,
            policy=_policy(node, task, cache),
            guest=plan_guest(task, assignment),
            is_ipv6_disabled=not can_use_ipv6(task),
            has_user_namespace=needs_user_namespace(task.spec.options),
            is_writable=NET_ADMIN in granted_capabilities(task.spec.options),
        )


def _policy(node: _Node, task: Task, cache: PlanCache) -> Policy | None:
    service = node.view.assignment.services.get(task.service)
    if service is None or service.policy is None:
        return None
    callers = (
        cache.call(
            f"{key} {service.id}",
            access_plan.plan_callers,
            service.policy,
            node.scopes.get(key, _Scope()).resolved,
            node.view.reading.stranded_endpoints.get(key, ()),
        )
        for key in (attachment.network for attachment in task.attachments)
    )
    return Policy(tuple(callers), access_plan.published_targets(task, service))


def _interface_numbers(task: Task) -> tuple[int, ...]:
    networks = (*(it.network for it in task.attachments), NodeNetwork.BRIDGE.value)
    return tuple(map(task.interfaces.index, networks)) if task.interfaces else ()


def _is_allocated(assignment: Assignment, attachment: Attachment) -> bool:
    network = assignment.networks.get(attachment.network)
    if network is None or not attachment.address:
        return False
    return bool(network.subnet and network.gateway and network.vni)


def _tunnels(
    own: NodeId,
    live: Mapping[NodeId, str],
    lost: Mapping[NodeId, str],
    nodes: Mapping[NodeId, NodeInfo],
) -> dict[NodeId, Address]:
    def tunnel_to(node: NodeId, gossiped: str) -> Address | None:
        registered = nodes[node].data_address if node in nodes else ""
        # The address from gossip is more recent than the one that the managers store.
        found = filter(None, (_address(gossiped), _address(registered)))
        # Nodes report their own addresses. One of the other family would break this node's rules.
        return next((it for it in found if type(it) is type(own_address)), None)

    own_address = _address(nodes[own].data_address)
    tunnels: dict[NodeId, Address] = {}
    for node, gossiped in live.items():
        if node != own and (tunnel := tunnel_to(node, gossiped)) is not None:
            tunnels[node] = tunnel
    taken = {*tunnels.values(), own_address}
    for node, gossiped in lost.items():
        tunnel = tunnel_to(node, gossiped)
        # The host may have rejoined under another node ID.
        if node in nodes and tunnel is not None and tunnel not in taken:
            tunnels[node] = tunnel
    return tunnels


def _address(text: str) -> Address | None:
    try:
        return ip_address(text)
    except ValueError:
        return None


def _networks(node: _Node, sandboxes: Iterable[Sandbox], cache: PlanCache) -> Iterator[Network]:
    clear = {peer: tunnel for peer, tunnel in node.tunnels.items() if peer in node.nodes}
    encrypted = cache.call("", _encrypted_tunnels, clear, node.nodes)
    for key in sorted({NetworkId(i.network) for box in sandboxes for i in box.interfaces}):
        network = node.view.assignment.networks[key]
        stranded = node.view.reading.stranded_endpoints.get(key, ())
        tunnels = encrypted if network.spec.is_encrypted else clear
        resolved = node.scopes.get(key, _Scope()).resolved
        yield cache.call(key, plan_network, network, resolved, stranded, tunnels)


def _encrypted_tunnels(
    peers: Iterable[NodeId], nodes: Mapping[NodeId, NodeInfo]
) -> dict[NodeId, Address]:
    return {peer: wireguard_address(nodes[peer].index) for peer in peers}


class _Offer(NamedTuple):
    """One task's share in a published port."""

    port: RecordPort
    node_index: int
    gateway_address: Address
    is_serving: bool
    balancing: Balancing = ROUND_ROBIN


def _ports(node: _Node, pool: IPv4Network, cache: PlanCache) -> tuple[PublishedPort, ...]:
    own = [
        port
        for service in node.view.assignment.services.values()
        for port in published_ports(service.endpoint.ports, PublishMode.INGRESS)
    ]
    subnets = cache.call("", _gateway_subnets, node.nodes, pool)
    ingress = node.scopes.get(INGRESS_SCOPE, _Scope())
    offers = cache.call("", _ingress_offers, ingress, node.nodes, subnets)
    ports = cache.call("", _with_backends, own, [*offers, *_host_offers(node, offers)])
    statements = [
        *cache.call("", announced, ingress.endpoints, ingress.resolved),
        *assigned(node.view.assignment, node.view.phases, node.subnet),
    ]
    ports, view = with_restrictions(ports, statements), node.view
    if not (view.info.serves_ipv6 and view.info.has_dual_stack):
        return ports
    records = (endpoint.record for endpoint in ingress.endpoints)
    return with_ipv6_dnat(
        ports, ipv6_targets(records, view.assignment, view.listening, node.subnet)
    )


def _with_backends(
    own: Iterable[RecordPort], offers: Iterable[_Offer]
) -> tuple[PublishedPort, ...]:
    found = {(port.protocol, port.published): set[IngressBackend]() for port in own}
    balancing = defaultdict[tuple[Protocol, int], Balancing](Balancing)
    for port, index, address, is_serving, announced_balancing in offers:
        key = (port.protocol, port.published)
        backends = found.setdefault(key, set())
        if is_serving:
            backends.add(IngressBackend(index, address, port.target))
            balancing[key] = max(balancing[key], announced_balancing)
    return tuple(
        PublishedPort(
            protocol,
            number,
            tuple(sorted(backends, key=_backend_order)),
            balancing[protocol, number],
        )
        for (protocol, number), backends in sorted(found.items())
    )


def _gateway_subnets(
    nodes: Mapping[NodeId, NodeInfo], pool: IPv4Network
) -> dict[NodeId, IPv4Network]:
    return {node.id: gateway_subnet(node.index, pool) for node in nodes.values()}


def _ingress_offers(
    ingress: _Scope, nodes: Mapping[NodeId, NodeInfo], subnets: Mapping[NodeId, IPv4Network]
) -> list[_Offer]:
    offers: list[_Offer] = []
    for endpoint in ingress.endpoints:
        owner, record = nodes.get(endpoint.owner), endpoint.record
        if owner is None or record.gateway_address is None:
            continue
        if record.gateway_address not in subnets[owner.id]:
            continue  # a node may publish only addresses in its own subnet
        offers += (
            _Offer(
                port, owner.index, record.gateway_address, endpoint.is_backend, balancing_of(record)
            )
            for port in record.ports
            if port.published != PUBLISHED_BY_HOSTNAME and ingress.resolved.has_port(record, port)
        )
    return offers


def _host_offers(node: _Node, ingress: Collection[_Offer]) -> Iterator[_Offer]:
    assignment = node.view.assignment
    for task_id, phase in node.view.phases.items():
        task = assignment.tasks.get(task_id)
        if task is None:
            continue
        # A container's ports have no other backend, and must work when `docker start` returns.
        is_serving = phase is Phase.SERVING or (phase is Phase.STARTING and is_container(task))
        if phase is Phase.STARTING and not is_serving:
            continue
        address = gateway_address(task, assignment.networks, node.subnet)
        if address is not None:
            for port in published_ports(task.host_ports or (), PublishMode.HOST):
                # A service may take the host-mode port of an untrusted worker's standalone task.
                if not is_standalone(task) or not _is_offered(port, ingress):
                    yield _Offer(port, node.own.index, address, is_serving)


def _is_offered(port: RecordPort, offers: Iterable[_Offer]) -> bool:
    return any((it.protocol, it.published) == (port.protocol, port.published) for it, *_ in offers)


def _backend_order(backend: IngressBackend) -> tuple[int, Address, int]:
    return (backend.node_index, backend.address, backend.port)
