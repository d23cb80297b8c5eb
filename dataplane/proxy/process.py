"""Main loop of each process of the HTTPS proxy: serves clients and the daemon's requests.

Invariants: a failed request or client connection affects only that connection. The process releases
its ports once its control socket is deleted. Credentials are never written to disk or to the log.
"""

import gc
import secrets
import select
import socket
import ssl
from collections.abc import Sequence
from functools import partial
from time import monotonic

import msgspec

from dataplane.proxy.messages import (
    NO_CONFIG,
    Command,
    ProxyStatus,
    decode_config,
    decode_request,
)
from dataplane.proxy.proxy import Proxy
from dataplane.proxy.routes import ProcessLimits, ProxyConfig
from dataplane.proxy.workers.member import Member
from dataplane.proxy.workers.pool import Pool
from dataplane.proxy.workers.scaling import LoadMeter
from dataplane.sidecar.ipc import DESCRIPTORS_MAX
from dataplane.sidecar.privileges import TLS_PROXY, drop_privileges
from dataplane.sidecar.server import ORPHAN_CHECK_S, ControlServer, log, prepare_process
from dataplane.sidecar.sync import Receiver

GARBAGE_MAX = 50_000
"""Number of allocated objects between two runs of the garbage collector."""
FILE_BYTES_MAX = 64 * 1024 * 1024
"""Size limit for the log file and for each in-memory file."""
RETIRED_S_MAX = 3600.0
"""Maximum time that an old proxy keeps serving open connections after an upgrade replaces it."""


def run(listening: socket.socket, arguments: Sequence[str]) -> None:
    """Drop privileges and run the proxy until it is stopped.

    Args:
        listening: The listening control socket.
        arguments: The code version to report to the daemon. For a worker, the descriptor of its
            link to the main process follows.
    """
    version, *link = arguments
    prepare_process(FILE_BYTES_MAX)
    proxy = Proxy(is_worker=bool(link), rotation=secrets.randbits(32))
    role = Member(proxy, socket.socket(fileno=int(link[0]))) if link else Pool(proxy)
    process = ProxyProcess(listening, proxy, role, version)
    ssl.cert_time_to_seconds("Jan 1 00:00:00 2000 GMT")  # imports modules on first use
    drop_privileges(TLS_PROXY)
    gc.collect()
    gc.freeze()
    gc.set_threshold(GARBAGE_MAX)  # connections create no cycles, and scanning them is slow
    process.run()


class ProxyProcess:
    """Runs a `Proxy` in an event loop and applies the daemon's requests to it."""

    def __init__(
        self, listening: socket.socket, proxy: Proxy, role: Pool | Member, version: str
    ) -> None:
        """Take ownership of the control socket and the proxy.

        Args:
            listening: The listening control socket.
            proxy: The proxy to run.
            role: Connects the main process to its workers, or a worker to the main process.
            version: Code version to report to the daemon.
        """
        self._control = ControlServer(listening, self._handle_request)
        self._proxy = proxy
        self._role = role
        self._version = version
        self._config = Receiver(NO_CONFIG, decode_config)
        self._meter = LoadMeter(monotonic())
        self._check_at = 0.0
        self._retired_at: float | None = None
        self._is_stopping = False

    def run(self) -> None:
        """Serve clients until the proxy is stopped.

        A proxy that an upgrade has replaced, and a worker whose link has ended, also return once
        their last connection closes.
        """
        control, proxy, role, meter = self._control, self._proxy, self._role, self._meter
        is_worker = isinstance(role, Member)
        with select.epoll() as epoll:
            for source in (proxy, control, role):
                epoll.register(source.fileno(), select.EPOLLIN)
            while not self._is_stopping:
                has_work = proxy.has_work
                # The workers' reports wake the main process, which otherwise may sleep longer.
                timer_at = meter.due_at if is_worker else self._check_at
                wake_at = 0.0 if has_work else min(proxy.wake_at(), timer_at)
                before = monotonic()
                ready = dict(epoll.poll(max(0.0, wake_at - before)))
                meter.waited_s += monotonic() - before
                if role.fileno() in ready:
                    role.handle_events()
                if has_work or proxy.fileno() in ready:
                    proxy.handle_events()
                if control.fileno() in ready:
                    control.handle_events()
                self._tick(monotonic())
        role.close()
        proxy.close()  # free the ports before the daemon sees the disconnect
        control.close()

    def _tick(self, now: float) -> None:
        proxy = self._proxy
        if proxy.wake_at() <= now:
            proxy.handle_timeouts()
        if self._meter.due_at <= now:
            self._role.sample(now, self._meter.sample(now))
        if self._retired_at is None and self._role.is_closed:
            self._retired_at = now
        if self._check_at <= now:
            self._check_at = now + ORPHAN_CHECK_S
            proxy.close_idle()
            if self._retired_at is None and self._control.is_orphaned():
                log("control socket was deleted; exiting after the last connection")
                self._retired_at = now
        if self._retired_at is not None:
            self._role.close()
            proxy.stop_listening()
            self._is_stopping |= proxy.is_idle or now - self._retired_at > RETIRED_S_MAX

    def _handle_request(
        self, message: bytes, sockets: list[socket.socket]
    ) -> tuple[bytes, Sequence[int]]:
        request = decode_request(message)
        attached: Sequence[int] = ()
        is_in_sync = True
        match request.command:
            case Command.APPLY:
                listeners = dict(zip(request.listeners, sockets, strict=True))
                is_in_sync = self._config.receive(request.config, partial(self._apply, listeners))
                for unused in () if is_in_sync else sockets:
                    unused.close()
            case Command.RETIRE:
                # The daemon binds the ports that do not fit into the reply, so free them first.
                self._proxy.stop_listening(kept_max=DESCRIPTORS_MAX)
                attached = self._proxy.listeners()  # closed after the reply
                self._retired_at = monotonic()
            case Command.HANDOVER:
                self._proxy.set_handover(sockets[0] if sockets else None)
            case Command.STOP:
                self._is_stopping = True
            case Command.SCALE:
                return msgspec.json.encode(self._scale(request.limits, sockets)), ()
            case Command.STATUS | Command.COUNTERS:
                pass
        routes = self._proxy.stats() if request.command is Command.COUNTERS else ()
        status = ProxyStatus(
            self._proxy.ports, routes, self._version, is_out_of_sync=not is_in_sync, has_ranges=True
        )
        return msgspec.json.encode(status), attached

    def _apply(self, listeners: dict[int, socket.socket], config: ProxyConfig) -> None:
        ports, keys = list(config.ports.values()), list(config.credentials.values())
        self._proxy.apply(
            ports, keys, listeners, config.transparency, keeps_hostnames=config.keeps_hostnames
        )

    def _scale(self, limits: ProcessLimits, links: list[socket.socket]) -> ProxyStatus:
        pool = self._role
        if not isinstance(pool, Pool):
            raise ConnectionAbortedError("invalid request: only the main process has workers")
        pool.set_limits(limits)
        for link in links:
            pool.add(link)
        has_lost, pool.has_lost_worker = pool.has_lost_worker, False
        return ProxyStatus(
            self._proxy.ports, (), self._version, pool.processes, pool.needs_worker, has_lost
        )
