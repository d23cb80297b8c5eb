"""Serves the API on a manager's TCP port to users who authenticate with a client certificate.

The list of users and the CA that signs their certificates are stored in the cluster state (see
`admin.users`). The manager reads them from its local copy of that state, so the port also works
without a Raft leader. A node that has no such copy, such as a worker, closes every connection.

Invariants: every request carries the role of the connection's user (see `http.access`). When a user
is removed or the certificate expires, that user's connections accept no further input, and are
closed within `REVOCATION_CHECK_PERIOD_S`.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache, partial
from hashlib import sha256
from typing import cast

from aiohttp import web
from aiohttp.http import RawRequestMessage

from cluster.aio.tls_bridge import TlsBridge
from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.http.access import FINGERPRINT_HEADER, ROLE_HEADER, USER_HEADER
from cluster.api.http.connection_quota import ConnectionQuota, refusing_server
from cluster.api.http.request import (
    API_VERSION,
    HEADER_BYTES_MAX,
    HEADERS_MAX,
    REQUEST_LINE_BYTES_MAX,
    error_response,
)
from cluster.ca.users import server_context
from cluster.model.cluster import RootCa, User, UserRole
from cluster.model.errors import UnavailableError
from gossip.connections import AcceptQueue, ConnectionLimit

logger = logging.getLogger(__name__)

HANDSHAKES_MAX = 32
"""The maximum number of TLS handshakes in progress. The same number may be queued."""
READERS_CONNECTIONS_MAX = 64
"""The limit of all read-only users together. Each connection can hold a tunnel to a node."""
READER_CONNECTIONS_MAX = 48
HANDSHAKE_S = 5.0
ACCEPT_PAUSE_S = 0.1
"""The delay after a failed accept, which usually means that file descriptors are exhausted."""
REVOCATION_CHECK_PERIOD_S = 1.0
_NO_USER = (
    "the client certificate was revoked or has expired: an administrator can issue a new one with "
    "`hivewire user add NAME`"
)
_SUSPENDED = (
    "this user is suspended, because the cluster was restored from a backup: if that lasts, an "
    "administrator can issue a new certificate with `sudo hivewire user add NAME` on a manager"
)


def descriptors_max(connections_max: int) -> int:
    """Return the number of file descriptors that the port needs, also for refused connections."""
    return 2 * HANDSHAKES_MAX + 4 * connections_max


class TcpPort:
    """The API's TLS listener and its connections."""

    def __init__(
        self,
        backend: ClusterStore,
        api: web.Server,
        address: tuple[str, int],
        names: Sequence[str],
        quota: ConnectionQuota,
    ) -> None:
        """Bind the listening socket.

        Args:
            backend: The source of the users and their CA.
            api: The server that handles authenticated requests.
            address: The host and port to listen on.
            names: Additional hostnames and addresses for the server certificate.
            quota: The limit on the users' connections.

        Raises:
            OSError: If the address cannot be bound.
        """
        self._backend = backend
        self._api = api
        loopback = ("localhost", "127.0.0.1", "::1")
        self._names = (*names, address[0], backend.engine_info().hostname, *loopback)
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        listener = socket.create_server(address, family=family)
        listener.setblocking(False)
        self._queue = AcceptQueue(listener, waiting_max=HANDSHAKES_MAX, defer_accept_s=HANDSHAKE_S)
        self._handshakes = ConnectionLimit[socket.socket](HANDSHAKES_MAX)
        self._quota = quota
        self._refused = ConnectionLimit[socket.socket](quota.refused_max)
        self._context = lru_cache(maxsize=1)(self._make_context)
        logger.info("API listening with mutual TLS: address=%s port=%d", *address)

    async def run(self) -> None:
        """Accept and serve connections until canceled."""
        async with asyncio.TaskGroup() as group:
            while True:
                try:
                    tcp, (host, _) = await self._queue.accept()
                except OSError as error:
                    logger.warning("failed to accept an API connection: error=%s", error)
                    await asyncio.sleep(ACCEPT_PAUSE_S)
                else:
                    group.create_task(self._serve(tcp, host))

    def close(self) -> None:
        """Stop listening."""
        self._queue.close()

    def _make_context(self, ca: RootCa, address: str) -> ssl.SSLContext:
        return server_context(ca, (*self._names, address), self._backend.now())

    async def _serve(self, tcp: socket.socket, host: str) -> None:
        self._queue.claim(tcp)
        cluster = self._backend.snapshot().cluster
        with tcp:
            if cluster is None or cluster.user_ca is None:
                return
            try:
                context = self._context(cluster.user_ca, self._backend.membership().address)
                tls = TlsBridge(tcp, context, None)
                with _counted(self._handshakes, host, tcp):
                    async with asyncio.timeout(HANDSHAKE_S):
                        certificate = await tls.handshake()
                fingerprint = sha256(certificate).digest()
                with ExitStack() as held:
                    server = self._admit(tls, tcp, fingerprint, held)
                    await self._serve_http(tls, fingerprint, server)
            except OSError as error:
                logger.debug("API connection failed: address=%s error=%r", host, error)

    def _admit(
        self, tls: TlsBridge, tcp: socket.socket, fingerprint: bytes, held: ExitStack
    ) -> web.Server:
        """Count a connection until `held` is closed, and return the server for its requests."""
        if (user := self._user(fingerprint)) is None:  # it gets only an error, and is closed soon
            held.enter_context(_counted(self._refused, fingerprint.hex(), tcp))
            return self._server(tls, fingerprint)
        try:
            held.callback(self._quota.admit(self._shares(user)))
        except UnavailableError as error:
            held.enter_context(_counted(self._refused, fingerprint.hex(), tcp))
            return refusing_server(error)
        return self._server(tls, fingerprint)

    def _shares(self, user: User) -> dict[str, int]:
        client_max = self._quota.client_max
        if user.role is UserRole.ADMIN:
            return {f"user {user.name}": client_max}
        readers_max = min(READERS_CONNECTIONS_MAX, client_max)
        return {f"user {user.name}": READER_CONNECTIONS_MAX, "read-only users": readers_max}

    def _server(self, tls: TlsBridge, fingerprint: bytes) -> web.Server:
        return web.Server(
            partial(self._handle, tls, fingerprint),
            request_factory=partial(self._make_request, fingerprint),
            access_log=None,
            auto_decompress=False,
            max_line_size=REQUEST_LINE_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
            max_headers=HEADERS_MAX,
        )

    async def _serve_http(self, tls: TlsBridge, fingerprint: bytes, server: web.Server) -> None:
        ours, theirs = socket.socketpair()
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(server, theirs)
        try:
            async with asyncio.TaskGroup() as group:
                bridging = group.create_task(tls.bridge(ours))
                while not bridging.done():
                    await asyncio.wait([bridging], timeout=REVOCATION_CHECK_PERIOD_S)
                    if self._user(fingerprint) is None:
                        bridging.cancel()
        finally:
            ours.close()
            transport.close()  # the handler may keep running, as for `docker exec --detach`

    def _make_request(
        self, fingerprint: bytes, message: RawRequestMessage, *rest: object
    ) -> web.BaseRequest:
        # `request.clone` is unsuitable: the application adds its response headers only for the
        # original request object.
        user, headers = self._user(fingerprint), message.headers.copy()
        headers[FINGERPRINT_HEADER] = fingerprint.hex()
        headers[USER_HEADER] = user.name if user else ""
        headers[ROLE_HEADER] = user.role.value if user else ""
        make = cast("Callable[..., web.BaseRequest]", self._api.request_factory)
        return make(message._replace(headers=type(message.headers)(headers)), *rest)

    async def _handle(
        self, tls: TlsBridge, fingerprint: bytes, request: web.BaseRequest
    ) -> web.StreamResponse:
        if request.headers[USER_HEADER]:
            # The body, or the input of an `exec`, can arrive after a revocation.
            tls.is_authorized = lambda: self._user(fingerprint) is not None
            return await self._api.request_handler(request)
        cluster = self._backend.snapshot().cluster
        users = () if cluster is None else cluster.users
        is_listed = any(user.fingerprint == fingerprint for user in users)
        is_suspended = is_listed and cluster is not None and fingerprint.hex() in cluster.suspended
        response = error_response(403, _SUSPENDED if is_suspended else _NO_USER)
        response.headers["Api-Version"] = API_VERSION  # else docker reports a version mismatch
        return response

    def _user(self, fingerprint: bytes) -> User | None:
        cluster, now = self._backend.snapshot().cluster, self._backend.now()
        if cluster is None or fingerprint.hex() in cluster.suspended:
            return None
        valid = (user for user in cluster.users if now < user.expires_at)
        return next((user for user in valid if user.fingerprint == fingerprint), None)


@contextmanager
def _counted(
    limit: ConnectionLimit[socket.socket], holder: str, tcp: socket.socket
) -> Generator[None]:
    if (surplus := limit.add(holder, tcp)) is not None:
        with suppress(OSError):  # already closed
            surplus.shutdown(socket.SHUT_RDWR)
    try:
        yield
    finally:
        limit.remove(holder, tcp)
