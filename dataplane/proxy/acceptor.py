"""Accepts client connections, selects their route by SNI, and performs the TLS handshake.

The ClientHello is read with MSG_PEEK, which leaves it in the socket for OpenSSL. This allows the
hostname's `SSLContext` (certificate, client CA and ALPN protocols) to be chosen before the
handshake starts. The usual alternative, switching contexts in `sni_callback`, is unsafe: OpenSSL
would not enforce the new context's client certificate requirement.
"""

import socket
from collections.abc import Mapping

from dataplane.proxy.client_hello import (
    HANDSHAKE,
    ClientHello,
    MalformedHelloError,
    read_hello_untrusted,
)
from dataplane.proxy.connections import EDGE_TRIGGERED, IN, Connection, Connections, State
from dataplane.proxy.connector import Connector
from dataplane.proxy.forwarded import FrontEnd
from dataplane.proxy.front_ends import FrontEnds
from dataplane.proxy.http1 import HEAD_BYTES_MAX, MalformedRequestError
from dataplane.proxy.messages import Failure
from dataplane.proxy.proxy_protocol import (
    HEADER_BYTES_MAX,
    MalformedProxyHeaderError,
    ProxyHeader,
    read_proxy_header_untrusted,
)
from dataplane.proxy.relay import AGAIN, Relay
from dataplane.proxy.responses import (
    BAD_REQUEST,
    NOT_FOUND,
    challenge_response,
    read_plain_untrusted,
)
from dataplane.proxy.routes import ProtocolMode, ProxyPort, ProxyRoute
from dataplane.proxy.scheduler import Scheduler
from dataplane.proxy.table import RouteTable, Target
from dataplane.proxy.tls import TlsContexts, TlsStream
from dataplane.sidecar.privileges import reset_connection
from dataplane.sidecar.shares import holder_of

HANDSHAKES_MAX = 4096
"""Maximum number of TLS handshakes in progress at once.

When it is exceeded, the proxy closes one connection of the client IP address that has the most
handshakes in progress.
"""
ADDRESS_HANDSHAKES_MAX = HANDSHAKES_MAX // 2
"""Maximum number of TLS handshakes in progress from one client IP address.

It keeps a single address from locking out all others. Many users behind one NAT address are not
affected: 2,048 concurrent handshakes are more than a CPU core can complete in a second.
"""
HELLO_S_MAX = HANDSHAKE_S_MAX = 5.0
_ALERT = b"\x15\x03\x01\x00\x02\x02"
"""Prefix of a fatal TLS alert record (RFC 8446, 6)."""
DECODE_ERROR, INTERNAL_ERROR = _ALERT + b"\x32", _ALERT + b"\x50"
UNRECOGNIZED_NAME = _ALERT + b"\x70"
ACCESS_DENIED = _ALERT + b"\x31"


