"""The PROXY protocol: a header before all else names both ends of a client's connection (pure).

The edge reads it from balancers in front of it, and writes it to replicas that want it.

Source: HAProxy's proxy-protocol.txt (2.1 and 2.2: versions 1 and 2).
"""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address

HEADER_BYTES_MAX = 4096
"""Of version 2: its addresses need 52, the rest is what balancers add. Version 1 has its own."""
_V1_BYTES_MAX = 107
_V1_START = b"PROXY "
_V1 = re.compile(
    rb"PROXY (?:UNKNOWN(?: [^\r\n]*)?|TCP[46] ([0-9a-fA-F.:]+) ([0-9a-fA-F.:]+)"
    rb" (0|[1-9][0-9]{0,4}) (0|[1-9][0-9]{0,4}))\r\n"
)
_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_V2 = struct.Struct("!12sBBH")
"""Signature; version and command; family and transport; length of the rest."""
_VERSION, _LOCAL, _PROXY = 0x20, 0, 1
_TCP4, _TCP6 = 0x11, 0x21
_FAMILY_MAX, _TRANSPORT_MAX = 3, 2
_ENDS = {_TCP4: struct.Struct("!4s4sHH"), _TCP6: struct.Struct("!16s16sHH")}
LOCAL_HEADER = _V2.pack(_SIGNATURE, _VERSION | _LOCAL, 0, 0)
"""Of who speaks for itself, not for a client."""
_PORT_MAX = 65535


class MalformedProxyHeaderError(Exception):
    """These bytes are no PROXY header."""


@dataclass(frozen=True, slots=True)
class AddressPair:
    """Both ends of a client's connection; their addresses are of one family."""

    client: str
    client_port: int
    server: str
    """What the client has connected to."""
    server_port: int


@dataclass(frozen=True, slots=True)
class ProxyHeader:
    """What a balancer begins a connection with."""

    size_bytes: int
    ends: AddressPair | None
    """None: it speaks for itself, or does not know."""


def write_proxy_header(version: int, ends: AddressPair) -> bytes:
    """Return the header of version 1 or 2 for a client's connection."""
    client, server = ip_address(ends.client), ip_address(ends.server)
    if version == 1:
        return (
            f"PROXY TCP{client.version} {client} {server} {ends.client_port} {ends.server_port}\r\n"
        ).encode()
    kind = _TCP4 if client.version == 4 else _TCP6  # noqa: PLR2004  (of IP)
    rest = _ENDS[kind].pack(client.packed, server.packed, ends.client_port, ends.server_port)
    return _V2.pack(_SIGNATURE, _VERSION | _PROXY, kind, len(rest)) + rest


def read_proxy_header_untrusted(data: bytes) -> ProxyHeader | None:
    """Return the header that `data` begins with; None: more bytes are needed.

    Raises:
        MalformedProxyHeader: it will never be one.
    """
    if data.startswith(_SIGNATURE):
        return _read_v2(data)
    if data.startswith(_V1_START):
        return _read_v1(data)
    if _SIGNATURE.startswith(data) or _V1_START.startswith(data):
        return None
    raise MalformedProxyHeaderError("no signature")


def _read_v1(data: bytes) -> ProxyHeader | None:
    end = data.find(b"\n", 0, _V1_BYTES_MAX) + 1
    if not end:
        if len(data) >= _V1_BYTES_MAX:
            raise MalformedProxyHeaderError("too long")
        return None
    found = _V1.fullmatch(data, 0, end)
    if found is None:
        raise MalformedProxyHeaderError("version 1")
    if found[1] is None:
        return ProxyHeader(end, None)
    try:
        client, server = (ip_address(text.decode()) for text in found.group(1, 2))
    except ValueError as error:
        raise MalformedProxyHeaderError("address") from error
    if data[len("PROXY TCP") : len("PROXY TCP4")] != b"%d" % client.version:
        raise MalformedProxyHeaderError("family")
    return ProxyHeader(end, _ends(client, int(found[3]), server, int(found[4])))


def _read_v2(data: bytes) -> ProxyHeader | None:
    if len(data) < _V2.size:
        return None
    _, command, kind, length = _V2.unpack_from(data)
    size = _V2.size + length
    is_valid = command in (_VERSION | _LOCAL, _VERSION | _PROXY) and size <= HEADER_BYTES_MAX
    if not is_valid or kind >> 4 > _FAMILY_MAX or kind & 15 > _TRANSPORT_MAX:
        raise MalformedProxyHeaderError("version 2")
    layout = _ENDS.get(kind)
    if command & 15 == _LOCAL or layout is None:  # a unix socket, or unspecified
        return ProxyHeader(size, None) if len(data) >= size else None
    if length < layout.size:
        raise MalformedProxyHeaderError("addresses are cut off")
    if len(data) < size:
        return None
    client, server, client_port, server_port = layout.unpack_from(data, _V2.size)
    return ProxyHeader(
        size, _ends(ip_address(client), client_port, ip_address(server), server_port)
    )


def _ends(
    client: IPv4Address | IPv6Address,
    client_port: int,
    server: IPv4Address | IPv6Address,
    server_port: int,
) -> AddressPair:
    """Return the ends. IPv4 that was received by a socket of IPv6 is IPv4 again."""
    if client.version != server.version or max(client_port, server_port) > _PORT_MAX:
        raise MalformedProxyHeaderError("two families, or a port that cannot be")
    if isinstance(client, IPv6Address) and isinstance(server, IPv6Address):
        client_v4, server_v4 = client.ipv4_mapped, server.ipv4_mapped
        if client_v4 is not None and server_v4 is not None:
            return AddressPair(str(client_v4), client_port, str(server_v4), server_port)
    return AddressPair(str(client), client_port, str(server), server_port)
