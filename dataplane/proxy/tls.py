"""Server-side TLS on a non-blocking socket, with a bound on the work of each call.

`ssl.SSLSocket` lets OpenSSL read from the socket until it has application data. A client that
streams KeyUpdate messages (RFC 8446, 4.6.3) would keep that call, and the proxy's only thread, busy
indefinitely. Here OpenSSL sees only the bytes that are passed to it through a memory BIO.

Invariant: `recv_into` leaves no complete record buffered, so epoll reports all further input.
"""

import contextlib
import os
import socket
import ssl
from collections.abc import Sequence
from math import inf
from typing import BinaryIO

from dataplane.memfd import memfd_create
from dataplane.proxy.routes import Credential, ProtocolMode
from dataplane.sidecar.privileges import descriptor_path

RECORD_BYTES = 16 * 1024
"""Maximum plaintext size of a TLS record."""
_READ_BYTES = 2 * RECORD_BYTES + 1024
"""Size of one socket read. A larger one would speed up uploads, but a memory BIO never shrinks."""
_SEND_BYTES_MAX = 8 * RECORD_BYTES
_UNSENT_BYTES_MAX = 2 * _SEND_BYTES_MAX
"""Limit of buffered ciphertext. Only a client that provokes alerts without reading them exceeds it.
"""
TICKET_KEY_S = 3600.0
"""Interval at which session ticket keys and cached sessions are discarded."""
CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""Cipher suites for TLS 1.2. Those of TLS 1.3 are all secure and need no restriction."""
PROTOCOLS = {
    ProtocolMode.HTTP: ("http/1.1",),
    ProtocolMode.ROUTED: ("h2", "http/1.1"),
    ProtocolMode.ACME: (ProtocolMode.ACME.value,),
}
"""The ALPN protocols that the proxy negotiates in each protocol mode."""


class TlsStream:
    """The server side of one TLS connection.

    Methods raise OSError if the connection fails. The caller closes the socket.
    """

    __slots__ = (
        "_incoming",
        "_outgoing",
        "_sock",
        "_taken_bytes",
        "_tls",
        "_unsent",
        "client_ca",
        "expires_at",
        "is_ended",
    )

    def __init__(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        self._sock = sock
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._unsent = b""
        """Ciphertext that did not fit the socket's send buffer."""
        self._taken_bytes = 0
        """Plaintext that `send` has encrypted but not yet reported as sent."""
        self.is_ended = False
        """Whether the client has sent close_notify."""
        self.client_ca = b""
        """PEM bundle that the client's certificate is verified against, or empty."""
        self.expires_at = inf
        """The end of the client certificate's validity, in Unix seconds."""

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

    @property
    def tainted_context(self) -> ssl.SSLContext | None:
        """The context, if its session cache would now let this client skip its certificate."""
        context = self._tls.context
        is_cached = self._tls.version() == "TLSv1.2"  # None during the handshake
        return context if is_cached and context.verify_mode == ssl.CERT_REQUIRED else None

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
        try:
            if certificate := self._tls.getpeercert():
                self.expires_at = ssl.cert_time_to_seconds(str(certificate["notAfter"]))
        except ValueError as error:
            raise ConnectionAbortedError("failed to read the client's certificate") from error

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
            size = len(data)
            taken = self._tls.write(data if size <= RECORD_BYTES else data[:RECORD_BYTES])
            self._unsent += self._outgoing.read()
            if taken < size:
                records = [self._unsent]
                while taken < size and taken < _SEND_BYTES_MAX:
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


class TlsContexts:
    """A cache of TLS server contexts, by credential and protocol mode.

    Contexts are created lazily because each costs CPU time and memory.

    Invariant: a TLS session resumes only in the context that created it, because OpenSSL gives each
    context its own random ticket keys. A resumed session skips the verification of the client's
    certificate, so a context with a client CA issues no tickets. Python cannot turn off the session
    cache of TLS 1.2, so such a context is discarded as soon as it has cached a session.
    """

    def __init__(self) -> None:
        self._credentials: dict[str, Credential] = {}
        self._made: dict[tuple[str, ProtocolMode], ssl.SSLContext | None] = {}
        self._rotate_at = 0.0

    def rotate(self, now: float) -> None:
        """Replace all contexts, and so their ticket keys, if that is due. `now` is monotonic."""
        if self._rotate_at <= now:
            self._made = {}
            self._rotate_at = now + TICKET_KEY_S

    def discard(self, context: ssl.SSLContext) -> None:
        """Stop using a context for new connections."""
        self._made = {key: it for key, it in self._made.items() if it is not context}

    def set_credentials(self, credentials: Sequence[Credential]) -> None:
        """Replace the set of credentials. Established connections keep their contexts."""
        self._credentials = {one.digest: one for one in credentials}
        self._made = {key: it for key, it in self._made.items() if key[0] in self._credentials}

    def client_ca(self, digest: str) -> bytes:
        """Return a credential's client CA bundle in PEM format, or empty if there is none."""
        credential = self._credentials.get(digest)
        return b"" if credential is None else credential.client_ca

    def get(self, digest: str, mode: ProtocolMode) -> ssl.SSLContext | None:
        """Return the TLS context for a credential, or None if it is unknown or invalid."""
        key = digest, mode
        if key not in self._made:
            credential = self._credentials.get(digest)
            if credential is None:
                return None
            try:
                self._made[key] = server_context(credential, mode)
            except OSError, ValueError:  # SSLError is an OSError
                self._made[key] = None
        return self._made[key]


def server_context(credential: Credential, mode: ProtocolMode) -> ssl.SSLContext:
    """Create a TLS server context for a credential, with the ALPN protocols of `mode`.

    Python loads certificates only from files, so they are passed as in-memory files that are closed
    right afterward.

    Raises:
        OSError, ValueError: If the certificate, its key or the client CA is invalid.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(CIPHERS)
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_CIPHER_SERVER_PREFERENCE
    context.num_tickets = 1  # a TLS 1.3 client resumes with only the newest ticket
    if mode in PROTOCOLS:
        context.set_alpn_protocols(list(PROTOCOLS[mode]))
    with _in_memory(credential.chain) as chain, _in_memory(credential.key) as key:
        # Without this argument, OpenSSL would prompt for an encrypted key's password.
        context.load_cert_chain(_path(chain), _path(key), password="")
    if credential.client_ca:
        load_client_ca(context, credential.client_ca)
        context.verify_mode = ssl.CERT_REQUIRED
        context.options |= ssl.OP_NO_TICKET
        context.num_tickets = 0
    return context


def load_client_ca(context: ssl.SSLContext, pem: bytes) -> None:
    """Trust each certificate of a PEM bundle. Raises OSError or ValueError if it is invalid."""
    context.load_verify_locations(cadata=pem.decode("ascii", "ignore"))
    # Otherwise, an intermediate CA without its root would admit no client.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN


def _in_memory(content: bytes) -> BinaryIO:
    file = os.fdopen(memfd_create("credential"), "wb")
    file.write(content)
    file.flush()
    return file


def _path(file: BinaryIO) -> str:
    return descriptor_path(file.fileno())
