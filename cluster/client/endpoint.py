"""Finds the daemon as Docker's clients do, and connects to it: a unix socket, or TCP with TLS.

In this order: `--host`, `--context`, HIVEWIRE_HOST, DOCKER_HOST, DOCKER_CONTEXT, this machine's
socket. The choice of `docker context use` does not count: it usually names a Docker Engine.
"""

from __future__ import annotations

import os
import socket
import ssl
import threading
from hashlib import sha256
from pathlib import Path
from urllib.parse import urlsplit

from cluster.client.errors import CliError, DaemonUnreachableError
from cluster.client.json_object import decode
from cluster.linux.default_paths import API_SOCKET_NAME, default_run_root

CA_FILE, CERTIFICATE_FILE, KEY_FILE = "ca.pem", "cert.pem", "key.pem"
TLS_PORT = 2376
CONNECT_S = 10.0
_HOSTNAME_MISMATCH = (62, 64)
"""X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH (OpenSSL's x509_vfy.h)."""


def resolve_host(host: str, context: str) -> tuple[str, Path | None]:
    """Return the daemon's URL, and the directory of a context's certificates.

    Raises:
        Failure: there is no such context.
    """
    if host and context:
        raise CliError("--host and --context both name a daemon: give one of them")
    if context in ("", "default"):
        host = host or os.environ.get("HIVEWIRE_HOST") or os.environ.get("DOCKER_HOST", "")
    context = context or os.environ.get("DOCKER_CONTEXT") or "default"
    if host or context == "default":
        return host or f"unix://{default_run_root() / API_SOCKET_NAME}", None
    store, key = _docker_directory() / "contexts", sha256(context.encode()).hexdigest()
    try:
        meta = decode((store / "meta" / key / "meta.json").read_bytes())
    except (OSError, ValueError) as error:
        raise CliError(f"context {context!r} not found in {store}") from error
    return meta.text("Endpoints.docker.Host"), store / "tls" / key / "docker"


class Endpoint:
    """Where one daemon listens."""

    def __init__(self, url: str, certificates: Path | None) -> None:
        """certificates: for TCP; None: DOCKER_CERT_PATH, or ~/.docker. Raises Failure."""
        self._url = url
        scheme, _, self._path = url.partition("://")
        invalid = CliError(
            f"invalid host {url!r}: only unix:///PATH and tcp://HOST:PORT are offered"
        )
        if scheme not in ("unix", "tcp") or not self._path:
            raise invalid
        self._tls: ssl.SSLContext | None = None
        if scheme == "tcp":
            try:
                self._address = (
                    urlsplit(url).hostname or "localhost",
                    urlsplit(url).port or TLS_PORT,
                )
            except ValueError:
                raise invalid from None
            usual = Path(os.environ.get("DOCKER_CERT_PATH") or _docker_directory())
            self._tls = _tls_context(certificates or usual)

    def connect(self, *, can_half_close: bool = False) -> socket.socket:
        """Return a connected, blocking socket. Raises DaemonUnreachable."""
        try:
            if self._tls is None:
                return _connect_unix(self._path)
            with socket.create_connection(self._address, CONNECT_S) as tcp:
                if can_half_close:
                    return _bridged(tcp.dup(), self._tls, self._address[0])
                tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return self._tls.wrap_socket(tcp, server_hostname=self._address[0])
        except OSError as error:
            raise DaemonUnreachableError(
                f"Cannot connect to the hivewire daemon at {self._url} {self._explain(error)}"
            ) from error

    def _explain(self, error: OSError) -> str:
        if self._tls is None:
            return (
                f"({error.strerror}). Is the daemon running? DOCKER_HOST chooses it; "
                "`hivewire local status` lists the sockets of a local cluster."
            )
        if not isinstance(error, ssl.SSLCertVerificationError):
            return (
                f"({error.strerror or error}). Only managers answer there, with "
                "`hivewire daemon --api-listen` and after `hivewire user add`."
            )
        if error.verify_code in _HOSTNAME_MISMATCH:
            return f"by that name: start it with `hivewire daemon --api-name {self._address[0]}`."
        return f"({error.verify_message}). Are these the certificates of another cluster?"


def _docker_directory() -> Path:
    return Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker")


def _tls_context(directory: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(directory / CA_FILE)
        context.load_cert_chain(directory / CERTIFICATE_FILE, directory / KEY_FILE)
    except OSError as error:
        raise CliError(
            f"tcp:// needs {CA_FILE}, {CERTIFICATE_FILE} and {KEY_FILE} in {directory} "
            f"({error.strerror}): `hivewire user add` writes them, DOCKER_CERT_PATH says where"
        ) from error
    return context


def _connect_unix(path: str) -> socket.socket:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.connect(path)
        return connection.dup()


def _bridged(tcp: socket.socket, context: ssl.SSLContext, host: str) -> socket.socket:
    """Return a plain socket whose bytes a thread carries over TLS; takes `tcp` over."""
    import asyncio  # noqa: PLC0415  (slow to import, and few commands need it)

    from cluster.aio.tls_bridge import TlsBridge  # noqa: PLC0415

    tls = TlsBridge(tcp, context, host)
    try:
        asyncio.run(asyncio.wait_for(tls.handshake(), CONNECT_S))
    except OSError:
        tcp.close()
        raise
    ours, theirs = socket.socketpair()

    def carry() -> None:
        with tcp, theirs:
            asyncio.run(tls.bridge(theirs))

    threading.Thread(target=carry, daemon=True).start()
    return ours
