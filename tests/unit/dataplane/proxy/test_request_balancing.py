"""Clients that keep their connections follow the replicas, and lose no request or response."""

import select
import socket
import sys
from collections import Counter
from collections.abc import Generator
from contextlib import ExitStack
from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from dataplane.affinity import ROUND_ROBIN, Balancing
from dataplane.proxy.connections import HTTP_IDLE_S_MAX
from dataplane.proxy.http1 import HEAD_BYTES_MAX
from dataplane.proxy.http2 import GOAWAY
from dataplane.proxy.relay import HEAD_S_MAX
from dataplane.proxy.routes import ProtocolMode, ProxyBackend, ProxyRoute
from dataplane.proxy.table import TURNS_BURST, TURNS_PER_S
from tests.unit.dataplane.proxy.stepped import APP, SteppedProxy

pytestmark = pytest.mark.promise("request-balancing")
GET = b"GET / HTTP/1.1\r\nHost: app.test\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
STREAM = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
FORWARD = ProxyRoute("app.test", (), ProtocolMode.FORWARD)


class Service:
    """The replicas `a`, `b` and `c` behind a proxy."""

    def __init__(self, rig: SteppedProxy) -> None:
        self.rig = rig
        self.accepted = 0
        self._listeners = {
            name: rig.stack.enter_context(socket.create_server((f"127.0.1.{number}", 0)))
            for number, name in enumerate("abc", 1)
        }
        self._servers: dict[socket.socket, str] = {}

    def route(self, names: str, balancing: Balancing = ROUND_ROBIN) -> ProxyRoute:
        addresses = (self._listeners[name].getsockname() for name in names)
        backends = tuple(ProxyBackend(IPv4Address(host), port) for host, port in addresses)
        return ProxyRoute("app.test", backends, ProtocolMode.HTTP, APP.digest, 0, balancing)

    def serve(self, names: str, balancing: Balancing = ROUND_ROBIN) -> None:
        self.rig.apply(self.route(names, balancing))

    def next_request(self) -> tuple[str, socket.socket]:
        """Return the replica that has unread data, and its connection."""
        return self.rig.until(self._readable)

    def ask(self, client: socket.socket) -> str:
        """Complete one request, and return its replica."""
        client.send(GET)
        name, server = self.next_request()
        assert server.recv(1000).startswith(b"GET / ")
        server.send(OK)
        assert self.rig.receive(client) == OK
        return name

    def begin(self, request: bytes, response: bytes) -> tuple[socket.socket, socket.socket]:
        """Return both ends of a new connection, on which the data has been exchanged."""
        client = self.rig.shake_hands()
        client.send(request)
        _, server = self.next_request()
        server.recv(1000)
        self.passes(server, client, response)
        return client, server

    def passes(self, sender: socket.socket, receiver: socket.socket, data: bytes) -> None:
        sender.send(data)
        assert self.rig.receive(receiver) == data

    def _readable(self) -> tuple[str, socket.socket]:
        for name, listener in self._listeners.items():
            while select.select([listener], [], [], 0)[0]:
                server = self.rig.stack.enter_context(listener.accept()[0])
                server.setblocking(False)
                server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._servers[server] = name
                self.accepted += 1
        for server in select.select([it for it in self._servers if it.fileno() >= 0], [], [], 0)[0]:
            if server.recv(1, socket.MSG_PEEK):
                return self._servers[server], server
            server.close()
        raise BlockingIOError


@pytest.fixture
def service(monkeypatch: pytest.MonkeyPatch) -> Generator[Service]:
    with ExitStack() as stack:
        made = Service(SteppedProxy(stack))
        for module in ("scheduler", "connections", "proxy"):
            monkeypatch.setattr(
                sys.modules[f"dataplane.proxy.{module}"], "monotonic", made.rig.clock
            )
        made.serve("a")
        yield made


def test_requests_of_one_connection_rotate(service: Service) -> None:
    service.serve("abc")
    client = service.rig.shake_hands()
    assert Counter(service.ask(client) for _ in range(9)) == {"a": 3, "b": 3, "c": 3}


def test_busy_route_opens_a_bounded_number_of_connections(service: Service) -> None:
    service.serve("abc")
    client = service.rig.shake_hands()
    for _ in range(2 * TURNS_BURST):
        service.ask(client)
    before = service.accepted
    assert before <= TURNS_BURST + 2
    service.rig.now += 1
    assert {service.ask(client) for _ in range(5 * TURNS_PER_S)} == {"a", "b", "c"}
    assert service.accepted - before == TURNS_PER_S


def test_new_replica_takes_its_share_of_open_connections_and_no_other_moves(
    service: Service,
) -> None:
    service.serve("ab")
    clients = [service.rig.shake_hands() for _ in range(12)]
    for _ in range(2 * TURNS_BURST):  # leaves no turns
        service.ask(clients[0])
    before = [service.ask(client) for client in clients]
    service.serve("abc")
    after = [service.ask(client) for client in clients]
    assert after.count("c") == 4
    assert all(new in (old, "c") for old, new in zip(before, after, strict=True))


def test_sticky_client_uses_the_replica_of_its_new_connections(service: Service) -> None:
    sticky, sources = Balancing(is_sticky=True), [f"127.0.2.{it}" for it in range(1, 13)]
    service.serve("a", sticky)
    clients = [service.rig.shake_hands(source) for source in sources]
    assert {service.ask(client) for client in clients} == {"a"}
    service.serve("abc", sticky)
    expected = [service.ask(service.rig.shake_hands(source)) for source in sources]
    assert len(set(expected)) > 1
    for _ in range(3):
        assert [service.ask(client) for client in clients] == expected


def test_idle_client_outlives_its_replica(service: Service) -> None:
    client, server = service.begin(GET, OK)
    service.serve("b")
    assert service.rig.receive(server) == b""
    server.close()
    assert service.ask(client) == "b"


def test_client_that_has_not_sent_a_request_moves(service: Service) -> None:
    client = service.rig.shake_hands()
    service.serve("b")
    assert service.ask(client) == "b"


def test_client_without_a_replica_waits_for_the_next_or_gets_503(service: Service) -> None:
    (patient, _), (early, _) = service.begin(GET, OK), service.begin(GET, OK)
    service.serve("")
    early.send(GET)
    assert service.rig.receive(early).startswith(b"HTTP/1.1 503 ")
    service.serve("b")
    assert service.ask(patient) == "b"


def test_detached_client_has_the_idle_timeout(service: Service) -> None:
    client, _ = service.begin(GET, OK)
    service.serve("b")
    service.rig.advance(HTTP_IDLE_S_MAX - 1)
    assert service.rig.proxy.clients == 1
    service.rig.advance(1)
    assert service.rig.receive(client) == b""


def test_pipelined_request_moves_after_the_stream_before_it_has_ended(service: Service) -> None:
    client, server = service.begin(GET, STREAM)
    service.serve("b")
    client.send(GET)
    service.passes(server, client, b"2\r\nab\r\n")
    service.rig.advance(2 * HEAD_S_MAX)
    service.passes(server, client, b"0\r\n\r\n")
    assert service.rig.receive(server) == b""
    assert service.next_request()[0] == "b"


def test_large_upload_moves_whole(service: Service) -> None:
    service.serve("ab")
    client, _ = service.begin(GET, OK)
    body = b"x" * 2 * HEAD_BYTES_MAX
    client.sendall(b"PUT / HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
    _, server = service.next_request()
    received = b""
    while not received.endswith(body):
        received += (part := service.rig.receive(server))
        assert part
    assert service.accepted == 2


def test_upload_continues_after_an_early_response(service: Service) -> None:
    client, server = service.begin(b"PUT / HTTP/1.1\r\nContent-Length: 2\r\n\r\n", OK)
    service.serve("b")
    service.passes(client, server, b"hi")
    assert service.ask(client) == "b"


def test_websocket_stays_with_its_replica(service: Service) -> None:
    upgrade = GET[:-2] + b"Upgrade: websocket\r\n\r\n"
    client, server = service.begin(upgrade, b"HTTP/1.1 101 Switching Protocols\r\n\r\n")
    for routes in ([service.route("bc")], []):
        service.rig.apply(*routes)
        service.passes(client, server, GET)
        service.passes(server, client, OK)


@pytest.mark.parametrize(
    "last", [GET[:-2] + b"Connection: Close\r\n\r\n", b"GET / HTTP/1.0\r\n\r\n"]
)
def test_client_that_waits_for_the_close_gets_it(service: Service, last: bytes) -> None:
    client, server = service.begin(last, OK)
    service.serve("b")
    server.close()
    assert service.rig.receive(client) == b""


def test_invalid_response_keeps_its_connection_until_the_replica_leaves(service: Service) -> None:
    client, server = service.begin(GET, OK + b"surplus")
    service.serve("abc")
    assert {service.ask(client) for _ in range(3)} == {"a"}
    service.serve("bc")
    client.send(GET)
    assert (service.rig.receive(client), service.rig.receive(server)) == (b"", b"")


def test_drained_node_answers_once_more_and_then_closes(service: Service) -> None:
    (busy, _), (idle, _) = service.begin(GET, OK), service.begin(GET, OK)
    service.rig.apply(replace(FORWARD, draining=service.route("a")))
    service.rig.apply(replace(FORWARD, draining=service.route("b")))
    busy.send(GET)
    name, server = service.next_request()
    server.send(OK)
    closing = OK.replace(b"\r\n", b"\r\nConnection: close\r\n", 1)
    assert (name, service.rig.receive(busy), service.rig.receive(busy)) == ("b", closing, b"")
    assert not select.select([idle], [], [], 0)[0]
    service.rig.apply(FORWARD)
    assert service.rig.receive(idle) == b""


def test_response_of_a_removed_hostname_ends_before_its_connection(service: Service) -> None:
    client, server = service.begin(GET, STREAM)
    service.rig.proxy.apply([], [], {})
    service.passes(server, client, b"0\r\n\r\n")
    assert service.rig.receive(client) == b""


@pytest.mark.parametrize("is_drained", [True, False], ids=["drained", "without HAProxy"])
def test_http2_client_gets_goaway_between_frames(service: Service, is_drained: bool) -> None:
    rig, routed = service.rig, ProxyRoute("app.test", (), ProtocolMode.ROUTED, APP.digest)
    accepting, channel = socket.socketpair()
    rig.stack.enter_context(accepting).setblocking(False)
    rig.proxy.set_handover(channel)
    rig.apply(routed)
    client = rig.shake_hands(protocol="h2")
    (descriptor,) = rig.until(lambda: socket.recv_fds(accepting, 1, 1))[1]
    haproxy = rig.stack.enter_context(socket.socket(fileno=descriptor))
    settings, headers, continuation = (
        b"\0\0\0\x04\0\0\0\0\0",
        b"\0\0\x02\x01\0\0\0\0\x01ab",
        b"\0\0\x01\x09\x04\0\0\0\x01c",
    )
    service.passes(haproxy, client, settings + headers[:4])
    rig.apply(replace(FORWARD, draining=routed) if is_drained else service.route("a"))
    for part in (headers[4:-1], headers[-1:], continuation[:-1]):
        service.passes(haproxy, client, part)
    haproxy.send(b"c")
    assert rig.receive(client) + rig.receive(client) == b"c" + GOAWAY
    service.passes(haproxy, client, settings)
