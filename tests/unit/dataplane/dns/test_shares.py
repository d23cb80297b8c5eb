"""One greedy sandbox does not take the DNS server from the others."""

import asyncio
import contextlib
import resource
import socket
from collections.abc import AsyncGenerator
from random import Random

import dns.message
import dns.rcode
import pytest

from dataplane.dns.dhcp.server import DhcpServer
from dataplane.dns.forwarder import EXCHANGES_MAX, TIMEOUT_S
from dataplane.dns.listener import TCP_CLIENTS_MAX, TCP_IDLE_S
from dataplane.dns.server import DnsServer
from tests.unit.dataplane.dns.dhcp_requests import LEASE
from tests.unit.dataplane.dns.loopback_server import LOOPBACK, MANY, fixed, serve, with_rcode
from tests.unit.virtual_time import virtual

pytestmark = pytest.mark.promise("node-shares")

GREEDY, HONEST = "in-red", "in-both"
SLOW_S = 0.4
UNANSWERED, SLOW, LOCAL = (
    dns.message.make_query(name, "A").to_wire() for name in ("never.org", "slow.org", "tasks.web")
)


class Node:
    """A DNS server whose upstream answers `SLOW` after `SLOW_S`, and no other query."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self._upstream = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        self._upstream.bind(LOOPBACK)
        self._upstream.setblocking(False)
        asyncio.get_running_loop().add_reader(self._upstream, self._answer)
        self.server = DnsServer(fixed(self._upstream.getsockname()), Random(1))
        stack.callback(self.server.close)
        self.ports: dict[str, int] = {}

    def _answer(self) -> None:
        data, client = self._upstream.recvfrom(512)
        if data[2:] == SLOW[2:]:
            response = with_rcode(dns.rcode.NOERROR)(dns.message.from_wire(data))
            asyncio.get_running_loop().call_later(SLOW_S, self._upstream.sendto, response, client)

    def connect(self, sandbox: str, kind: int = socket.SOCK_DGRAM) -> socket.socket:
        client = self._stack.enter_context(socket.socket(type=kind))
        client.connect((LOOPBACK[0], self.ports[sandbox]))
        client.setblocking(False)
        return client


@contextlib.asynccontextmanager
async def running() -> AsyncGenerator[Node]:
    with contextlib.ExitStack() as stack:
        node = Node(stack)
        node.ports = await serve(node.server, MANY)
        yield node
    await asyncio.sleep(2 * TCP_IDLE_S)  # lets the connections' tasks end


def rcode(client: socket.socket) -> dns.rcode.Rcode:
    return dns.message.from_wire(client.recv(512)).rcode()


def pipelined(count: int) -> bytes:
    return (len(LOCAL).to_bytes(2) + LOCAL) * count


@virtual
async def test_slow_answers_arrive_during_a_flood_from_another_sandbox() -> None:
    async with running() as node:
        greedy, honest = node.connect(GREEDY), node.connect(HONEST)
        for step in range(70):  # 6,000 queries per second
            for _ in range(60):
                greedy.send(UNANSWERED)
            if step < 20:
                honest.send(SLOW)
            await asyncio.sleep(0.01)
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        assert node.server.stats().in_flight == min(EXCHANGES_MAX, descriptors // 6)
        assert [rcode(honest) for _ in range(20)] == [dns.rcode.NOERROR] * 20


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM], ids=["udp", "tcp"])
@virtual
async def test_failed_query_does_not_affect_later_ones(kind: int) -> None:
    async with running() as node:
        length = len(UNANSWERED).to_bytes(2) if kind == socket.SOCK_STREAM else b""
        node.connect(GREEDY, kind).send(length + UNANSWERED)
        await asyncio.sleep(TIMEOUT_S + 0.1)
        assert node.server.stats().upstream_failures == 1
        for client in map(node.connect, (GREEDY, HONEST)):
            client.send(SLOW)
            await asyncio.sleep(SLOW_S + 0.1)
            assert rcode(client) is dns.rcode.NOERROR


@virtual
async def test_pipelined_tcp_queries_take_turns_with_other_sandboxes() -> None:
    async with running() as node:
        node.connect(GREEDY, socket.SOCK_STREAM).send(pipelined(300))
        while not node.server.stats().queries:
            await asyncio.sleep(0)
        await asyncio.get_running_loop().sock_sendall(honest := node.connect(HONEST), LOCAL)
        await asyncio.get_running_loop().sock_recv(honest, 512)
        assert node.server.stats().queries < 20


@virtual
async def test_tcp_connections_are_limited_per_sandbox() -> None:
    async with running() as node:
        *_, kept, waiting = (
            node.connect(GREEDY, socket.SOCK_STREAM) for _ in range(TCP_CLIENTS_MAX + 1)
        )
        honest = node.connect(HONEST, socket.SOCK_STREAM)
        for client in (kept, waiting, honest):
            client.send(pipelined(1))
        await asyncio.sleep(0.1)
        assert kept.recv(1)
        assert honest.recv(1)
        with pytest.raises(BlockingIOError):
            waiting.recv(1)
        kept.close()
        await asyncio.sleep(0.1)
        assert waiting.recv(1)


@virtual
async def test_tcp_connection_is_released_when_its_client_does_not_read() -> None:
    async with running() as node:
        with socket.fromfd(node.server.sockets(GREEDY)[1], socket.AF_INET, socket.SOCK_STREAM) as s:
            s.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
        client = node.connect(GREEDY, socket.SOCK_STREAM)
        client.send(pipelined(300))
        await asyncio.sleep(2 * TCP_IDLE_S)
        client.send(b"\0")  # a closed socket responds with a reset
        await asyncio.sleep(0.1)
        assert client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)


@virtual
async def test_datagrams_take_turns_with_other_sandboxes() -> None:
    async with running() as node:
        greedy, honest = node.connect(GREEDY), node.connect(HONEST)
        for _ in range(150):
            greedy.send(b"junk")
        honest.send(LOCAL)
        while not node.server.stats().answered:
            await asyncio.sleep(0)
        assert node.server.stats().malformed < 150


@virtual
async def test_dhcp_flood_takes_turns_with_dns() -> None:
    async with running() as node:
        dhcp, tap = DhcpServer(), socket.socket(type=socket.SOCK_DGRAM)
        tap.bind(LOOPBACK)
        with contextlib.closing(dhcp), socket.socket(type=socket.SOCK_DGRAM) as greedy:
            dhcp.serve(GREEDY, LEASE, tap)
            for _ in range(150):
                greedy.sendto(b"junk", tap.getsockname())
            node.connect(HONEST).send(LOCAL)
            while not node.server.stats().answered:
                await asyncio.sleep(0)
            assert 0 < dhcp.malformed < 150
