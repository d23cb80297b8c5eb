"""Deadlines, and fair shares of connections, memory and CPU time."""

import select
import socket
import sys
from collections.abc import Generator
from contextlib import ExitStack, suppress
from ipaddress import IPv4Address

import pytest

from dataplane.proxy.routes import UDP, ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute
from dataplane.proxy.table import EJECTED_S
from tests.unit.dataplane.proxy.site import LOOPBACK
from tests.unit.dataplane.proxy.stepped import SteppedProxy

GET = b"GET / HTTP/1.1\r\nHost: app.test\r\n\r\n"
PUT = b"PUT / HTTP/1.1\r\nContent-Length: 999999999\r\n\r\n"
CHUNKED = b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
UPGRADE = GET[:-2] + b"Upgrade: websocket\r\n\r\n"
ATTACKER = "127.0.0.66"
DESCRIPTORS = 128
HOUR_S = 3600


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Generator[SteppedProxy]:
    def getrlimit(_: int) -> tuple[int, int]:
        return DESCRIPTORS, DESCRIPTORS

    monkeypatch.setattr("resource.getrlimit", getrlimit)
    with ExitStack() as stack:
        made = SteppedProxy(stack)
        for name, module in list(sys.modules.items()):
            if name.startswith("dataplane.proxy.") and hasattr(module, "monotonic"):
                monkeypatch.setattr(module, "monotonic", made.clock)
        yield made


def flood(rig: SteppedProxy, sender: socket.socket) -> None:
    """Send until every buffer along the path is full or the connection is closed."""
    for _ in range(200):
        with suppress(OSError):
            sender.send(bytes(1 << 18))
        rig.proxy.handle_events()


@pytest.mark.parametrize(
    ("mode", "sent", "answered", "limit_s"),
    [
        pytest.param(ProtocolMode.HTTP, b"", b"", 30, id="silent"),
        pytest.param(ProtocolMode.BYTES, b"", b"", 30, id="silent-bytes"),
        pytest.param(ProtocolMode.HTTP, PUT, b"", 50, id="body"),
        pytest.param(ProtocolMode.HTTP, CHUNKED + b"0\r\n", b"", 50, id="trailers"),
        pytest.param(ProtocolMode.HTTP, GET, b"", HOUR_S, id="long-poll"),
        pytest.param(ProtocolMode.HTTP, UPGRADE, b"HTTP/1.1 101 ", 24 * HOUR_S, id="websocket"),
        pytest.param(ProtocolMode.BYTES, b"login", b"ok", 24 * HOUR_S, id="database"),
    ],
)
def test_inactive_connection_is_closed_at_its_deadline(
    rig: SteppedProxy, mode: ProtocolMode, sent: bytes, answered: bytes, limit_s: int
) -> None:
    rig.serve(mode)
    client, server = rig.connect()
    if sent:
        rig.transfer(client, server, sent)
    if answered:
        rig.transfer(server, client, answered)
    rig.advance(limit_s - 1)
    assert not rig.failures("too_slow")
    rig.advance(2)
    assert rig.failures("too_slow") == 1
    assert rig.receive(server) == rig.receive(client) == b""


def test_event_stream_stays_open_while_only_the_server_sends(rig: SteppedProxy) -> None:
    rig.serve(ProtocolMode.HTTP)
    client, server = rig.connect()
    rig.transfer(client, server, GET)
    for _ in range(3):
        rig.advance(HOUR_S - 1)
        rig.transfer(server, client, b"data: x\n\n")


def test_upload_stays_open_while_the_replica_is_slow(rig: SteppedProxy) -> None:
    rig.serve(ProtocolMode.HTTP)
    client, server = rig.connect()
    rig.transfer(client, server, PUT)
    flood(rig, client)
    rig.advance(600)
    rig.transfer(server, client, b"HTTP/1.1 200 OK")


