"""Relays UDP datagrams between clients and replicas, for IPv6 clients and on rootless nodes.

In these cases the kernel cannot load-balance published ports, so the proxy does it. As with
conntrack, a client keeps the same replica for as long as datagrams flow in either direction. Each
such client-to-replica association is a flow.

Invariants: there are at most `flows_max` flows. At the limit, the relay finds the client IP address
with the most flows and closes its least recently used one. All UDP sockets together get as much
time per round as all TCP connections, so a flood of datagrams cannot starve those.
"""

import select
import socket
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import IPv4Address, ip_address
from time import monotonic

from dataplane.access import OPEN
from dataplane.proxy.messages import Failure, RouteStats
from dataplane.proxy.routes import ProxyBackend, ProxyPort, ProxyRoute, TproxyConfig
from dataplane.proxy.scheduler import ROUND_S
from dataplane.proxy.sockets import (
    ANCILLARY_BYTES,
    bind_to_client_address,
    destination_of,
    open_to_replica,
    request_packet_info,
    send_from,
)
from dataplane.proxy.table import Target
from dataplane.sidecar.shares import Shares, holder_of

IDLE_S_MAX = 120.0
"""Idle timeout of a UDP flow. It matches Linux's nf_conntrack_udp_timeout_stream."""
DATAGRAMS_MAX = 64
"""Maximum number of datagrams read from one socket per event."""
SOCKETS_MAX = 64
"""Maximum number of sockets read per round. Ready sockets take turns (see epoll_wait(2))."""
_BYTES_MAX = 1 << 16

type _Client = tuple[str, int]
"""A client's IP address and port. For IPv6, the flow label and the scope follow."""
type _Replica = tuple[IPv4Address, int]


class _Flow:
    """One client's UDP flow, with the socket that is connected to its replica."""

    __slots__ = ("access", "active_at", "address", "client", "local", "port", "sock", "source")

    def __init__(
        self, port: int, client: _Client, local: bytes, address: _Replica, sock: socket.socket
    ) -> None:
        self.port = port
        self.client = client
        self.address = address
        self.access = OPEN
        """The restrictions that the client has last passed."""
        self.sock = sock
        self.local = local
        """The packed address of the node that the client sends to."""
        self.source = [send_from(local)]
        self.active_at = monotonic()


class UdpRelay:
    """Relays all published UDP ports of a node."""

    def __init__(self, rotation: int) -> None:
        """Initialize a relay without ports. Each new `Target` gets `rotation`."""
        self._rotation = rotation
        self._epoll = select.epoll()
        self._flows_max = 0
        self.transparency: TproxyConfig | None = None
        """Selects the clients whose source address is preserved, or None for no clients."""
        self._listeners: dict[int, socket.socket] = {}
        self._targets: dict[int, Target] = {}
        """By port. A range has one, under its first port."""
        self._desired: Mapping[int, ProxyPort] = {}
        self._ports: dict[int, int] = {}
        """The port of each listener, by descriptor."""
        self._flows: OrderedDict[tuple[int, _Client, bytes], _Flow] = OrderedDict()
        """Flows by port, client and local address, least recently active first."""
        self._shares = Shares[_Flow]()
        self._by_fd: dict[int, _Flow] = {}
        self._buffer = memoryview(bytearray(_BYTES_MAX))

    def fileno(self) -> int:
        """Return a descriptor that is readable whenever `run_round` has datagrams to relay."""
        return self._epoll.fileno()

    @property
    def listeners(self) -> dict[int, socket.socket]:
        """The sockets that clients send to, by port."""
        return self._listeners

    def listen(self, port: int, listener: socket.socket) -> None:
        """Take ownership of a bound UDP socket and start receiving on it."""
        listener.setblocking(False)
        request_packet_info(listener)
        self._listeners[port], self._ports[listener.fileno()] = listener, port
        self._epoll.register(listener.fileno(), select.EPOLLIN)

    def apply(
        self, ports: Mapping[int, ProxyPort], served: Iterable[ProxyPort], flows_max: int
    ) -> None:
        """Update the routes, and close the flows that they deny or whose replica is gone.

        Args:
            ports: The configuration of each listener, by port.
            served: The ports and ranges that have a listener.
            flows_max: The new limit. Flows above it are closed.
        """
        self._desired = ports
        known, self._targets = self._targets, {}
        for port in served:
            (route,) = port.routes
            target = self._targets[port.port] = known.get(port.port) or Target(
                route, self._rotation
            )
            target.route = route
        for flow in list(self._flows.values()):
            route = self._target(flow.port).route
            is_denied = route.access != flow.access and not _admits(route, flow.client, flow.local)
            flow.access = route.access
            if is_denied or self._backend(flow) not in route.backends:
                self._end(flow)
        self._flows_max = flows_max
        self._evict_above(flows_max)

    def close_ports(self, ports: Iterable[int]) -> None:
        """Close the sockets of these ports, and all their flows."""
        for port in ports:
            listener = self._listeners.pop(port)
            del self._ports[listener.fileno()]
            self._epoll.unregister(listener.fileno())
            listener.close()
        for flow in [it for it in self._flows.values() if it.port not in self._listeners]:
            self._end(flow)

    def close(self) -> None:
        """Close all sockets and the epoll set."""
        self.close_ports(list(self._listeners))
        self._epoll.close()

    def run_round(self) -> None:
        """Relay waiting datagrams for about `ROUND_S`, and at least one for each socket read."""
        ready = self._epoll.poll(0, SOCKETS_MAX)
        for fd, _ in ready:
            ends_at = monotonic() + ROUND_S / len(ready)
            if (flow := self._by_fd.get(fd)) is not None:
                self._forward_to_client(flow, ends_at)
            elif fd in self._ports:  # otherwise its flow has just ended
                self._forward_to_replicas(self._ports[fd], ends_at)

    def close_idle(self, now: float) -> None:
        """Close the flows that have been idle for `IDLE_S_MAX` as of `now` (monotonic seconds)."""
        while self._flows:
            flow = next(iter(self._flows.values()))
            if flow.active_at > now - IDLE_S_MAX:
                return
            self._end(flow)

    def stats(self) -> Iterator[RouteStats]:
        """Yield the counters of each UDP port."""
        for port, target in self._targets.items():
            failures = {str(failure): count for failure, count in target.failures.items()}
            yield RouteStats(port, target.route.name, target.connections, 0, failures)

    def _forward_to_replicas(self, port: int, ends_at: float) -> None:
        listener = self._listeners[port]
        for _ in _reads_until(ends_at):
            try:
                size, info, _, client = listener.recvmsg_into([self._buffer], ANCILLARY_BYTES)
            except OSError:  # no more datagrams
                return
            local = destination_of(info)
            flow = self._flows.get((port, client, local)) or self._begin(port, client, local)
            if flow is None:
                continue
            self._touch(flow)
            try:
                flow.sock.send(self._buffer[:size])
            except BlockingIOError:
                continue  # drop it, as the kernel does when a queue is full
            except OSError:
                self._fail(flow)

    def _forward_to_client(self, flow: _Flow, ends_at: float) -> None:
        listener = self._listeners[flow.port]
        for _ in _reads_until(ends_at):
            try:
                size = flow.sock.recv_into(self._buffer)
            except BlockingIOError:
                return
            except OSError:
                self._fail(flow)
                return
            self._touch(flow)
            try:
                listener.sendmsg([self._buffer[:size]], flow.source, 0, flow.client)
            except OSError:
                continue  # the client cannot be reached now

    def _begin(self, port: int, client: _Client, local: bytes) -> _Flow | None:
        """Create a flow to the next replica, or return None if that is not possible."""
        target = self._target(port)
        if not local:
            return None
        if not _admits(target.route, client, local):
            target.failures[Failure.DENIED] += 1
            return None
        candidates = target.candidates(monotonic(), client[0])
        if not candidates:
            target.failures[Failure.NO_REPLICA] += 1
            return None
        self._evict_above(self._flows_max - 1)
        backend = candidates[0]
        backend_port = backend.port + port - self._desired[port].port
        try:
            sock = open_to_replica(socket.SOCK_DGRAM)
        except OSError:  # out of descriptors
            target.failures[Failure.TOO_MANY] += 1
            return None
        if self.transparency is not None:
            bind_to_client_address(sock, client[0], self.transparency)
        try:
            sock.connect((str(backend.address), backend_port))
        except OSError:  # no route to the replica
            sock.close()
            target.eject(backend, monotonic())
            return None
        target.connections += 1
        flow = _Flow(port, client, local, (backend.address, backend_port), sock)
        flow.access = target.route.access
        self._flows[port, client, local] = self._by_fd[sock.fileno()] = flow
        self._shares.add(flow, holder_of(client[0]))
        self._epoll.register(sock.fileno(), select.EPOLLIN)
        return flow

    def _target(self, port: int) -> Target:
        return self._targets[self._desired[port].port]

    def _backend(self, flow: _Flow) -> ProxyBackend:
        """Return a flow's replica as its route lists it, which is for the first port of a range."""
        address, port = flow.address
        return ProxyBackend(address, port - (flow.port - self._desired[flow.port].port))

    def _evict_above(self, count: int) -> None:
        while len(self._flows) > count:
            victim = self._shares.victim()
            self._target(victim.port).failures[Failure.TOO_MANY] += 1
            self._end(victim)

    def _touch(self, flow: _Flow) -> None:
        flow.active_at = monotonic()
        self._shares.touch(flow)
        self._flows.move_to_end((flow.port, flow.client, flow.local))

    def _fail(self, flow: _Flow) -> None:
        """Eject an unreachable replica and close the flow, so that the client gets another."""
        target = self._target(flow.port)
        target.failures[Failure.PASSED_OVER] += 1
        target.eject(self._backend(flow), monotonic())
        self._end(flow)

    def _end(self, flow: _Flow) -> None:
        del self._flows[flow.port, flow.client, flow.local], self._by_fd[flow.sock.fileno()]
        self._shares.discard(flow)
        self._epoll.unregister(flow.sock.fileno())
        flow.sock.close()


def _reads_until(ends_at: float) -> Iterator[None]:
    """Yield once for each datagram that a socket may read before `ends_at` (monotonic seconds)."""
    for _ in range(DATAGRAMS_MAX):
        yield
        if monotonic() >= ends_at:
            return


def _admits(route: ProxyRoute, client: _Client, local: bytes) -> bool:
    return not route.access.is_restricted or route.access.admits(client[0], str(ip_address(local)))
