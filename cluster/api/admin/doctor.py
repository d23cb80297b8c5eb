"""`/hivewire/doctor`: what is right and wrong with this node; hivewire's own call.

Answered on every node, workers included.
"""

from __future__ import annotations

from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.http.request import Route, json_response

PATH = "/hivewire/doctor"


class DoctorRoutes:
    """Examines this node."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the calls that this object answers."""
        return [Route("GET", PATH, self.run_diagnostics)]

    async def run_diagnostics(self, _request: web.Request) -> web.Response:
        """Answer with all findings."""
        found = await self._backend.run_diagnostics()
        return json_response(
            [
                {"Node": f.node, "Check": f.check, "Verdict": f.verdict, "Text": f.text}
                for f in found
            ]
        )
