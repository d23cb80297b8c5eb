"""Keeps the node's HTTPS proxy process running, with the installed code and up-to-date routes.

No proxy runs while there are no ports to serve. During an upgrade, the old proxy hands its
listening sockets to the new one and exits after its last connection closes, so no connection is
dropped. Until then, it gets the same changes as the new one.

Every published port needs the proxy for IPv6 clients, which many nodes never have. While it would
serve nothing else, the daemon holds the sockets (`standby`). It starts the proxy for the first
client, and before it stops itself.
"""

import asyncio
import logging
import operator
import socket
from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import ExitStack
from dataclasses import replace
from itertools import batched, islice
from pathlib import Path
from random import SystemRandom

from dataplane.listener_budget import ListenerBudget, Shortage
from dataplane.memo import Memo
from dataplane.port_ranges import format_range
from dataplane.proxy.client import LOG, SOCKET, ProxyClient
from dataplane.proxy.messages import NO_CONFIG, RouteStats, encode_config
from dataplane.proxy.routes import (
    ONE_PROCESS,
    V6,
    Credential,
    ProcessLimits,
    ProtocolMode,
    ProxyBackend,
    ProxyConfig,
    ProxyPort,
    ProxyRoute,
    TproxyConfig,
    protocol_and_port,
    socket_of,
)
from dataplane.proxy.sockets import has_ipv6, is_wanted, listen
from dataplane.proxy.standby import PORTS_MAX, Standby
from dataplane.proxy.workers.launcher import Configure, InNamespace, Launcher
from dataplane.sidecar.controller import SidecarController
from dataplane.sidecar.ipc import DESCRIPTORS_MAX
from dataplane.sidecar.sync import Sender

logger = logging.getLogger(__name__)

ERRORS_LOGGED_MAX = 16

type _DesiredState = tuple[Sequence[ProxyPort], Mapping[str, Credential], TproxyConfig | None, bool]


