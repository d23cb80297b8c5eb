"""The `/metrics` route, which exposes this node's metrics to Prometheus.

It is served on the API socket, and optionally on a dedicated TCP address.
"""

from __future__ import annotations

from collections import Counter

from aiohttp import web
from aiohttp.typedefs import Handler

from cluster.api.backend.exposition import OPEN_METRICS, TEXT, Metric, MetricKind, collect, render
from cluster.api.backend.local_node import LocalNode
from cluster.api.http.routes import RouteTable

PATH = "/metrics"
_METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "DELETE"})

routes = RouteTable()


class RequestStats:
    """Counters of completed and in-progress API requests."""

    def __init__(self) -> None:
        self.completed: Counter[tuple[str, str]] = Counter()
        """Counts by method and status code. Unknown methods share one key, to bound the size."""
        self.in_progress = 0

    @web.middleware
    async def count(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Call the handler and count the request (aiohttp middleware)."""
        method = request.method if request.method in _METHODS else "other"
        code = "none"
        self.in_progress += 1
        try:
            response = await handler(request)
            code = str(response.status)
            return response
        finally:
            self.in_progress -= 1
            self.completed[method, code] += 1


REQUEST_STATS = web.AppKey("request_stats", RequestStats)
API: tuple[Metric[RequestStats], ...] = (
    Metric(
        MetricKind.COUNTER,
        "hivewire_api_requests_total",
        (
            "Completed API requests by method and status code. The code is `none` if the client "
            "disconnected."
        ),
        lambda s: dict(s.completed),
        ("method", "code"),
    ),
    Metric(
        MetricKind.GAUGE,
        "hivewire_api_requests_in_progress",
        "API requests in progress, including event streams and followed logs.",
        lambda s: s.in_progress,
    ),
)


@routes.get(PATH)
async def metrics(backend: LocalNode, request: web.Request) -> web.Response:
    """Get the node's metrics.

    Respond with all metrics, as OpenMetrics if the client accepts it, or else as text.
    """
    is_openmetrics = "application/openmetrics-text" in request.headers.get("Accept", "")
    families = [*await backend.metrics(), *collect(API, request.app[REQUEST_STATS])]
    return web.Response(
        body=render(families, is_openmetrics=is_openmetrics).encode(),
        headers={"Content-Type": OPEN_METRICS if is_openmetrics else TEXT},
    )
