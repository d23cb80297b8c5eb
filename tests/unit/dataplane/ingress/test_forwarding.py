"""Forwarding TLS to other nodes never loops."""

from __future__ import annotations

import socket
import ssl
from contextlib import closing
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest

from dataplane.ingress.client import ProxyClient
from dataplane.ingress.routes import ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute, TproxyConfig

NODE, TUNNEL, CLIENT = "127.0.0.1", "127.64.1.254", "127.0.0.9"


@pytest.mark.parametrize("next_hop", [NODE, TUNNEL])
def test_forwarded_connection_is_not_forwarded_again(tmp_path: Path, next_hop: str) -> None:
    cluster = TproxyConfig(frozenset({IPv4Address(NODE)}), IPv4Network("127.64.0.0/12"))
    with (
        closing(ProxyClient.start(tmp_path)) as proxy,
        socket.create_server((NODE, 0)) as first,
        socket.create_server((next_hop, 0)) as second,
    ):
        backend = ProxyBackend(IPv4Address(next_hop), second.getsockname()[1])
        routes = (ProxyRoute("a.test", (backend,), ProtocolMode.FORWARD),)
        try:
            proxy.apply(
                (ProxyPort(1, routes), ProxyPort(2, routes)), (), {1: first, 2: second}, cluster
            )
            with (
                socket.create_connection(first.getsockname(), 5, (CLIENT, 0)) as client,
                pytest.raises((ConnectionError, ssl.SSLError)),
            ):
                ssl.create_default_context().wrap_socket(client, server_hostname="a.test")
            assert [route.connections for route in proxy.stats()] == [1, 1]
        finally:
            proxy.stop()
