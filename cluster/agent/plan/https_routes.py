"""Plans the routes of this node's HTTPS proxy and HAProxy: hostnames, paths and replicas (pure)."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Network

from cluster.agent.endpoints.gossip_view import Endpoint, balancing_of
from cluster.agent.plan.traffic import TrafficStatus
from cluster.agent.plan.trusted_proxies import trusted_proxies
from cluster.endpoint_records.records import PUBLISHED_BY_HOSTNAME
from cluster.model.assignment import (
    ClusterInfo,
    FileContent,
    HttpsInfo,
    NodeInfo,
    PathInfo,
    RoutingInfo,
)
from cluster.model.https.settings import PORT, REDIRECT_PORT
from cluster.model.ids import FileId, NodeId, ServiceId
from cluster.model.node import NodeState
from dataplane.access import Access, IpNetwork, networks
from dataplane.addressing import ingress_address
from dataplane.affinity import ROUND_ROBIN, Balancing
from dataplane.haproxy.sites import Affinity, Hsts, PathRule, RateLimit, Site, Upstream
from dataplane.memo import Memo, subset
from dataplane.plan import Protocol
from dataplane.proxy.routes import (
    V6,
    Credential,
    ProtocolMode,
    ProxyBackend,
    ProxyPort,
    ProxyRoute,
    TproxyConfig,
)


@dataclass(frozen=True, slots=True)
class HttpsRoutes:
    """The desired configuration of a node's HTTPS proxy."""

    ports: tuple[ProxyPort, ...] = ()
    transparency: TproxyConfig | None = None
    """The transparent proxy settings, or None if the proxy serves nothing."""
    keeps_hostnames: bool = False
    """Whether `ports` has only published ports, and the proxy keeps the hostnames that it has."""
    sites: tuple[Site, ...] = ()
    """The path rules and options of each route whose mode is `ProtocolMode.ROUTED`."""

    def without_hostnames(self) -> HttpsRoutes:
        """Return the part of the configuration that needs no secrets."""
        plain = tuple(filter(_is_plain, self.ports))
        return HttpsRoutes(plain, self.transparency, keeps_hostnames=True)


def _is_plain(port: ProxyPort) -> bool:
    return any(route.mode is ProtocolMode.PLAIN for route in port.routes)


@dataclass(frozen=True, slots=True)
class _NodeRoutes:
    """The part of the configuration that depends on the cluster's nodes, and on no hostname."""

    transparency: TproxyConfig
    forward: ProxyRoute | None
    """The route to the nodes that terminate TLS, or None if this node does."""
    detour: ProxyRoute | None
    """The route to those of them that have HAProxy, or None if this node is one."""
    is_draining: bool = False
    """Whether this node forwards new clients, but may still serve those that it has decrypted."""


def plan_https_routes(
    memo: Memo,
    info: ClusterInfo,
    own: NodeInfo,
    replicas: Mapping[ServiceId, Replicas],
    taken: Collection[int],
    *,
    plain: tuple[ProxyPort, ...] = (),
    statuses: Mapping[NodeId, TrafficStatus] | None = None,
    unsettled: Collection[NodeId] = (),
) -> HttpsRoutes:
    """Return the desired configuration of this node's HTTPS proxy.

    Args:
        memo: Supplies the routes that have not changed.
        info: The cluster info, which lists the HTTPS hostnames.
        own: This node's entry in `info`.
        replicas: The result of `replicas_by_service`.
        taken: The TCP ports that services publish.
        plain: Additional ports to serve, from `plain_ports`.
        statuses: The traffic status of every node, or None if all are active.
        unsettled: See `tls_nodes`. They forward their clients, if another node can serve them.
    """
    if not (info.https or info.key_authorizations or plain):
        return HttpsRoutes()
    # The hostnames are left out, so that a change of them does not compute this again.
    nodes_only = replace(info, https=())
    terminating = tls_nodes(info, unsettled)
    node_routes = memo.call("", _node_routes, nodes_only, own, statuses, terminating, unsettled)
    runs_haproxy = node_routes.detour is None or (node_routes.is_draining and own.has_haproxy)
    trusted = memo.call("", trusted_proxies, nodes_only)
    sites = plan_sites(memo, info.https, replicas, trusted) if runs_haproxy else ()
    ports = plan_proxy_ports(
        memo,
        info.https,
        replicas,
        taken,
        networks(info.https_balancers),
        key_authorizations=info.key_authorizations,
        forward=node_routes.forward,
        detour=node_routes.detour,
        is_draining=node_routes.is_draining,
    )
    if trusted:
        ports = tuple(replace(port, trusted_proxies=trusted) for port in ports)
    if info.serves_ipv6:
        ports += tuple(replace(port, port=port.port + V6) for port in ports)
    pool = node_routes.transparency.pool
    ports = tuple(memo.call(port.port, _with_client_addresses, memo, port, pool) for port in ports)
    return HttpsRoutes((*ports, *plain), node_routes.transparency, sites=sites)


