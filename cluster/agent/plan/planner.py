"""Computes a node's data plane plan from its assignment, gossip records and liveness (pure).

The plan is the node's desired network configuration. Invariants:
- Equal inputs, in any order, produce an equal plan.
- A task on another node is in the plan exactly while its gossip record exists, its node is a
  cluster member, and its host is up.
- New connections go only to serving tasks on the nodes that `traffic` selects. If a service slot
  has several such tasks, only the latest receives them. A VIP without any falls back to the tasks
  that are starting, but a published port does not. No fallback uses an unready task.
- With the previous plan's `Memo`, only the changed services, ports and sandboxes are planned again.
  The other parts are the identical objects as in that plan, so that consumers can skip them.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache, partial
from ipaddress import IPv4Address, IPv4Network, ip_address

from cluster.agent.endpoints.dual_stack import (
    PortsByTask,
    Target,
    ipv6_targets,
    pool6,
    with_ipv6_dnat,
)
from cluster.agent.endpoints.gossip_view import DecodedRecords, Endpoint
from cluster.agent.endpoints.local_records import endpoint_records
from cluster.agent.endpoints.open_ports import OpenPorts
from cluster.agent.endpoints.start_delays import starting_tasks
from cluster.agent.plan import access_plan
from cluster.agent.plan.guest_plan import plan_guest
from cluster.agent.plan.https_routes import (
    HttpsRoutes,
    Replicas,
    plan_https_routes,
    proxy_ports,
    replicas_by_service,
    tls_nodes,
)
from cluster.agent.plan.network_plan import plan_groups
from cluster.agent.plan.node_ports import cluster_ports, gossip_endpoints, host_ports
from cluster.agent.plan.own_names import with_checked_names, with_names_of_only_replicas
from cluster.agent.plan.plain_ports import plain_ports
from cluster.agent.plan.port_access import Port
from cluster.agent.plan.port_plan import Gateway, local_claims, plan_ports
from cluster.agent.plan.readiness import Reachable, reachable_services
from cluster.agent.plan.scope_plan import PreferredNodes, Scope, plan_scope
from cluster.agent.plan.stack_names import NamesByStack, with_name_owners
from cluster.agent.plan.traffic import TrafficStatus, traffic_status, with_unreachable
from cluster.endpoint_records.build import gateway_address, ingress_ports
from cluster.endpoint_records.records import (
    INGRESS_SCOPE,
    PUBLISHED_BY_HOSTNAME,
    EndpointRecord,
    Phase,
)
from cluster.model import network as model
from cluster.model.assignment import Assignment, ClusterInfo, DirectoryEntry, NodeInfo, ServiceInfo
from cluster.model.container import NodeNetwork
from cluster.model.ids import NetworkId, NodeId, ServiceId, TaskId
from cluster.model.labels import Balance
from cluster.model.nat import is_translated, needs_tunnel_probe
from cluster.model.service import HOST_FIREWALLS
from cluster.model.task import Attachment, Readiness, Task, can_use_ipv6
from cluster.runtime.capabilities import NET_ADMIN, granted_capabilities, needs_user_namespace
from dataplane.access import IPV4, IPV6, LOCALHOST
from dataplane.addressing import Address, endpoint_mac, gateway_subnet, wireguard_address
from dataplane.driver import Listener, PeerPath
from dataplane.memo import Memo, subset
from dataplane.plan import (
    EncryptedPeer,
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
from dataplane.policy import Callers, Policy, SourceCheck

RESERVED_MAX = 64
"""Host programs that listen on a port at more addresses than this get it at all addresses."""


@dataclass(frozen=True, slots=True)
class PlanInputs:
    """All inputs from which a node's data plane plan is computed."""

    node: NodeId
    assignment: Assignment
    info: ClusterInfo
    sandboxes: Collection[TaskId] = ()
    """The IDs of this node's tasks that have or need their own network namespace."""
    phases: Mapping[TaskId, Phase] = field(default_factory=dict)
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
    listening: PortsByTask = field(default_factory=dict)
    unsettled: Collection[NodeId] = ()
    """The nodes whose drain has just begun or ended."""
    broken: frozenset[PeerPath] = frozenset()
    """The paths on which this node's probes get no reply."""
    checked_hosts: Mapping[TaskId, frozenset[str]] = field(default_factory=dict)
    """The hostnames that the health check of each starting task may use."""
    open_ports: OpenPorts = field(default_factory=dict)
    readiness: Mapping[TaskId, Readiness] = field(default_factory=dict)
    """The readiness of the tasks whose service has `hivewire.ready`."""
    stack_names: NamesByStack = field(default_factory=dict)
    """The names that the stacks of removed services have had."""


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
    """The published ports that this node serves in part or not at all, because of host programs."""
    https_routes: HttpsRoutes = HttpsRoutes()
    """The desired configuration of the HTTPS proxy."""
    known: frozenset[tuple[str, TaskId]] = frozenset()
    """The starting tasks that this node's access policies account for, each with its network."""
    reachable: Reachable = Reachable()
    paths: frozenset[PeerPath] = frozenset()
    """The paths on which this node would send new connections if none were broken."""


