"""The proxy's core: owns the listening sockets and dispatches events to each stage.

A client passes through `acceptor`, `connector` and `relay`. An error on a connection closes only
that connection. All sockets are in one epoll set, which is a single descriptor in the process's
main loop.
"""

import errno
import resource
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from time import monotonic, time  # noqa: TID251  (certificates expire in Unix time)

from dataplane.access import Access
from dataplane.proxy.acceptor import Acceptor
from dataplane.proxy.connections import EVENTS_MAX, IN, Connection, Connections, State, deadline
from dataplane.proxy.connector import Connector
from dataplane.proxy.datagrams import UdpRelay
from dataplane.proxy.messages import Failure, RouteStats
from dataplane.proxy.relay import Relay
from dataplane.proxy.responses import REQUEST_TIMEOUT
from dataplane.proxy.routes import UDP, V6, Credential, ProxyPort, TproxyConfig
from dataplane.proxy.scheduler import Scheduler
from dataplane.proxy.sockets import is_wanted, set_tcp_options
from dataplane.proxy.table import RouteTable
from dataplane.proxy.tls import TlsContexts

ACCEPTS_MAX = 256
"""Maximum number of connections accepted per listener and event loop iteration."""
CLIENTS_MAX = 100_000
"""Maximum number of client TCP connections in all processes, which bounds their memory."""
FLOWS_MAX = 16_384
"""Maximum number of UDP flows."""
DESCRIPTORS_SPARE = 64
"""Number of file descriptors reserved for purposes other than connections."""
_OPEN = State.OPEN
"""Looking up an enum's member is slow, and nearly every event needs this one."""


