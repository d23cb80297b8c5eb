"""Configures this node's HTTPS proxy and HAProxy, and polls their statistics.

If the proxy cannot pass a request to any task of the service, it responds with 503. Only the client
sees that response, so this module also logs a warning with the hostname for the operator. A
sustained rate of 5xx responses, from the tasks or from either proxy, is a fault. So is a
service or a replica that answers no request while its clients give up.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Annotated

from cluster.acme.crypto import validity
from cluster.agent.plan.https_routes import HttpsRoutes, credentials, secrets_named
from cluster.agent.tasks.files import Contents
from cluster.aio.task_group import TaskGroup
from cluster.model.assignment import ClusterInfo, HttpsInfo
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.model.https.acme_certificate import FILE_PREFIX
from cluster.model.https.settings import LABEL
from cluster.model.ids import NodeId
from dataplane.haproxy.controller import HaproxyController, HaproxyStats
from dataplane.http_traffic import CLIENT_CLOSED, CLIENT_GAVE_UP, ServiceTraffic, TrafficCounter
from dataplane.kernel.netns import run_in_namespace
from dataplane.kernel.node import prepare_for_proxy
from dataplane.memo import Memo
from dataplane.proxy.controller import ProxyController
from dataplane.proxy.messages import Failure, RouteStats
from dataplane.proxy.routes import (
    ONE_PROCESS,
    V6,
    Credential,
    ProcessLimits,
    ProtocolMode,
    ProxyPort,
    protocol_and_port,
)

logger = logging.getLogger(__name__)

POLL_S = 10.0
"""Interval at which the daemon fetches the HTTPS proxy's statistics.

Prometheus scrapes use the last result, so they never wait for the proxy.
"""
ERRORS_POLL_S = 2.0
"""The interval while there are server errors, so that a burst can be told from a lasting fault."""
ERRORS_WINDOW_S = 30.0
ERRORS_SPAN_S_MIN, ERRORS_MIN, ERRORS_SHARE_MIN = 8.0, 3, 0.05
"""Within the window, a service's server errors must last this long, and reach this number and this
share of its responses.
"""
_SERVER_ERRORS = frozenset(range(500, 600)) - {501, 505}
"""Any client can cause these two, with an unknown method or HTTP version."""
_STALLS, _RECOVERIES = -1, -2
"""The keys of these two counters of `ServiceTraffic` among the status codes."""
_UNANSWERED = frozenset({CLIENT_CLOSED, CLIENT_GAVE_UP, _STALLS})
_Polls = list[tuple[float, Counter[int]]]
"""The time of each poll, and a service's new responses by status code. The latest is first."""
WARNING_INTERVAL_S = 600.0
"""Minimum interval between warnings about failed HTTPS requests with the same hostname and cause.
"""
WARNINGS_MAX = 20
"""Maximum number of warnings about failed HTTPS requests logged after each poll of the proxy."""
_NO_TLS_NODE = "failed to forward to a node that terminates TLS"
_WARNINGS = {
    Failure.CREDENTIAL: "failed to load the certificate, its key or the client CA",
    Failure.NO_REPLICA: "the service has no available task",
    Failure.CONNECTION_REFUSED: f"connection to task refused, check the label {LABEL}.port",
    Failure.CONNECTION_TIMEOUT: f"connection to task timed out, check the label {LABEL}.port",
}


@dataclass(frozen=True, slots=True)
class ProxyStats:
    """Statistics of the HTTPS proxy, at most `POLL_S` seconds old."""

    routes: tuple[RouteStats, ...] = ()
    expiries: Mapping[str, float] = field(default_factory=dict[str, float])
    """Expiry of each hostname's certificate, in Unix seconds."""
    processes: Annotated[
        int,
        "hivewire_proxy_processes",
        "Processes of the HTTPS proxy. More than the configured minimum indicates sustained load.",
    ] = 0