@dataclass(frozen=True)
class _Nodes:
    """The values that depend only on the cluster's nodes and their liveness."""

    own: NodeInfo
    infos: Mapping[NodeId, NodeInfo]
    statuses: Mapping[NodeId, TrafficStatus]
    members: frozenset[NodeId]
    """The live cluster members. A removed node's allocations are no longer valid."""
    gateways: Mapping[NodeId, Gateway]
    tunnels: Mapping[NodeId, Address]
    """The data path addresses of the other members whose daemon or host is up."""
    encrypted_tunnels: Mapping[NodeId, Address]
    peers: tuple[Peer, ...]
    encryption: WireGuardConfig | None
    underlay: Underlay
    addresses: frozenset[Address]
    frozen: frozenset[NodeId]
    """The other nodes whose records may be outdated, because a daemon restarts."""

    @cached_property
    def avoided(self) -> frozenset[NodeId]:
        return frozenset(peer for peer, it in self.statuses.items() if it is TrafficStatus.AVOIDED)

    @cached_property
    def preferred(self) -> PreferredNodes:
        zones = {node: it.zone for node, it in self.infos.items()}
        return {it: nodes for it in Balance if (nodes := it.preferred_nodes(self.own.id, zones))}


def planned_records(reading: DecodedRecords) -> DecodedRecords:
    """Return the part of the gossip state on which the plan depends."""
    return DecodedRecords(
        live=reading.live,
        endpoints=reading.endpoints,
        stranded=reading.stranded,
        down=reading.down,
        stranded_endpoints=reading.stranded_endpoints,
        unresponsive=reading.unresponsive - reading.restarting,
        restarting=reading.restarting,
        recalled=reading.recalled,
    )


def plan(view: PlanInputs, memo: Memo | None = None) -> PlanResult | None:
    """Compute this node's data plane plan.

    Args:
        view: The assignment, cluster info and gossip records.
        memo: The previous call's memo, to skip the parts with unchanged inputs.

    Returns:
        The plan, or None if the cluster info has no data path address for this node yet.
    """
    memo, reading = memo or Memo(), planned_records(view.reading)
    view = replace(view, reading=reading, phases={**view.phases}, listening={**view.listening})
    return memo.call("", _plan, memo, view)


