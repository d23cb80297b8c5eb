"""UDP ports that a real edge process serves, on the loopback."""

from __future__ import annotations

import socket
from collections.abc import Generator
from contextlib import ExitStack, closing
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.ingress.client import ProxyClient
from dataplane.ingress.routes import UDP, ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute
from tests.unit.dataplane.ingress.site import LOOPBACK


def bound(stack: ExitStack) -> socket.socket:
    """Return a UDP socket at a free port."""
    made = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    made.settimeout(5)
    made.bind((LOOPBACK, 0))
    return made


class UdpSite:
    """An edge with one UDP port, and replicas that are sockets of the test."""

    def __init__(self, proxy: ProxyClient, stack: ExitStack) -> None:
        self.proxy, self.stack = proxy, stack
        self.listener = bound(stack)
        self.port = self.listener.getsockname()[1]
        self.replicas = [bound(stack) for _ in range(2)]
        self.apply(*self.replicas)

    def apply(self, *replicas: socket.socket) -> None:
        """Serve with these."""
        ports = sorted(replica.getsockname()[1] for replica in replicas)
        backends = tuple(ProxyBackend(IPv4Address(LOOPBACK), port) for port in ports)
        route = ProxyRoute(":53/udp", backends, ProtocolMode.PLAIN)
        listeners = {} if self.proxy.ports() else {self.port + UDP: self.listener}
        self.proxy.apply((ProxyPort(self.port + UDP, (route,)),), (), listeners)

    def client(self) -> socket.socket:
        """Return another client."""
        made = bound(self.stack)
        made.connect((LOOPBACK, self.port))
        return made


@pytest.fixture
def udp_site(tmp_path: Path) -> Generator[UdpSite]:
    with ExitStack() as stack, closing(ProxyClient.start(tmp_path)) as proxy:
        yield UdpSite(proxy, stack)
        proxy.stop()


def exchange(client: socket.socket, *replicas: socket.socket) -> socket.socket:
    """Ask, let whoever hears it answer, and return that replica."""
    client.send(b"question")
    for replica in replicas:
        replica.settimeout(0.5)
        try:
            asked, address = replica.recvfrom(100)
        except TimeoutError:
            continue
        assert asked == b"question"
        replica.sendto(b"answer", address)
        assert client.recv(100) == b"answer"
        return replica
    raise AssertionError("nobody has heard it")


def test_clients_get_replicas_in_turn_and_keep_them(udp_site: UdpSite) -> None:
    one, two = udp_site.client(), udp_site.client()
    first, second = exchange(one, *udp_site.replicas), exchange(two, *udp_site.replicas)
    assert {first, second} == set(udp_site.replicas)
    assert [exchange(one, *udp_site.replicas) for _ in range(3)] == [first] * 3
    (stats,) = udp_site.proxy.stats()
    assert (stats.name, stats.connections) == (":53/udp", 2)


def test_a_client_moves_on_when_its_replica_goes(udp_site: UdpSite) -> None:
    client = udp_site.client()
    left = exchange(client, *udp_site.replicas)
    (other,) = {*udp_site.replicas} - {left}
    udp_site.apply(other)
    assert exchange(client, *udp_site.replicas) is other
    left.close()
    udp_site.apply(*(replica for replica in udp_site.replicas if replica is other))
    assert exchange(udp_site.client(), other) is other


def test_a_replica_that_does_not_listen_is_passed_over(udp_site: UdpSite) -> None:
    udp_site.replicas[0].close()
    client = udp_site.client()
    for _ in range(3):  # the kernel tells of a closed port with the next datagram
        client.send(b"lost")
    assert exchange_after_loss(client, udp_site.replicas[1]) == b"question"


def exchange_after_loss(client: socket.socket, replica: socket.socket) -> bytes:
    for _ in range(10):
        client.send(b"question")
        replica.settimeout(0.2)
        try:
            while (received := replica.recv(100)) != b"question":
                pass
        except TimeoutError:
            continue
        return received
    return b""


def test_its_port_is_free_at_the_end(udp_site: UdpSite) -> None:
    udp_site.listener.close()
    udp_site.proxy.apply((), (), {})
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind((LOOPBACK, udp_site.port))
