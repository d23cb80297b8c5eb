"""Forwarding TLS to other nodes never loops, and lets no client claim another address."""

import socket
import ssl
from contextlib import closing
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest

from dataplane.access import Access
from dataplane.addressing import PROXY_SUBNET
from dataplane.proxy.client import ProxyClient
from dataplane.proxy.routes import ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute, TproxyConfig
from tests.unit.dataplane.proxy.sample_config import TPROXY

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


@pytest.mark.promise("forwarded-headers")
def test_only_a_tls_node_in_the_tunnel_vouches_for_a_client(tmp_path: Path) -> None:
    """Clients behind carrier-grade NAT or Tailscale can have an address like that of a node."""
    tls_nodes = frozenset({IPv4Address("127.64.2.254")})
    pool = IPv4Network("127.64.0.0/12")
    cluster = TproxyConfig(frozenset(), pool, IPv4Address(TUNNEL), tls_nodes)
    office, balancer = Access(sources=("203.0.113.7/32", f"{CLIENT}/32")), "127.0.0.8"
    routes = (ProxyRoute("a.test", (), ProtocolMode.BYTES, access=office),)
    with (
        closing(ProxyClient.start(tmp_path)) as proxy,
        socket.create_server(("0.0.0.0", 0)) as listener,
    ):
        port = listener.getsockname()[1]

        def is_admitted(source: str, destination: str) -> bool:
            before = sum(route.connections for route in proxy.stats())
            with socket.create_connection((destination, port), 5, (source, 0)) as client:
                if source != CLIENT:
                    client.sendall(b"PROXY TCP4 203.0.113.7 192.0.2.1 1 443\r\n")
                with pytest.raises((ConnectionError, ssl.SSLError)):  # there is no replica
                    ssl.create_default_context().wrap_socket(client, server_hostname="a.test")
            return sum(route.connections for route in proxy.stats()) > before

        try:
            ports = (ProxyPort(port, routes, (IPv4Network(balancer),)),)
            proxy.apply(ports, (), {port: listener}, cluster)
            assert is_admitted("127.64.2.254", TUNNEL)
            assert not is_admitted("127.64.2.7", TUNNEL)
            assert not is_admitted("127.70.0.254", NODE)
            assert not is_admitted("127.64.3.254", TUNNEL)
            for source in (CLIENT, balancer):  # any node can use these addresses in the tunnel
                assert (is_admitted(source, NODE), is_admitted(source, TUNNEL)) == (True, False)
        finally:
            proxy.stop()


def test_private_peers_are_spread_over_the_range_and_avoid_the_nodes() -> None:
    clients = [f"203.0.113.{number}" for number in range(256)] + ["2001:db8::1"]
    peers = {IPv4Address(TPROXY.private_peer(client)) for client in clients}
    assert len(peers) > 100
    assert peers <= set(PROXY_SUBNET.hosts())
    on_the_lan = replace(TPROXY, nodes=frozenset(peers))
    assert {IPv4Address(on_the_lan.private_peer(it)) for it in clients}.isdisjoint(peers)
    assert not TPROXY.preserves_source(str(PROXY_SUBNET[7]))