def _plan(memo: Memo, view: PlanInputs) -> PlanResult | None:
    info, liveness = view.info, replace(view.reading, endpoints={}, stranded_endpoints={})
    nodes = memo.call("", _nodes, view.node, replace(info, https=()), liveness)
    if nodes is None:
        return None
    # Changes to other nodes' services leave these inputs equal, which skips the local tasks.
    own = replace(view, assignment=replace(view.assignment, directory={}), reading=DecodedRecords())
    records = memo.call("", _local_records, own)
    scopes = _scopes(memo, view, nodes, records)
    ingress = scopes[INGRESS_SCOPE]
    checks, policies = access_plan.network_checks(view.assignment), _policies(memo, view, scopes)
    sandboxes = memo.call("", _sandboxes, memo, own, nodes, checks, policies)
    sandboxes = memo.call("", with_name_owners, memo, sandboxes, view.assignment, view.stack_names)
    sandboxes = memo.call("", with_names_of_only_replicas, memo, sandboxes, view.assignment)
    networks = tuple(_networks(memo, view, nodes, sandboxes, scopes))
    if view.checked_hosts:
        sandboxes = tuple(
            with_checked_names(
                sandbox, view.checked_hosts.get(TaskId(sandbox.id)), records, networks
            )
            for sandbox in sandboxes
        )
    ports = _ports(memo, own, nodes, ingress)
    shared, yielded = _shared_with_host(ports, view.taken, is_rootless=not view.has_reachable_ports)
    made = NodePlan(
        underlay=replace(nodes.underlay, pool6=pool6(info, networks)),
        peers=nodes.peers,
        networks=networks,
        sandboxes=sandboxes,
        ports=tuple(shared.values()),
        encryption=nodes.encryption,
        proxy_ports=proxy_ports(info),
        tls_nodes=tls_nodes(info, view.unsettled),
        excluded_nodes=frozenset(it.index for it in info.nodes if it.is_tls_excluded),
        avoided=_avoided_addresses(scopes.values() if nodes.avoided or view.broken else ()),
        host_ports=host_ports(view.taken, ports, is_rootless=not view.has_reachable_ports),
        cluster_ports=memo.call("", cluster_ports, info, nodes.own, ports),
        node_addresses=nodes.addresses,
        gossip_endpoints=memo.call("", gossip_endpoints, info),
        # COMPAT(0.6): a node may still return to that release, which could not remove the guard.
        # No other program flushes the namespace of a rootless node.
        keeps_guard=info.level >= HOST_FIREWALLS.level and view.has_reachable_ports,
    )
    # The kernel cannot pass IPv6 clients to IPv4 tasks, and serves no ports on a rootless node.
    versions = [IPV4] * (not view.has_reachable_ports) + [IPV6] * info.serves_ipv6
    served = memo.call(
        "",
        plan_https_routes,
        memo,
        info,
        nodes.own,
        memo.call("", _replicas, memo, ingress) if info.https else {},
        {number for protocol, number in ports if protocol == Protocol.TCP},
        plain=memo.call("", plain_ports, memo, made.ports, versions),
        statuses=_reachable_in(view, INGRESS_SCOPE, nodes).statuses,
        unsettled=view.unsettled,
    )
    conflicts = sum(scope.conflicts for scope in scopes.values())
    draining = frozenset((key, task) for key, scope in scopes.items() for task in scope.draining)
    known = frozenset(
        (key, task)
        for key in access_plan.restricted_networks(view.assignment, view.sandboxes)
        for task in starting_tasks(scopes[key].endpoints)
    )
    reachable = memo.call(
        "", reachable_services, view.node, ingress.endpoints, own.assignment, view.phases, yielded
    )
    owners = [(_is_encrypted(view, key), it.owners) for key, it in scopes.items()]
    paths = memo.call("", _paths, nodes, owners, has_hostnames=bool(info.https))
    return PlanResult(made, draining, conflicts, yielded, served, known, reachable, paths)


def _is_encrypted(view: PlanInputs, scope: str) -> bool:
    """Return whether the WireGuard probes stand for a scope's traffic, or else the VXLAN probes."""
    network = view.assignment.networks.get(NetworkId(scope))
    return view.info.is_ingress_encrypted if network is None else network.spec.is_encrypted


