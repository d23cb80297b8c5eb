"""UDP ports served by a real proxy process on loopback."""

import selectors
import socket
from collections.abc import Generator
from contextlib import ExitStack, closing
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.proxy import datagrams
from dataplane.proxy.client import ProxyClient
from dataplane.proxy.messages import Command, ProxyRequest
from dataplane.proxy.proxy import Proxy
from dataplane.proxy.routes import UDP, ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute
from dataplane.sidecar.ipc import DESCRIPTORS_MAX
from tests.support.deadlines import DEADLINE_S
from tests.unit.dataplane.proxy.site import LOOPBACK
from tests.unit.free_port import free_port


def bound(stack: ExitStack, port: int = 0) -> socket.socket:
    """Return a UDP socket bound to `port`, or else to an ephemeral port."""
    made = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    made.settimeout(DEADLINE_S)
    made.bind((LOOPBACK, port))
    return made


class UdpSite:
    """A proxy with one UDP port, whose replicas are sockets in the test."""

    def __init__(self, proxy: ProxyClient, stack: ExitStack) -> None:
        self.proxy, self.stack = proxy, stack
        self.listener = bound(stack, free_port())
        self.port = self.listener.getsockname()[1]
        self.replicas = [bound(stack, free_port()) for _ in range(2)]
        self.apply(*self.replicas)

    def apply(self, *replicas: socket.socket) -> None:
        """Replace the port's backends."""
        ports = sorted(replica.getsockname()[1] for replica in replicas)
        backends = tuple(ProxyBackend(IPv4Address(LOOPBACK), port) for port in ports)
        route = ProxyRoute(":53/udp", backends, ProtocolMode.PLAIN)
        listeners = {} if self.proxy.ports() else {self.port + UDP: self.listener}
        self.proxy.apply((ProxyPort(self.port + UDP, (route,)),), (), listeners)

    def client(self) -> socket.socket:
        """Return a new client socket that is connected to the port."""
        made = bound(self.stack)
        made.connect((LOOPBACK, self.port))
        return made


@pytest.fixture
def udp_site(tmp_path: Path) -> Generator[UdpSite]:
    with ExitStack() as stack, closing(ProxyClient.start(tmp_path)) as proxy:
        yield UdpSite(proxy, stack)
        proxy.stop()


def exchange(client: socket.socket, *replicas: socket.socket) -> socket.socket:
    """Send a datagram, reply from the replica that receives it, and return that replica."""
    client.send(b"question")
    with selectors.DefaultSelector() as selector:
        for index, replica in enumerate(replicas):
            selector.register(replica, selectors.EVENT_READ, index)
        ready: list[int] = [key.data for key, _ in selector.select(DEADLINE_S)]
    assert ready, "no replica received the datagram"
    replica = replicas[min(ready)]
    asked, address = replica.recvfrom(100)
    assert asked == b"question"
    replica.sendto(b"answer", address)
    assert client.recv(100) == b"answer"
    return replica


def test_clients_are_balanced_and_keep_their_replica(udp_site: UdpSite) -> None:
    one, two = udp_site.client(), udp_site.client()
    first, second = exchange(one, *udp_site.replicas), exchange(two, *udp_site.replicas)
    assert {first, second} == set(udp_site.replicas)
    assert [exchange(one, *udp_site.replicas) for _ in range(3)] == [first] * 3
    (stats,) = udp_site.proxy.stats()
    assert (stats.name, stats.connections) == (":53/udp", 2)


def test_client_gets_another_replica_when_its_own_is_removed(udp_site: UdpSite) -> None:
    client = udp_site.client()
    left = exchange(client, *udp_site.replicas)
    (other,) = {*udp_site.replicas} - {left}
    udp_site.apply(other)
    assert exchange(client, *udp_site.replicas) is other
    left.close()
    udp_site.apply(*(replica for replica in udp_site.replicas if replica is other))
    assert exchange(udp_site.client(), other) is other


def test_replica_with_closed_port_is_skipped(udp_site: UdpSite) -> None:
    udp_site.replicas[0].close()
    client = udp_site.client()
    for _ in range(3):  # the kernel reports a closed port on the next send
        client.send(b"lost")
    assert exchange_after_loss(client, udp_site.replicas[1]) == b"question"


def exchange_after_loss(client: socket.socket, replica: socket.socket) -> bytes:
    for _ in range(50):
        client.send(b"question")
        replica.settimeout(0.2)
        try:
            while (received := replica.recv(100)) != b"question":
                pass
        except TimeoutError:
            continue
        return received
    return b""


def test_removed_port_is_released(udp_site: UdpSite) -> None:
    udp_site.listener.close()
    udp_site.proxy.apply((), (), {})
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind((LOOPBACK, udp_site.port))


@pytest.mark.promise("node-shares")
def test_flooded_ports_take_turns_and_share_one_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """TCP connections are served between the rounds, so a round's work must be bounded."""
    monkeypatch.setattr(datagrams, "ROUND_S", 0.0)
    with ExitStack() as stack, closing(Proxy()) as proxy:
        backend = ProxyBackend(IPv4Address(LOOPBACK), bound(stack).getsockname()[1])
        routes = (ProxyRoute(":53/udp", (backend,), ProtocolMode.PLAIN),)
        listeners = {UDP + number: bound(stack) for number in range(2 * datagrams.SOCKETS_MAX)}
        proxy.apply([ProxyPort(port, routes) for port in listeners], (), listeners)
        for client in [bound(stack) for _ in range(3)]:
            for listener in listeners.values():
                client.sendto(b"flood", listener.getsockname())

        proxy.handle_events()
        assert sum(it.connections for it in proxy.stats()) == datagrams.SOCKETS_MAX
        proxy.handle_events()
        assert {it.connections for it in proxy.stats()} == {1}


def test_retired_proxy_first_closes_the_sockets_that_it_cannot_hand_over(tmp_path: Path) -> None:
    """The daemon binds those ports again as soon as it has the reply."""
    routes = (ProxyRoute(":53/udp", (), ProtocolMode.PLAIN),)
    with closing(ProxyClient.start(tmp_path)) as proxy:
        with ExitStack() as stack:
            listeners = {UDP + number: bound(stack) for number in range(DESCRIPTORS_MAX + 1)}
            proxy.apply([ProxyPort(port, routes) for port in listeners], (), listeners)
        status = proxy._request(ProxyRequest(Command.RETIRE))
        assert sorted(status.ports) == sorted(listeners)[:DESCRIPTORS_MAX]
