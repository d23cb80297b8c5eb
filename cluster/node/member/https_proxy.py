"""The edge of this node: it gets what the worker plans, and is asked what it has counted.

Clients that got no replica are named in the log, for their 503 does not reach the operator.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from cluster.acme.crypto import validity
from cluster.agent.https_routes import HttpsRoutes, credentials, secrets_named
from cluster.agent.tasks.files import Contents
from cluster.aio.task_group import TaskGroup
from cluster.model.https import LABEL
from dataplane.ingress.client import ProxyClient
from dataplane.ingress.controller import ProxyController
from dataplane.ingress.messages import Failure, RouteStats
from dataplane.ingress.routes import Credential, ProtocolMode, ProxyPort
from dataplane.kernel.netns import run_in_namespace
from dataplane.kernel.node import prepare_for_edge

logger = logging.getLogger(__name__)

POLL_S = 10.0
"""Between two times that the edge is asked for its numbers: scrapes must not wait for it."""
WARNING_INTERVAL_S = 600.0
"""Between two warnings of the same name and reason."""
WARNINGS_MAX = 20
"""At one look."""
_NO_TLS_NODE = "failed to forward to a node that terminates TLS"
_WARNINGS = {
    Failure.CREDENTIAL: "failed to load the certificate, its key or the client CA",
    Failure.NO_REPLICA: "no task of the service serves",
    Failure.CONNECTION_REFUSED: f"its tasks do not listen on the port of label {LABEL}.port",
    Failure.CONNECTION_TIMEOUT: f"its tasks do not answer on the port of label {LABEL}.port",
}


@dataclass(frozen=True, slots=True)
class ProxyStats:
    """What the edge counts, at most `POLL_S` ago."""

    routes: tuple[RouteStats, ...] = ()
    expiries: Mapping[str, float] = field(default_factory=dict[str, float])
    """Until when the certificate of each name is valid, Unix time."""


class HttpsProxy:
    """The daemon's part of the edge. `run` it."""

    def __init__(self, run_root: Path, node_namespace: Path | None = None) -> None:
        """Use the run directory; nothing happens before `apply`. See `NodeConfig`."""
        self._node = node_namespace
        self._controller = ProxyController(run_root, self._start)
        self._routes: tuple[RouteStats, ...] = ()
        self._expiries: dict[str, float] = {}
        self._ports: tuple[ProxyPort, ...] = ()
        self._warned: dict[tuple[str, Failure], float] = {}
        """When, by name and reason."""

    async def apply(self, routes: HttpsRoutes, contents: Contents) -> None:
        """Let the edge do this; contents: secrets that are here.

        Raises:
            OSError: it cannot be done now.
        """
        if not secrets_named(routes.ports) <= contents.keys():
            return  # they went with their service: the next plan has no route for it
        if routes.ports:
            run_in_namespace(self._node, prepare_for_edge)
        found = credentials(routes.ports, contents)
        await self._controller.apply(routes.ports, found, routes.transparency)
        self._ports, self._expiries = routes.ports, expiries(routes.ports, found)

    async def run(self) -> None:
        """Keep the edge, and ask for its numbers again and again."""
        async with TaskGroup() as group:
            group.create_task(self._controller.run())
            group.create_task(self._poll_stats())

    async def routes(self) -> tuple[RouteStats, ...]:
        """Return what the edge has counted until now."""
        return await self._controller.stats() if self._ports else ()

    async def _poll_stats(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            before = self._routes
            self._routes = await self.routes()
            if before:  # else nobody knows since when it counts
                self.warn(new_failures(before, self._routes), asyncio.get_running_loop().time())

    def warn(self, found: Mapping[tuple[str, Failure], int], now: float) -> None:
        """Log whose clients got no replica; now: monotonic seconds."""
        self._warned = {k: at for k, at in self._warned.items() if at > now - WARNING_INTERVAL_S}
        new = [key for key in found if key not in self._warned]
        routes = (route for port in self._ports for route in port.routes)
        forwarded = {route.name for route in routes if route.mode is ProtocolMode.FORWARD}
        for name, reason in new[:WARNINGS_MAX]:
            self._warned[name, reason] = now
            clients = found[name, reason]
            message = _NO_TLS_NODE if name in forwarded else _WARNINGS[reason]
            logger.warning("%s: name=%s clients=%d", message, name, clients)

    def _start(self, directory: Path) -> ProxyClient:
        return run_in_namespace(self._node, lambda: ProxyClient.start(directory))

    def stats(self) -> ProxyStats:
        """Return what is counted."""
        return ProxyStats(self._routes, self._expiries)


def new_failures(
    before: Iterable[RouteStats], after: Iterable[RouteStats]
) -> dict[tuple[str, Failure], int]:
    """Return how many clients of which names got no replica between two looks, and why.

    Names with a space are for who validates them: there are no replicas. Those that begin with a
    colon are ports, not names on the web.
    """
    known = {(route.port, route.name): route.failures for route in before}
    found = {
        (route.name, reason): route.failures.get(reason, 0)
        - known.get((route.port, route.name), {}).get(reason, 0)
        for route in after
        for reason in _WARNINGS
        if " " not in route.name and not route.name.startswith(":")
    }
    return {key: number for key, number in found.items() if number > 0}


def expiries(ports: tuple[ProxyPort, ...], found: Mapping[str, Credential]) -> dict[str, float]:
    """Return until when the certificate of each name is valid, Unix time.

    found: credentials by what the routes call them. Names without a readable one are left out.
    """
    ends: dict[str, float] = {}
    for name, credential in found.items():
        try:
            ends[name] = validity(credential.chain)[1]
        except ValueError:  # the edge counts it, too
            continue
    routes = (route for port in ports for route in port.routes)
    return {route.name: ends[route.credential] for route in routes if route.credential in ends}