def _reachable_in(view: PlanInputs, scope: str, nodes: _Nodes) -> _Nodes:
    """Return `nodes`, with the peers avoided that a scope's traffic cannot reach."""
    is_encrypted = _is_encrypted(view, scope)
    broken = {it.node for it in view.broken if it.is_encrypted == is_encrypted}
    return replace(nodes, statuses=with_unreachable(nodes.statuses, broken)) if broken else nodes


def _paths(
    nodes: _Nodes, owners: Iterable[tuple[bool, Collection[NodeId]]], *, has_hostnames: bool
) -> frozenset[PeerPath]:
    """Return the paths to the endpoints' owners, and to the nodes that HTTPS is forwarded to.

    A node also probes all peers beyond its NAT router, which learn its port only from its packets.
    """
    own = nodes.own
    if nodes.underlay.is_behind_nat and nodes.encryption is not None:
        beyond = {it.index for it in nodes.encryption.peers if it.is_across_nat}
        owners = [*owners, (True, [it.id for it in nodes.infos.values() if it.index in beyond])]
    proxies = [
        node.id
        for node in nodes.infos.values()
        if has_hostnames and node.terminates_tls
        if not own.terminates_tls or (node.has_haproxy and not own.has_haproxy)
    ]
    return frozenset(
        PeerPath(peer, nodes.infos[peer].index, is_encrypted)
        for is_encrypted, peers in (*owners, (nodes.underlay.is_ingress_encrypted, proxies))
        for peer in nodes.tunnels.keys() & peers
    )


def _nodes(node: NodeId, info: ClusterInfo, reading: DecodedRecords) -> _Nodes | None:
    infos = {it.id: it for it in info.nodes}
    own = infos.get(node)
    if own is None or (address := _address(own.data_address)) is None:
        return None
    statuses = {peer: traffic_status(peer, reading) for peer in infos}
    statuses[node] = TrafficStatus.ACTIVE
    pool = IPv4Network(info.gateway_pool)
    tunnels = reached = subset(_tunnels(node, reading.live, reading.stranded, infos), sorted(infos))
    probed: dict[NodeId, Address] = {}
    is_across_nat = False
    if info.is_ingress_encrypted:
        # Across NAT, only a probe through WireGuard can show that a host is back.
        down = _tunnels(node, subset(reading.down, sorted(infos)), {}, infos)
        probed = {it: at for it, at in down.items() if needs_tunnel_probe(info, infos[it], str(at))}
        # Dead nodes count, or each failure of one would replace this node's firewall and routes.
        is_across_nat = any(is_translated(own, str(it)) for it in (down | reached).values())
        # Whoever forwards a node's gossip can become its address, which only WireGuard tolerates.
        tunnels = _tunnels(node, dict.fromkeys(reached, ""), {}, infos)
    return _Nodes(
        own,
        infos,
        statuses,
        members=frozenset(reading.live.keys() & infos.keys()),
        gateways={it.id: (it.index, gateway_subnet(it.index, pool)) for it in info.nodes},
        tunnels=tunnels,
        encrypted_tunnels={peer: wireguard_address(infos[peer].index) for peer in tunnels},
        peers=tuple(
            Peer(infos[peer].index, tunnel, info.is_ingress_encrypted and infos[peer].is_behind_nat)
            for peer, tunnel in tunnels.items()
        ),
        encryption=_wireguard_config(info, own, {**probed, **reached}, infos),
        underlay=Underlay(
            own.index,
            address,
            info.data_path_port,
            pool,
            info.is_ingress_encrypted,
            ingress_mtu=info.ingress_mtu,
            is_behind_nat=own.is_behind_nat or is_across_nat,
        ),
        frozen=(reading.restarting | reading.recalled) - {node},
        addresses=_node_addresses(info).union({*reached.values()} - {*tunnels.values()}),
    )


