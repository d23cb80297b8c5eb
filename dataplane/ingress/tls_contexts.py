"""What ends TLS for a credential, made when a client first needs it.

An `SSLContext` takes 3 ms and 20 KiB. Python reads certificates only from files: these are in
memory, and gone when they are read.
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
"""Of TLS 1.2; those of 1.3 are all sound."""
PROTOCOLS = {
    ProtocolMode.HTTP: ("http/1.1",),
    ProtocolMode.H2: ("h2",),
    ProtocolMode.ACME: (ProtocolMode.ACME.value,),
}
"""ALPN: what is agreed on with clients that offer anything."""


class TlsContexts:
    """The contexts of all credentials."""

    def __init__(self) -> None:
        self._credentials: dict[str, Credential] = {}
        self._made: dict[tuple[str, ProtocolMode], ssl.SSLContext | None] = {}

    def set_credentials(self, credentials: Sequence[Credential]) -> None:
        """Have exactly these; connections under way keep theirs."""
        self._credentials = {one.digest: one for one in credentials}
        self._made = {key: it for key, it in self._made.items() if key[0] in self._credentials}

    def client_ca(self, digest: str) -> bytes:
        """Return the client CA of a credential (PEM); empty if it has none or is unknown."""
        credential = self._credentials.get(digest)
        return b"" if credential is None else credential.client_ca

    def get(self, digest: str, mode: ProtocolMode) -> ssl.SSLContext | None:
        """Return the context for a credential; None: it is missing or cannot be used."""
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
    """Return what ends TLS with a credential.

    Raises:
        OSError, ValueError: the certificate, its key or the clients' CA cannot be used.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(CIPHERS)
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_CIPHER_SERVER_PREFERENCE
    context.num_tickets = 1  # of TLS 1.3: a client resumes with the newest one
    if mode in PROTOCOLS:
        context.set_alpn_protocols(list(PROTOCOLS[mode]))
    with _in_memory(credential.chain) as chain, _in_memory(credential.key) as key:
        # Without a password OpenSSL would ask for it at the terminal.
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