def _node_routes(
    info: ClusterInfo,
    own: NodeInfo,
    statuses: Mapping[NodeId, TrafficStatus] | None,
    terminating: Collection[int],
    unsettled: Collection[NodeId],
) -> _NodeRoutes:
    """Decide where this node sends the clients that it cannot serve itself."""
    node_addresses = frozenset(IPv4Address(it) for it in info.node_addresses if ":" not in it)
    pool = IPv4Network(info.gateway_pool)
    tunnel = None if own.is_rootless else ingress_address(own.index, pool)
    trusted = frozenset(ingress_address(index, pool) for index in terminating)
    transparency = TproxyConfig(node_addresses, pool, tunnel, trusted)

    # Other nodes may not admit the proxy of an unsettled node. It is avoided, even by itself, if
    # a settled one can take its clients through the ingress tunnel.
    settled = tuple(node for node in info.nodes if node.id not in unsettled)
    has_substitute = any(
        node.terminates_tls and node.state is NodeState.READY and not node.is_rootless
        for node in settled
    )
    if has_substitute:
        info = replace(info, nodes=settled)
        if own.id in unsettled:
            own = replace(own, terminates_tls=False)

    balancers = networks(info.https_balancers)
    forward = detour = None
    if not own.terminates_tls:
        forward = _forwarding_route(info, own, balancers, statuses)
    if not (own.terminates_tls and own.has_haproxy):
        with_haproxy = replace(info, nodes=tuple(it for it in info.nodes if it.has_haproxy))
        detour = _forwarding_route(with_haproxy, own, balancers, statuses)
    is_draining = not own.terminates_tls and own.index in terminating
    return _NodeRoutes(transparency, forward, detour, is_draining)


def _with_client_addresses(memo: Memo, port: ProxyPort, pool: IPv4Network) -> ProxyPort:
    """Add a PROXY header to the forwarded connections whose client the next node must know.

    The ingress tunnel preserves only the addresses of IPv4 clients outside the cluster.
    """
    # A front end can be on this node, and its connections may lack a server name or TLS.
    needs_header = bool(port.port & V6 or port.trusted_proxies or port.balancers)
    # A restricted route must not judge a client by the address of the forwarding node.
    routes = [
        memo.call(route.name, _with_proxy_header, route, pool)
        if route.mode is ProtocolMode.FORWARD and (needs_header or route.access.is_restricted)
        else route
        for route in port.routes
    ]
    return replace(port, routes=tuple(routes))


def _with_proxy_header(route: ProxyRoute, pool: IPv4Network) -> ProxyRoute:
    # The next node trusts a header from the ingress tunnel, but not from an advertised address.
    is_tunneled = all(backend.address in pool for backend in route.backends)
    return replace(route, proxy_protocol=2) if is_tunneled else route