def _node_addresses(info: ClusterInfo) -> frozenset[Address]:
    advertised = (address for it in info.nodes for address in (it.address, it.data_address))
    texts = (*advertised, *info.node_addresses, *(it.spec.address for it in info.floating))
    return frozenset(filter(None, map(_address, texts)))


def _shared_with_host(
    ports: Mapping[Port, PublishedPort], taken: Iterable[Listener], *, is_rootless: bool
) -> tuple[dict[Port, PublishedPort], frozenset[Port]]:
    """Return the ports without the addresses of host programs, and those that lose clients."""
    held = defaultdict[Port, set[Address]](set)
    for it in taken:
        if (key := (it.protocol, it.port)) in ports and ports[key].access.overlaps(it.bound):
            held[key].update(LOCALHOST if it.bound in LOCALHOST else (it.bound,))
    shared, yielded = dict(ports), set[Port]()
    for key, bound in held.items():
        if is_rootless or len(bound) > RESERVED_MAX or any(it.is_unspecified for it in bound):
            del shared[key]
        else:
            shared[key] = replace(ports[key], reserved=tuple(sorted(map(str, bound))))
        conflicts = (ports[key].access.conflicts(it, is_rootless=is_rootless) for it in bound)
        if key not in shared or any(conflicts):
            yielded.add(key)
    return shared, frozenset(yielded)


def _avoided_addresses(scopes: Iterable[Scope]) -> frozenset[Address]:
    records = (it.record for scope in scopes for it in scope.endpoints if it.is_avoided)
    return frozenset(a for it in records for a in (it.address, it.gateway_address) if a is not None)


def _wireguard_config(
    info: ClusterInfo,
    own: NodeInfo,
    tunnels: Mapping[NodeId, Address],
    nodes: Mapping[NodeId, NodeInfo],
) -> WireGuardConfig | None:
    port = info.encrypted_path_port
    peers = (
        EncryptedPeer(
            nodes[peer].index,
            tunnel,
            nodes[peer].tunnel_key,
            is_across_nat=info.is_ingress_encrypted and is_translated(own, str(tunnel)),
        )
        for peer, tunnel in tunnels.items()
        if nodes[peer].tunnel_key
    )
    return WireGuardConfig(port, tuple(peers)) if port else None


def _local_records(view: PlanInputs) -> dict[str, list[EndpointRecord]]:
    local = defaultdict[str, list[EndpointRecord]](list)
    # A task's names are in the same plan as its sandbox, so that it resolves itself from the start.
    phases = {**dict.fromkeys(view.sandboxes, Phase.STARTING), **view.phases}
    records = endpoint_records(
        view.assignment, phases, view.listening, view.open_ports, view.readiness
    )
    for place, record in records.items():
        local[place.scope].append(record)
    return dict(local)


def _scopes(
    memo: Memo, view: PlanInputs, nodes: _Nodes, local: Mapping[str, Sequence[EndpointRecord]]
) -> Mapping[str, Scope]:
    """Return every scope. Those without endpoints or services are empty."""
    assignment, reading, attaching = view.assignment, view.reading, dict(view.info.attaching_nodes)
    scopes = defaultdict[str, Scope](Scope)
    keys = {*local, *assignment.directory, *reading.endpoints, *reading.stranded_endpoints}
    for key in map(NetworkId, keys):
        scopes[key] = memo.call(
            key,
            _scope,
            memo,
            _reachable_in(view, key, nodes),
            assignment.networks[key].spec.name if key in assignment.networks else "",
            local.get(key, ()),
            reading.endpoints.get(key, ()),
            stranded=reading.stranded_endpoints.get(key, ()),
            attaching=attaching.get(key),
            directory=assignment.directory.get(key, {}),
        )
    return scopes