class Proxy:
    """Serves the proxied TCP and UDP ports of a node on one thread."""

    def __init__(self, *, is_worker: bool = False, rotation: int = 0) -> None:
        """Initialize a proxy without ports.

        Args:
            is_worker: Serve TCP ports without their listening sockets. Clients arrive by `adopt`.
            rotation: The offset at which each route's round robin starts. It should be random, so
                that the processes of all nodes do not start with the same replica.
        """
        self._rotation = rotation
        self._is_worker = is_worker
        self.dispatch: Callable[[socket.socket, int], None] = self.adopt
        """Takes each accepted connection, with its port. It may pass it to another process."""
        self.descriptors_reserved = 0
        """Number of descriptors kept free for connections that are moving between processes."""
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._descriptors = descriptors - DESCRIPTORS_SPARE
        self._descriptors_free = self._descriptors
        """Those that the listeners leave for clients and flows, once all have arrived."""
        self._desired: dict[int, ProxyPort] = {}
        """The ports of the latest `apply`, with an entry for each port of a range."""
        self._connections = Connections()
        self._scheduler = Scheduler(self._connections)
        self._contexts = TlsContexts()
        self._relay = Relay(self._connections, self._scheduler, self._reconnect)
        self._connector = Connector(self._connections, self._relay)
        self._acceptor = Acceptor(
            self._connections, self._contexts, self._connector, self._relay, self._scheduler
        )
        self._datagrams = UdpRelay(rotation)
        self._connections.epoll.register(self._datagrams.fileno(), IN)
        self._listeners: dict[int, socket.socket] = {}
        self._tables: dict[int, RouteTable] = {}
        """By port, or by the first port of a range. A worker has tables but no listeners."""
        self._ports: dict[int, int] = {}
        """The port of each listener, by descriptor."""
        self._route_credentials: set[tuple[str, str, str]] = set()
        """Name, credential digest and client CA ID of each route."""
        self._restrictions: set[tuple[int, str, Access]] = set()
        """Port, name and access of each restricted route."""

    @property
    def ports(self) -> frozenset[int]:
        """The port numbers that the proxy listens on.

        The numbers include the flags of `ProxyPort.port`.
        """
        return frozenset(self._listeners) | self._datagrams.listeners.keys()

    @property
    def is_idle(self) -> bool:
        """Whether the proxy has no TCP connections."""
        return not len(self._connections)

    @property
    def clients(self) -> int:
        """The number of client TCP connections in any state."""
        return len(self._connections.clients)

    @property
    def has_work(self) -> bool:
        """Whether `handle_events` must be called even if `fileno` is not readable."""
        return self._scheduler.has_work

    def listeners(self) -> list[int]:
        """Return the descriptors of the listening sockets, sorted by port."""
        found = {**self._listeners, **self._datagrams.listeners}
        return [found[port].fileno() for port in sorted(found)]

    def fileno(self) -> int:
        """Return a descriptor that is readable whenever `handle_events` has new events."""
        return self._connections.epoll.fileno()

    def wake_at(self) -> float:
        """Return when `handle_timeouts` must be called next, in monotonic seconds."""
        return self._connections.wake_at()

    def apply(
        self,
        ports: Sequence[ProxyPort],
        credentials: Sequence[Credential],
        listeners: Mapping[int, socket.socket],
        transparency: TproxyConfig | None = None,
        *,
        keeps_hostnames: bool = False,
    ) -> None:
        """Replace the proxy's ports, routes and TLS certificates.

        Established connections are kept, unless a changed restriction denies them, or they were not
        verified against a hostname's changed client CA. Their next requests use the new routes.

        Args:
            ports: All ports to serve. A port without a listening socket is skipped.
            credentials: All certificates and keys that the routes refer to.
            listeners: Sockets for new ports, by port. The proxy takes ownership and closes those
                that it does not need.
            transparency: Selects the clients whose source IP address the replicas see. If None,
                replicas always see the proxy's address.
            keeps_hostnames: Replace only the PLAIN ports, and keep the credentials.
        """
        if not keeps_hostnames:
            self._contexts.set_credentials(credentials)
        self._connector.transparency = self._datagrams.transparency = transparency
        previous = self._desired
        desired = self._desired = {number: port for port in ports for number in port.numbers}
        kept = {port for port, it in self._tables.items() if keeps_hostnames and it.plain is None}
        hostnames = self._hostnames()
        self._close(
            port
            for port, listener in {**self._listeners, **self._datagrams.listeners}.items()
            if port not in kept
            and (port not in desired or desired[port] is not previous.get(port))
            and not is_wanted(listener, desired.get(port))
        )
        held = self.ports
        for port, listener in listeners.items():
            if port not in held and is_wanted(listener, desired.get(port)):
                self._listen(port, listener)
            else:
                listener.close()
        self._apply_routes(ports, kept)
        routes = [(port.port, route) for port in ports for route in port.routes]
        restrictions = {
            (port, route.name, route.access) for port, route in routes if route.access.is_restricted
        }
        if restrictions - self._restrictions:
            self._replace_closed_tables()
            self._acceptor.close_denied(desired)
        self._restrictions = restrictions
        route_credentials = {(it.name, it.credential, it.client_ca_id) for _, it in routes}
        if not keeps_hostnames and route_credentials != self._route_credentials:
            self._route_credentials = route_credentials
            self._replace_closed_tables()
            self._acceptor.close_unverified()
        if hostnames != self._hostnames():
            self._review_clients()

    def set_handover(self, channel: socket.socket | None) -> None:
        """Take ownership of the channel to HAProxy, and close the previous one."""
        if self._connector.handover is not None:
            self._connector.handover.close()
        self._connector.handover = channel

    def stats(self) -> tuple[RouteStats, ...]:
        """Return the counters of all routes."""
        found = (it for port, table in self._tables.items() for it in table.stats(port))
        return (*found, *self._datagrams.stats())

    def take_stats(self) -> tuple[RouteStats, ...]:
        """Return the nonzero counters of the TCP routes, and reset them."""
        found = tuple(
            stats
            for stats in self.stats()
            if stats.connections or stats.requests or stats.failures or stats.traffic
        )
        for table in self._tables.values():
            table.reset_stats()
        return found

    def add_stats(self, routes: Iterable[RouteStats]) -> None:
        """Add the result of `take_stats` to the counters of the routes that still exist."""
        for route in routes:
            if route.port in self._tables:
                self._tables[route.port].add_stats(route)

    def adopt(self, sock: socket.socket, port: int, *, is_full: bool = False) -> None:
        """Take ownership of an accepted connection that no process has read from, and serve it.

        Args:
            sock: The client's socket.
            port: The `ProxyPort.port` that it connected to.
            is_full: Evict one client, because all processes together have `CLIENTS_MAX`.
        """
        table = self._tables.get(self._desired[port].port if port in self._desired else port)
        if table is None:  # the port has just been removed
            sock.close()
            return
        limit = self._clients_max()
        self._acceptor.add(sock, table, max(1, min(limit, self.clients) if is_full else limit))

    def handle_events(self) -> None:
        """Process a bounded batch of socket events without blocking."""
        connections = self._connections
        accepting: list[int] = []
        for fd, events in connections.epoll.poll(0, EVENTS_MAX):
            connection = connections.get(fd)
            if connection is not None:
                self._scheduler.add(connection, events)
            elif fd in self._ports:
                accepting.append(self._ports[fd])
            elif fd == self._datagrams.fileno():
                self._datagrams.run_round()
        self._scheduler.run_round(self._handle)
        connections.release()
        for port in accepting:  # last, because it reuses the descriptors of evicted clients
            self._accept(port)

    def close_idle(self) -> None:
        """Expire connections, UDP flows and session ticket keys. Call it every few seconds."""
        now, unix_now, connections = monotonic(), time(), self._connections
        self._contexts.rotate(now)
        self._datagrams.close_idle(now)
        for client in list(connections.clients):
            if client.state not in (State.OPEN, State.DETACHED):
                continue
            if client.tls is not None and client.tls.expires_at <= unix_now:
                client.target.failures[Failure.DENIED] += 1
                connections.close(client)
            elif deadline(client) <= now:
                client.target.failures[Failure.TOO_SLOW] += 1
                connections.close(client)
        connections.release()

    def handle_timeouts(self) -> None:
        """Close or fail over the connections whose timeout has expired."""
        for connection in self._connections.expired():
            try:
                self._handle_timeout(connection)
            except OSError:
                self._connections.close(connection)
        self._connections.release()

    def stop_listening(self, kept_max: int = 0) -> None:
        """Close the listening sockets, except for those of the lowest `kept_max` ports.

        Like a worker, the proxy keeps its routes, and `apply` still changes them.
        """
        self._close(sorted(self.ports)[kept_max:])
        self._is_worker = True

    def close(self) -> None:
        """Close all connections and listening sockets."""
        self.stop_listening()
        self._connections.close_all()
        self._datagrams.close()
        self.set_handover(None)

    def _apply_routes(self, ports: Sequence[ProxyPort], kept: set[int]) -> None:
        """Give each port or range that is served its routes, and leave the tables in `kept`."""
        held = self.ports
        bound = [it for it in ports if not held.isdisjoint(it.numbers)]
        served = [it for it in ports if it.is_listening] if self._is_worker else bound
        planned = 0 if self._is_worker else sum([it.count for it in ports if it.is_listening])
        self._descriptors_free = self._descriptors - planned - len(kept)
        self._tables = {
            port: self._tables.get(port) or RouteTable(self._rotation)
            for port in (*kept, *[it.port for it in served if not it.port & UDP])
        }
        for port in ports:
            if port.port in self._tables and self._tables[port.port].applied is not port:
                self._tables[port.port].apply(port)
        self._acceptor.front_ends.apply(self._tables.values())
        self._datagrams.apply(
            self._desired, [it for it in bound if it.port & UDP], self._flows_max()
        )

    def _accept(self, port: int) -> None:
        for _ in range(ACCEPTS_MAX):
            try:
                sock, _ = self._listeners[port].accept()
            except OSError:  # no pending connection, or it was aborted
                return
            self.dispatch(sock, port)

    def _flows_max(self) -> int:
        return max(1, min(FLOWS_MAX, self._descriptors_free // 2))

    def _clients_max(self) -> int:
        """Return the client limit, which reserves a descriptor for each client's replica."""
        free = self._descriptors_free - self.descriptors_reserved
        if self._datagrams.listeners:
            free -= self._flows_max()
        return min(CLIENTS_MAX, free // 2)

    def _handle(self, connection: Connection, events: int) -> None:
        peer = connection.peer
        if connection.state is _OPEN and peer is not None:
            self._relay.handle(connection, peer, events)
            return
        match connection.state:
            case State.DETACHED:
                self._relay.resume(connection)
            case State.PROXY_HEADER:
                self._acceptor.read_proxy_header(connection)
            case State.HELLO:
                self._acceptor.read_hello(connection)
            case State.HANDSHAKE:
                self._acceptor.continue_handshake(connection)
            case State.CONNECTING if peer is not None:
                self._connector.handle(connection, peer)
            case State.WAITING:
                # leave its data unread until a replica is connected
                self._connections.ignore(connection)
            case State.UNAVAILABLE:
                self._connector.refuse(connection)
            case State.LINGERING:
                self._relay.linger(connection)
            case _:
                self._connections.close(connection)

    def _handle_timeout(self, connection: Connection) -> None:
        if connection.state is State.CONNECTING and connection.peer is not None:
            if not connection.pending:  # otherwise the result is only waiting in the queue
                self._connector.fail_over(connection, connection.peer, errno.ETIMEDOUT)
            return
        if connection.state is State.LINGERING:
            self._relay.stop_lingering(connection)
            return
        connection.target.failures[Failure.TOO_SLOW] += 1
        if connection.state in (State.OPEN, State.DETACHED):
            self._relay.answer(connection, REQUEST_TIMEOUT)
        else:
            self._connections.close(connection)

    def _replace_closed_tables(self) -> None:
        """Give the TLS clients of a closed port the current routes, if need be those of IPv4."""
        for client in self._connections.clients:
            if client.server_name or client.has_tls:
                port, tables = client.table.port, self._tables
                current = tables.get(port) or tables.get(port & ~V6)
                if current is not None:
                    client.table = current
                elif client.table.applied is None or client.table.applied.routes:
                    client.table.apply(ProxyPort(port, ()))

    def _hostnames(self) -> list[ProxyPort | None]:
        return [table.applied for table in self._tables.values() if table.plain is None]

    def _review_clients(self) -> None:
        self._replace_closed_tables()
        for client in list(self._connections.clients):
            try:
                self._relay.review(client)
            except OSError:
                self._connections.close(client)
        self._connections.release()

    def _reconnect(self, client: Connection) -> None:
        if client.front is None:
            self._connector.connect(client)
        else:
            self._acceptor.front_ends.connect(client, client.front)

    def _listen(self, port: int, listener: socket.socket) -> None:
        if port & UDP:
            self._datagrams.listen(port, listener)
            return
        listener.setblocking(False)
        set_tcp_options(listener)
        self._listeners[port] = listener
        self._ports[listener.fileno()] = port
        self._connections.epoll.register(listener.fileno(), IN)

    def _close(self, ports: Iterable[int]) -> None:
        closed = set(ports)
        self._datagrams.close_ports(port for port in closed if port & UDP)
        for port in closed & self._listeners.keys():
            listener = self._listeners.pop(port)
            del self._ports[listener.fileno()]
            self._connections.epoll.unregister(listener.fileno())
            listener.close()
