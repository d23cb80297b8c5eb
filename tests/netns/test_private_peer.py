"""Replicas see the proxies at an address of `PROXY_SUBNET`, and nobody else can have one."""

import asyncio
import contextlib
import socket
import tempfile
from collections.abc import AsyncGenerator
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.addressing import GATEWAY_POOL, PROXY_SUBNET
from dataplane.haproxy.controller import HaproxyController
from dataplane.haproxy.sites import PathRule, Site, Upstream
from dataplane.kernel import netns
from dataplane.plan import Protocol
from dataplane.proxy.routes import ProtocolMode, ProxyPort, ProxyRoute
from tests.netns.commands import ip, run_nft
from tests.netns.lab import Lab
from tests.netns.proxy_process import APP, BACKENDS, HTTPS, NODES, WEB, https_proxy
from tests.netns.world import PUBLISHED, TCP_PORT, World, underlay
from tests.support.deadlines import DEADLINE_S
from tests.support.prerequisites import HAPROXY, requires
from tests.unit.dataplane.haproxy.node import request
from tests.unit.dataplane.proxy.site import client_context

pytestmark = pytest.mark.promise("https-backends")

CLIENT, IMPOSTOR = "198.18.0.100", str(PROXY_SUBNET[7])
ROUTE = ProxyRoute("app.test", BACKENDS, ProtocolMode.HTTP, APP.digest, has_private_peer=True)


async def answer_with_peer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(ConnectionError, EOFError):
        while await reader.readuntil(b"\r\n\r\n"):
            peer = f"{writer.get_extra_info('peername')[0]}\n"
            writer.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(peer)}\r\n\r\n{peer}".encode())


