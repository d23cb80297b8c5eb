"""Keeps the node's HTTPS proxy process running, with the installed code and up-to-date routes.

No proxy runs while there are no ports to serve. During an upgrade, the old proxy hands its
listening sockets to the new one and exits after its last connection closes, so no connection is
dropped.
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
    """Starts, updates and replaces the HTTPS proxy of this node."""

    def __init__(
        self, directory: Path, start: Callable[[Path], ProxyClient] = ProxyClient.start
    ) -> None:
        """Initialize the controller. A proxy from a previous daemon is left alone until `apply`.

        Args:
            directory: Run directory, which holds the control socket and the log.
            start: Calls `ProxyClient.start` in the network namespace that can reach the replicas.
        """
        super().__init__(ProxyClient.name, directory / SOCKET, directory / LOG)
        self._directory = directory
        self._start = start
        self._unavailable: frozenset[int] = frozenset()
        """Ports that could not be bound, usually because another program uses them."""
        self._desired: _DesiredState = ((), {}, None)

    async def apply(
        self,
        ports: Sequence[ProxyPort],
        credentials: Mapping[str, Credential],
        transparency: TproxyConfig | None,
    ) -> None:
        """Make the proxy serve exactly these ports, starting or stopping it as needed.

        A port that another program listens on is skipped, and tried again on the next call.

        Args:
            ports: All ports to serve, with their routes.
            credentials: Certificates and keys, by the name that the routes use for them.
            transparency: Selects the clients whose source address is preserved, or None for no
                clients.

        Raises:
            OSError: If the proxy cannot be started or does not reply.
        """
        self._desired = ports, credentials, transparency
        await self._execute(self._reconcile)

    async def stats(self) -> tuple[RouteStats, ...]:
        """Return each route's counters, or nothing if the proxy is absent or does not reply."""
        try:
            return await asyncio.to_thread(self._stats)
        except OSError as error:
            logger.warning("failed to read the HTTPS proxy's counters: error=%s", error)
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
                logger.warning(
                    "failed to bind ports for the HTTPS proxy, retrying: errors=%s", unavailable
                )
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
        """Retire a proxy of another version and return its listening sockets."""
        found = ProxyClient.find(self._directory)
        if found is None:
            return {}
        with found:
            if found.is_current():
                return {}
            listeners = found.retire()
        logger.info(
            (
                "replacing the HTTPS proxy after a version change, the old process exits when its "
                "connections close: ports=%s"
            ),
            sorted(listeners),
        )
        self._socket_path.unlink(missing_ok=True)
        return {port: opened.enter_context(it) for port, it in listeners.items()}


def _listen(port: int) -> socket.socket:
    kind = socket.SOCK_DGRAM if port & UDP else socket.SOCK_STREAM
    listener = socket.socket(socket.AF_INET, kind)
    try:
        if kind is socket.SOCK_STREAM:  # on UDP it would let other programs share the port
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("0.0.0.0", port % UDP))  # noqa: S104  (ports are published on all addresses)
        if kind is socket.SOCK_STREAM:
            listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener
