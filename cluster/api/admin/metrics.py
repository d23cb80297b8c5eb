"""The `/metrics` route, which exposes this node's metrics to Prometheus.

It is served on the API socket, and optionally on a dedicated TCP address.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from typing import Annotated

from aiohttp import web
from aiohttp.typedefs import Handler

from cluster.api.backend.exposition import (
    OPEN_METRICS,
    TEXT,
    collect,
    metrics_of,
    prefers_openmetrics,
    render,
)
from cluster.api.backend.local_node import LocalNode
from cluster.api.http.routes import RouteTable

PATH = "/metrics"
SAMPLES_PER_TURN = 50
"""After rendering a metric with more series than this, the event loop gets a turn."""
_METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "DELETE"})

routes = RouteTable()


@dataclass(slots=True)
class RequestStats:
    """Counters of completed and in-progress API requests."""

    completed: Annotated[
        Counter[tuple[str, str]],
        "hivewire_api_requests_total",
        "Completed API requests by method and status code. The code is `none` if the client "
        "disconnected.",
        "method",
        "code",
    ] = field(default_factory=Counter)
    """Unknown methods share one key, to bound the size."""
    in_progress: Annotated[
        int,
        "hivewire_api_requests_in_progress",
        "API requests in progress, including event streams and followed logs.",
    ] = 0
    refused: Annotated[
        int,
        "hivewire_api_connections_refused_total",
        "API connections that were refused because their client or the node had too many.",
    ] = 0

    def count_refusal(self) -> None:
        """Count a refused connection."""
        self.refused += 1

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
API = metrics_of(RequestStats)


@routes.get(PATH)
async def metrics(backend: LocalNode, request: web.Request) -> web.Response:
    """Get the node's metrics.

    Respond with all metrics, as OpenMetrics if the client prefers it, or else as text.
    """
    is_openmetrics = prefers_openmetrics(request.headers.get("Accept", ""))
    families = [*await backend.metrics(), *collect(API, request.app[REQUEST_STATS])]
    text, end = "", render([], is_openmetrics=is_openmetrics)
    for family in families:
        text += render([family], is_openmetrics=is_openmetrics).removesuffix(end)
        if len(family.samples) > SAMPLES_PER_TURN:
            await asyncio.sleep(0)
    return web.Response(
        body=(text + end).encode(),
        headers={"Content-Type": OPEN_METRICS if is_openmetrics else TEXT},
    )