class Client:
    """One connection, whose requests return the peer that their replica sees."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def peers(self, path: str = "/") -> set[IPv4Address]:
        """Return the peers of as many requests as there are replicas."""
        found: set[IPv4Address] = set()
        for _ in WEB:
            self._writer.write(request(path))
            assert (await self._reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
            found.add(IPv4Address((await self._reader.readline()).decode().strip()))
        return found


@contextlib.asynccontextmanager
async def client_at(
    place: Path, source: str, address: IPv4Address, port: int = HTTPS
) -> AsyncGenerator[Client]:
    with netns.open_socket_in(place, socket.AF_INET, socket.SOCK_STREAM) as sock:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        sock.bind((source, 0))
        await asyncio.get_running_loop().sock_connect(sock, (str(address), port))
        reader, writer = await asyncio.open_connection(sock=sock)
        try:
            if port == HTTPS:
                await writer.start_tls(client_context(), server_hostname="app.test")
            yield Client(reader, writer)
        finally:
            writer.transport.abort()
            await asyncio.sleep(0)


async def peers(place: Path, source: str, address: IPv4Address, port: int) -> set[IPv4Address]:
    """Return the peers of as many connections as there are replicas."""
    found: set[IPv4Address] = set()
    for _ in WEB:
        async with client_at(place, source, address, port) as client:
            found |= await client.peers()
    return found


@pytest.fixture
async def site(three: Lab) -> AsyncGenerator[Lab]:
    """Run a service with a hostname and a published port, and a LAN host at `IMPOSTOR`.

    Node 1 terminates TLS.
    """
    backend_ports = frozenset({(Protocol.TCP, TCP_PORT)})
    for number, node in three.nodes.items():
        plan = World(3, WEB, WEB).plan(number)
        sandboxes = tuple(replace(it, backend_ports=backend_ports) for it in plan.sandboxes)
        await node.apply(replace(plan, sandboxes=sandboxes, tls_nodes=frozenset({1})))
        ip(node.namespace, f"route add {PROXY_SUBNET} via {CLIENT}")
    ip(three.client, f"address add {IMPOSTOR}/32 dev lo")
    async with contextlib.AsyncExitStack() as stack:
        for replica in WEB:
            listen = partial(socket.create_server, ("", TCP_PORT))
            listener = netns.run_in_namespace(three.sandbox(replica), listen)
            stack.callback((await asyncio.start_server(answer_with_peer, sock=listener)).close)
        yield three


async def test_every_client_has_a_private_peer_until_the_route_changes(site: Lab) -> None:
    others = ((site.client, IMPOSTOR), (site.nodes[3].namespace, ""), (site.sandbox(WEB[0]), ""))
    with https_proxy(site.nodes[1].namespace) as proxy:
        proxy.apply((ProxyPort(HTTPS, (ROUTE,)),), (APP,), {}, NODES)
        async with asyncio.timeout(DEADLINE_S), client_at(site.client, "", underlay(1)) as client:
            assert await client.peers() == {IPv4Address(NODES.private_peer(CLIENT))}
            for place, source in others:
                (peer,) = await peers(place, source, underlay(1), HTTPS)
                assert peer in PROXY_SUBNET

            route = replace(ROUTE, has_private_peer=False)
            proxy.apply((ProxyPort(HTTPS, (route,)),), (APP,), {}, NODES)
            assert await client.peers() == {IPv4Address(CLIENT)}
            hidden = await peers(site.client, IMPOSTOR, underlay(1), HTTPS)
            assert all(peer in GATEWAY_POOL for peer in hidden)


@requires(HAPROXY)
async def test_each_path_of_haproxy_has_its_own_peer(site: Lab) -> None:
    node, upstream = site.nodes[1].namespace, Upstream("web", BACKENDS)
    rules = (PathRule("/", upstream), PathRule("/new", upstream, has_private_peer=True))
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(DEADLINE_S):
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        haproxy = HaproxyController(directory, partial(netns.run_in_namespace, node))
        stack.push_async_callback(haproxy.apply, ())
        await haproxy.apply([Site("app.test", rules)])
        proxy = stack.enter_context(https_proxy(node))
        route = ProxyRoute("app.test", (), ProtocolMode.ROUTED, APP.digest)
        proxy.apply((ProxyPort(HTTPS, (route,)),), (APP,), {}, NODES)
        proxy.set_handover(haproxy.handover)
        async with client_at(site.client, "", underlay(1)) as client:
            for _ in range(2):  # the second round could reuse the other path's connections
                assert await client.peers("/new") == {IPv4Address(NODES.private_peer(CLIENT))}
                assert await client.peers("/") == {IPv4Address(CLIENT)}


async def test_lan_host_in_the_range_is_hidden_at_a_published_port(site: Lab) -> None:
    async with asyncio.timeout(DEADLINE_S):
        for node in (1, 2):
            assert await peers(site.client, "", underlay(node), PUBLISHED) == {IPv4Address(CLIENT)}
            (peer,) = await peers(site.client, IMPOSTOR, underlay(node), PUBLISHED)
            assert peer in GATEWAY_POOL


async def test_node_that_does_not_terminate_tls_cannot_pose_as_the_proxy(site: Lab) -> None:
    node = site.nodes[2].namespace
    ip(node, f"address add {IMPOSTOR}/32 dev lo")
    run_nft(node, "flush chain ip hivewire output")
    async with asyncio.timeout(DEADLINE_S):
        (peer,) = await peers(node, IMPOSTOR, WEB[2].gateway_address, TCP_PORT)
    assert peer in GATEWAY_POOL


async def test_task_cannot_pose_as_the_proxy_even_with_net_admin(site: Lab) -> None:
    task = site.sandbox(WEB[0])
    ip(task, f"address add {IMPOSTOR}/32 dev lo")
    targets = [(underlay(1), PUBLISHED), (underlay(2), PUBLISHED)]
    targets += [(address, TCP_PORT) for address in (WEB[1].address, WEB[1].gateway_address)]
    async with asyncio.timeout(DEADLINE_S):
        assert await peers(task, "", WEB[1].address, TCP_PORT) == {WEB[0].address}
    attempts = (asyncio.wait_for(peers(task, IMPOSTOR, *it), 1) for it in targets)
    results = await asyncio.gather(*attempts, return_exceptions=True)
    assert all(isinstance(result, TimeoutError) for result in results)


async def test_task_reaches_a_lan_host_in_the_range(site: Lab) -> None:
    listener = netns.run_in_namespace(site.client, partial(socket.create_server, (IMPOSTOR, 80)))
    with contextlib.closing(await asyncio.start_server(answer_with_peer, sock=listener)):
        async with asyncio.timeout(DEADLINE_S):
            found = await peers(site.sandbox(WEB[0]), "", IPv4Address(IMPOSTOR), 80)
    assert found == {underlay(1)}