def proxy_ports(info: ClusterInfo) -> frozenset[tuple[Protocol, int]]:
    """Return the ports on which the HTTPS proxy accepts connections forwarded by other nodes.

    A node that does not terminate TLS forwards its HTTPS connections to a node that does. The ports
    are open on every node, because a node that is being drained can still receive connections from
    nodes that have not learned of the drain yet.
    """
    has_sites = any(https.needs_tls_node for https in info.https)
    return frozenset({(Protocol.TCP, PORT)} if has_sites else ())


def tls_nodes(info: ClusterInfo, unsettled: Collection[NodeId]) -> frozenset[int]:
    """Return the indexes of the nodes that may be terminating TLS, if there is any hostname.

    Args:
        info: The cluster info.
        unsettled: The nodes whose drain has just begun or ended, which some nodes may not know yet.
    """
    if not info.https:
        return frozenset()
    eligible = (node for node in info.nodes if not node.is_tls_excluded)
    return frozenset(node.index for node in eligible if node.terminates_tls or node.id in unsettled)


def _forwarding_route(
    info: ClusterInfo,
    own: NodeInfo,
    balancers: tuple[IpNetwork, ...],
    statuses: Mapping[NodeId, TrafficStatus] | None,
) -> ProxyRoute:
    """Return an unnamed route to the nodes that terminate TLS.

    The ingress tunnel preserves the client's address. Rootless nodes are reachable only at their
    advertised addresses, so they are used only if there are no others.
    """
    nodes = _best_tls_nodes(info, statuses)
    proxy_protocol = 0
    if tunneled := [node for node in nodes if not node.is_rootless]:
        pool = IPv4Network(info.gateway_pool)
        addresses = [ingress_address(node.index, pool) for node in _nearest(own, tunneled)]
    else:
        addresses = _advertised_ipv4(_nearest(own, nodes))
        # If this node's address is that of a trusted load balancer, they expect a PROXY header.
        if any(address in network for address in _advertised_ipv4([own]) for network in balancers):
            proxy_protocol = 2
    backends = tuple(ProxyBackend(address, PORT) for address in sorted(addresses))
    return ProxyRoute("", backends, ProtocolMode.FORWARD, proxy_protocol=proxy_protocol)


def _best_tls_nodes(
    info: ClusterInfo, statuses: Mapping[NodeId, TrafficStatus] | None
) -> list[NodeInfo]:
    """Return the nodes that terminate TLS and are least likely to fail.

    A doubtful node is better than none, so only DOWN nodes are always left out.
    """
    nodes = [it for it in info.nodes if it.terminates_tls and it.state is not NodeState.DOWN]
    nodes = [node for node in nodes if not node.is_shutting_down] or nodes
    if not statuses or not nodes:
        return nodes
    best = min(statuses[node.id] for node in nodes)
    return [node for node in nodes if statuses[node.id] is best]


def _nearest(own: NodeInfo, nodes: list[NodeInfo]) -> list[NodeInfo]:
    """Return the nodes in this node's zone, or else all. They choose replicas by their own zone."""
    return [it for it in nodes if own.zone and it.zone == own.zone] or nodes


def _advertised_ipv4(nodes: Iterable[NodeInfo]) -> list[IPv4Address]:
    return [IPv4Address(it.address) for it in nodes if it.address and ":" not in it.address]


