"""Connections to the replicas of a dead node are reset, even if their clients only read."""

import asyncio
import socket
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from dataplane.addressing import endpoint_mac
from dataplane.diff import DropRemotes
from dataplane.kernel.netns import open_socket_in
from dataplane.kernel.networks import drop_remotes
from dataplane.proxy.routes import ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute
from tests.netns.lab import Lab, connection, tcp_request, udp_client, udp_exchange
from tests.netns.proxy_process import HTTPS, NODES, https_proxy
from tests.netns.world import NETWORK, PUBLISHED, TCP_PORT, UDP_PORT, VIP, Replica, World, underlay
from tests.support.prerequisites import SOCKET_DESTROY, require

pytestmark = pytest.mark.promise("failover")

CLIENT, SURVIVOR, VICTIM = Replica("client", 1, 11), Replica("b", 2, 12), Replica("c", 3, 13)
HEALTHY = World(3, (CLIENT, SURVIVOR, VICTIM), (VICTIM,))
AVOIDING = replace(HEALTHY, backends=(SURVIVOR,)).plan(1)
SUSPECTED = replace(AVOIDING, avoided=frozenset({VICTIM.address, VICTIM.gateway_address}))
DEAD = World(2, (CLIENT, SURVIVOR), (SURVIVOR,))
TIMEOUT_S = 5.0


@pytest.mark.parametrize("order", ["suspected first", "no replica left", "daemon restarted"])
async def test_idle_connections_to_a_dead_node_are_reset(three: Lab, order: str) -> None:
    require(SOCKET_DESTROY)
    await three.apply(HEALTHY)
    await three.serve(SURVIVOR, VICTIM)
    node, sandbox = three.nodes[1], three.sandbox(CLIENT)
    route = ProxyRoute("", (ProxyBackend(VICTIM.gateway_address, TCP_PORT),), ProtocolMode.PLAIN)
    paths = {
        "VIP": (sandbox, VIP, TCP_PORT),
        "task address": (sandbox, VICTIM.address, TCP_PORT),
        "published port": (three.client, underlay(1), PUBLISHED),
        "published port from a task": (sandbox, underlay(1), PUBLISHED),
        "published port from the node": (node.namespace, underlay(1), PUBLISHED),
        "proxy": (three.client, underlay(1), HTTPS),
    }
    async with AsyncExitStack() as stack:
        stack.enter_context(https_proxy(node.namespace)).apply(
            (ProxyPort(HTTPS, (route,)),), (), {}, NODES
        )
        readers: dict[str, asyncio.StreamReader] = {}
        for name, path in paths.items():
            readers[name], _ = await stack.enter_async_context(connection(*path))
            await readers[name].readline()
        unrelated = await stack.enter_async_context(connection(sandbox, SURVIVOR.address, TCP_PORT))
        await unrelated[0].readline()

        if order == "suspected first":
            await node.apply(SUSPECTED)
        elif order == "daemon restarted":
            await node.kill()
            await node.start()
        await node.apply(
            (replace(DEAD, backends=()) if order == "no replica left" else DEAD).plan(1)
        )

        reads = (asyncio.wait_for(reader.read(1), TIMEOUT_S) for reader in readers.values())
        results = zip(readers, await asyncio.gather(*reads, return_exceptions=True), strict=True)
        assert not {name: it for name, it in results if not isinstance(it, ConnectionError)}
        await assert_echoes(*unrelated)


async def test_new_daemon_completes_an_interrupted_cleanup(three: Lab) -> None:
    require(SOCKET_DESTROY)
    await three.apply(HEALTHY)
    await three.serve(VICTIM)
    node = three.nodes[1]
    async with connection(three.sandbox(CLIENT), VIP, TCP_PORT) as (reader, _):
        await reader.readline()
        await node.kill()
        dropped = DropRemotes(NETWORK, (VICTIM.address,), (endpoint_mac(VICTIM.address),))
        drop_remotes(node.directory / "netns", dropped)
        await node.start()
        await node.apply(DEAD.plan(1))
        with pytest.raises(ConnectionError):
            await asyncio.wait_for(reader.read(1), TIMEOUT_S)


async def test_connections_and_udp_flows_survive_when_node_is_suspected(three: Lab) -> None:
    await three.apply(HEALTHY)
    await three.serve(SURVIVOR, VICTIM)
    for place, address, tcp_port, udp_port in (
        (three.sandbox(CLIENT), VIP, TCP_PORT, UDP_PORT),
        (three.client, underlay(1), PUBLISHED, PUBLISHED),
    ):
        await three.nodes[1].apply(HEALTHY.plan(1))
        async with connection(place, address, tcp_port) as (reader, writer):
            with udp_client(place, address, udp_port) as flow:
                await reader.readline()
                await udp_exchange(flow)
                await three.nodes[1].apply(SUSPECTED)
                assert (await tcp_request(place, address, tcp_port))[0] == SURVIVOR.name
                assert (await udp_exchange(flow))[0] == VICTIM.name
                await assert_echoes(reader, writer)
                await three.nodes[1].apply(AVOIDING)  # the replica drains
                assert (await udp_exchange(flow))[0] == SURVIVOR.name


async def test_listener_on_a_remote_clients_source_port_survives(three: Lab) -> None:
    await three.apply(HEALTHY)
    await three.serve(VICTIM)
    node = three.nodes[1]
    async with connection(three.client, underlay(1), PUBLISHED) as (reader, writer):
        await reader.readline()
        with open_socket_in(node.namespace, socket.AF_INET, socket.SOCK_STREAM) as listener:
            listener.bind(("0.0.0.0", writer.get_extra_info("sockname")[1]))
            listener.listen()
            await node.apply(DEAD.plan(1))
            assert listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)


async def assert_echoes(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"ping\n")
    assert await asyncio.wait_for(reader.readline(), TIMEOUT_S) == b"ping\n"
