"""The TLS server of the control port, which selects HTTP or Raft by ALPN.

Connections are accepted round-robin by source address, must complete the TLS handshake within a
timeout, and are then passed to the selected protocol. The limits in `connections` bound the memory
and file descriptors that a connection flood can use, and keep it from locking out other peers.

Invariant: Raft receives only connections with a currently valid manager certificate of this
cluster. The validity period is checked here, not by the TLS context (see `cluster.ca.tls`). The
consensus layer checks Raft membership.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Annotated

from aiohttp import web, web_app

from cluster.aio.connection import Connection
from cluster.ca.tls import ALPN_RAFT, identity_of, selected_protocol
from cluster.dispatch.channel import notice_dead_peer
from cluster.dispatch.connections import UNAUTHENTICATED_TIMEOUT_S, ConnectionSlots, PortLimits
from cluster.dispatch.requests import TARGET_BYTES_MAX
from cluster.formats.pki.errors import CertificateError
from cluster.model.ids import ClusterId
from cluster.model.node import Role
from cluster.store.replica import Replica
from gossip.connections import AcceptQueue

logger = logging.getLogger(__name__)

HANDSHAKE_S = 30.0
"""Timeout for a TLS handshake, which is long enough for overloaded hosts.

Idle handshakes cannot lock out other peers, because a full pool evicts from its largest holder.
"""
ACCEPT_PAUSE_S = 0.1
"""Delay after a failed accept, for example when file descriptors are exhausted."""
KEEPALIVE_S = 15.0
"""Idle timeout of an HTTP connection. Must be well above `http_client.KEEPALIVE_S`."""
SHUTDOWN_S = 0.1
"""How long running requests may continue after the control port starts to close.

