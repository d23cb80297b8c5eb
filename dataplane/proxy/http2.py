"""Rejects request trailers on an HTTP/2 connection, by reading only its frame headers (pure).

Some servers merge trailers into a request's header fields, so a client could forge X-Forwarded-For
with them. HAProxy before 3.2 cannot filter trailers. They cannot be removed here either, because
header compression is stateful. Browsers and gRPC clients never send request trailers.

Invariant: the result does not depend on how the input is fragmented.

Source: RFC 9113 (3.4, 4.1, 5.1.1, 8.1).
"""

from __future__ import annotations

import struct

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME = struct.Struct("!IxI")
"""A frame header: the payload's length in 24 bits and the type, the flags, and the stream ID."""
_HEADERS = 1
_STREAM_MASK = 0x7FFFFFFF


class TrailerGuard:
    """Follows the frames that one client sends."""

    __slots__ = ("_held", "_last_stream", "_preface", "_skipped_bytes")

    def __init__(self) -> None:
        self._preface = PREFACE
        """The part of the preface that is still expected. Without it, HAProxy parses HTTP/1.1."""
        self._held = b""
        """The start of an incomplete frame header."""
        self._skipped_bytes = 0
        self._last_stream = 0

    def admits_untrusted(self, data: bytes | memoryview) -> bool:
        """Return whether the client's next bytes may be forwarded. If not, close the connection."""
        if self._preface:
            size = min(len(self._preface), len(data))
            if data[:size] != self._preface[:size]:
                return False
            self._preface = self._preface[size:]
            data = data[size:]
        if self._held:
            data = self._held + data
        at, last_at = self._skipped_bytes, len(data) - _FRAME.size
        while at <= last_at:
            length_and_type, stream = _FRAME.unpack_from(data, at)
            if length_and_type & 0xFF == _HEADERS:
                if stream & _STREAM_MASK <= self._last_stream:  # only a new ID starts a request
                    return False
                self._last_stream = stream & _STREAM_MASK
            at += _FRAME.size + (length_and_type >> 8)
        self._held = bytes(data[at:])
        self._skipped_bytes = max(0, at - len(data))
        return True
