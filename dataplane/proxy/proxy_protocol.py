"""Reads and writes PROXY protocol headers, which carry a client's original address (pure).

The proxy reads them from load balancers in front of it, and writes them to replicas that are
configured to receive them.

Source: HAProxy's proxy-protocol.txt, sections 2.1 (version 1) and 2.2 (version 2).
"""

import re
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address

from dataplane.addressing import PORT_MAX

HEADER_BYTES_MAX = 4096
"""Maximum size of a version 2 header. Its addresses need 52 bytes; the rest is for extensions."""
_V1_BYTES_MAX = 107
_V1_START = b"PROXY "
_V1 = re.compile(
    rb"PROXY (?:UNKNOWN(?: [^\r\n]*)?|TCP[46] ([0-9a-fA-F.:]+) ([0-9a-fA-F.:]+)"
    rb" (0|[1-9][0-9]{0,4}) (0|[1-9][0-9]{0,4}))\r\n"
)
_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_V2 = struct.Struct("!12sBBH")
"""Fixed part of a version 2 header: signature, version and command, family and transport, and the
remaining length.
"""
_VERSION, _LOCAL, _PROXY = 0x20, 0, 1
_TCP4, _TCP6 = 0x11, 0x21
_FAMILY_MAX, _TRANSPORT_MAX = 3, 2
_ENDS = {_TCP4: struct.Struct("!4s4sHH"), _TCP6: struct.Struct("!16s16sHH")}
LOCAL_HEADER = _V2.pack(_SIGNATURE, _VERSION | _LOCAL, 0, 0)
"""Version 2 header for a connection that the sender makes on its own behalf, such as a health
check.
"""


class MalformedProxyHeaderError(Exception):
    """The data is not a valid PROXY protocol header."""


@dataclass(frozen=True, slots=True)
class AddressPair:
    """The source and destination of a client's connection. Both addresses have the same family."""

    client: str
    client_port: int
    server: str
    """The IP address that the client connected to."""
    server_port: int


@dataclass(frozen=True, slots=True)
class ProxyHeader:
    """A parsed PROXY protocol header."""

    size_bytes: int
    ends: AddressPair | None
    """The client connection's addresses, or None for a LOCAL or UNKNOWN header."""


def write_proxy_header(
    version: int, ends: AddressPair, extensions: Mapping[int, bytes] | None = None
) -> bytes:
    """Encode a PROXY protocol header of version 1 or 2 for a client's connection.

    `extensions` has the value of each TLV by its type. Only version 2 can carry them.
    """
    client, server = ip_address(ends.client), ip_address(ends.server)
    if version == 1:
        return (
            f"PROXY TCP{client.version} {client} {server} {ends.client_port} {ends.server_port}\r\n"
        ).encode()
    kind = _TCP4 if client.version == 4 else _TCP6  # noqa: PLR2004  (IP version)
    rest = _ENDS[kind].pack(client.packed, server.packed, ends.client_port, ends.server_port)
    for extension, value in (extensions or {}).items():
        rest += struct.pack("!BH", extension, len(value)) + value
    return _V2.pack(_SIGNATURE, _VERSION | _PROXY, kind, len(rest)) + rest


def read_proxy_header_untrusted(data: bytes) -> ProxyHeader | None:
    """Parse the PROXY protocol header at the start of `data`. Return None if it is incomplete.

    Raises:
        MalformedProxyHeaderError: If the data cannot be the start of a valid header.
    """
    if data.startswith(_SIGNATURE):
        return _read_v2(data)
    if data.startswith(_V1_START):
        return _read_v1(data)
    if _SIGNATURE.startswith(data) or _V1_START.startswith(data):
        return None
    raise MalformedProxyHeaderError("invalid PROXY header: missing signature")


def _read_v1(data: bytes) -> ProxyHeader | None:
    end = data.find(b"\n", 0, _V1_BYTES_MAX) + 1
    if not end:
        if len(data) >= _V1_BYTES_MAX:
            raise MalformedProxyHeaderError(
                f"invalid PROXY v1 header: longer than {_V1_BYTES_MAX} bytes"
            )
        return None
    found = _V1.fullmatch(data, 0, end)
    if found is None:
        raise MalformedProxyHeaderError("invalid PROXY v1 header: syntax error")
    if found[1] is None:
        return ProxyHeader(end, None)
    try:
        client, server = (ip_address(text.decode()) for text in found.group(1, 2))
    except ValueError as error:
        raise MalformedProxyHeaderError("invalid PROXY v1 header: malformed IP address") from error
    if data[len("PROXY TCP") : len("PROXY TCP4")] != b"%d" % client.version:
        raise MalformedProxyHeaderError(
            "invalid PROXY v1 header: address does not match TCP4 or TCP6"
        )
    return ProxyHeader(end, _ends(client, int(found[3]), server, int(found[4])))


def _read_v2(data: bytes) -> ProxyHeader | None:
    if len(data) < _V2.size:
        return None
    _, command, kind, length = _V2.unpack_from(data)
    size = _V2.size + length
    is_valid = command in (_VERSION | _LOCAL, _VERSION | _PROXY) and size <= HEADER_BYTES_MAX
    if not is_valid or kind >> 4 > _FAMILY_MAX or kind & 15 > _TRANSPORT_MAX:
        raise MalformedProxyHeaderError(
            "invalid PROXY v2 header: bad command, family, transport or length"
        )
    layout = _ENDS.get(kind)
    if command & 15 == _LOCAL or layout is None:  # a unix socket, or unspecified
        return ProxyHeader(size, None) if len(data) >= size else None
    if length < layout.size:
        raise MalformedProxyHeaderError("invalid PROXY v2 header: truncated addresses")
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
    """Validate the addresses and ports, and convert IPv4-mapped IPv6 addresses to IPv4."""
    if client.version != server.version or max(client_port, server_port) > PORT_MAX:
        raise MalformedProxyHeaderError(
            "invalid PROXY header: mixed address families or port above 65535"
        )
    if isinstance(client, IPv6Address) and isinstance(server, IPv6Address):
        client_v4, server_v4 = client.ipv4_mapped, server.ipv4_mapped
        if client_v4 is not None:
            server_v4 = server_v4 or IPv4Address(0)  # HAProxy also maps only one of the two
            return AddressPair(str(client_v4), client_port, str(server_v4), server_port)
    return AddressPair(str(client), client_port, str(server), server_port)
