"""Metrics of names on the web, as this node's edge serves them (pure).

Labels are names that services have, never what clients ask for.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from cluster.api.backend.exposition import Metric, MetricKind
from cluster.node.member.https_proxy import ProxyStats
from dataplane.ingress.messages import RouteStats

NAMES_MAX = 1000
"""That are shown one by one, in alphabetical order."""
OTHERS = "others"
"""What the rest is added up as. No host on the web is called so."""


def _shown(names: Iterable[str]) -> Mapping[str, str]:
    """Return the label for each name; those of challenges have a space, and none."""
    ordered = sorted(name for name in set(names) if " " not in name)
    return {name: name if at < NAMES_MAX else OTHERS for at, name in enumerate(ordered)}


def _by_name(stats: ProxyStats, read: Callable[[RouteStats], int]) -> dict[str, float]:
    labels, found = _shown(route.name for route in stats.routes), Counter[str]()
    for route in stats.routes:
        if route.name in labels:
            found[labels[route.name]] += read(route)
    return dict(found)


def _failures(stats: ProxyStats) -> dict[tuple[str, str], float]:
    labels, found = _shown(route.name for route in stats.routes), Counter[tuple[str, str]]()
    for route in stats.routes:
        for reason, number in route.failures.items() if route.name in labels else ():
            found[labels[route.name], reason] += number
    return dict(found)


def _expiries(stats: ProxyStats) -> dict[str, float]:
    labels = _shown(stats.expiries)
    ends: dict[str, float] = {}
    for name, label in labels.items():
        ends[label] = min(stats.expiries[name], ends.get(label, stats.expiries[name]))
    return ends


HTTPS_PROXY: tuple[Metric[ProxyStats], ...] = (
    Metric(
        MetricKind.COUNTER,
        "hivewire_proxy_connections_total",
        "Clients' connections that were admitted; no name: to port 80, and sent to https.",
        lambda s: _by_name(s, lambda route: route.connections),
        ("name",),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_proxy_requests_total",
        "Requests of HTTP/1.1; HTTP/2 and other protocols pass uncounted.",
        lambda s: _by_name(s, lambda route: route.requests),
        ("name",),
    ),
    Metric(
        MetricKind.COUNTER,
        "hivewire_proxy_failures_total",
        "Clients that were not served, or not at once; no name: they asked for none that is known.",
        _failures,
        ("name", "reason"),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_proxy_certificate_expiry_timestamp_seconds",
        "When the certificate ends that this node serves a name with, as Unix time.",
        _expiries,
        ("name",),
    ),
)
