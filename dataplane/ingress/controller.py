"""Keeps the node's HTTPS proxy running, on the current code and with the current routes.

No proxy runs while there are no ports to serve. A proxy of another version hands its listening
sockets to the new one and exits after its last connection, so an upgrade drops no connection.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from dataplane.ingress.client import LOG, SOCKET, ProxyClient
from dataplane.ingress.messages import RouteStats
from dataplane.ingress.routes import UDP, Credential, ProxyPort, TproxyConfig
from dataplane.sidecar.controller import SidecarController

logger = logging.getLogger(__name__)

BACKLOG = 4096
_DesiredState = tuple[Sequence[ProxyPort], Mapping[str, Credential], TproxyConfig | None]


class ProxyController(SidecarController):
    """The edge of this node, as its daemon sees it."""

    def __init__(
        self, directory: Path, start: Callable[[Path], ProxyClient] = ProxyClient.start
    ) -> None:
        """Use the run directory; nothing happens before `apply`.

        start: `ProxyClient.start`, in the network namespace that replicas are reached from.
        """
        super().__init__(ProxyClient.name, directory / SOCKET, directory / LOG)
        self._directory = directory
        self._start = start
        self._unavailable: frozenset[int] = frozenset()
        """Ports that other programs have."""
        self._desired: _DesiredState = ((), {}, None)

    async def apply(
        self,
        ports: Sequence[ProxyPort],
        credentials: Mapping[str, Credential],
        transparency: TproxyConfig | None,
    ) -> None:
        """Serve exactly these ports; credentials: by what the routes call them.

        A port that another program listens on is left to it, and tried again with the next call.

        Raises:
            OSError: the process cannot be started or does not answer.
        """
        self._desired = ports, credentials, transparency
        await self._execute(self._reconcile)

    async def stats(self) -> tuple[RouteStats, ...]:
        """Return what the edge has counted; nothing where there is none, or no answer."""
        try:
            return await asyncio.to_thread(self._stats)
        except OSError as error:
            logger.warning("the edge does not say what it counts: %s", error)
            return ()

    def _stats(self) -> tuple[RouteStats, ...]:
        found = ProxyClient.find(self._directory)
        if found is None:
            return ()
        with found:
            return found.stats()

    def _check(self) -> bool:
        """Restart the proxy if it has exited. The caller of `apply` retries other failures."""
        ports, _, _ = self._desired
        if not ports:
            return True
        if (found := ProxyClient.find(self._directory)) is not None:
            found.close()
            return True
        if self._is_converged:
            self._log_restart()
        return self._reconcile()

    def _reconcile(self) -> bool:
        self._serve(*self._desired)
        return True

    def _serve(
        self,
        ports: Sequence[ProxyPort],
        credentials: Mapping[str, Credential],
        transparency: TproxyConfig | None,
    ) -> None:
        if not ports:
            found = ProxyClient.find(self._directory)
            if found is not None:
                found.stop()
            return
        digests = {name: credential.digest for name, credential in credentials.items()}
        with ExitStack() as opened:
            listeners = self._retire_old(opened)
            found = ProxyClient.find(self._directory)
            proxy = opened.enter_context(found or self._start(self._directory))
            held = proxy.ports() | listeners.keys()
            unavailable: dict[int, str] = {}
            for port in (port.port for port in ports if port.port not in held):
                try:
                    listeners[port] = opened.enter_context(_listen(port))
                except OSError as error:
                    unavailable[port] = str(error)
            if unavailable.keys() - self._unavailable:
                logger.warning("the edge cannot listen, will retry: %s", unavailable)
            self._unavailable = frozenset(unavailable)
            served = [
                replace(
                    port,
                    routes=tuple(
                        replace(route, credential=digests.get(route.credential, route.credential))
                        for route in port.routes
                    ),
                )
                for port in ports
                if port.port not in unavailable
            ]
            proxy.apply(served, list(credentials.values()), listeners, transparency)

    def _retire_old(self, opened: ExitStack) -> dict[int, socket.socket]:
        """Let an edge of another version go; return its listeners, in which clients wait."""
        found = ProxyClient.find(self._directory)
        if found is None:
            return {}
        with found:
            if found.is_current():
                return {}
            listeners = found.retire()
        logger.info("edge of another version retired: ports=%s", sorted(listeners))
        self._socket_path.unlink(missing_ok=True)
        return {port: opened.enter_context(it) for port, it in listeners.items()}


def _listen(port: int) -> socket.socket:
    kind = socket.SOCK_DGRAM if port & UDP else socket.SOCK_STREAM
    listener = socket.socket(socket.AF_INET, kind)
    try:
        if kind is socket.SOCK_STREAM:  # else others could have the port as well
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("0.0.0.0", port % UDP))  # noqa: S104  (published ports answer everywhere)
        if kind is socket.SOCK_STREAM:
            listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener
