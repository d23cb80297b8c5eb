"""Finds the local address that a datagram was sent to, so that the reply can come from it.

A socket that is bound to all addresses would otherwise reply from the address that the routing
table prefers, and the client would ignore the reply.

Source: IP_PKTINFO in ip(7); RFC 3542, section 6.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable

Ancillary = tuple[int, int, bytes]
"""A control message: level, type and data."""
ANCILLARY_BYTES = socket.CMSG_SPACE(20)
"""Space for an `in6_pktinfo`, which is larger than an `in_pktinfo`."""
_IP_PKTINFO = 8
_NO_INTERFACE = bytes(4)
_MULTICAST = b"\xff"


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
