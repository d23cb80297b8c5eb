"""Opens the proxy's listening sockets, and selects the local address of its outgoing traffic.

The daemon calls `listen`, because it may bind any port. Each address family has a socket of its
own, so that IPv6 can be turned on and off without touching IPv4, and so that the kernel can keep
serving IPv4 on the same port.

A UDP reply must come from the address that the request was sent to. A socket that is bound to all
addresses would otherwise reply from the address that the routing table prefers, and the client
would ignore the reply.

Source: IP_PKTINFO and IP_TRANSPARENT in ip(7); ipv6(7); RFC 3542, section 6.
"""

import contextlib
import errno
import functools
import socket
from collections.abc import Iterable

from dataplane.proxy.routes import UDP, V6, ProxyPort, TproxyConfig, protocol_and_port, wildcard

BACKLOG = 4096
KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S = 60, 15
STALLED_MS_MAX = 60_000
"""Time after which a client that accepts no data is disconnected (TCP_USER_TIMEOUT)."""
_OPTIONS = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, STALLED_MS_MAX),
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
)
"""Socket options for listeners. Accepted sockets inherit them."""
_IP_FREEBIND = 15
type Ancillary = tuple[int, int, bytes]
"""A control message: level, type and data."""
ANCILLARY_BYTES = socket.CMSG_SPACE(20)
"""Space for an `in6_pktinfo`, which is larger than an `in_pktinfo`."""
_IP_PKTINFO = 8
_NO_INTERFACE = bytes(4)
_MULTICAST = b"\xff"
_IP_TRANSPARENT, _IP_BIND_ADDRESS_NO_PORT = 19, 24


@functools.cache
def has_ipv6() -> bool:
    """Return whether the kernel has IPv6, which it lacks if booted with `ipv6.disable=1`."""
    try:
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM).close()
    except OSError as error:
        if error.errno != errno.EAFNOSUPPORT:
            raise
        return False
    return True


def listen(port: ProxyPort, offset: int = 0) -> socket.socket:
    """Return a listening TCP socket or a bound UDP socket, or raise OSError.

    It has all its options, because clients may arrive before the proxy has the socket.

    Args:
        port: The port or range.
        offset: The position in the range.
    """
    kind = socket.SOCK_DGRAM if port.port & UDP else socket.SOCK_STREAM
    listener = socket.socket(socket.AF_INET6 if port.port & V6 else socket.AF_INET, kind)
    try:
        if port.port & V6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if kind is socket.SOCK_STREAM:  # on UDP it would let other programs share the port
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            set_tcp_options(listener)
        else:
            request_packet_info(listener)
        # The address may belong to another node, or arrive later, as a floating address does.
        listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        _, number = protocol_and_port(port.port + offset)
        listener.bind((port.address or wildcard(port.port), number))
        if kind is socket.SOCK_STREAM:
            listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener


def is_wanted(listener: socket.socket, port: ProxyPort | None) -> bool:
    """Return whether a socket still fits the configuration of its port, if there is any."""
    return (
        port is not None and port.is_listening and port.address in ("", listener.getsockname()[0])
    )


def set_tcp_options(listener: socket.socket) -> None:
    """Set the options that later connections inherit from a listening socket."""
    for level, option, value in _OPTIONS:
        listener.setsockopt(level, option, value)


def request_packet_info(sock: socket.socket) -> None:
    """Make a UDP socket report the destination of each datagram."""
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)


def destination_of(received: Iterable[Ancillary]) -> bytes:
    """Return a datagram's packed destination, or nothing if it is not an address of this host."""
    for level, kind, data in received:
        if (level, kind) == (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO):
            return b"" if data.startswith(_MULTICAST) else data[:16]
        if (level, kind) == (socket.IPPROTO_IP, _IP_PKTINFO):
            local, destination = data[4:8], data[8:12]
            return destination if destination == local else b""  # broadcast or multicast
    return b""


def send_from(address: bytes) -> Ancillary:
    """Return the control message that sends a datagram from a packed address."""
    if len(address) > len(_NO_INTERFACE):
        return socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, address + _NO_INTERFACE
    return socket.IPPROTO_IP, _IP_PKTINFO, _NO_INTERFACE + address + bytes(4)


def open_to_replica(kind: socket.SocketKind) -> socket.socket:
    """Return a non-blocking socket that the node's firewall recognizes as the proxy's.

    A task can take the proxy's user ID, but needs CAP_NET_RAW to make a socket transparent.
    """
    sock = socket.socket(socket.AF_INET, kind | socket.SOCK_NONBLOCK)
    with contextlib.suppress(PermissionError):  # unprivileged tests and benchmarks
        sock.setsockopt(socket.SOL_IP, _IP_TRANSPARENT, 1)
    return sock


def bind_to_client_address(sock: socket.socket, client: str, transparency: TproxyConfig) -> None:
    """Make a socket use the client's IP address as its source, if that is permitted.

    Errors are ignored, because serving the client matters more than showing its address to the
    replica.

    Args:
        sock: An unconnected socket from `open_to_replica`.
        client: The client's IP address.
        transparency: Selects the clients whose address is preserved.
    """
    if transparency.preserves_source(client):
        bind_to_source(sock, client)


def bind_to_source(sock: socket.socket, address: str) -> None:
    """Like `bind_to_client_address`, for any address."""
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
        sock.bind((address, 0))
