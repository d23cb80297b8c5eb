"""Serves the API on a manager's TCP port, to users with a client certificate.

Driven by `run`. Users and their authority are in the cluster's state (`users`), as this manager has
it, so the port also answers while there is no leader. A node without that state hangs up.

Invariants: every request carries the role of its connection's user (`access`); the connections of
a user who was removed, or whose certificate has expired, end within `REVOCATION_CHECK_PERIOD_S`.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from hashlib import sha256
from typing import cast

from aiohttp import web
from aiohttp.http import RawRequestMessage

from cluster.aio.task_group import TaskGroup
from cluster.aio.tls_bridge import TlsBridge
from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.http.access import ROLE_HEADER, USER_HEADER
from cluster.api.http.request import API_VERSION, error_response
from cluster.model.cluster import RootCa
from cluster.model.user import User
from gossip.connections import AcceptQueue, ConnectionLimit

logger = logging.getLogger(__name__)

HANDSHAKES_MAX = 32
"""Under way; as many may wait."""
CONNECTIONS_MAX = 64
DESCRIPTORS_MAX = 2 * HANDSHAKES_MAX + 4 * CONNECTIONS_MAX
HANDSHAKE_S = 5.0
ACCEPT_PAUSE_S = 0.1
"""After the machine had no descriptor left for a connection."""
REVOCATION_CHECK_PERIOD_S = 1.0
_NO_USER = "this certificate is no user's any more: an administrator can `hivewire user add` again"


class TcpPort:
    """The listening socket and its connections."""

    def __init__(
        self, backend: ClusterStore, api: web.Server, address: tuple[str, int], names: Sequence[str]
    ) -> None:
        """Listen. names: what else clients call this machine. Raises OSError."""
        self._backend = backend
        self._api = api
        self._names = (*names, address[0], backend.engine_info().hostname, "localhost", "127.0.0.1")
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        listener = socket.create_server(address, family=family)
        listener.setblocking(False)
        self._queue = AcceptQueue(listener, waiting_max=HANDSHAKES_MAX, silent_s=HANDSHAKE_S)
        self._handshakes = ConnectionLimit[socket.socket](HANDSHAKES_MAX)
        self._connections = ConnectionLimit[socket.socket](CONNECTIONS_MAX)
        self._context = lru_cache(maxsize=1)(self._make_context)
        logger.info("API listens for users at address=%s port=%d", *address)

    async def run(self) -> None:
        """Serve until cancelled."""
        async with TaskGroup() as group:
            while True:
                try:
                    tcp, (host, _) = await self._queue.accept()
                except OSError as error:
                    logger.warning("connection not accepted: error=%s", error)
                    await asyncio.sleep(ACCEPT_PAUSE_S)
                else:
                    group.create_task(self._serve(tcp, host))

    def close(self) -> None:
        """Stop listening."""
        self._queue.close()

    def _make_context(self, ca: RootCa, address: str) -> ssl.SSLContext:
        from cluster.ca.users import server_context  # noqa: PLC0415  (only managers need it)

        return server_context(ca, (*self._names, address), self._backend.now())

    async def _serve(self, tcp: socket.socket, host: str) -> None:
        self._queue.begin(tcp)
        cluster = self._backend.snapshot().cluster
        with tcp:
            if cluster is None or cluster.user_ca is None:
                return
            try:
                context = self._context(cluster.user_ca, self._backend.membership().address)
                tls = TlsBridge(tcp, context, None)
                with _counted(self._handshakes, host, tcp):
                    certificate = await asyncio.wait_for(tls.handshake(), HANDSHAKE_S)
                fingerprint = sha256(certificate).digest()
                with _counted(self._connections, fingerprint.hex(), tcp):
                    await self._serve_http(tls, fingerprint)
            except OSError as error:
                logger.debug("no connection: address=%s error=%r", host, error)

    async def _serve_http(self, tls: TlsBridge, fingerprint: bytes) -> None:
        server = web.Server(
            self._handle,
            request_factory=partial(self._make_request, fingerprint),
            access_log=None,
            auto_decompress=False,
        )
        ours, theirs = socket.socketpair()
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(server, theirs)
        try:
            async with TaskGroup() as group:
                bridging = group.create_task(tls.bridge(ours))
                while not bridging.done():
                    await asyncio.wait([bridging], timeout=REVOCATION_CHECK_PERIOD_S)
                    if self._user(fingerprint) is None:
                        bridging.cancel()
        finally:
            ours.close()
            transport.close()  # its request may go on, as that of `docker exec --detach` does

    def _make_request(
        self, fingerprint: bytes, message: RawRequestMessage, *rest: object
    ) -> web.BaseRequest:
        # Not `request.clone`: the application adds its headers only to the answer of the original.
        user, headers = self._user(fingerprint), message.headers.copy()
        headers[USER_HEADER] = user.name if user else ""
        headers[ROLE_HEADER] = user.role.value if user else ""
        make = cast("Callable[..., web.BaseRequest]", self._api.request_factory)
        return make(message._replace(headers=type(message.headers)(headers)), *rest)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.headers[USER_HEADER]:
            return await self._api.request_handler(request)
        response = error_response(403, _NO_USER)
        response.headers["Api-Version"] = API_VERSION  # or docker blames the daemon's version
        return response

    def _user(self, fingerprint: bytes) -> User | None:
        cluster, now = self._backend.snapshot().cluster, self._backend.now()
        users = () if cluster is None else cluster.users
        return next((u for u in users if u.fingerprint == fingerprint and now < u.expires_at), None)


@contextmanager
def _counted(
    limit: ConnectionLimit[socket.socket], holder: str, tcp: socket.socket
) -> Generator[None]:
    if (surplus := limit.add(holder, tcp)) is not None:
        with suppress(OSError):  # it has just ended
            surplus.shutdown(socket.SHUT_RDWR)
    try:
        yield
    finally:
        limit.remove(holder, tcp)
