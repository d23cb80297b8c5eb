"""Connects clients to replicas, and fails over to the next on errors."""

import errno
import socket
from ipaddress import ip_address
from time import monotonic

from dataplane.proxy.connections import IN, OUT, Connection, Connections, State
from dataplane.proxy.handover import hand_over, session_header
from dataplane.proxy.messages import Failure
from dataplane.proxy.proxy_protocol import write_proxy_header
from dataplane.proxy.relay import Relay
from dataplane.proxy.responses import unavailable
from dataplane.proxy.routes import ProtocolMode, ProxyBackend, TproxyConfig
from dataplane.proxy.sockets import bind_to_client_address, bind_to_source, open_to_replica
from dataplane.sidecar.privileges import reset_connection

CONNECT_S_MAX = 1.0
"""Timeout for connecting to one replica."""
REQUEST_S_MAX = 15.0
"""Time to wait for a client's HTTP request when no replica is available, in seconds.

The proxy answers the request with status 503 once it arrives.
"""
_ERRORS = {
    Failure.NO_REPLICA: "destination_unavailable",
    Failure.CONNECTION_REFUSED: "connection_refused",
    Failure.CONNECTION_TIMEOUT: "connection_timeout",
}
"""The Proxy-Status error type for each failure (RFC 9209, 2.3)."""


class Connector:
    """Opens a connection to a replica for each admitted client."""

    def __init__(self, connections: Connections, relay: Relay) -> None:
        """Initialize the connector. Connected pairs are passed to `relay`."""
        self._connections = connections
        self._relay = relay
        self.transparency: TproxyConfig | None = None
        """Selects the clients whose source address is preserved, or None for no clients."""
        self.handover: socket.socket | None = None
        """The channel that passes connections to HAProxy, or None if the node has none."""

    def connect(self, client: Connection) -> None:
        """Start connecting a client to the next replica of its hostname's current route."""
        client.failure = Failure.NO_REPLICA
        if client.tls is not None and client.target.route.mode.has_requests:
            target = client.current_target()
            if target is None:  # the addresses of an obsolete route may belong to other tasks
                self._connections.close(client)
                return
            if not client.tls.is_h2 or target.route.mode is ProtocolMode.ROUTED:
                client.target = target
        client.route = client.target.route
        if client.target.route.mode is ProtocolMode.ROUTED:
            self._hand_over(client)
            return
        candidates = client.target.candidates(monotonic(), client.affinity_key)
        if client.target.route.mode is ProtocolMode.FORWARD and self.transparency is not None:
            source = ip_address(client.sock.getpeername()[0])
            local = ip_address(client.sock.getsockname()[0])
            may_forward = self.transparency.may_forward
            candidates = tuple(it for it in candidates if may_forward(source, local, it.address))
        self._try(client, candidates)

    def handle(self, replica: Connection, client: Connection) -> None:
        """Handle the result of a connection attempt: start relaying, or try the next replica."""
        error = replica.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error:
            self.fail_over(replica, client, error)
            return
        version = client.target.route.proxy_protocol
        if version:  # the send buffer of a new connection has enough space
            is_forwarded = client.target.route.mode is ProtocolMode.FORWARD
            ends = client.ends if is_forwarded else client.visitor_ends
            replica.sock.send(write_proxy_header(version, ends))
        self._relay.join(client, replica)

    def refuse(self, client: Connection) -> None:
        """Send a 503 response with the failure's reason to a client that has no replica."""
        self._relay.answer(client, unavailable(_ERRORS[client.failure]))

    def fail_over(self, replica: Connection, client: Connection, error: int) -> None:
        """Temporarily eject a replica that failed to connect, and try the next one.

        Args:
            replica: The failed connection.
            client: The client that is waiting for it.
            error: The errno of the failure.
        """
        failed, *others = replica.candidates
        is_refused = error == errno.ECONNREFUSED
        client.failure = Failure.CONNECTION_REFUSED if is_refused else Failure.CONNECTION_TIMEOUT
        client.target.failures[Failure.PASSED_OVER] += 1
        if error != errno.EADDRNOTAVAIL:  # out of source ports, which is not the replica's fault
            client.target.eject(failed, monotonic())
        self._connections.close_peer(client)
        self._try(client, tuple(others))

    def _hand_over(self, client: Connection) -> None:
        """Connect a client to HAProxy, which takes the place of its replica."""
        if self.handover is None:
            self._give_up(client)
            return
        ends, tproxy = client.ends, self.transparency
        header = session_header(
            client.target.route.name,
            client.server_name,
            ends,
            preserves_source=tproxy is not None and tproxy.preserves_source(ends.client),
            private_peer="" if tproxy is None else tproxy.private_peer(ends.client),
        )
        try:
            sock = hand_over(self.handover, header)
        except OSError:
            self._give_up(client)
            return
        self._relay.join(client, self._add_peer(client, sock))

    def _add_peer(self, client: Connection, sock: socket.socket) -> Connection:
        replica = Connection(sock, State.CONNECTING, client.table)
        replica.target = client.target
        replica.holder = client.holder
        replica.peer = client
        client.peer = replica
        self._connections.add(replica)
        return replica

    def _try(self, client: Connection, candidates: tuple[ProxyBackend, ...]) -> None:
        if not candidates:
            self._give_up(client)
            return
        client.state = State.WAITING
        sock = open_to_replica(socket.SOCK_STREAM)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        # Replies to the client's address return to this node only from within the gateway pool.
        # Another node's proxy accepts a PROXY header only from this node's own address.
        route, tproxy = client.target.route, self.transparency
        is_introduced = route.mode is ProtocolMode.FORWARD and route.proxy_protocol
        if tproxy is not None and candidates[0].address in tproxy.pool and not is_introduced:
            if route.has_private_peer:
                bind_to_source(sock, tproxy.private_peer(client.ends.client))
            else:
                bind_to_client_address(sock, client.ends.client, tproxy)
        replica = self._add_peer(client, sock)
        replica.candidates = candidates
        first = candidates[0]
        error = sock.connect_ex((str(first.address), first.port + client.port_offset))
        if error not in (0, errno.EINPROGRESS):
            self.fail_over(replica, client, error)
            return
        self._connections.watch(replica, OUT)
        self._connections.limit(replica, CONNECT_S_MAX)

    def _give_up(self, client: Connection) -> None:
        client.target.failures[client.failure] += 1
        if client.rewriter is not None:
            self.refuse(client)
        elif not client.target.route.mode.has_requests or client.tls is None or client.tls.is_h2:
            reset_connection(client.sock)  # a FIN would look like a normal close
            self._connections.close(client)
        elif client.tls.has_input:
            self.refuse(client)
        else:  # a response before the request would confuse clients
            client.state = State.UNAVAILABLE
            self._connections.limit(client, REQUEST_S_MAX)
            self._connections.watch(client, IN)
