"""A proxy that would serve only IPv6 clients starts for the first one."""

import asyncio
import socket
from contextlib import asynccontextmanager
from ipaddress import IPv4Address

import pytest

from dataplane.proxy import client, standby
from dataplane.proxy.client import ProxyClient, proxy_ports
from dataplane.proxy.controller import ProxyController
from dataplane.proxy.routes import UDP, V6, ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute
from dataplane.proxy.sockets import listen
from dataplane.sidecar.spawn import process_id
from tests.support.deadlines import DEADLINE_S
from tests.support.prerequisites import IPV6_LOOPBACK, requires
from tests.unit.dataplane.proxy.echo_connections import echo, is_open
from tests.unit.dataplane.proxy.site import LOOPBACK, replica
from tests.unit.free_port import free_port

pytestmark = [pytest.mark.promise("daemon-restart"), requires(IPV6_LOOPBACK)]

NOWHERE = ProxyBackend(IPv4Address(LOOPBACK), 1)


def published(number, backend=NOWHERE, address="::1"):
    return ProxyPort(number, (ProxyRoute(":1", (backend,), ProtocolMode.PLAIN),), address=address)


@pytest.fixture
async def directory(tmp_path):
    yield tmp_path
    await ProxyController(tmp_path).apply((), {}, None)


@asynccontextmanager
async def daemon(directory, *ports):
    controller = ProxyController(directory)
    async with asyncio.timeout(DEADLINE_S), asyncio.TaskGroup() as group:
        running = group.create_task(controller.run())
        await asyncio.sleep(0)
        assert await controller.apply(ports, {}, None) == {it.port for it in ports}
        yield controller
        running.cancel()


async def is_served(port):
    reader, writer = await asyncio.open_connection("::1", port)
    try:
        return await asyncio.wait_for(is_open((reader, writer)), DEADLINE_S)
    finally:
        writer.close()


async def test_first_connection_starts_the_proxy_and_is_served(directory):
    port = free_port()
    async with replica(echo) as backend, daemon(directory, published(port + V6, backend)):
        assert ProxyClient.find(directory) is None
        assert await is_served(port)


async def test_first_datagram_starts_the_proxy_and_is_relayed(directory):
    port = free_port()
    with (
        socket.socket(type=socket.SOCK_DGRAM) as server,
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sender,
    ):
        server.bind((LOOPBACK, 0))
        server.settimeout(DEADLINE_S)
        backend = ProxyBackend(IPv4Address(LOOPBACK), server.getsockname()[1])
        async with daemon(directory, published(port + UDP + V6, backend)):
            assert ProxyClient.find(directory) is None
            sender.sendto(b"first", ("::1", port))
            assert await asyncio.to_thread(server.recv, 100) == b"first"


async def test_stopping_daemon_starts_the_proxy(directory):
    port = free_port()
    async with replica(echo) as backend:
        async with daemon(directory, published(port + V6, backend)):
            assert ProxyClient.find(directory) is None
        assert await is_served(port)


async def test_next_daemon_retires_the_proxy_only_if_it_had_no_client(directory):
    port = free_port()
    async with replica(echo) as backend:
        async with daemon(directory, published(port + V6, backend)):
            pass
        async with daemon(directory, published(port + V6, backend)):
            assert ProxyClient.find(directory) is None
            assert await is_served(port)
        used = process_id(directory / client.SOCKET)
        async with daemon(directory, published(port + V6, backend)):
            assert process_id(directory / client.SOCKET) == used


async def test_ipv4_port_starts_the_proxy_with_the_held_ports(directory):
    held, added = free_port(), free_port()
    async with daemon(directory, published(held + V6)) as controller:
        await controller.apply([published(held + V6), published(added, address=LOOPBACK)], {}, None)
        assert proxy_ports(directory) == {("tcp", held, 6), ("tcp", added, 4)}


async def test_many_ports_start_the_proxy(directory):
    ports = set()
    while len(ports) <= standby.PORTS_MAX:
        ports.add(free_port())
    async with daemon(directory, *(published(it + V6) for it in ports)):
        assert len(proxy_ports(directory)) == len(ports)


async def test_held_ports_follow_the_configuration(directory):
    first, second = free_port(), free_port()
    async with daemon(directory, published(first + V6)) as controller:
        with socket.create_server(("::1", second), family=socket.AF_INET6):
            assert not await controller.apply([published(second + V6)], {}, None)
            assert controller.unavailable_ports == {second + V6}
        assert await controller.apply([published(second + V6)], {}, None) == {second + V6}
        await controller.apply((), {}, None)
        for port in (first, second):
            socket.create_server(("::1", port), family=socket.AF_INET6).close()
    assert ProxyClient.find(directory) is None


def test_connection_that_precedes_the_proxy_has_its_socket_options():
    port = free_port()
    with listen(published(port + V6)) as listener, socket.create_connection(("::1", port)):
        accepted, _ = listener.accept()
        with accepted:
            assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