def plan_proxy_ports(
    memo: Memo,
    https: Collection[HttpsInfo],
    replicas: Mapping[ServiceId, Replicas],
    taken: Collection[int],
    balancers: tuple[IpNetwork, ...] = (),
    *,
    key_authorizations: tuple[str, ...] = (),
    forward: ProxyRoute | None = None,
    detour: ProxyRoute | None = None,
    is_draining: bool = False,
) -> tuple[ProxyPort, ...]:
    """Return the HTTPS port and the HTTP redirect port of the proxy, with their routes.

    Routes refer to their certificates by the names that `credential_of` returns.

    Args:
        memo: Supplies the routes that have not changed.
        https: The services with HTTPS hostnames. The first one to list a hostname gets it.
        replicas: The result of `replicas_by_service`.
        taken: The TCP ports that services publish. The redirect port is omitted if it is one.
        balancers: The networks of trusted load balancers (see `ProxyPort`).
        key_authorizations: The responses to ACME HTTP-01 challenges.
        forward: Replaces the routes that need a node that terminates TLS, if this one does not.
        detour: Replaces the routes that need HAProxy, if this node cannot serve them.
        is_draining: Keep the replaced routes as `ProxyRoute.draining`.
    """
    if not https and not key_authorizations:
        return ()
    last_to_first = list(https)[::-1]  # so that the first claim of a hostname overwrites the others
    services = {entry.names: (entry, replicas.get(entry.service)) for entry in last_to_first}
    planned = memo.each("", _routes, services, forward, detour, is_draining)
    routes = {name: planned[entry.names][name] for entry in last_to_first for name in entry.names}
    ports = [ProxyPort(PORT, tuple([routes[name] for name in sorted(routes)]), balancers)]
    if REDIRECT_PORT not in taken:
        ports.append(
            ProxyPort(
                REDIRECT_PORT,
                (ProxyRoute("", (), ProtocolMode.REDIRECT),),
                balancers,
                key_authorizations,
            )
        )
    return tuple(ports)


def _routes(
    service: tuple[HttpsInfo, Replicas | None],
    forward: ProxyRoute | None,
    detour: ProxyRoute | None,
    is_draining: bool,
) -> dict[str, ProxyRoute]:
    https, replicas = service
    route = _route(https, replicas or Replicas(), forward, detour)
    route = replace(route, access=Access(sources=https.sources), client_ca_id=https.client_ca or "")
    served = _routes(service, None, None, False) if is_draining and https.is_http else {}
    return {name: replace(route, name=name, draining=served.get(name)) for name in https.names}


def _route(
    https: HttpsInfo, replicas: Replicas, forward: ProxyRoute | None, detour: ProxyRoute | None
) -> ProxyRoute:
    """Return a service's route, without its name and access rules."""
    if https.routing is not None:
        is_h2 = any(path.is_h2 for path in https.routing.paths)
        routed = ProxyRoute(
            "", (), ProtocolMode.ROUTED, credential_of(https), has_h2_replicas=is_h2
        )
        return detour or routed
    if forward is not None and https.needs_tls_node:
        return forward
    mode = ProtocolMode(https.backend_protocol)
    credential = credential_of(https)
    return ProxyRoute(
        "",
        replicas.backends,
        mode,
        credential,
        https.proxy_protocol,
        replicas.balancing,
        has_private_peer=https.has_private_peer,
    )


def credential_of(https: HttpsInfo) -> str:
    """Return the key under which the HTTPS proxy looks up a service's TLS certificate.

    The key consists of the IDs of the certificate secret and, if there is one, the client CA
    secret. It is empty if the service uses TLS passthrough.
    """
    return " ".join(_secrets(https))


def secrets_of(https: Iterable[HttpsInfo]) -> frozenset[FileId]:
    """Return the IDs of the certificate and client CA secrets needed to serve these services."""
    return frozenset(secret for each in https for secret in _secrets(each))


def secrets_named(ports: Iterable[ProxyPort]) -> frozenset[FileId]:
    """Return the IDs of the secrets that the routes of these proxy ports refer to."""
    named = (route.credential.split() for port in ports for route in port.routes)
    return frozenset(FileId(secret) for names in named for secret in names)


def credentials(
    ports: Iterable[ProxyPort], contents: Mapping[FileId, FileContent]
) -> dict[str, Credential]:
    """Return the TLS credentials that the routes refer to, by credential name.

    One secret holds both the private key and the certificate chain.
    """
    found: dict[str, Credential] = {}
    for name in {route.credential for port in ports for route in port.routes} - {""}:
        # See `credential_of`. The list has one client CA, or none.
        pair, *client_ca = (contents[FileId(secret)].data for secret in name.split())
        if all(client_ca):  # an empty CA would admit every client, so fail closed
            found[name] = Credential(pair, pair, *client_ca)
    return found


