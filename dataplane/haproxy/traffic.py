"""The request counters and access log entries of routed services (pure)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated

from msgspec import Meta

from dataplane.sidecar.replies import Count, Text

LATENCY_BOUNDS_MS = (5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000)
"""Inclusive upper bounds of the latency histogram's buckets, the same as Prometheus's defaults."""
PAGE_ENTRIES_MAX = 1000
_BUCKETS = len(LATENCY_BOUNDS_MS) + 1
_Buckets = Annotated[tuple[Count, ...], Meta(min_length=_BUCKETS, max_length=_BUCKETS)]
_Status = Annotated[int, Meta(ge=0, le=599)]


@dataclass(frozen=True, slots=True)
class ServiceTraffic:
    """Counters of one service's finished requests on this node. They may restart from zero."""

    service: Text
    """The service's ID, or empty for the requests that matched no service."""
    statuses: Mapping[_Status, Count] = field(default_factory=dict[int, int])
    """Number of requests by status code. 499 means that the client left before the response."""
    latency_counts: _Buckets = (0,) * _BUCKETS
    """Number of requests in each bucket, not cumulative. The last bucket has no upper bound.

    Latency ends with the response's headers, so that downloads and streams do not distort it.
    """
    latency_sum_ms: Count = 0


@dataclass(frozen=True, slots=True)
class AccessEntry:
    """One finished request. All strings consist of printable ASCII characters other than space."""

    time: float
    """Unix time at which the request started, in seconds."""
    client: str
    method: str
    host: str
    path: str
    """The path that the client sent, without query and `;` parameters. It may be truncated."""
    protocol: str
    """`HTTP/1.0`, `HTTP/1.1` or `HTTP/2.0`."""
    status: int
    sent_bytes: int
    duration_ms: int
    """Time until the end of the response."""
    backend: str
    """The replica as `ADDRESS:PORT`, or empty if none was selected."""


@dataclass(frozen=True, slots=True)
class AccessPage:
    """Consecutive entries of one service's access log, in the order in which requests finished."""

    entries: tuple[AccessEntry, ...] = ()
    cursor: int = 0
    """Pass this as `after` to read the entries that follow."""
