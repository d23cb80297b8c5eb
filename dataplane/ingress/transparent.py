"""Sockets that speak to replicas from their clients' addresses (linux/in.h, IP_TRANSPARENT)."""

from __future__ import annotations

import contextlib
import socket

from dataplane.ingress.routes import TproxyConfig

_IP_TRANSPARENT, _IP_BIND_ADDRESS_NO_PORT = 19, 24


def bind_to_client_address(sock: socket.socket, client: str, transparency: TproxyConfig) -> None:
    """Let a socket have the client's address, if that may be; a replica is more than its log."""
    if transparency.preserves_source(client):
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_IP, _IP_TRANSPARENT, 1)
            sock.setsockopt(socket.SOL_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
            sock.bind((client, 0))
