"""Configures this node's HTTPS proxy and HAProxy, and polls their statistics.

If the proxy cannot pass a request to any task of the service, it responds with 503. Only the client
sees that response, so this module also logs a warning with the hostname for the operator.
`server_errors` judges the statistics, and `proxy_stats` turns them into metrics.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from cluster.agent.plan.https_routes import HttpsRoutes, credentials, secrets_named
from cluster.agent.tasks.files import Contents
from cluster.model.assignment import HttpsInfo
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.model.https.settings import LABEL
from cluster.node.member.proxy_stats import (
    ProxyStats,
    expired_secrets,
    expiries,
    expiry,
    service_traffic,
)
from cluster.node.member.server_errors import (
    ServerErrors,
)
from dataplane.haproxy.controller import HaproxyController
from dataplane.http_traffic import ServiceTraffic
from dataplane.kernel.netns import run_in_namespace
from dataplane.kernel.node import prepare_for_proxy
from dataplane.listener_budget import Shortage
from dataplane.memo import Memo
from dataplane.proxy.controller import ProxyController
from dataplane.proxy.messages import Failure, RouteStats
from dataplane.proxy.routes import (
    ONE_PROCESS,
    V6,
    ProcessLimits,
    ProtocolMode,
    ProxyPort,
    protocol_and_port,
)

logger = logging.getLogger(__name__)

WARNING_INTERVAL_S = 600.0
"""Minimum interval between warnings about failed HTTPS requests with the same hostname and cause.
"""
WARNINGS_MAX = 20
"""Maximum number of warnings about failed HTTPS requests logged after each poll of the proxy."""
_NO_TLS_NODE = "failed to forward to a node that terminates TLS"
_SHORTAGES = {
    Shortage.FILES: FaultKind.PORTS_EXCEED_FILES,
    Shortage.EPHEMERAL_PORTS: FaultKind.PORTS_EXCEED_EPHEMERAL,
}
_WARNINGS = {
    Failure.CREDENTIAL: "failed to load the certificate, its key or the client CA",
    Failure.NO_REPLICA: "the service has no available task",
    Failure.CONNECTION_REFUSED: f"connection to task refused, check the label {LABEL}.port",
    Failure.CONNECTION_TIMEOUT: f"connection to task timed out, check the label {LABEL}.port",
}


class HttpsProxy:
    """Starts, configures and monitors the separate processes that run this node's HTTPS proxy."""

    def __init__(
        self,
        run_root: Path,
        node_namespace: Path | None = None,
        limits: ProcessLimits = ONE_PROCESS,
        https: Callable[[], Iterable[HttpsInfo]] = tuple,
    ) -> None:
        """Initialize the handle. The proxy is not started before `apply`.

        Args:
            run_root: Directory of the proxy's control socket.
            node_namespace: Network namespace for the proxy, or None for that of the daemon.
            limits: The range for the number of the proxy's processes.
            https: Returns the cluster's current routes, which name the service of each hostname.
        """
        self._node = node_namespace
        self._https = https
        self._controller = ProxyController(
            run_root, partial(run_in_namespace, node_namespace), limits
        )
        self.haproxy = HaproxyController(run_root, partial(run_in_namespace, node_namespace))
        self._routes: tuple[RouteStats, ...] = ()
        self.traffic: tuple[ServiceTraffic, ...] = ()
        """The result of `service_traffic` at the last poll."""
        self._expiries: dict[str, float] = {}
        self._memo = Memo()
        self._ports: tuple[ProxyPort, ...] = ()
        self._warned: dict[tuple[str, Failure], float] = {}
        """Monotonic time of the last warning, by hostname and reason."""

    async def apply(self, routes: HttpsRoutes, contents: Contents) -> frozenset[int] | None:
        """Configure the proxy with the given routes. Does nothing if a required secret is missing.

        Args:
            routes: The desired ports and routes.
            contents: The secrets available on this node, which hold the certificates and keys.

        Returns:
            The ports that the proxy listens on, or None if it was left unchanged.

        Raises:
            OSError: If the proxy cannot be started or configured. The caller should retry.
        """
        if not secrets_named(routes.ports) <= contents.keys():
            return (
                None  # the secrets were removed with their service; the next plan drops the route
            )
        if any(not port.port & V6 for port in routes.ports):
            run_in_namespace(self._node, prepare_for_proxy)
        found = credentials(routes.ports, contents)
        async with nullcontext() if routes.keeps_hostnames else self.haproxy.applying(routes.sites):
            held = await self._controller.apply(
                routes.ports,
                found,
                routes.transparency,
                keeps_hostnames=routes.keeps_hostnames,
                handover=self.haproxy.handover,
            )
            ends = self._memo.each("", expiry, found)
            self._ports = routes.ports
            self._expiries = expiries(routes.ports, ends)
        return held

    async def run(self, board: FaultBoard, clock: Callable[[], float]) -> None:
        """Supervise the proxy, poll its statistics and report its faults, until canceled.

        `clock` returns the Unix time in seconds.
        """
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._controller.run())
                group.create_task(self.haproxy.run())
                group.create_task(self._poll_stats(board, clock))
        finally:
            board.set(__name__, ())

    @property
    def has_all_ports(self) -> bool:
        """Whether no other program occupies one of the proxy's ports."""
        return self._controller.has_all_ports

    def faults(self) -> Iterator[Fault]:
        """Yield the current faults of the proxy and of HAProxy."""
        for name, sidecar in (("proxy", self._controller), ("HAProxy", self.haproxy)):
            if sidecar.is_failing:
                yield Fault(FaultKind.SIDECAR_FAILED, name)
        for protocol, number in map(protocol_and_port, self._controller.unavailable_ports):
            yield Fault(FaultKind.PORT_TAKEN, f"{number}/{protocol}")
        for ports, shortage in self._controller.refused.items():
            yield Fault(_SHORTAGES[shortage], ports)

    async def routes(self) -> tuple[RouteStats, ...]:
        """Query the proxy and return the current counters of each route."""
        return await self._controller.stats() if self._ports else ()

    async def current_traffic(self) -> tuple[ServiceTraffic, ...]:
        """Query the proxy and HAProxy, and return the result of `service_traffic`."""
        return service_traffic(self._https(), await self.routes(), await self.haproxy.traffic())

    async def _poll_stats(self, board: FaultBoard, clock: Callable[[], float]) -> None:
        errors = ServerErrors()
        while True:
            await asyncio.sleep(errors.poll_s)
            before = self._routes
            routes = await self.routes()
            routed = await self.haproxy.traffic()
            self._routes = routes
            self.traffic = service_traffic(self._https(), self._routes, routed)
            now = asyncio.get_running_loop().time()
            faults = errors.observe(self.traffic, now)
            board.set(__name__, faults + expired_secrets(self._https(), self._expiries, clock()))
            if before:  # the first poll has no baseline
                self.warn(new_failures(before, self._routes), now)

    def warn(self, found: Mapping[tuple[str, Failure], int], now: float) -> None:
        """Log rate-limited warnings about clients that reached no replica.

        Args:
            found: Number of affected clients, by hostname and reason.
            now: Monotonic time in seconds.
        """
        self._warned = {k: at for k, at in self._warned.items() if at > now - WARNING_INTERVAL_S}
        new = [key for key in found if key not in self._warned]
        routes = (route for port in self._ports for route in port.routes)
        forwarded = {route.name for route in routes if route.mode is ProtocolMode.FORWARD}
        for name, reason in new[:WARNINGS_MAX]:
            self._warned[name, reason] = now
            clients = found[name, reason]
            message = _NO_TLS_NODE if name in forwarded else _WARNINGS[reason]
            logger.warning("%s: name=%s clients=%d", message, name, clients)

    def stats(self) -> ProxyStats:
        """Return the statistics from the last poll."""
        return ProxyStats(self._routes, self._expiries, self._controller.processes)


def new_failures(
    before: Iterable[RouteStats], after: Iterable[RouteStats]
) -> dict[tuple[str, Failure], int]:
    """Count the clients that reached no replica between two polls, by hostname and reason.

    ACME challenge routes (names with a space) and port routes (names that start with a colon) are
    skipped.
    """
    known = {(route.port, route.name): route.failures for route in before}
    found = Counter[tuple[str, Failure]]()
    for route in (it for it in after if " " not in it.name and not it.name.startswith(":")):
        earlier = known.get((route.port, route.name), {})
        for reason in _WARNINGS:
            found[route.name, reason] += route.failures.get(reason, 0) - earlier.get(reason, 0)
    return {key: number for key, number in found.items() if number > 0}