class ProxyController(SidecarController):
    """Starts, updates and replaces the HTTPS proxy of this node."""

    def __init__(
        self,
        directory: Path,
        in_namespace: InNamespace = operator.call,
        limits: ProcessLimits = ONE_PROCESS,
    ) -> None:
        """Initialize the controller. A proxy from a previous daemon is left alone until `apply`.

        Args:
            directory: Run directory, which holds the control socket and the log.
            in_namespace: Starts a process in the network namespace that can reach the replicas.
            limits: The range for the number of processes.
        """
        super().__init__(ProxyClient.name, directory / SOCKET, directory / LOG)
        self._directory = directory
        self._in_namespace = in_namespace
        self._workers = Launcher(directory, limits, in_namespace, self._record_exit)
        self._is_served = False
        """Whether the proxy has accepted the latest configuration."""
        self._configure_worker: Configure | None = None
        """Sends that configuration, or None if it lacks the credentials that a new worker needs."""
        self.processes = 0
        """Number of the proxy's processes at the last check."""
        self._unavailable: frozenset[int] = frozenset()
        """Ports that could not be bound, usually because another program uses them."""
        self.refused: dict[str, Shortage] = {}
        """The ports and ranges, such as `5000-5099/udp`, that exceed the `ListenerBudget`."""
        self._held: frozenset[int] = frozenset()
        """Ports that the proxy listens on."""
        self._desired: _DesiredState = ((), {}, None, False)
        self._config = NO_CONFIG
        self._sender = Sender(NO_CONFIG, encode_config, SystemRandom())
        self._memo = Memo()
        self._handover: socket.socket | None = None
        self._standby = Standby()
        self._awaits_client = False
        """Whether `run` watches the standby, and has not needed a proxy yet."""

    async def run(self) -> None:
        """Supervise the proxy until cancelled, and leave it running if it has ports."""
        async with asyncio.TaskGroup() as group:
            group.create_task(super().run())
            self._awaits_client = True
            try:
                await self._standby.wait_for_client()
            finally:
                self._awaits_client = False
                await self._attempt(self._end_standby)

    async def apply(
        self,
        ports: Sequence[ProxyPort],
        credentials: Mapping[str, Credential],
        transparency: TproxyConfig | None,
        *,
        keeps_hostnames: bool = False,
        handover: socket.socket | None = None,
    ) -> frozenset[int]:
        """Make the proxy serve exactly these ports, starting or stopping it as needed.

        A port that another program listens on is skipped, and tried again on the next call.

        Args:
            ports: All ports to serve, with their routes.
            credentials: Certificates and keys, by the name that the routes use for them.
            transparency: Selects the clients whose source address is preserved, or None for no
                clients.
            keeps_hostnames: Replace only the PLAIN ports, because the credentials are unavailable.
            handover: The channel to HAProxy, for ROUTED routes. The caller still owns it. If it
                is None or closed, the proxy keeps the channel that it has: HAProxy outlives the
                daemon, which may be stopping or may have failed to get the channel.

        Returns:
            The ports that the proxy listens on, as in `ProxyPort.port`.

        Raises:
            OSError: If the proxy cannot be started or does not reply.
        """
        usable = [port for port in ports if not port.port & V6 or has_ipv6()]
        self._desired = self._within_budget(usable), credentials, transparency, keeps_hostnames
        self._handover = handover
        await self._execute(self._reconcile)
        return self._held

    @property
    def has_all_ports(self) -> bool:
        """Whether every port of the latest `apply` could be bound."""
        return not self.unavailable_ports

    @property
    def unavailable_ports(self) -> frozenset[int]:
        """The ports of the latest `apply` that could not be bound, as in `ProxyPort.port`."""
        return self._unavailable if self._desired[0] else frozenset()

    async def stats(self) -> tuple[RouteStats, ...]:
        """Return each route's counters, or nothing if the proxy is absent or does not reply."""
        try:
            return await asyncio.to_thread(self._stats)
        except OSError as error:
            logger.warning("failed to read the HTTPS proxy's counters: error=%s", error)
            return ()

    def _within_budget(self, ports: Sequence[ProxyPort]) -> list[ProxyPort]:
        """Turn off the ports that do not fit, and record them in `refused`.

        Hostnames and single ports come first, then the ranges that are served, then the shortest.
        """

        def rank(port: ProxyPort) -> tuple[bool, bool, bool, int, int]:
            is_plain = any(it.mode is ProtocolMode.PLAIN for it in port.routes)
            is_new = self._held.isdisjoint(port.numbers)
            return is_plain, port.count > 1, is_new, port.count, port.port

        budget = ListenerBudget()
        if budget.has_room_for_any(sum([it.count for it in ports])):
            self.refused = {}
            return list(ports)
        fitting = {port.port: port for port in ports}
        refused: dict[str, Shortage] = {}
        for port in sorted((it for it in ports if it.is_listening), key=rank):
            protocol, first = protocol_and_port(port.port)
            if shortage := budget.take(protocol, first, port.count):
                refused[f"{format_range(first, port.count)}/{protocol}"] = shortage
                fitting[port.port] = replace(port, is_listening=False)
        self.refused = refused
        return list(fitting.values())

    def _stats(self) -> tuple[RouteStats, ...]:
        found = ProxyClient.find(self._directory)
        if found is None:
            return ()
        with found:
            return found.stats()

    def _check(self) -> bool:
        """Restart the proxy if it has exited, and start the workers that it needs.

        The caller of `apply` retries other failures.
        """
        ports, *_ = self._desired
        if self._standby.ports or not any(port.is_listening for port in ports):
            return True
        if (found := ProxyClient.find(self._directory)) is not None:
            with found:
                if self._is_served:
                    self._workers.configure(ProxyClient.status)  # kills those that hang
                    self.processes = self._workers.scale(found, self._configure_worker)
            return True
        if self._is_converged:
            self._log_restart()
        return self._reconcile()

    def _end_standby(self) -> bool:
        return self._reconcile() if self._standby.ports else self._is_converged

    def _reconcile(self) -> bool:
        ports, credentials, transparency, keeps_hostnames = self._desired
        # Also if no proxy is needed, so that the daemon forgets the keys that were removed.
        credentials = self._memo.each("", _unchanged, dict(credentials))
        served = self._with_digests(ports, credentials)
        keys = {it.digest: it for it in credentials.values()}
        self._config = ProxyConfig(served, keys, transparency, keeps_hostnames)
        self._sender.set(self._config)
        is_needed = any(port.is_listening for port in ports)
        self._is_served = False
        self._configure_worker = None
        found = ProxyClient.find(self._directory) if keeps_hostnames or not is_needed else None
        if not is_needed:
            for listener in self._standby.release().values():
                listener.close()
        if found is None:
            self._held = self._serve() if is_needed else frozenset()
        elif keeps_hostnames:
            found.close()
            self._held = self._serve()
        else:
            found.stop()
            self._held = frozenset()
        if not is_needed and (found is None or not keeps_hostnames):
            self._workers.stop()
            self.processes = 0
        return True

    def _serve(self) -> frozenset[int]:
        """Have the proxy or the standby listen on the desired ports, and return those it holds."""
        _, _, _, keeps_hostnames = self._desired
        unavailable: dict[int, str] = {}
        with ExitStack() as opened:
            inherited = self._standby.release()
            listeners = {port: opened.enter_context(it) for port, it in inherited.items()}
            stands_by = self._awaits_client and self._can_stand_by()
            if not keeps_hostnames:  # without credentials, a successor could not serve them
                listeners |= self._retire_old(opened, is_unused=stands_by)
            if stands_by:
                held = self._stand_by(listeners, opened, unavailable)
            else:
                self._awaits_client = False
                held = self._update_proxy(listeners, opened, unavailable)
        if unavailable.keys() - self._unavailable:
            errors = {_name(it): unavailable[it] for it in islice(unavailable, ERRORS_LOGGED_MAX)}
            logger.warning("failed to bind ports for the HTTPS proxy, retrying: errors=%s", errors)
        self._unavailable = frozenset(unavailable)
        return held

    def _can_stand_by(self) -> bool:
        """Return whether only IPv6 clients need the proxy, and no running proxy has had one."""
        ports, _, _, keeps_hostnames = self._desired
        numbers = [number for port in ports if port.is_listening for number in port.numbers]
        if len(numbers) > PORTS_MAX or not all(number & V6 for number in numbers):
            return False
        if (found := ProxyClient.find(self._directory)) is None:
            return True
        with found:
            return not (keeps_hostnames or any(it.connections for it in found.stats()))

    def _stand_by(
        self, listeners: dict[int, socket.socket], opened: ExitStack, unavailable: dict[int, str]
    ) -> frozenset[int]:
        desired = {number: port for port in self._desired[0] for number in port.numbers}
        self._workers.configure(self._configure)  # a retired proxy may still have connections
        for number in [it for it in listeners if not is_wanted(listeners[it], desired.get(it))]:
            listeners.pop(number).close()
        listeners |= _bind(self._missing(listeners.keys()), opened, unavailable)
        self._standby.hold(listeners)
        return self._standby.ports

    def _update_proxy(
        self, listeners: dict[int, socket.socket], opened: ExitStack, unavailable: dict[int, str]
    ) -> frozenset[int]:
        _, _, _, keeps_hostnames = self._desired
        self._workers.configure(self._configure)  # before they get connections for a new port
        proxy = opened.enter_context(ProxyClient.find(self._directory) or self._start())
        missing = self._missing(proxy.ports().union(listeners))
        # The proxy closes a socket whose address has changed. The second round replaces it.
        for _ in range(2):
            # The daemon has few descriptors to spare, so it holds one message's worth at a time.
            for batch in list(batched(missing, DESCRIPTORS_MAX, strict=False)) or [()]:
                listeners |= _bind(batch, opened, unavailable)
                self._configure(proxy, listeners)
                while listeners:
                    listeners.popitem()[1].close()
            held = proxy.ports()
            if not (missing := self._missing(held | unavailable.keys())):
                break
        self._is_served = True
        self._configure_worker = None if keeps_hostnames else self._configure
        self.processes = self._workers.scale(proxy, self._configure_worker)
        return held

    def _missing(self, held: AbstractSet[int]) -> list[tuple[int, ProxyPort]]:
        """Return the number of each desired port that is not held, with its configuration."""
        ports = [port for port in self._desired[0] if port.is_listening]
        return [(number, port) for port in ports for number in port.numbers if number not in held]

    def _configure(self, process: ProxyClient, sockets: Mapping[int, socket.socket] = {}) -> None:
        routes = (route for port in self._desired[0] for route in port.routes)
        is_routed = any(route.mode is ProtocolMode.ROUTED for route in routes)
        if is_routed and self._handover is not None and self._handover.fileno() >= 0:
            process.set_handover(self._handover)
        sender = self._sender
        # COMPAT(0.6): its proxy would serve and restrict only the first port of a range.
        ranges = [port for port in self._desired[0] if port.count > 1]
        if ranges and not process.status().has_ranges:
            ports = (it for port in self._config.ports.values() for it in _single_ports(port))
            sender = Sender(NO_CONFIG, encode_config, SystemRandom())
            sender.set(replace(self._config, ports={it.port: it for it in ports}))
        process.update(sender, sockets)

    def _with_digests(
        self, ports: Sequence[ProxyPort], credentials: Mapping[str, Credential]
    ) -> dict[int, ProxyPort]:
        """Return the ports with routes that refer to their credentials by digest, not by name."""
        named = {
            (port.port, route.name): (route, credentials[route.credential].digest)
            for port in ports
            for route in port.routes
            if route.credential in credentials
        }
        routes, served = (
            self._memo.each("", _with_credential, named),
            {port.port: port for port in ports},
        )
        for port in (served[number] for number in {number for number, _ in named}):
            updated = [routes.get((port.port, it.name), it) for it in port.routes]
            served[port.port] = replace(port, routes=tuple(updated))
        return served

    def _start(self) -> ProxyClient:
        return self._in_namespace(lambda: ProxyClient.start(self._directory))

    def _retire_old(self, opened: ExitStack, *, is_unused: bool) -> dict[int, socket.socket]:
        """Retire a proxy that is unused or has another version, and return its sockets."""
        found = ProxyClient.find(self._directory)
        if found is None:
            return {}
        with found:
            is_current = found.is_current()
            if is_current and not is_unused:
                return {}
            listeners = found.retire()
        if not is_current:
            logger.info(
                "replacing the HTTPS proxy after a version change, the old process exits when its "
                "connections close: ports=%s",
                sorted(listeners),
            )
        self._workers.keep_retired(self._socket_path)
        return {port: opened.enter_context(it) for port, it in listeners.items()}