class ServerErrors:
    """Finds the services that keep failing or not answering requests on this node (pure)."""

    def __init__(self) -> None:
        self._counts: dict[str, Counter[int]] = {}
        self._recent: dict[str, _Polls] = {}
        self.poll_s = POLL_S
        """The time until `observe` should be called again."""

    def observe(self, traffic: Iterable[ServiceTraffic], now: float) -> list[Fault]:
        """Record the current counters at monotonic time `now`, and return the services' faults."""
        before = self._counts
        self._counts = {
            counts.service: Counter(
                {**counts.statuses, _STALLS: counts.stalls, _RECOVERIES: counts.recoveries}
            )
            for counts in traffic
            if counts.service
        }
        self._recent = {service: self._recent.get(service, []) for service in self._counts}
        self.poll_s = ERRORS_POLL_S if self._counts.keys() - before.keys() else POLL_S
        faults: list[Fault] = []
        for service, counts in self._counts.items():
            # The first counts of a service may be old, because the proxies outlive the daemon.
            polls = [(now, counts - before.get(service, counts)), *self._recent[service]]
            polls = [(at, new) for at, new in polls if new and at > now - ERRORS_WINDOW_S]
            self._recent[service] = polls
            if any(CLIENT_GAVE_UP in new or new.keys() & _SERVER_ERRORS for _, new in polls):
                self.poll_s = ERRORS_POLL_S
            if _is_sustained(polls, _SERVER_ERRORS):
                faults.append(Fault(FaultKind.SERVER_ERRORS, service))
            # Clients also abandon long polls and slow pages, so any response ends the suspicion.
            silent = list(takewhile(lambda it: it[1].keys() <= _UNANSWERED, polls))
            # If only some replicas hang, the responses of the others do not count.
            unrecovered = takewhile(lambda it: _RECOVERIES not in it[1], polls)
            stalls = [
                (at, Counter({_STALLS: new[_STALLS]})) for at, new in unrecovered if new[_STALLS]
            ]
            if _is_sustained(silent, {CLIENT_GAVE_UP}) or _is_sustained(stalls, {_STALLS}):
                faults.append(Fault(FaultKind.NO_RESPONSES, service))
        return faults


def _is_sustained(polls: _Polls, statuses: AbstractSet[int]) -> bool:
    times = [at for at, new in polls if new.keys() & statuses]
    if not times or times[0] - times[-1] < ERRORS_SPAN_S_MIN:
        return False
    count = sum(new[status] for _, new in polls for status in new.keys() & statuses)
    return count >= max(ERRORS_MIN, ERRORS_SHARE_MIN * sum(new.total() for _, new in polls))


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
            async with TaskGroup() as group:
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


def service_traffic(
    https: Iterable[HttpsInfo], routes: Iterable[RouteStats], routed: Iterable[ServiceTraffic]
) -> tuple[ServiceTraffic, ...]:
    """Sum the counters of the proxy's `routes` and those that HAProxy has `routed`, by service.

    A service whose HTTP is not parsed is omitted, because its counts are unknown.
    """
    owners = {name: it.service for it in https if it.is_http for name in it.names}
    sums = defaultdict[str, TrafficCounter](TrafficCounter)
    for route in routes:
        if route.name in owners:
            sums[owners[route.name]].add(route.traffic or ServiceTraffic(""))
    for traffic in routed:
        sums[traffic.service].add(traffic)
    return tuple(counter.read(service) for service, counter in sums.items())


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


def expiry(credential: Credential) -> float | None:
    """Return the expiry of a certificate in Unix seconds, or None if it is unreadable."""
    try:
        return validity(credential.chain)[1]
    except ValueError:  # the proxy reports this as a failure
        return None


def expiries(ports: tuple[ProxyPort, ...], ends: Mapping[str, float | None]) -> dict[str, float]:
    """Return the expiry of each hostname's certificate, given `expiry` by credential name."""
    routes = [route for port in ports for route in port.routes if route.credential]
    return {it.name: end for it in routes if (end := ends.get(it.credential)) is not None}


def expired_secrets(
    https: Iterable[HttpsInfo], ends: Mapping[str, float], now: float
) -> list[Fault]:
    """Return a fault for each service whose own certificate has expired, given `expiries`.

    The state of ACME certificates is already known to the managers.
    """
    own = (it for it in https if it.secret and not it.secret.startswith(FILE_PREFIX))
    expired = (it for it in own if ends.get(it.names[0], now) < now)
    return [Fault(FaultKind.TLS_SECRET_EXPIRED, it.service) for it in expired]


@dataclass(frozen=True, slots=True)
class RoutingStats:
    """Statistics of this node's HTTP routing."""

    traffic: Mapping[str, ServiceTraffic] = field(default_factory=dict[str, ServiceTraffic])
    """The counters by service name. The empty name has the requests that matched no service."""
    haproxy: HaproxyStats = field(default_factory=HaproxyStats)
    lacks_haproxy: Annotated[
        bool,
        "hivewire_haproxy_missing",
        "1 if this node terminates TLS and a hostname uses HAProxy, but it is not installed.",
    ] = False


def routing_stats(
    info: ClusterInfo, node: NodeId, traffic: Iterable[ServiceTraffic], haproxy: HaproxyStats
) -> RoutingStats:
    """Combine the request counters with the cluster info. Removed services are omitted (pure)."""
    routed = [it.routing for it in info.https if it.routing is not None]
    names = {"": ""} | {str(it.service): it.service_name for it in info.https}
    names |= {str(path.service): path.service_name for it in routed for path in it.paths}
    lacks = any(it.id == node and it.terminates_tls and not it.has_haproxy for it in info.nodes)
    by_name = {names[it.service]: it for it in traffic if it.service in names}
    return RoutingStats(by_name, haproxy, lacks_haproxy=lacks and bool(routed))
