"""Answers that the edge gives by itself to HTTP clients (pure).

Each is the last one on its connection.
"""

from __future__ import annotations

import re

from dataplane.ingress.http1 import HEAD_BYTES_MAX, MalformedRequestError

CHALLENGE_PATH = "/.well-known/acme-challenge/"
"""Before the token (RFC 8555, 8.3)."""
_LAST = b"Connection: close\r\nContent-Length: 0\r\n\r\n"
BAD_REQUEST = b"HTTP/1.1 400 Bad Request\r\n" + _LAST
REQUEST_TIMEOUT = b"HTTP/1.1 408 Request Timeout\r\n" + _LAST
MISDIRECTED_REQUEST = b"HTTP/1.1 421 Misdirected Request\r\n" + _LAST
NOT_FOUND = b"HTTP/1.1 404 Not Found\r\n" + _LAST

_REQUEST_LINE = re.compile(rb"([A-Z]+) (/[!-~]*) HTTP/1\.[01]\r\n")
_HOST = re.compile(rb"\nhost:[ \t]*+([a-z0-9._-]{1,254})(?::\d{1,5})?[ \t]*\r", re.IGNORECASE)


def challenge_response(text: str) -> bytes:
    """Return the answer for an authority that validates a name."""
    head = f"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {len(text)}\r\n"
    return f"{head}Content-Type: application/octet-stream\r\n\r\n{text}".encode()


def unavailable(error: str) -> bytes:
    """Return the answer where there is no replica; error: why, a word of RFC 9209 (2.3)."""
    status = "HTTP/1.1 503 Service Unavailable\r\nRetry-After: 5\r\n"
    return f"{status}Proxy-Status: hivewire; error={error}\r\n".encode() + _LAST


class PlainRequest:
    """A request without TLS, of which only the head is read."""

    __slots__ = ("_is_get", "_path", "name", "token")

    def __init__(self, head: bytes) -> None:
        """Read a head. Raises MalformedRequest: it cannot be sent to https."""
        line, host = _REQUEST_LINE.match(head), _HOST.search(head)
        if line is None or host is None:
            raise MalformedRequestError("no path or host")
        self._is_get, self._path = line[1] in (b"GET", b"HEAD"), line[2]
        self.name = host[1].decode().lower().removesuffix(".")
        is_challenge = line[2].startswith(CHALLENGE_PATH.encode())
        self.token = line[2][len(CHALLENGE_PATH) :].decode() if is_challenge else ""
        """That an authority asks for; empty: none does."""

    def redirect(self) -> bytes:
        """Return the answer that sends the client to https.

        301 lets clients turn any method into GET, and 308 does not; old clients know only 301.
        """
        status = b"301 Moved Permanently" if self._is_get else b"308 Permanent Redirect"
        target = b"https://" + self.name.encode() + self._path
        return b"HTTP/1.1 %b\r\nLocation: %b\r\n%b" % (status, target, _LAST)


def read_plain_untrusted(data: bytes) -> PlainRequest | None:
    """Return the request that `data` begins with; None: more bytes are needed.

    Raises:
        MalformedRequest: it cannot be sent to https.
    """
    end = data.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX)
    if end >= 0:
        return PlainRequest(data[: end + 4])
    if len(data) >= HEAD_BYTES_MAX:
        raise MalformedRequestError("too long")
    return None
