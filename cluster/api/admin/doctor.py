"""`/hivewire/doctor`: what is right and wrong with this node; hivewire's own call.

Answered on every node, workers included.
"""

from __future__ import annotations

from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.http.request import Route, answer

PATH = "/hivewire/doctor"


class DoctorRoutes:
    """Examines this node."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the calls that this object answers."""
        return [Route("GET", PATH, self.examine)]

    async def examine(self, _request: web.Request) -> web.Response:
        """Answer with all findings."""
        found = await self._backend.examine()
        return answer(
            [
                {"Node": f.node, "Check": f.check, "Verdict": f.verdict, "Text": f.text}
                for f in found
            ]
        )
