"""Metrics of the cluster's networks, published ports and balancing methods (pure)."""

from __future__ import annotations

from collections import Counter
from itertools import product

from cluster.api.backend.exposition import Metric, MetricKind
from cluster.control.ipam.addresses import capacity
from cluster.model.labels import Balance
from cluster.model.network import MTU_OPTION, Network
from cluster.model.service import PublishMode
from cluster.state.snapshot import Snapshot
from dataplane.plan import Protocol

NETWORKS_MAX = 200
"""The maximum number of networks that get their own series. The oldest ones are selected."""


def _networks(state: Snapshot) -> list[Network]:
    found = (
        it for it in state.networks.values() if not it.spec.ingress or MTU_OPTION in it.spec.options
    )
    return sorted(found, key=lambda it: (it.meta.created_at, it.id))[:NETWORKS_MAX]


def _overlays(state: Snapshot) -> list[Network]:
    return [it for it in _networks(state) if not it.spec.ingress]


def _subnets(state: Snapshot) -> dict[tuple[str, str], float]:
    return {
        (it.spec.name, family): count
        for it in _overlays(state)
        for family, count in (("ipv4", len(it.subnets)), ("ipv6", int(bool(it.subnet6))))
    }


def _ports(state: Snapshot) -> dict[tuple[str, str], float]:
    found = Counter(
        (port.protocol, port.mode)
        for service in state.services.values()
        for port in service.spec.ports
    )
    return {(p.value, m.value): found[p.value, m] for p, m in product(Protocol, PublishMode)}


def _methods(state: Snapshot) -> dict[str, float]:
    found = Counter(service.spec.settings.traffic.balance for service in state.services.values())
    return {method.value: found[method] for method in Balance}


NETWORKS: tuple[Metric[Snapshot], ...] = (
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_network_mtu_bytes",
        "MTU of the tasks on each network, and of the ingress network if it is set there.",
        lambda s: {it.spec.name: it.spec.mtu for it in _networks(s)},
        ("network",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_network_subnets",
        "Subnets of each overlay network, by address family: `ipv4` or `ipv6`.",
        _subnets,
        ("network", "family"),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_network_capacity",
        "IPv4 addresses that each overlay network can assign in total.",
        lambda s: {it.spec.name: sum(map(capacity, it.subnets)) for it in _overlays(s)},
        ("network",),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_published_ports",
        "Published ports of services, by protocol and publish mode.",
        _ports,
        ("protocol", "mode"),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_ipv6_clients_enabled",
        "1 if IPv6 clients reach published ports and HTTPS hostnames, otherwise 0.",
        lambda s: int(s.cluster is not None and s.cluster.spec.serves_ipv6),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_cluster_balanced_services",
        "Services by balancing method.",
        _methods,
        ("method",),
    ),
)