@pytest.mark.promise("node-shares")
@pytest.mark.parametrize("mode", [ProtocolMode.HTTP, ProtocolMode.REDIRECT])
def test_new_client_is_served_when_handshake_slots_are_full(
    rig: SteppedProxy, monkeypatch: pytest.MonkeyPatch, mode: ProtocolMode
) -> None:
    monkeypatch.setattr("dataplane.proxy.acceptor.HANDSHAKES_MAX", 9)
    rig.serve(mode)
    for number in range(12):
        rig.dial(f"127.0.1.{1 + number % 3}").send(b"\x16")
    if mode is ProtocolMode.HTTP:
        rig.transfer(*rig.connect(), GET)
    else:
        client = rig.dial()
        rig.transfer(client, client, GET)
    assert rig.failures("too_many") == 4


@pytest.mark.promise("node-shares")
def test_largest_holder_is_evicted_when_connections_are_full(rig: SteppedProxy) -> None:
    rig.serve(ProtocolMode.HTTP)
    oldest = rig.connect()
    hostile = [rig.connect(ATTACKER) for _ in range(40)]
    rig.transfer(*rig.connect(), GET)
    rig.transfer(*oldest, GET)
    assert rig.receive(hostile[0][1]) == b""


@pytest.mark.promise("node-shares")
def test_largest_holder_is_evicted_when_buffers_are_full(
    rig: SteppedProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_room(*_: object) -> int:
        return 0

    rig.serve(ProtocolMode.BYTES)
    honest, hostile = rig.connect(), [rig.connect(ATTACKER) for _ in range(5)]
    with monkeypatch.context() as patch:
        patch.setattr("dataplane.proxy.relay.HELD_BYTES_MAX", 5000)
        patch.setattr("dataplane.proxy.relay._send_some", no_room)
        for _, server in (*hostile, honest):
            server.send(bytes(1000))
            rig.proxy.handle_events()
    assert rig.receive(honest[0]) == bytes(1000)
    assert rig.receive(hostile[0][0]) == b""


@pytest.mark.promise("node-shares")
def test_request_does_not_wait_for_backlog_of_another_address(rig: SteppedProxy) -> None:
    rig.serve(ProtocolMode.HTTP)
    honest, hostile = rig.connect(), [rig.connect(ATTACKER) for _ in range(20)]
    rig.tick_s = 0.005
    body = b"1\r\nx\r\n" * 300 + b"0\r\n\r\n"
    for client, _ in hostile:
        client.send(CHUNKED + body)
    rig.transfer(*honest, GET)
    served, _, _ = select.select([server for _, server in hostile], [], [], 0)
    assert len(served) < len(hostile) / 2
    for client, server in hostile:  # delayed, but nothing is lost
        received = b""
        while not received.endswith(body):
            data = rig.receive(server)
            assert data
            received += data
        rig.transfer(client, server, GET)


@pytest.mark.promise("node-shares")
def test_udp_flow_survives_flood_from_another_address(rig: SteppedProxy) -> None:
    def bound(address: str) -> socket.socket:
        made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        made.bind((address, 0))
        return rig.stack.enter_context(made)

    def flow_of(client: socket.socket) -> object:
        client.sendto(b"x", listener.getsockname())
        return rig.until(lambda: server.recvfrom(1))[1]

    listener, server, honest = (bound(LOOPBACK) for _ in range(3))
    port = UDP + listener.getsockname()[1]
    backend = ProxyBackend(IPv4Address(LOOPBACK), server.getsockname()[1])
    route = ProxyRoute(":53/udp", (backend,), ProtocolMode.PLAIN)
    rig.proxy.apply([ProxyPort(port, (route,))], [], {port: listener.dup()})
    before = flow_of(honest)
    for _ in range(DESCRIPTORS):
        flow_of(bound(ATTACKER))
    assert flow_of(honest) == before
    assert rig.failures("too_many")


def test_failing_replica_is_skipped(rig: SteppedProxy) -> None:
    rig.serve(ProtocolMode.BYTES, ProxyBackend(IPv4Address(LOOPBACK), 1))
    for rounds in (1, 2):
        for _ in range(10):
            client, server = rig.connect()
            rig.transfer(client, server, b"request")
            rig.transfer(server, client, b"response")
        assert [dict(it.failures) for it in rig.proxy.stats() if it.failures] == [
            {"passed_over": rounds}
        ]
        rig.advance(EJECTED_S)