def _bind(
    ports: Sequence[tuple[int, ProxyPort]], opened: ExitStack, unavailable: dict[int, str]
) -> dict[int, socket.socket]:
    """Open a socket for each port, and add each failure to `unavailable`."""
    listeners: dict[int, socket.socket] = {}
    for number, port in ports:
        try:
            listeners[number] = opened.enter_context(listen(port, number - port.port))
        except OSError as error:
            unavailable[number] = str(error)
    return listeners


def _single_ports(port: ProxyPort) -> Iterator[ProxyPort]:
    """Yield the ports of a range, each with a route of its own, or else `port` itself."""
    if port.count == 1:
        yield port
        return
    (route,) = port.routes
    protocol, first = protocol_and_port(port.port)
    for offset in range(port.count):
        backends = tuple([ProxyBackend(it.address, it.port + offset) for it in route.backends])
        own = replace(route, name=f":{first + offset}/{protocol}", backends=backends)
        yield replace(port, port=port.port + offset, routes=(own,), count=1)


def _name(port: int) -> str:
    protocol, number, version = socket_of(port)
    return f"{number}/{protocol} (IPv{version})"


def _unchanged(credential: Credential) -> Credential:
    """Make a memo keep the first of equal credentials, whose digest is already computed."""
    return credential


def _with_credential(pair: tuple[ProxyRoute, str]) -> ProxyRoute:
    route, digest = pair
    return replace(route, credential=digest)
