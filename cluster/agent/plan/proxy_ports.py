"""Sends routes to the HTTPS proxy, and tracks the host ports that it opens for them."""

import asyncio
from collections.abc import Awaitable, Callable
from collections.abc import Set as AbstractSet

from cluster.agent.plan.failures import REAPPLY_AFTER_S
from cluster.agent.plan.https_routes import HttpsRoutes
from cluster.agent.plan.port_conflicts import ProxySocket
from cluster.model.https.settings import PORT
from dataplane.proxy.routes import socket_of

type ApplyRoutes = Callable[[HttpsRoutes], Awaitable[AbstractSet[int] | None]]
"""Configures the HTTPS proxy, and returns the ports that it listens on, or None if unknown."""


class ProxyPorts:
    """Keeps the HTTPS proxy listening on the ports of its routes.

    Invariant: a socket is in `sockets` before the proxy is told to open it. The proxy is therefore
    never mistaken for a host program that occupies a published port.

    Args:
        apply_routes: Configures the proxy.
        sockets: The sockets on which the previous daemon's proxy listens.
    """

    def __init__(self, apply_routes: ApplyRoutes, sockets: AbstractSet[ProxySocket]) -> None:
        self._apply_routes = apply_routes
        self.sockets = sockets
        self._served: HttpsRoutes | None = None
        """The routes that were last sent, if they are completely in effect."""
        self._sent_at = 0.0

    @property
    def has_https_port(self) -> bool:
        """Whether the proxy listens on the port for HTTPS hostnames."""
        return any((protocol, port) == ("tcp", PORT) for protocol, port, _ in self.sockets)

    async def serve(self, routes: HttpsRoutes) -> None:
        """Apply `routes` unless they are known to be in effect, or raise OSError."""
        now = asyncio.get_running_loop().time()
        if routes == self._served and now - self._sent_at < REAPPLY_AFTER_S:
            return  # most plans change nothing that concerns the proxy
        wanted = {number for port in routes.ports if port.is_listening for number in port.numbers}
        self._served = None
        self._sent_at = now
        self.sockets |= set(map(socket_of, wanted))
        held = await self._apply_routes(routes)
        if held is not None:
            self.sockets = frozenset(map(socket_of, held))
            if wanted <= held:
                self._served = routes
