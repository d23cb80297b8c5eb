"""Opens the proxy's listening sockets. This runs in the daemon, which may bind any port.

Each address family has a socket of its own, so that IPv6 can be turned on and off without touching
IPv4, and so that the kernel can keep serving IPv4 on the same port.

Source: ip(7), ipv6(7).
"""

from __future__ import annotations

import errno
import functools
import socket

from dataplane.ingress.packet_info import request_packet_info
from dataplane.ingress.routes import UDP, V6, ProxyPort, protocol_and_port, wildcard

BACKLOG = 4096
_IP_FREEBIND = 15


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


def listen(port: ProxyPort) -> socket.socket:
    """Return a listening TCP socket or a bound UDP socket, or raise OSError."""
    kind = socket.SOCK_DGRAM if port.port & UDP else socket.SOCK_STREAM
    listener = socket.socket(socket.AF_INET6 if port.port & V6 else socket.AF_INET, kind)
    try:
        if port.port & V6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if kind is socket.SOCK_STREAM:  # on UDP it would let other programs share the port
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:  # also for the datagrams that arrive before the proxy has the socket
            request_packet_info(listener)
        # The address may belong to another node, or arrive later, as a floating address does.
        listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        listener.bind((port.address or wildcard(port.port), protocol_and_port(port.port)[1]))
        if kind is socket.SOCK_STREAM:
            listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener
