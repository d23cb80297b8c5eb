"""Measures the path MTU from this node to each other node.

The probes are ICMP echo requests to the peer's address on the ingress VXLAN, which the peer's
kernel answers. The VXLAN device allows fragmentation, so this module encapsulates the probes itself
and sets the Don't Fragment bit. One small request first goes through the real VXLAN device, so that
a stateful local firewall accepts the replies.

An encrypted ingress network does not accept plaintext VXLAN. In that case the probes are ordinary
pings to the peer's host.

`measure` blocks for at most two rounds of `_ROUND_S` per `PEERS_MAX` peers.

Source: RFC 7348 (VXLAN), RFC 792 (ICMP echo), RFC 4821 (packetization layer path MTU discovery).
"""

from __future__ import annotations

import os
import select
import socket
import struct
import time
from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address

from dataplane.addressing import INGRESS_VNI, ingress_address, ingress_mac
from dataplane.plan import Peer, Underlay

SIZES = (1500, 1492, 1480, 1460, 1450, 1440, 1420, 1400, 1380, 1340, 1280, 1200, 1000, 576, 128)
"""Probe sizes in bytes, including the IP header: common MTUs of links, tunnels and cloud networks.
"""
_ROUND_S = 1.0
_IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE = 10, 3
"""Socket option and value from linux/in.h that set Don't Fragment and ignore the cached path MTU.
"""
_ECHO_REQUEST, _ECHO_REPLY = 8, 0
_ECHO = struct.Struct("!BBHHH")
"""ICMP echo header: type, code, checksum, identifier and sequence number. The sequence number
carries the probe's size.
"""
_IP = struct.Struct("!BBHHHBBH4s4s")
_VXLAN = struct.Struct("!II6s6sH")
"""The VXLAN header (flags and VNI), followed by the inner Ethernet header."""
_VXLAN_FLAGS, _ETHERTYPE_IPV4 = 0x08000000, 0x0800
_OUTER_BYTES = 20 + 8 + _VXLAN.size
_HEADERS_BYTES = _OUTER_BYTES + _IP.size + _ECHO.size


PEERS_MAX = 100
"""Maximum number of nodes whose path MTU is probed at the same time.

Each node is sent one probe of the largest size. If that is lost, it is sent one of every size.
"""


def measure(underlay: Underlay, peers: Sequence[Peer], size_max: int) -> dict[int, int]:
    """Probe the path MTU to each peer. This blocks for several seconds if probes are lost.

    Args:
        underlay: This node's address and VXLAN settings.
        peers: The nodes to probe.
        size_max: Size in bytes of the largest packet that this node's tunnels send.

    Returns:
        The size of the largest answered probe by node index, or 0 if none was answered. If the
        ingress network is encrypted, unresponsive peers are omitted instead, because a firewall may
        be blocking only ICMP.

    Raises:
        OSError: If the process may not open ICMP sockets, or the ingress device does not exist.
    """
    found: dict[int, int] = {}
    for start in range(0, len(peers), PEERS_MAX):
        batch = peers[start : start + PEERS_MAX]
        if underlay.is_ingress_encrypted:
            found |= {index: size for index, size in _ping(batch, size_max).items() if size}
        else:
            found |= _measure(underlay, batch, size_max)
    return found


def _ping(peers: Sequence[Peer], size_max: int) -> dict[int, int]:
    """Ping the peers' hosts directly, and return the largest answered size by node index."""
    targets = {str(peer.address): peer for peer in peers}
    longest = dict.fromkeys((peer.index for peer in peers), 0)
    identifier = os.getpid() & 0xFFFF
    with _open_icmp_socket() as echoes:
        echoes.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE)
        if echoes.type is socket.SOCK_DGRAM:  # the kernel overwrites the identifier
            identifier = echoes.getsockname()[1]
        for sizes in ((size_max,), (size_max, *(size for size in SIZES if size < size_max))):
            for address, peer in targets.items():
                if longest[peer.index] < size_max:
                    for size in sizes:
                        request = _echo(identifier, size, _IP.size + _ECHO.size)
                        _send(echoes, request, (address, 0))
            _collect(echoes, identifier, targets, longest, size_max)
    return longest


def _open_icmp_socket() -> socket.socket:
    """Open an unprivileged ICMP socket if permitted, or else a raw socket, which requires root."""
    try:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP)
    except PermissionError:  # sysctl net.ipv4.ping_group_range
        return socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    sock.bind(("0.0.0.0", 0))  # noqa: S104 - assigns the echo identifier
    return sock


def _measure(underlay: Underlay, peers: Sequence[Peer], size_max: int) -> dict[int, int]:
    identifier = os.getpid() & 0xFFFF
    own = ingress_address(underlay.index, underlay.pool)
    targets = {str(ingress_address(peer.index, underlay.pool)): peer for peer in peers}
    longest = dict.fromkeys((peer.index for peer in peers), 0)
    with (
        socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as echoes,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp_socket,
    ):
        echoes.bind((str(own), 0))
        udp_socket.bind((str(underlay.address), 0))
        udp_socket.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE)
        for address in targets:
            _send(echoes, _echo(identifier, _HEADERS_BYTES), (address, 0))
        for sizes in ((size_max,), (size_max, *(size for size in SIZES if size < size_max))):
            missing = [peer for peer in peers if longest[peer.index] < size_max]
            for peer in missing:
                for size in sizes:
                    datagram = _encapsulate(underlay, peer.index, _echo(identifier, size))
                    _send(udp_socket, datagram, (str(peer.address), underlay.vxlan_port))
            _collect(echoes, identifier, targets, longest, size_max)
    return longest


def _collect(
    echoes: socket.socket,
    identifier: int,
    targets: Mapping[str, Peer],
    longest: dict[int, int],
    size_max: int,
) -> None:
    """Record echo replies in `longest` until every peer answers `size_max` or the round ends."""
    until = time.monotonic() + _ROUND_S
    while min(longest.values(), default=size_max) < size_max:
        readable, _, _ = select.select([echoes], [], [], max(0.0, until - time.monotonic()))
        if not readable:
            return
        packet, (source, _) = echoes.recvfrom(1 << 16)
        offset = 0 if echoes.type is socket.SOCK_DGRAM else (packet[0] & 15) * 4
        if len(packet) < offset + _ECHO.size or source not in targets:
            continue
        kind, _, _, answered, size = _ECHO.unpack_from(packet, offset)
        if (kind, answered) == (_ECHO_REPLY, identifier):
            index = targets[source].index
            longest[index] = max(longest[index], size)


def _send(through: socket.socket, data: bytes, address: tuple[str, int]) -> None:
    """Send a probe. A local send error is treated as packet loss."""
    try:
        through.sendto(data, address)
    except OSError:
        return


def _echo(identifier: int, size: int, headers_bytes: int = _HEADERS_BYTES) -> bytes:
    """Build an ICMP echo request, padded so that the packet with its headers has `size` bytes."""
    data = bytes(size - headers_bytes)
    unchecked = _ECHO.pack(_ECHO_REQUEST, 0, 0, identifier, size)
    return _ECHO.pack(_ECHO_REQUEST, 0, _checksum(unchecked), identifier, size) + data


def _encapsulate(underlay: Underlay, index: int, message: bytes) -> bytes:
    """Wrap an ICMP message in the IP, Ethernet and VXLAN headers for delivery to node `index`."""
    source = ingress_address(underlay.index, underlay.pool)
    target = ingress_address(index, underlay.pool)
    ethernet = (_mac(index), _mac(underlay.index), _ETHERTYPE_IPV4)
    head = _VXLAN.pack(_VXLAN_FLAGS, INGRESS_VNI << 8, *ethernet)
    return head + _ip_header(source, target, len(message)) + message


def _ip_header(source: IPv4Address, target: IPv4Address, size: int) -> bytes:
    def pack(checksum: int) -> bytes:
        length, ends = _IP.size + size, (source.packed, target.packed)
        return _IP.pack(0x45, 0, length, 0, 0, 64, socket.IPPROTO_ICMP, checksum, *ends)

    return pack(_checksum(pack(0)))


def _checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071) of even-length data. Zero padding has no effect."""
    total = sum(int.from_bytes(data[i : i + 2], "big") for i in range(0, len(data), 2))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


def _mac(index: int) -> bytes:
    return bytes.fromhex(ingress_mac(index).replace(":", ""))
