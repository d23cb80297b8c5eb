"""The `/hivewire/doctor` route, which runs this node's diagnostic checks.

It is available on both managers and workers.
"""

from __future__ import annotations

from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.http.request import Route, json_response

PATH = "/hivewire/doctor"


class DoctorRoutes:
    """The handler behind `hivewire doctor`."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the `/hivewire/doctor` route."""
        return [Route("GET", PATH, self.run_diagnostics)]

    async def run_diagnostics(self, _request: web.Request) -> web.Response:
        """Run all diagnostic checks, and respond with the findings as a JSON list."""
        found = await self._backend.run_diagnostics()
        return json_response(
            [
                {"Node": f.node, "Check": f.check, "Severity": f.severity, "Text": f.text}
                for f in found
            ]
        )
