"""`/hivewire/shutdown`: prepares this node for the shutdown of its machine, or cancels that.

Only clients of the node's own socket may call it. A remote user who named the wrong daemon would
stop all tasks of a machine that stays up.
"""

from __future__ import annotations

from aiohttp import web

from cluster.api.backend.membership import MembershipControl
from cluster.api.http.access import USER_HEADER
from cluster.api.http.request import Route, query_integer
from cluster.api.node_proxy import PROXIED_HEADER
from cluster.model.errors import ForbiddenError, InvalidArgumentError

PATH = "/hivewire/shutdown"
MOVE_TIMEOUT_S = 30
MOVE_TIMEOUT_S_MAX = 600


class ShutdownRoutes:
    """Handles the shutdown calls, on workers and managers."""

    def __init__(self, backend: MembershipControl) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the routes of this handler."""
        return [Route("POST", PATH, self.prepare), Route("DELETE", PATH, self.cancel)]

    async def prepare(self, request: web.Request) -> web.Response:
        """Respond when the machine may be turned off. `moveTimeout` is in seconds."""
        _require_local(request)
        timeout_s = query_integer(request, "moveTimeout", MOVE_TIMEOUT_S)
        if not 0 <= timeout_s <= MOVE_TIMEOUT_S_MAX:
            raise InvalidArgumentError(
                f"invalid move timeout '{timeout_s}s': expected 0 to {MOVE_TIMEOUT_S_MAX} seconds"
            )
        await self._backend.prepare_shutdown(timeout_s)
        return web.Response(status=204)

    async def cancel(self, request: web.Request) -> web.Response:
        """Let the node run tasks again."""
        _require_local(request)
        await self._backend.cancel_shutdown()
        return web.Response(status=204)


def _require_local(request: web.Request) -> None:
    if USER_HEADER in request.headers or PROXIED_HEADER in request.headers:
        raise ForbiddenError("a shutdown is controlled only through the node's own socket")