def _secrets(https: HttpsInfo) -> Iterator[FileId]:
    return (secret for secret in (https.secret, https.client_ca) if secret is not None)


@dataclass(frozen=True, slots=True)
class Replicas:
    """The tasks of one service that accept new connections from the HTTPS proxy."""

    backends: tuple[ProxyBackend, ...] = ()
    balancing: Balancing = ROUND_ROBIN


def replicas_by_service(endpoints: Iterable[Endpoint]) -> dict[ServiceId, Replicas]:
    """Return the replicas of each service that has any, given the ingress scope's endpoints."""
    backends = defaultdict[ServiceId, set[ProxyBackend]](set)
    balancing = defaultdict[ServiceId, Balancing](Balancing)
    for endpoint in (it for it in endpoints if it.is_backend):
        record = endpoint.record
        # During an update, replicas may disagree. Every node must then choose the same method.
        balancing[record.service] = max(balancing[record.service], balancing_of(record))
        if isinstance(address := record.gateway_address, IPv4Address):
            for port in record.ports:
                if port.published == PUBLISHED_BY_HOSTNAME:
                    backends[record.service].add(ProxyBackend(address, port.target))
    return {key: Replicas(tuple(sorted(found)), balancing[key]) for key, found in backends.items()}


def plan_sites(
    memo: Memo,
    https: Collection[HttpsInfo],
    replicas: Mapping[ServiceId, Replicas],
    trusted: tuple[str, ...] = (),
) -> tuple[Site, ...]:
    """Return a site for each hostname that HAProxy serves, sorted by hostname.

    A path whose service has no replicas or is withheld keeps its rule. Its requests therefore get
    status 503, instead of reaching the service of a shorter prefix.
    """
    routed = [(each, each.routing) for each in https if each.routing is not None]
    paths = [path for _, routing in routed for path in routing.paths]
    withheld = {path.service for path in paths if path.is_withheld}
    served = {service: it for service, it in replicas.items() if service not in withheld}
    upstreams = {
        route.service: memo.call(route.service, _upstream, route, served.get(route.service))
        for route in paths
    }
    sites: dict[str, Site] = {}
    for each, routing in reversed(routed):  # the first claim of a hostname wins
        sites |= memo.call(
            each.names, _sites, each, routing, subset(upstreams, each.services), trusted
        )
    return tuple(sites[name] for name in sorted(sites))


def _sites(
    https: HttpsInfo,
    routing: RoutingInfo,
    upstreams: Mapping[ServiceId, Upstream],
    trusted: tuple[str, ...],
) -> dict[str, Site]:
    rules = tuple(
        PathRule(
            path.prefix or "/",
            upstreams[path.service],
            strips_prefix=path.options.strips_prefix and bool(path.prefix),
            redirect_to=routing.redirect,
            has_private_peer=path.has_private_peer,
        )
        for path in routing.paths
    )
    hsts = None if routing.hsts_s is None else Hsts(routing.hsts_s)
    # A new service must not be served before the proxy enforces its restrictions (`during_change`).
    admission = " ".join((https.client_ca or "", *https.sources)).strip()
    return {
        name: Site(name, rules, hsts, admission, trusted_proxies=trusted) for name in https.names
    }


def _upstream(path: PathInfo, replicas: Replicas | None) -> Upstream:
    replicas = replicas or Replicas()
    options = path.options
    limit = options.rate_limit
    if options.has_cookie:
        affinity = Affinity.COOKIE
    elif replicas.balancing.is_sticky:
        affinity = Affinity.SOURCE
    else:
        affinity = Affinity.NONE
    return Upstream(
        path.service,
        replicas.backends,
        is_h2=path.is_h2,
        affinity=affinity,
        compresses=options.is_compressed,
        rate_limit=None if limit is None else RateLimit(limit.requests, limit.period_s),
        has_access_log=options.is_logged,
    )
