"""The `/hivewire/doctor` route, which runs this node's diagnostic checks.

It is available on both managers and workers.
"""

from __future__ import annotations

from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.http.request import json_response
from cluster.api.http.routes import RouteTable

PATH = "/hivewire/doctor"

routes = RouteTable()


@routes.get(PATH)
async def run_diagnostics(backend: LocalNode, _request: web.Request) -> web.Response:
    """Run all diagnostic checks, and respond with the findings as a JSON list."""
    found = await backend.run_diagnostics()
    return json_response(
        [{"Node": f.node, "Check": f.check, "Severity": f.severity, "Text": f.text} for f in found]
    )