class Acceptor:
    """Handles client connections from `accept` until their route is selected and TLS is set up."""

    def __init__(
        self,
        connections: Connections,
        contexts: TlsContexts,
        connector: Connector,
        relay: Relay,
        scheduler: Scheduler,
    ) -> None:
        """Initialize the acceptor.

        Args:
            connections: The proxy's connection table.
            contexts: TLS contexts of the current credentials.
            connector: Connects admitted clients to a replica.
            relay: Sends the final response to rejected and redirected clients.
            scheduler: Queues new connections for their first read.
        """
        self._connections = connections
        self._contexts = contexts
        self._connector = connector
        self._relay = relay
        self._scheduler = scheduler
        self.front_ends = FrontEnds(connections, contexts, connector, relay)
        self._buffer = bytearray(HEAD_BYTES_MAX)

    def add(self, sock: socket.socket, table: RouteTable, clients_max: int) -> None:
        """Take ownership of an accepted connection and queue it for reading.

        Args:
            sock: The client's socket.
            table: The routes of the port that it connected to.
            clients_max: Maximum number of client connections. When it is exceeded, the proxy closes
                one connection of the client IP address that has the most.
        """
        connections = self._connections
        try:
            address: str = sock.getpeername()[0]
        except OSError:  # the client has already reset the connection
            sock.close()
            return
        sock.setblocking(False)
        is_balancer = table.is_balancer(address) or self._is_other_proxy(sock, address, table)
        client = Connection(sock, State.PROXY_HEADER if is_balancer else State.HELLO, table)
        connections.add(client)
        connections.charge(client, holder_of(address))
        if not is_balancer:
            self.front_ends.identify(client, address)
        if not is_balancer and self._exceeds_address_limit(client):
            connections.close(client)
        else:
            connections.limit(client, HELLO_S_MAX)
            self._scheduler.add(client, IN)
        if len(connections.handshaking) > HANDSHAKES_MAX:
            connections.evict(connections.handshaking.victim())
        while len(connections.clients) > clients_max:
            connections.evict(connections.clients.victim())
        connections.release()

    def read_proxy_header(self, balancer: Connection) -> None:
        """Read the client's address from a load balancer's PROXY header, once it is complete."""
        try:
            data = bytes(self._peek(balancer)[:HEADER_BYTES_MAX])
            header: ProxyHeader | None = ProxyHeader(0, None)
            if not data or data[0] != HANDSHAKE or self._needs_header(balancer):
                header = read_proxy_header_untrusted(data) if data else None
        except MalformedProxyHeaderError:
            answer = BAD_REQUEST if balancer.table.has_redirects else DECODE_ERROR
            self._refuse(balancer, Failure.PROXY_HEADER, answer)
            return
        if header is None:
            self._connections.watch(balancer, IN | EDGE_TRIGGERED)
            return
        if header.size_bytes:
            balancer.sock.recv(header.size_bytes)
        balancer.proxied_addresses = header.ends
        balancer.state = State.HELLO
        if header.ends:
            self._connections.charge(balancer, holder_of(header.ends.client))
            self.front_ends.identify(balancer, header.ends.client)
        if header.ends and self._exceeds_address_limit(balancer):
            self._connections.close(balancer)
        else:
            self._scheduler.add(balancer, IN)  # the handshake uses the client's time slice

    def read_hello(self, client: Connection) -> None:
        """Read the ClientHello or plain HTTP request, and route the client once it is complete."""
        if client.table.plain is not None:
            client.target = client.table.plain
            if client.is_admitted_by(client.target.route.access):
                self._admit(client)
            else:
                self._deny(client)
            return
        data = self._peek(client)
        if not data:
            self._connections.watch(client, IN | EDGE_TRIGGERED)
            return
        if data[0] != HANDSHAKE and self.front_ends.takes_plaintext(client):
            self.front_ends.start(client)
            return
        if client.table.has_redirects and data[0] != HANDSHAKE:
            self._redirect(client, bytes(data))
            return
        try:
            hello = read_hello_untrusted(data)
        except MalformedHelloError:
            self._refuse(client, Failure.MALFORMED_HELLO, DECODE_ERROR)
            return
        if hello is None:
            # The peeked data stays in the socket and would keep a level-triggered poll busy.
            self._connections.watch(client, IN | EDGE_TRIGGERED)
        else:
            self._route(client, hello)

    def continue_handshake(self, client: Connection) -> None:
        """Continue a client's TLS handshake, and connect it to a replica when that is done.

        Raises:
            OSError: If the handshake fails.
        """
        if client.tls is None:
            raise ConnectionAbortedError(
                "cannot continue the handshake: connection does not use TLS"
            )
        try:
            client.tls.do_handshake()
        except AGAIN:
            self._connections.watch(client, IN)
            return
        except OSError:
            client.target.failures[Failure.HANDSHAKE] += 1
            raise
        finally:
            if (context := client.tls.tainted_context) is not None:
                self._contexts.discard(context)
        if client.front is None or not client.target.route.mode.has_requests:
            self._admit(client)
        elif client.tls.is_h2:  # its visitors are not known here, so it gets a share of its own
            self._connections.charge(client, f"{client.holder} {client.fd}")
            self._admit(client)
        else:
            self.front_ends.start(client)

    def close_unverified(self) -> None:
        """Close client connections that predate a change of their hostname's mutual TLS settings.

        If a hostname requires client certificates, a connection stays open only if it was verified
        against the current client CA bundle, or against an earlier bundle that the current one
        fully contains. A node that has stopped terminating TLS can compare only the bundles' IDs.
        """
        for client in list(self._connections.clients):
            target = client.table.find(client.server_name)
            if target is None or client.target is client.table.unrouted:
                continue
            if client.target.route.mode is ProtocolMode.FORWARD:
                continue  # the node that terminates it decides
            route = target.route
            if required := self._contexts.client_ca(route.credential):
                is_verified = bool(client.client_ca) and client.client_ca in required
            else:
                is_verified = route.client_ca_id in ("", client.target.route.client_ca_id)
            if not is_verified:
                self._connections.close(client)
        self._connections.release()

    def close_denied(self, ports: Mapping[int, ProxyPort]) -> None:
        """Reset the client connections that the current restrictions of `ports` do not admit.

        This includes the clients of a port whose listening socket has been replaced or closed.
        `ports` has an entry for each port of a range.
        """
        for client in list(self._connections.clients):
            target = client.table.plain or client.table.find(client.server_name)
            if target is None or not (client.table.plain or client.server_name):
                continue  # it is checked when it gets a route
            if client.front is not None and client.target.route.mode is ProtocolMode.FORWARD:
                continue  # the node that reads its requests decides
            route, port = target.route, ports.get(client.table.port + client.port_offset)
            if port is not None and client.table.plain:
                route = port.routes[0]
            if not client.is_admitted_by(route.access, self._connector.transparency):
                self._deny(client)
        self._connections.release()

    def _deny(self, client: Connection) -> None:
        client.target.failures[Failure.DENIED] += 1
        reset_connection(client.sock)
        self._connections.close(client)

    def _is_other_proxy(self, sock: socket.socket, address: str, table: RouteTable) -> bool:
        """Return whether another node forwards this TLS connection, maybe with a PROXY header.

        The header is optional, because only clients whose address matters get one. A client cannot
        supply its own: the other node forwards only connections that start with a ClientHello.
        """
        tproxy = self._connector.transparency
        is_tls = table.plain is None and not table.has_redirects
        if not is_tls or tproxy is None or not tproxy.is_proxy(address):
            return False
        local: str = sock.getsockname()[0]
        return local == str(tproxy.tunnel_address)

    def _needs_header(self, client: Connection) -> bool:
        return client.table.is_balancer(client.sock.getpeername()[0])

    def _exceeds_address_limit(self, client: Connection) -> bool:
        """Return whether the client's address has too many handshakes in progress."""
        if self._connections.handshaking.count(client.holder) <= ADDRESS_HANDSHAKES_MAX:
            return False
        if client.front is not None:  # it connects for many visitors
            return False
        client.target.failures[Failure.TOO_MANY_OF_ADDRESS] += 1
        return True

    def _peek(self, client: Connection) -> memoryview:
        """Return the client's pending data, which may be empty, without consuming it."""
        try:
            size = client.sock.recv_into(self._buffer, 0, socket.MSG_PEEK)
        except BlockingIOError:
            size = 0
        else:
            if not size:
                raise ConnectionResetError("connection closed by client")
        return memoryview(self._buffer)[:size]

    def _route(self, client: Connection, hello: ClientHello) -> None:
        """Select the route for a ClientHello, and start the handshake if it terminates TLS."""
        target = client.table.find(hello.route) or self._default_target(client, hello)
        if target is None:
            self._refuse(client, Failure.UNKNOWN_NAME, UNRECOGNIZED_NAME)
            return
        client.target = target
        route = target.route
        mode = route.mode
        if mode is ProtocolMode.ROUTED and not self._offers_h2(client, hello, route):
            mode = ProtocolMode.HTTP
        is_parsed = mode is ProtocolMode.HTTP and bool(route.credential)
        # A front end's requests are checked one by one, here or on the next node.
        if client.front is None or not (is_parsed or mode is ProtocolMode.FORWARD):
            client.server_name = hello.route
            if not client.is_admitted_by(route.access, self._connector.transparency):
                self._refuse(client, Failure.DENIED, ACCESS_DENIED)
                return
        if not route.credential:
            self._admit(client)
            return
        context = self._contexts.get(route.credential, mode)
        if context is None:
            self._refuse(client, Failure.CREDENTIAL, INTERNAL_ERROR)
            return
        client.tls = TlsStream(client.sock, context)
        client.tls.client_ca = self._contexts.client_ca(route.credential)
        client.state = State.HANDSHAKE
        self._connections.limit(client, HANDSHAKE_S_MAX)
        self.continue_handshake(client)

    def _default_target(self, client: Connection, hello: ClientHello) -> Target | None:
        """Return a target for the handshake of a front end that names none of the hostnames.

        Load balancers that terminate TLS, and their health checks, often send no server name.
        """
        if client.front is None:
            if hello.name or not (client.proxied_addresses or self._needs_header(client)):
                return None
            client.front = FrontEnd(client.ends.client)
        route = self.front_ends.default_route(client.table)
        return None if route is None else client.table.find(route.name)

    def _offers_h2(self, client: Connection, hello: ClientHello, route: ProxyRoute) -> bool:
        """Return whether a client of a ROUTED route may use HTTP/2.

        Only in HTTP/1.1 can the proxy respond with 503, or check a visitor's address, answer an
        ACME challenge and change the hostname. A front end gets HTTP/2 only if it needs it.
        """
        if self._connector.handover is None:
            return False
        if client.front is None:
            return True
        if route.access.is_restricted or client.table.find(hello.route) is None:
            return False
        return b"h2" in hello.protocols and (
            route.has_h2_replicas or b"http/1.1" not in hello.protocols
        )

    def _admit(self, client: Connection) -> None:
        self._connections.admitted(client)
        client.target.connections += 1
        self._connector.connect(client)

    def _redirect(self, client: Connection, data: bytes) -> None:
        """Respond to a plain HTTP request with a redirect, an ACME response or an error."""
        try:
            request = read_plain_untrusted(data)
        except MalformedRequestError:
            self._refuse(client, Failure.MALFORMED_REQUEST, BAD_REQUEST)
            return
        if request is None:
            self._connections.watch(client, IN | EDGE_TRIGGERED)
            return
        proof = client.table.key_authorizations.get(request.token)
        if proof is not None:
            self._connections.admitted(client)
            self._relay.answer(client, challenge_response(proof))
            return
        target = client.table.find(request.name)
        if target is None or target.route.mode is not ProtocolMode.REDIRECT:
            self._refuse(client, Failure.UNKNOWN_NAME, NOT_FOUND)
            return
        target.connections += 1
        target.requests += 1
        self._connections.admitted(client)
        self._relay.answer(client, request.redirect())

    def _refuse(self, client: Connection, failure: Failure, answer: bytes) -> None:
        """Count a failure and send the client a final error response."""
        client.target.failures[failure] += 1
        self._connections.admitted(client)
        self._relay.answer(client, answer)
