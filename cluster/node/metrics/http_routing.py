"""Metrics of the requests that this node's HAProxy routes (pure).

Label values are service names and valid status codes only, so clients cannot create new series.
"""

from __future__ import annotations

from collections import Counter

from cluster.api.backend.exposition import Histogram, Metric, MetricKind, metrics_of
from cluster.node.member.http_routing import RoutingStats
from dataplane.haproxy.traffic import LATENCY_BOUNDS_MS, ServiceTraffic

SERVICES_MAX = 500
"""Maximum number of services with series, chosen in alphabetical order."""
_CODES = range(100, 600)
_BOUNDS_S = tuple(bound / 1000 for bound in LATENCY_BOUNDS_MS)


def _shown(stats: RoutingStats) -> list[tuple[str, ServiceTraffic]]:
    return [(name, stats.traffic[name]) for name in sorted(stats.traffic)[:SERVICES_MAX]]


def _requests(stats: RoutingStats) -> dict[tuple[str, str], float]:
    found = Counter[tuple[str, str]]()
    for name, traffic in _shown(stats):
        for code, number in traffic.statuses.items():
            found[name, str(code) if code in _CODES else "other"] += number
    return dict(found)


def _latencies(stats: RoutingStats) -> dict[str, Histogram]:
    return {
        name: Histogram(_BOUNDS_S, traffic.latency_counts, traffic.latency_sum_ms / 1000)
        for name, traffic in _shown(stats)
    }


HTTP_ROUTING = metrics_of(
    RoutingStats,
    Metric(
        MetricKind.COUNTER,
        "hivewire_http_requests_total",
        "Requests that HAProxy handled, by service and status code. The service is empty if none "
        "matched. Code 499 means that the client left before the response.",
        _requests,
        ("service", "code"),
    ),
    Metric(
        MetricKind.HISTOGRAM,
        "hivewire_http_response_seconds",
        "Time from a request to the headers of its response, by service.",
        _latencies,
        ("service",),
    ),
)
