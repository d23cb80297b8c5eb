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


class Wire:
    """An edge with one UDP port, and replicas that are sockets of the test."""

    def __init__(self, edge: ProxyClient, stack: ExitStack) -> None:
        self.edge, self.stack = edge, stack
        self.listener = bound(stack)
        self.port = self.listener.getsockname()[1]
        self.replicas = [bound(stack) for _ in range(2)]
        self.apply(*self.replicas)

    def apply(self, *replicas: socket.socket) -> None:
        """Serve with these."""
        ports = sorted(replica.getsockname()[1] for replica in replicas)
        backends = tuple(ProxyBackend(IPv4Address(LOOPBACK), port) for port in ports)
        route = ProxyRoute(":53/udp", backends, ProtocolMode.PLAIN)
        listeners = {} if self.edge.ports() else {self.port + UDP: self.listener}
        self.edge.apply((ProxyPort(self.port + UDP, (route,)),), (), listeners)

    def client(self) -> socket.socket:
        """Return another client."""
        made = bound(self.stack)
        made.connect((LOOPBACK, self.port))
        return made


@pytest.fixture
def wire(tmp_path: Path) -> Generator[Wire]:
    with ExitStack() as stack, closing(ProxyClient.start(tmp_path)) as edge:
        yield Wire(edge, stack)
        edge.stop()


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


def test_clients_get_replicas_in_turn_and_keep_them(wire: Wire) -> None:
    one, two = wire.client(), wire.client()
    first, second = exchange(one, *wire.replicas), exchange(two, *wire.replicas)
    assert {first, second} == set(wire.replicas)
    assert [exchange(one, *wire.replicas) for _ in range(3)] == [first] * 3
    (stats,) = wire.edge.stats()
    assert (stats.name, stats.connections) == (":53/udp", 2)


def test_a_client_moves_on_when_its_replica_goes(wire: Wire) -> None:
    client = wire.client()
    left = exchange(client, *wire.replicas)
    (other,) = {*wire.replicas} - {left}
    wire.apply(other)
    assert exchange(client, *wire.replicas) is other
    left.close()
    wire.apply(*(replica for replica in wire.replicas if replica is other))
    assert exchange(wire.client(), other) is other


def test_a_replica_that_does_not_listen_is_passed_over(wire: Wire) -> None:
    wire.replicas[0].close()
    client = wire.client()
    for _ in range(3):  # the kernel tells of a closed port with the next datagram
        client.send(b"lost")
    assert exchange_after_loss(client, wire.replicas[1]) == b"question"


def exchange_after_loss(client: socket.socket, replica: socket.socket) -> bytes:
    for _ in range(10):
        client.send(b"question")
        replica.settimeout(0.2)
        try:
            while (heard := replica.recv(100)) != b"question":
                pass
        except TimeoutError:
            continue
        return heard
    return b""


def test_its_port_is_free_at_the_end(wire: Wire) -> None:
    wire.listener.close()
    wire.edge.apply((), (), {})
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind((LOOPBACK, wire.port))
