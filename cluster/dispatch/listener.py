"""The TLS server of port 2377, shared by HTTP and Raft: the peer says which by ALPN.

Driven by `open`, `run` and `close`. Connections are accepted by turns of their addresses, shake
hands within a deadline, and are then handed to one of two protocol factories. How many there may be
of whom is said in `connections`: whoever opens them by the thousand costs a bounded amount of
memory and of descriptors, and shuts out nobody.

Invariant: Raft sees only connections whose certificate is a manager's, of this cluster, and valid
now (the TLS context leaves time to us, see `cluster.ca.tls`); whether it is a current member is for
consensus to say.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from aiohttp import web

from cluster.aio.connection import Connection
from cluster.aio.task_group import TaskGroup
from cluster.ca.errors import CertificateError
from cluster.ca.tls import ALPN_RAFT, identity_of, selected_protocol
from cluster.dispatch.channel import notice_dead_peer
from cluster.dispatch.connections import UNAUTHENTICATED_TIMEOUT_S, ConnectionSlots, PortLimits
from cluster.model.ids import ClusterId
from cluster.model.node import Role
from cluster.store.replica import Replica
from gossip.connections import AcceptQueue

logger = logging.getLogger(__name__)

HANDSHAKE_S = 5.0
ACCEPT_PAUSE_S = 0.1
"""After the machine had no descriptor left for a connection."""
KEEPALIVE_S = 15.0
"""How long a connection may wait for its next request: well above `calls.KEPT_S`."""
SHUTDOWN_S = 0.1
"""How long requests under way may take when the port closes; dial-backs never end by themselves."""
TLS_SHUTDOWN_S = 1.0

ProtocolFactory = Callable[[], asyncio.Protocol]


@dataclass(frozen=True, slots=True)
class PortStats:
    """Counters since start, and the connections now."""

    connections: int
    accepted: int
    handshakes: int
    """Under way now."""
    handshakes_failed: int
    """Garbage, foreign certificates, or no handshake in time."""
    shed: int
    """Closed before their handshake was done: its address had most of too many."""
    refused: int
    """Closed after the handshake: likewise, or not allowed to speak Raft."""


class ControlPort:
    """The server. `open`, then `run`, then `close`."""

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
        """raft: makes the protocol of a connection that asks for Raft. clock: unix time."""
        self._context = context
        self._runner = web.AppRunner(
            application,
            access_log=None,
            handle_signals=False,
            shutdown_timeout=SHUTDOWN_S,
            keepalive_timeout=KEEPALIVE_S,
            auto_decompress=False,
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
        """Listen, and return the address that was bound.

        Raises:
            OSError: the address is taken, or not ours.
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
        """Take connections until cancelled; those that were taken go on until `close`."""
        if self._queue is None:
            raise RuntimeError("the port is not open")
        async with TaskGroup() as group:
            while True:
                try:
                    accepted, address = await self._queue.accept()
                except OSError as error:  # out of descriptors, or the peer has gone already
                    logger.warning("connection not accepted: error=%s", error)
                    await asyncio.sleep(ACCEPT_PAUSE_S)
                else:
                    self._accepted += 1
                    group.create_task(self._handshake(self._queue, accepted, address[0]))

    async def close(self) -> None:
        """Stop listening and end all connections."""
        if self._queue is not None:
            self._queue.close()
        await self._runner.cleanup()
        self._slots.close()

    def stats(self) -> PortStats:
        """Return counters."""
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
            logger.debug("no handshake: address=%s error=%r", host, error)
            # Its frames and it hold each other, and the buffers of TLS: some 60 KB until cycles are
            # looked for, which is seldom (see `node.process.memory_tuning`).
            error.__traceback__ = None
        finally:
            if connection.transport is None:
                connection.release_slot()

    def _choose(
        self, host: str, connection: Connection, transport: asyncio.Transport
    ) -> asyncio.Protocol | None:
        """Return the protocol of a connection whose handshake is done; None: it is refused."""
        try:
            if selected_protocol(transport) == ALPN_RAFT:
                return self._choose_raft(connection, transport)
        except CertificateError as error:
            logger.info("connection refused: address=%s reason=%s", host, error)
            self._refused += 1
            return None
        notice_dead_peer(transport.get_extra_info("socket"))
        self._slots.assign(connection, host)
        connection.deadline = asyncio.get_running_loop().call_later(
            self._unauthenticated_timeout_s, self._review, connection, host
        )
        server = self._runner.server
        return None if server is None else server()  # none: the port is closing

    def _choose_raft(
        self, connection: Connection, transport: asyncio.Transport
    ) -> asyncio.Protocol:
        identity = identity_of(transport, cluster=self._cluster, now=self._clock())
        if identity is None or identity.role is not Role.MANAGER:
            raise CertificateError("only managers speak Raft")
        self._slots.assign_raft(connection, identity.node)
        return self._raft()

    def _review(self, connection: Connection, host: str) -> None:
        """End a connection that is nobody's who belongs here, or that has asked for nothing."""
        if connection.has_received_data and self._slots.member(connection) is not None:
            self._slots.assign(connection, host)  # it may have been a stranger's until now
        else:
            connection.end()
