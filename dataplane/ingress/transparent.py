"""Binds outgoing sockets to the client's IP address with IP_TRANSPARENT (see ip(7))."""

from __future__ import annotations

import contextlib
import socket

from dataplane.ingress.routes import TproxyConfig

_IP_TRANSPARENT, _IP_BIND_ADDRESS_NO_PORT = 19, 24


def bind_to_client_address(sock: socket.socket, client: str, transparency: TproxyConfig) -> None:
    """Make a socket use the client's IP address as its source, if that is permitted.

    Errors are ignored, because serving the client matters more than showing its address to the
    replica.

    Args:
        sock: An unconnected socket for reaching a replica.
        client: The client's IP address.
        transparency: Selects the clients whose address is preserved.
    """
    if transparency.preserves_source(client):
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_IP, _IP_TRANSPARENT, 1)
            sock.setsockopt(socket.SOL_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
            sock.bind((client, 0))