def _scope(
    memo: Memo,
    nodes: _Nodes,
    name: str,
    local: Iterable[EndpointRecord],
    remote: Sequence[Endpoint],
    *,
    stranded: Sequence[Endpoint],
    attaching: Collection[int] | None,
    directory: Mapping[ServiceId, DirectoryEntry],
) -> Scope:
    remote = access_plan.without_revoked(remote, attaching, nodes.infos)
    stranded = access_plan.without_revoked(stranded, attaching, nodes.infos)
    found = [Endpoint(nodes.own.id, record) for record in local]
    found += [it for it in remote if it.owner in nodes.members]
    if stranded:
        # If a service has no healthy backend, its endpoints on stranded nodes may still serve.
        active = {peer for peer, it in nodes.statuses.items() if it is TrafficStatus.ACTIVE}
        found += [it for it in stranded if it.owner in active]
        healthy = (it for it in found if it.is_fully_serving)
        served = {it.record.service for it in healthy if it.owner in active}
        found += [
            endpoint
            for endpoint in stranded
            if endpoint.owner in nodes.avoided
            and endpoint.record.phase.is_serving
            and endpoint.record.service not in served
        ]
    return plan_scope(
        memo,
        nodes.preferred,
        name,
        found,
        stranded,
        avoided=nodes.avoided,
        frozen=nodes.frozen,
        directory=directory,
    )


def _sandboxes(
    memo: Memo,
    view: PlanInputs,
    nodes: _Nodes,
    checks: Mapping[NetworkId, SourceCheck],
    policies: Mapping[TaskId, Policy | None],
) -> tuple[Sandbox, ...]:
    assignment, (_, subnet) = view.assignment, nodes.gateways[view.node]
    sandboxes: list[Sandbox] = []
    served_by_all = {it.service for it in view.info.https if not it.needs_tls_node}
    for task in filter(None, map(assignment.tasks.get, sorted(view.sandboxes))):
        service = assignment.services.get(task.service)
        keys = [attachment.network for attachment in task.attachments]
        sandbox = memo.call(
            task.id,
            _sandbox,
            task,
            service,
            subset(assignment.networks, keys),
            subset(checks, keys),
            subnet,
            is_served_by_all=task.service in served_by_all,
            policy=policies.get(task.id),
        )
        if sandbox is not None:
            sandboxes.append(sandbox)
    return tuple(sandboxes)


def _sandbox(
    task: Task,
    service: ServiceInfo | None,
    networks: Mapping[NetworkId, model.Network],
    checks: Mapping[NetworkId, SourceCheck],
    subnet: IPv4Network,
    *,
    is_served_by_all: bool,
    policy: Policy | None,
) -> Sandbox | None:
    if not all(map(partial(_is_allocated, networks), task.attachments)):
        return None  # one of its networks is not allocated yet
    addresses = [(a.network, IPv4Address(a.address)) for a in task.attachments]
    # Open in every phase: other nodes learn of a start or a drain at different times.
    ports = () if service is None else ingress_ports(service)
    backends = [port for port in ports if port.published == PUBLISHED_BY_HOSTNAME]
    if not is_served_by_all:
        ports = tuple(port for port in ports if port not in backends)
    return Sandbox(
        id=task.id,
        interfaces=tuple(
            Interface(n, a, endpoint_mac(a), access_plan.source_check(service, checks[n]))
            for n, a in addresses
        ),
        gateway_address=gateway_address(task, networks, subnet),
        resolvers=tuple(map(ip_address, task.spec.options.dns.servers)),
        search=task.spec.options.dns.search,
        ingress_ports=frozenset((port.protocol, port.target) for port in ports),
        backend_ports=frozenset((port.protocol, port.target) for port in backends),
        numbers=_interface_numbers(task),
        allows_link_local=service is not None and service.settings.allows_link_local,
        policy=policy,
        egress=None if service is None else service.settings.egress_policy,
        guest=plan_guest(task, networks),
        is_ipv6_disabled=not can_use_ipv6(task),
        has_user_namespace=needs_user_namespace(task.spec.options),
        is_writable=NET_ADMIN in granted_capabilities(task.spec.options),
        cohort=f"{task.service}/{task.spec_version}",
    )