It is short because tunnels to nodes stay open indefinitely, so waiting for them is pointless.
"""
TLS_SHUTDOWN_S = 1.0

type ProtocolFactory = Callable[[], asyncio.Protocol]


@dataclass(frozen=True, slots=True)
class PortStats:
    """Current connection counts of the control port, and counters since the daemon started."""

    connections: Annotated[
        int, "hivewire_control_connections", "Open connections to the control port (2377)."
    ]
    accepted: Annotated[
        int, "hivewire_control_accepted_total", "TCP connections accepted on the control port."
    ]
    handshakes: Annotated[
        int, "hivewire_control_handshakes", "TLS handshakes in progress on the control port."
    ]
    handshakes_failed: Annotated[
        int,
        "hivewire_control_handshakes_failed_total",
        "TLS handshakes on the control port that failed because of invalid data, an untrusted "
        "certificate or a timeout.",
    ]
    shed: Annotated[
        int,
        "hivewire_control_shed_total",
        "Connections closed because too many handshakes were pending. The oldest one from the "
        "busiest address is closed first.",
    ]
    refused: Annotated[
        int,
        "hivewire_control_refused_total",
        "Connections closed after the handshake because of a per-node or total limit, or because "
        "the peer may not use Raft.",
    ]


class ControlPort:
    """The TLS server of the control port. Call `open`, then `run`, and finally `close`."""

    def __init__(
        self,
        *,
        context: ssl.SSLContext,
        application: web.Application,
        raft: ProtocolFactory,
        replica: Replica,
        cluster: ClusterId,
        clock: Callable[[], float],
        limits: PortLimits | None = None,
        handshake_s: float = HANDSHAKE_S,
        unauthenticated_timeout_s: float = UNAUTHENTICATED_TIMEOUT_S,
    ) -> None:
        """Create the server without opening a socket.

        Args:
            context: The TLS server context.
            application: Serves HTTP connections.
            raft: Creates the protocol for a Raft connection.
            replica: The cluster state, which determines membership and roles.
            cluster: The ID that members' certificates must carry.
            clock: Returns the Unix time in seconds.
            limits: Overrides the default connection limits.
            handshake_s: Timeout for the TLS handshake.
            unauthenticated_timeout_s: Time after which an unauthenticated or unused connection is
                closed.
        """
        self._context = context
        self._runner = web.AppRunner(
            application,
            access_log=None,
            handle_signals=False,
            shutdown_timeout=SHUTDOWN_S,
            keepalive_timeout=KEEPALIVE_S,
            auto_decompress=False,
            max_line_size=TARGET_BYTES_MAX,
        )
        self._raft = raft
        self._cluster = cluster
        self._clock = clock
        self._limits = limits or PortLimits()
        self._handshake_s = handshake_s
        self._unauthenticated_timeout_s = unauthenticated_timeout_s
        self._queue: AcceptQueue | None = None
        self._slots = ConnectionSlots(self._limits, replica, cluster, clock)
        self._accepted = self._failed = self._refused = 0

    async def open(self, host: str, port: int) -> tuple[str, int]:
        """Start listening, and return the bound host and port.

        Raises:
            OSError: If the address is in use or is not a local address.
        """
        listener = socket.create_server(
            (host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET
        )
        listener.setblocking(False)
        self._queue = AcceptQueue(
            listener, waiting_max=self._limits.handshakes, defer_accept_s=self._handshake_s
        )
        await self._runner.setup()
        bound = listener.getsockname()
        logger.info("control port open: address=%s port=%d", bound[0], bound[1])
        return str(bound[0]), int(bound[1])

    async def run(self) -> None:
        """Accept connections until canceled. Accepted connections stay open until `close`.

        Raises:
            RuntimeError: If `open` was not called.
        """
        if self._queue is None:
            raise RuntimeError("the control port is not open: call open() before run()")
        async with asyncio.TaskGroup() as group:
            while True:
                try:
                    accepted, address = await self._queue.accept()
                except OSError as error:  # out of file descriptors, or the peer disconnected
                    logger.warning("failed to accept control port connection: error=%s", error)
                    await asyncio.sleep(ACCEPT_PAUSE_S)
                else:
                    self._accepted += 1
                    group.create_task(self._handshake(self._queue, accepted, address[0]))

    async def close(self) -> None:
        """Stop listening and close all connections."""
        if self._queue is not None:
            self._queue.close()
        await self._runner.cleanup()
        self._slots.close()
        # aiohttp caches the last 1,024 handlers of the process. Through them, a node would keep the
        # Raft log, the secrets and the CA key of each manager that it has run.
        if handlers := getattr(web_app, "_cached_build_middleware", None):
            handlers.cache_clear()

    def stats(self) -> PortStats:
        """Return the current connection counts and counters."""
        return PortStats(
            connections=self._slots.connections,
            accepted=self._accepted,
            handshakes=self._slots.handshakes,
            handshakes_failed=self._failed,
            shed=self._slots.handshakes_ended + (self._queue.shed if self._queue else 0),
            refused=self._slots.connections_ended + self._refused,
        )

    async def _handshake(self, queue: AcceptQueue, accepted: socket.socket, host: str) -> None:
        queue.claim(accepted)
        connection = Connection(partial(self._choose, host), accepted)
        self._slots.begin(connection, host)
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: connection,
                accepted,
                ssl=self._context,
                ssl_handshake_timeout=self._handshake_s,
                ssl_shutdown_timeout=TLS_SHUTDOWN_S,
            )
        except OSError as error:
            self._failed += 1
            logger.debug("TLS handshake failed: address=%s error=%r", host, error)
            # The traceback forms a reference cycle that holds the TLS buffers until the next
            # garbage collection, which is infrequent.
            error.__traceback__ = None
        finally:
            if connection.transport is None:
                connection.release_slot()

    def _choose(
        self, host: str, connection: Connection, transport: asyncio.Transport
    ) -> asyncio.Protocol | None:
        """Return the protocol for a connection after its handshake, or None to reject it."""
        try:
            if selected_protocol(transport) == ALPN_RAFT:
                return self._choose_raft(connection, transport)
        except CertificateError as error:
            logger.info("Raft connection rejected: address=%s reason=%s", host, error)
            self._refused += 1
            return None
        notice_dead_peer(transport.get_extra_info("socket"))
        self._slots.assign(connection, host)
        connection.deadline = asyncio.get_running_loop().call_later(
            self._unauthenticated_timeout_s, self._review, connection, host
        )
        server = self._runner.server
        return None if server is None else server()  # None while the port is closing

    def _choose_raft(
        self, connection: Connection, transport: asyncio.Transport
    ) -> asyncio.Protocol:
        identity = identity_of(transport, cluster=self._cluster, now=self._clock())
        if identity is None or identity.role is not Role.MANAGER:
            raise CertificateError("Raft connections require a manager certificate")
        self._slots.assign_raft(connection, identity.node)
        return self._raft()

    def _review(self, connection: Connection, host: str) -> None:
        """Close a connection unless it belongs to a cluster member and has sent a request."""
        if connection.has_received_data and self._slots.member(connection) is not None:
            self._slots.assign(connection, host)  # the peer may have become a member since
        else:
            connection.end()
