"""Tests that the HTTPS proxy preserves the client's address for replicas on any node."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import tempfile
from collections import Counter
from collections.abc import Generator
from ipaddress import IPv4Address
from pathlib import Path

from dataplane.addressing import GATEWAY_POOL
from dataplane.kernel import netns
from dataplane.kernel.node import prepare_for_proxy
from dataplane.proxy.client import ProxyClient
from dataplane.proxy.routes import ProtocolMode, ProxyBackend, ProxyPort, ProxyRoute, TproxyConfig
from tests.netns.lab import Lab, count, tcp_request
from tests.netns.world import PUBLISHED, TCP_PORT, Replica, World, underlay
from tests.support.deadlines import DEADLINE_S
from tests.unit.dataplane.proxy.authority import authority
from tests.unit.dataplane.proxy.site import client_context

WEB = (Replica("a", 1, 11), Replica("b", 2, 12), Replica("c", 3, 13))
APP = authority().issue("app.test")
HTTPS = 443
BACKENDS = tuple(ProxyBackend(replica.gateway_address, TCP_PORT) for replica in WEB)
PORTS = (ProxyPort(HTTPS, (ProxyRoute("", BACKENDS, ProtocolMode.BYTES, APP.digest),)),)
NODES = TproxyConfig(frozenset(map(underlay, (1, 2, 3))), GATEWAY_POOL)


@contextlib.contextmanager
def https_proxy(namespace: Path) -> Generator[ProxyClient]:
    """Run an HTTPS proxy in a node's namespace for the duration of the context."""

    def start(directory: Path) -> tuple[ProxyClient, socket.socket]:
        prepare_for_proxy()
        return ProxyClient.start(directory), socket.create_server(("0.0.0.0", HTTPS))

    # `tmp_path` may exceed the length limit of a Unix socket path.
    with tempfile.TemporaryDirectory() as name:
        running, listener = netns.run_in_namespace(namespace, lambda: start(Path(name)))
        try:
            with listener:
                running.apply(PORTS, (APP,), {HTTPS: listener}, NODES)
            yield running
        finally:
            running.stop()


async def request(place: Path, entry: IPv4Address) -> tuple[str, str]:
    """Connect over TLS, and return the replica's name and the client address that it saw."""
    client = netns.open_socket_in(place, socket.AF_INET, socket.SOCK_STREAM)
    client.setblocking(False)
    async with asyncio.timeout(DEADLINE_S):
        await asyncio.get_running_loop().sock_connect(client, (str(entry), HTTPS))
        reader, writer = await asyncio.open_connection(
            sock=client, ssl=client_context(), server_hostname="app.test"
        )
        name, seen = (await reader.readline()).decode().split()
    writer.close()
    await writer.wait_closed()
    return name, seen


async def test_replicas_see_client_address_through_proxy(three: Lab) -> None:
    await three.apply(World(3, WEB, WEB))
    await three.serve(*WEB)
    with contextlib.ExitStack() as stack:
        for node in (1, 2):
            stack.enter_context(https_proxy(three.nodes[node].namespace))
        for node in (1, 2):
            answers = Counter([await request(three.client, underlay(node)) for _ in range(30)])
            assert answers == {(replica.name, "198.18.0.100"): 10 for replica in WEB}
            # Nodes and sandboxes can also connect. Replicas then see an address of the entry node.
            for place in (three.nodes[3].namespace, three.sandbox(WEB[0])):
                names = {(await request(place, underlay(node)))[0] for _ in range(3)}
                assert names == {"a", "b", "c"}
            # Published ports that the kernel load-balances keep working alongside the proxy.
            passed = await count(tcp_request, three.client, underlay(node), PUBLISHED, 9)
            assert passed == ({"a": 3, "b": 3, "c": 3}, {"198.18.0.100"})
