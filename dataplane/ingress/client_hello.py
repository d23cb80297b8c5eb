"""What a TLS ClientHello asks for, read without answering it (pure).

A hello may come in several records and many TCP segments: post-quantum key shares make that usual.
Unknown extensions are skipped. With encrypted hellos (ECH) the outer name counts.

Source: RFC 8446 (4.1.2, 5.1), RFC 6066 (3), RFC 7301 (3.1).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from string import ascii_lowercase, digits

HELLO_BYTES_MAX = 16 * 1024
"""Of the message. Browsers send 2 KiB."""
RECORDS_MAX = 8
"""That one hello may be split into: more would only cost time."""
_RECORD_HEADER_BYTES = 5
HANDSHAKE = 22
"""First byte of each record that carries one."""
_VERSION_MAJOR, _CLIENT_HELLO = 3, 1
_HEADER_BYTES = 4
"""Of a message: type and length."""
_SERVER_NAME, _ALPN = 0, 16
_RECORD_BYTES_MAX = 16 * 1024
_NAME_BYTES_MAX = 254
_NAME_CHARACTERS = frozenset(ascii_lowercase + digits + "-._")


class MalformedHelloError(Exception):
    """These bytes are no ClientHello that may be served."""


@dataclass(frozen=True, slots=True)
class ClientHello:
    """What a client asks for."""

    name: str = ""
    """Of the server: lower case, no final dot; empty: the client names none."""
    protocols: tuple[bytes, ...] = ()
    """ALPN: what the client speaks."""

    @property
    def route(self) -> str:
        """Return the name of the route that the client asks for (see `EdgeRoute.name`)."""
        return f"acme-tls/1 {self.name}" if self.protocols == (b"acme-tls/1",) else self.name


def read_hello_untrusted(data: bytes | memoryview) -> ClientHello | None:
    """Return the hello that `data` begins with; None: more bytes are needed.

    Raises:
        MalformedHello: it will never be one.
    """
    message = b""
    at = 0
    for _ in range(RECORDS_MAX):
        header = bytes(data[at : at + _RECORD_HEADER_BYTES])
        if header[:2] != bytes((HANDSHAKE, _VERSION_MAJOR))[: len(header)]:
            raise MalformedHelloError("no handshake record")
        if len(header) < _RECORD_HEADER_BYTES:
            return None
        size = int.from_bytes(header[3:], "big")
        if not 0 < size <= _RECORD_BYTES_MAX:
            raise MalformedHelloError("record length")
        at += _RECORD_HEADER_BYTES
        message += bytes(data[at : at + size])
        at += size
        body = _body(message)
        if body is not None:
            return _read_body(body)
        if at > len(data):
            return None
    raise MalformedHelloError("too many records")


def _body(message: bytes) -> bytes | None:
    """Return the body of a handshake message; None: it is not whole."""
    if message and message[0] != _CLIENT_HELLO:
        raise MalformedHelloError("another message than ClientHello")
    size = int.from_bytes(message[1:_HEADER_BYTES], "big")
    if size > HELLO_BYTES_MAX:
        raise MalformedHelloError("too long")
    body = message[_HEADER_BYTES:]
    return body[:size] if body and len(body) >= size else None


def _read_body(body: bytes) -> ClientHello:
    at = 34  # version, random
    for length_bytes in (1, 2, 1):  # session id, cipher suites, compression methods
        at += length_bytes + int.from_bytes(body[at : at + length_bytes], "big")
    if at == len(body):
        return ClientHello()
    extensions = body[at + 2 :]
    if at > len(body) or int.from_bytes(body[at : at + 2], "big") != len(extensions):
        raise MalformedHelloError("length of extensions")
    name = ""
    protocols: tuple[bytes, ...] = ()
    seen: set[int] = set()
    for kind, content in _extensions(extensions):
        if kind in seen:
            raise MalformedHelloError("extension sent twice")
        seen.add(kind)
        if kind == _SERVER_NAME:
            name = _read_name(content)
        elif kind == _ALPN:
            protocols = tuple(_read_protocols(content))
    return ClientHello(name, protocols)


def _extensions(data: bytes) -> Iterator[tuple[int, bytes]]:
    at = 0
    while at < len(data):
        kind = int.from_bytes(data[at : at + 2], "big")
        start = at + 4
        at = start + int.from_bytes(data[at + 2 : start], "big")
        if max(at, start) > len(data):
            raise MalformedHelloError("extension is cut off")
        yield kind, data[start:at]


def _read_name(content: bytes) -> str:
    """Return the only name of a list: there is but one type of names."""
    encoded = content[5:]
    if (
        int.from_bytes(content[:2], "big") != len(content) - 2
        or content[2:3] != b"\0"
        or int.from_bytes(content[3:5], "big") != len(encoded)
        or len(encoded) > _NAME_BYTES_MAX
    ):
        raise MalformedHelloError("server name")
    name = encoded.decode("ascii", "replace").lower().removesuffix(".")
    if not name or not _NAME_CHARACTERS.issuperset(name):
        raise MalformedHelloError("server name")
    return name


def _read_protocols(content: bytes) -> Iterator[bytes]:
    if int.from_bytes(content[:2], "big") != len(content) - 2:
        raise MalformedHelloError("protocols")
    at = 2
    while at < len(content):
        start, at = at + 1, at + 1 + content[at]
        if not start < at <= len(content):
            raise MalformedHelloError("protocols")
        yield content[start:at]
