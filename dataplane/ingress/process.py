"""Main loop of the HTTPS proxy: serves clients and the daemon's requests.

Invariants: a failed request or client connection affects only that connection. The process releases
its ports once its control socket is deleted. Credentials are never written to disk or to the log.
"""

from __future__ import annotations

import gc
import select
import socket
from collections.abc import Sequence
from time import monotonic

from dataplane.ingress.messages import Command, ProxyStatus, decode_request, encode_status
from dataplane.ingress.proxy import Proxy
from dataplane.sidecar.ipc import DESCRIPTORS_MAX
from dataplane.sidecar.privileges import TLS_PROXY, drop_privileges
from dataplane.sidecar.server import ORPHAN_CHECK_S, ControlServer, log, prepare_process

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
        arguments: One element, the code version to report to the daemon.
    """
    (version,) = arguments
    prepare_process(FILE_BYTES_MAX)
    process = ProxyProcess(listening, Proxy(), version)
    drop_privileges(TLS_PROXY)
    gc.collect()
    gc.freeze()
    gc.set_threshold(GARBAGE_MAX)  # connections create no cycles, and scanning them is slow
    process.run()


class ProxyProcess:
    """Runs a `Proxy` in an event loop and applies the daemon's requests to it."""

    def __init__(self, listening: socket.socket, proxy: Proxy, version: str) -> None:
        """Take ownership of the control socket and the proxy.

        Args:
            listening: The listening control socket.
            proxy: The proxy to run.
            version: Code version to report to the daemon.
        """
        self._control, self._proxy = ControlServer(listening, self._handle_request), proxy
        self._version = version
        self._check_at = 0.0
        self._retired_at: float | None = None
        self._is_stopping = False

    def run(self) -> None:
        """Serve clients until the proxy is stopped.

        A proxy that an upgrade has replaced also returns once its last connection closes.
        """
        control, proxy = self._control, self._proxy
        with select.epoll() as epoll:
            epoll.register(proxy.fileno(), select.EPOLLIN)
            epoll.register(control.fileno(), select.EPOLLIN)
            while not self._is_stopping:
                has_work = proxy.has_work
                wake_at = 0.0 if has_work else min(proxy.wake_at(), self._check_at)
                ready = dict(epoll.poll(max(0.0, wake_at - monotonic())))
                if has_work or proxy.fileno() in ready:
                    proxy.handle_events()
                if control.fileno() in ready:
                    control.handle_events()
                self._tick(monotonic())
        proxy.close()  # free the ports before the daemon sees the disconnect
        control.close()

    def _tick(self, now: float) -> None:
        proxy = self._proxy
        if proxy.wake_at() <= now:
            proxy.handle_timeouts()
        if self._check_at <= now:
            self._check_at = now + ORPHAN_CHECK_S
            proxy.close_idle()
            if self._retired_at is None and self._control.is_orphaned():
                log("control socket was deleted; exiting after the last connection")
                self._retired_at = now
        if self._retired_at is not None:
            proxy.stop_listening()
            self._is_stopping |= proxy.is_idle or now - self._retired_at > RETIRED_S_MAX

    def _handle_request(
        self, message: bytes, sockets: list[socket.socket]
    ) -> tuple[bytes, Sequence[int]]:
        request = decode_request(message)
        attached: Sequence[int] = ()
        match request.command:
            case Command.APPLY:
                listeners = dict(zip(request.listeners, sockets, strict=True))
                self._proxy.apply(
                    request.ports,
                    request.credentials,
                    listeners,
                    request.transparency,
                    keeps_hostnames=request.keeps_hostnames,
                )
            case Command.RETIRE:
                # The daemon binds the ports that do not fit into the reply, so free them first.
                self._proxy.stop_listening(kept_max=DESCRIPTORS_MAX)
                attached = self._proxy.listeners()  # closed after the reply
                self._retired_at = monotonic()
            case Command.STOP:
                self._is_stopping = True
            case Command.STATUS:
                pass
        return encode_status(
            ProxyStatus(self._proxy.ports, self._proxy.stats(), self._version)
        ), attached
