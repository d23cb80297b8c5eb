"""The `/ready` routes, which tell external load balancers whether to send traffic to this node.

They are served without authentication on `--health-listen`, so a missing service gets the same
response as an unreachable one. The status is 200 or 503, and the body is one line of text.
"""

from __future__ import annotations

from http import HTTPStatus

from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.http.request import Route, is_true


class ReadinessRoutes:
    """The handler of health checks."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the routes, for each method that load balancers use by default."""
        return [
            Route(method, path, self.ready)
            for method in ("GET", "HEAD", "OPTIONS")
            for path in ("/ready", "/ready/{service}")
        ]

    async def ready(self, request: web.Request) -> web.Response:
        """Respond with whether the node, and optionally a service on it, can take traffic."""
        agent = self._backend.agent_view()
        is_local = "local" in request.query and is_true(request.query["local"] or "true")
        if agent is None:
            problem = "the node is not an active cluster member"
        else:
            problem = agent.readiness_problem(request.match_info.get("service", ""), is_local)
        return web.Response(
            text=f"{problem or 'ready'}\n",
            status=HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK,
            headers={"Cache-Control": "no-store"},
        )
