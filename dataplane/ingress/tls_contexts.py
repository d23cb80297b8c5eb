"""Creates and caches the `SSLContext` of each credential on first use.

Contexts are created lazily because each costs about 3 ms and 20 KiB. Python loads certificates only
from files, so they are passed as in-memory files that are closed right afterward.

Invariant: a TLS session resumes only in the context that created it, because OpenSSL gives each
context its own random ticket keys. A resumed session skips the verification of the client's
certificate, so a context must never be reused for another client CA.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Sequence
from typing import BinaryIO

from dataplane.ingress.routes import Credential, ProtocolMode
from dataplane.memfd import memfd_create
from dataplane.sidecar.privileges import descriptor_path

CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""Cipher suites for TLS 1.2. Those of TLS 1.3 are all secure and need no restriction."""
PROTOCOLS = {
    ProtocolMode.HTTP: ("http/1.1",),
    ProtocolMode.ROUTED: ("h2", "http/1.1"),
    ProtocolMode.ACME: (ProtocolMode.ACME.value,),
}
"""The ALPN protocols that the proxy negotiates in each protocol mode."""


class TlsContexts:
    """A cache of TLS server contexts, by credential and protocol mode."""

    def __init__(self) -> None:
        self._credentials: dict[str, Credential] = {}
        self._made: dict[tuple[str, ProtocolMode], ssl.SSLContext | None] = {}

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
            except (OSError, ValueError):  # SSLError is an OSError
                self._made[key] = None
        return self._made[key]


def server_context(credential: Credential, mode: ProtocolMode) -> ssl.SSLContext:
    """Create a TLS server context for a credential, with the ALPN protocols of `mode`.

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
        context.load_verify_locations(cadata=credential.client_ca.decode("ascii", "ignore"))
        context.verify_mode = ssl.CERT_REQUIRED
    return context


def _in_memory(content: bytes) -> BinaryIO:
    file = os.fdopen(memfd_create("credential"), "wb")
    file.write(content)
    file.flush()
    return file


def _path(file: BinaryIO) -> str:
    return descriptor_path(file.fileno())
