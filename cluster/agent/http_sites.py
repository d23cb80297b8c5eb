"""Plans the sites of this node's HAProxy: hostnames, their paths and the replicas (pure)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address

from cluster.agent.gossip_view import Endpoint
from cluster.allocation.records import PUBLISHED_BY_HOSTNAME
from cluster.model.assignment import HttpsInfo, PathInfo
from cluster.model.ids import ServiceId
from dataplane.haproxy.sites import Affinity, Hsts, PathRule, RateLimit, Site, Upstream
from dataplane.ingress.routes import ProxyBackend


@dataclass(frozen=True, slots=True)
class Replicas:
    """The tasks of one service that accept new connections from the HTTPS proxy."""

    backends: tuple[ProxyBackend, ...] = ()
    is_sticky: bool = False
    """Whether the client's address selects the backend."""


def replicas_by_service(endpoints: Iterable[Endpoint]) -> dict[ServiceId, Replicas]:
    """Return the replicas of each service that has any, given the ingress scope's endpoints."""
    backends = defaultdict[ServiceId, set[ProxyBackend]](set)
    sticky = set[ServiceId]()
    for endpoint in (it for it in endpoints if it.is_backend):
        record = endpoint.record
        if endpoint.is_sticky:
            sticky.add(record.service)
        if isinstance(address := record.gateway_address, IPv4Address):
            for port in record.ports:
                if port.published == PUBLISHED_BY_HOSTNAME:
                    backends[record.service].add(ProxyBackend(address, port.target))
    return {key: Replicas(tuple(sorted(found)), key in sticky) for key, found in backends.items()}


def plan_sites(
    https: Collection[HttpsInfo], replicas: Mapping[ServiceId, Replicas]
) -> tuple[Site, ...]:
    """Return a site for each hostname that HAProxy serves, sorted by hostname.

    A path whose service has no replicas or is withheld keeps its rule. Its requests therefore get
    status 503, instead of reaching the service of a shorter prefix.
    """
    routed = [(each, each.routing) for each in https if each.routing is not None]
    paths = [path for _, routing in routed for path in routing.paths]
    withheld = {path.service for path in paths if path.is_withheld}
    served = {service: it for service, it in replicas.items() if service not in withheld}
    upstreams = {it.service: _upstream(it, served.get(it.service, Replicas())) for it in paths}
    sites: dict[str, Site] = {}
    for each, routing in routed:
        rules = tuple(
            PathRule(
                path.prefix or "/",
                upstreams[path.service],
                strips_prefix=path.options.strips_prefix and bool(path.prefix),
                redirect_to=routing.redirect,
            )
            for path in routing.paths
        )
        hsts = None if routing.hsts_s is None else Hsts(routing.hsts_s)
        admission = " ".join((each.client_ca or "", *each.sources)).strip()
        for name in each.names:
            sites.setdefault(name, Site(name, rules, hsts, admission))
    return tuple(sites[name] for name in sorted(sites))


def _upstream(path: PathInfo, replicas: Replicas) -> Upstream:
    options, limit = path.options, path.options.rate_limit
    affinity = Affinity.SOURCE if replicas.is_sticky else Affinity.NONE
    return Upstream(
        path.service,
        replicas.backends,
        is_h2=path.is_h2,
        affinity=Affinity.COOKIE if options.has_cookie else affinity,
        compresses=options.is_compressed,
        rate_limit=None if limit is None else RateLimit(limit.requests, limit.period_s),
        has_access_log=options.is_logged,
    )