def _policies(
    memo: Memo, view: PlanInputs, scopes: Mapping[str, Scope]
) -> dict[TaskId, Policy | None]:
    services, restricted = view.assignment.services, access_plan.policies(view.assignment)
    tasks = filter(None, map(view.assignment.tasks.get, view.sandboxes if restricted else ()))
    return {it.id: _policy(memo, it, services.get(it.service), scopes) for it in tasks}


def _policy(
    memo: Memo, task: Task, service: ServiceInfo | None, scopes: Mapping[str, Scope]
) -> Policy | None:
    if service is None or service.policy is None:
        return None
    callers: list[Callers] = []
    for key in (attachment.network for attachment in task.attachments):
        holders = memo.call(key, access_plan.address_holders, memo, scopes[key])
        callers += (
            memo.call((key, service.id), access_plan.plan_callers, service.policy, holders),
        )
    return Policy(tuple(callers), access_plan.published_targets(task, service))


def _interface_numbers(task: Task) -> tuple[int, ...]:
    networks = (*(it.network for it in task.attachments), NodeNetwork.BRIDGE.value)
    return tuple(map(task.interfaces.index, networks)) if task.interfaces else ()


def _is_allocated(networks: Mapping[NetworkId, model.Network], attachment: Attachment) -> bool:
    network = networks.get(attachment.network)
    if network is None or not attachment.address:
        return False
    return bool(network.subnet and network.gateway and network.vni)


def _tunnels(
    own: NodeId,
    live: Mapping[NodeId, str],
    stranded: Mapping[NodeId, str],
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
    for node, gossiped in stranded.items():
        tunnel = tunnel_to(node, gossiped)
        # This host may have had another node ID before, unless the address is that of a router.
        if (
            node in nodes
            and tunnel is not None
            and (tunnel != own_address or nodes[node].is_behind_nat)
        ):
            tunnels[node] = tunnel
    return tunnels


@lru_cache(maxsize=1024)  # each change of the members has all their addresses parsed again
def _address(text: str) -> Address | None:
    try:
        return ip_address(text.partition("%")[0])  # a zone is free text, unfit for nftables
    except ValueError:
        return None


def _networks(
    memo: Memo,
    view: PlanInputs,
    nodes: _Nodes,
    sandboxes: Iterable[Sandbox],
    scopes: Mapping[str, Scope],
) -> Iterator[Network]:
    for key in sorted({i.network for box in sandboxes for i in box.interfaces}):
        network = view.assignment.networks[NetworkId(key)]
        tunnels = nodes.encrypted_tunnels if network.spec.is_encrypted else nodes.tunnels
        yield memo.call(key, plan_groups, memo, network, scopes[key], tunnels)


def _ports(
    memo: Memo, view: PlanInputs, nodes: _Nodes, ingress: Scope
) -> Mapping[Port, PublishedPort]:
    _, subnet = gateway = nodes.gateways[view.node]
    local = memo.call("", local_claims, memo, view.assignment, view.phases, gateway)
    ports = memo.call("", plan_ports, memo, ingress, local, nodes.gateways)
    if not (view.info.serves_ipv6 and view.info.has_dual_stack):
        return ports
    records = (endpoint.record for endpoint in ingress.endpoints)
    targets = ipv6_targets(records, view.assignment, view.listening, subnet)
    return memo.call("", _with_ipv6_dnat, ports, targets)


def _with_ipv6_dnat(
    ports: Mapping[Port, PublishedPort], targets: Collection[Target]
) -> dict[Port, PublishedPort]:
    return dict(zip(ports, with_ipv6_dnat(ports.values(), targets), strict=True))


def _replicas(memo: Memo, ingress: Scope) -> dict[ServiceId, Replicas]:
    found = memo.each(
        "", replicas_by_service, {k: it.endpoints for k, it in ingress.groups.items()}
    )
    return {service: each[service] for each in found.values() for service in each}
