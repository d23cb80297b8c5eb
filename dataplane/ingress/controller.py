"""Keeps one edge process on a node, and keeps it up to date.

Driven by `apply`, with all that is to be served; `run` starts another process where one has ended.
Where nothing is to be served there is none. The next daemon finds the process by its socket.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

from dataplane.ingress.client import LOG, SOCKET, ProxyClient
from dataplane.ingress.messages import RouteStats
from dataplane.ingress.routes import UDP, Credential, ProxyPort, TproxyConfig

logger = logging.getLogger(__name__)

BACKLOG = 4096
LOOK_S = 1.0
"""Between two looks whether the process lives: nobody answers at its ports meanwhile."""
_Wanted = tuple[Sequence[ProxyPort], Mapping[str, Credential], TproxyConfig | None]


class ProxyController:
    """The edge of this node, as its daemon sees it."""

    def __init__(
        self, directory: Path, start: Callable[[Path], ProxyClient] = ProxyClient.start
    ) -> None:
        """Use the run directory; nothing happens before `apply`.

        start: `ProxyClient.start`, in the network namespace that replicas are reached from.
        """
        self._directory = directory
        self._start = start
        self._refused: frozenset[int] = frozenset()
        """Ports that other programs have."""
        self._wanted: _Wanted = ((), {}, None)
        # An application that was cancelled goes on in its thread: the next one waits for it.
        self._running = threading.Lock()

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
        self._wanted = ports, credentials, transparency
        await asyncio.to_thread(self._apply)

    async def run(self) -> None:
        """Start another edge whenever one has ended, until cancelled; it goes on then."""
        while True:
            await asyncio.sleep(LOOK_S)
            try:
                await asyncio.to_thread(self._revive)
            except OSError as error:
                logger.warning("no edge, will retry: error=%s", error)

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
        with closing(found):
            return found.stats()

    def _revive(self) -> None:
        ports, _, _ = self._wanted
        if not ports or self._running.locked():
            return
        if (found := ProxyClient.find(self._directory)) is not None:
            found.close()
            return
        logger.warning("the edge has ended, starting another: log=%s", self._directory / LOG)
        self._apply()

    def _apply(self) -> None:
        with self._running:
            self._serve(*self._wanted)

    def _serve(
        self,
        ports: Sequence[ProxyPort],
        credentials: Mapping[str, Credential],
        transparency: TproxyConfig | None,
    ) -> None:
        if not ports:
            found = ProxyClient.find(self._directory)
            if found is not None:
                with closing(found):
                    found.stop()
            return
        digests = {name: credential.digest for name, credential in credentials.items()}
        with ExitStack() as opened:
            listeners = self._retire_old(opened)
            found = ProxyClient.find(self._directory)
            edge = opened.enter_context(closing(found or self._start(self._directory)))
            held = edge.ports() | listeners.keys()
            refused: dict[int, str] = {}
            for port in (port.port for port in ports if port.port not in held):
                try:
                    listeners[port] = opened.enter_context(_listen(port))
                except OSError as error:
                    refused[port] = str(error)
            if refused.keys() - self._refused:
                logger.warning("the edge cannot listen, will retry: %s", refused)
            self._refused = frozenset(refused)
            served = [
                replace(
                    port,
                    routes=tuple(
                        replace(route, credential=digests.get(route.credential, route.credential))
                        for route in port.routes
                    ),
                )
                for port in ports
                if port.port not in refused
            ]
            edge.apply(served, list(credentials.values()), listeners, transparency)

    def _retire_old(self, opened: ExitStack) -> dict[int, socket.socket]:
        """Let an edge of another version go; return its listeners, in which clients wait."""
        found = ProxyClient.find(self._directory)
        if found is None:
            return {}
        with closing(found):
            if found.is_current():
                return {}
            listeners = found.retire()
        logger.info("edge of another version retired: ports=%s", sorted(listeners))
        (self._directory / SOCKET).unlink(missing_ok=True)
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
