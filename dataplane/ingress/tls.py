"""Server-side TLS on a non-blocking socket, with a bound on the work of each call.

`ssl.SSLSocket` lets OpenSSL read from the socket until it has application data. A client that
streams KeyUpdate messages (RFC 8446, 4.6.3) would keep that call, and the proxy's only thread, busy
indefinitely. Here OpenSSL sees only the bytes that are passed to it through a memory BIO.

Invariant: `recv_into` leaves no complete record buffered, so epoll reports all further input.
"""

from __future__ import annotations

import contextlib
import socket
import ssl

RECORD_BYTES = 16 * 1024
"""Maximum plaintext size of a TLS record."""
_READ_BYTES = 2 * RECORD_BYTES + 1024
"""Size of one socket read. A larger one would speed up uploads, but a memory BIO never shrinks."""
_SEND_BYTES_MAX = 8 * RECORD_BYTES
_UNSENT_BYTES_MAX = 2 * _SEND_BYTES_MAX
"""Limit of buffered ciphertext. Only a client that provokes alerts without reading them exceeds it.
"""


class TlsStream:
    """The server side of one TLS connection.

    Methods raise OSError if the connection fails. The caller closes the socket.
    """

    __slots__ = ("_incoming", "_outgoing", "_sock", "_taken_bytes", "_tls", "_unsent", "is_ended")

    def __init__(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        self._sock = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._unsent = b""
        """Ciphertext that did not fit the socket's send buffer."""
        self._taken_bytes = 0
        """Plaintext that `send` has encrypted but not yet reported as sent."""
        self.is_ended = False
        """Whether the client has sent close_notify."""

    @property
    def has_input(self) -> bool:
        """Whether application data was already read from the socket during the TLS handshake.

        epoll does not report that data, so the caller must call `recv_into` without waiting.
        """
        return bool(self._incoming.pending)

    @property
    def is_h2(self) -> bool:
        """Whether the handshake has selected HTTP/2 (ALPN)."""
        return self._tls.selected_alpn_protocol() == "h2"

    def do_handshake(self) -> None:
        """Continue the TLS handshake with the data that has arrived.

        Raises:
            BlockingIOError, ssl.SSLWantReadError: If it needs more input.
        """
        self._fill()
        try:
            self._tls.do_handshake()
        finally:
            self._send_control_records()

    def recv_into(self, buffer: memoryview) -> int:
        """Decrypt incoming data into `buffer`, which must have space for four TLS records.

        Returns:
            The number of bytes written, or 0 after the client's close_notify.

        Raises:
            BlockingIOError: If there is no application data yet.
        """
        if self.is_ended:
            return 0
        consumed = last = self._incoming.pending or self._fill()
        size = self._decrypt(buffer, 0)
        while (
            last == _READ_BYTES
            and consumed - size < _READ_BYTES  # otherwise the input is not application data
            and size + _READ_BYTES + RECORD_BYTES <= len(buffer)
        ):
            try:
                last = self._fill()
            except OSError:  # the next call fails too
                break
            consumed += last
            size = self._decrypt(buffer, size)
        if self._outgoing.pending:
            self._send_control_records()
        if size or self.is_ended:
            return size
        raise BlockingIOError

    def send(self, data: bytes | memoryview) -> int:
        """Encrypt and send a prefix of `data`, and return the number of plaintext bytes sent.

        Raises:
            BlockingIOError: If the socket is full. As with SSL_write, retry with the same data.
        """
        if not self._taken_bytes:
            taken = self._tls.write(data[:RECORD_BYTES])
            self._unsent += self._outgoing.read()
            if taken < len(data):
                records = [self._unsent]
                while taken < len(data) and taken < _SEND_BYTES_MAX:
                    taken += self._tls.write(data[taken : taken + RECORD_BYTES])
                    records.append(self._outgoing.read())
                self._unsent = b"".join(records)
            self._taken_bytes = taken
        self._unsent = self._unsent[self._sock.send(self._unsent) :]
        if self._unsent:
            raise BlockingIOError
        taken, self._taken_bytes = self._taken_bytes, 0
        return taken

    def send_close_notify(self) -> None:
        """Send a TLS close_notify alert, without waiting for the client's."""
        self._incoming.read()  # OpenSSL would treat unread data as an error
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()
        self._send_control_records()

    def _fill(self) -> int:
        data = self._sock.recv(_READ_BYTES)
        if not data:  # possibly a truncation attack, so not an orderly end
            raise ConnectionResetError("TLS connection closed without close_notify")
        return self._incoming.write(data)

    def _decrypt(self, buffer: memoryview, size: int) -> int:
        """Append all complete records to `buffer[:size]` and return the new size."""
        while self._incoming.pending and not self.is_ended:
            try:
                count: int = self._tls.read(RECORD_BYTES, buffer[size:])  # type: ignore[assignment]  # wrong stub
            except ssl.SSLWantReadError:
                break
            size += count
            self.is_ended = not count
        return size

    def _send_control_records(self) -> None:
        self._unsent += self._outgoing.read()
        if len(self._unsent) > _UNSENT_BYTES_MAX:
            raise ConnectionAbortedError(
                "closing the TLS connection: the client is not reading, and too many TLS control "
                "messages are waiting to be sent"
            )
        if self._unsent:
            with contextlib.suppress(BlockingIOError):
                self._unsent = self._unsent[self._sock.send(self._unsent) :]
