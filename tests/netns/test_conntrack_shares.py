"""A task or client that fills the node's conntrack table loses its own entries."""

import asyncio
import contextlib
import select
import socket
from collections import Counter
from collections.abc import AsyncGenerator
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from dataplane.addressing import Address
from dataplane.kernel import netns
from dataplane.kernel.netlink import conntrack
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.netlink.codec import Received
from tests.netns.lab import Lab, connection, lab
from tests.netns.node import SMALL_CONNTRACK
from tests.netns.world import Replica, World, lan6, underlay

pytestmark = pytest.mark.promise("node-shares")

GREEDY, HONEST = Replica("greedy", 1, 11), Replica("honest", 1, 12)
PORT = 7000
TIMEOUT_S = 20
UDP_STREAM_S = 2.1
"""Age after which the kernel marks a UDP flow with replies as assured."""


@pytest.fixture
async def one(tmp_path: Path) -> AsyncGenerator[Lab]:
    """Yield a lab with one running node, whose only peer is `underlay(2)`.

    The nodes report an address in the client's IPv6 prefix and, falsely, that of a task.
    """
    plan = World(2, (GREEDY, HONEST), is_dual_stack=True).plan(1)
    reported = frozenset[Address]({lan6(1), GREEDY.gateway_address, underlay(3)})
    async with lab(tmp_path, nodes=1, options=("small-conntrack",)) as made:
        await made.nodes[1].apply(replace(plan, node_addresses=reported))
        yield made


class Flood(contextlib.ExitStack):
    """Connections to a server on the node."""

    def __init__(self, made: Lab, address: Address) -> None:
        super().__init__()
        self._node, self._address = made.nodes[1].namespace, address
        self._server = self._socket(self._node)
        self._server.bind(("", PORT))
        self._server.listen(4 * SMALL_CONNTRACK)

    def _socket(self, place: Path) -> socket.socket:
        family = rt.family_of(self._address)
        return self.enter_context(netns.open_socket_in(place, family, socket.SOCK_STREAM))

    def connect(self, place: Path, source: str = "") -> socket.socket:
        client = self._socket(place)
        client.bind((source, 0))
        client.setblocking(False)
        client.connect_ex((str(self._address), PORT))
        return client

    def next_source(self) -> Address:
        """Accept a connection, and return its source as the node sees it."""
        accepted, (source, *_) = self._server.accept()
        self.enter_context(accepted)
        return ip_address(source)

    def close_connection(self, client: socket.socket) -> None:
        accepted, _ = self._server.accept()
        client.close()
        accepted.close()

    def dump(self) -> list[Received]:
        with netns.run_in_namespace(self._node, lambda: Channel(NETLINK_NETFILTER)) as channel:
            return channel.dump(conntrack.list_all(socket.AF_UNSPEC))

    def entries(self) -> Counter[Address]:
        """Return the number of the node's conntrack entries, by source."""
        return Counter(conntrack.read_connection(entry).source for entry in self.dump())

    async def wait_for_eviction(self) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while self.entries().total() >= 0.9 * SMALL_CONNTRACK:
                await asyncio.sleep(0.02)

    async def is_admitted(self, place: Path, other: Path, source: str = "") -> bool:
        """Return whether a connection from `place` succeeds before a later one from `other`."""
        client = self.connect(place, source)
        async with connection(other, self._address, PORT):
            return bool(select.select([], [client], [], 0)[1])


def add_address(place: Path, address: Address, prefix_length: int) -> None:
    def add() -> None:
        with Channel() as channel:
            channel.request(rt.set_address(socket.if_nametoindex("eth0"), address, prefix_length))

    netns.run_in_namespace(place, add)


@pytest.mark.parametrize("who", ["task", "task-ipv6", "client"])
async def test_largest_holder_is_evicted_and_blocked(one: Lab, who: str) -> None:
    greedy, honest = one.client if who == "client" else one.sandbox(GREEDY), one.sandbox(HONEST)
    address = ip_address("fd48:5700:1::101") if who == "task-ipv6" else underlay(1)
    with Flood(one, address) as flood:
        for _ in range(20):
            flood.connect(honest)
        source = flood.next_source()
        for _ in range(SMALL_CONNTRACK):
            flood.connect(greedy)
        await flood.wait_for_eviction()
        assert flood.entries()[source] == 20
        assert not await flood.is_admitted(greedy, honest)


async def test_ipv6_client_is_blocked_with_its_whole_prefix(one: Lab) -> None:
    sources = [lan6(number) for number in range(100, 150)]
    add_address(one.nodes[1].namespace, lan6(1), 64)
    for source in sources:
        add_address(one.client, source, 64)
    with Flood(one, lan6(1)) as flood:
        for number in range(SMALL_CONNTRACK):
            flood.connect(one.client, str(sources[number % (len(sources) - 1)]))
        await flood.wait_for_eviction()
        assert not await flood.is_admitted(one.client, one.sandbox(HONEST), str(sources[-1]))


async def test_closed_connections_are_evicted_without_blocking_their_task(one: Lab) -> None:
    greedy, honest = one.sandbox(GREEDY), one.sandbox(HONEST)
    with Flood(one, underlay(1)) as flood:
        for _ in range(SMALL_CONNTRACK):
            flood.close_connection(flood.connect(greedy))
        await flood.wait_for_eviction()
        assert await flood.is_admitted(greedy, honest)


@pytest.mark.parametrize("source", [underlay(2), underlay(3)], ids=["advertised", "other"])
async def test_other_node_is_evicted_but_never_blocked(one: Lab, source: Address) -> None:
    add_address(one.client, source, 24)
    with Flood(one, underlay(1)) as flood:
        for _ in range(SMALL_CONNTRACK):
            flood.connect(one.client, str(source))
        await flood.wait_for_eviction()
        assert await flood.is_admitted(one.client, one.sandbox(HONEST), str(source))


async def test_forged_datagrams_cost_their_victim_no_tcp_connection(one: Lab) -> None:
    """A sender that never sees a reply can make a UDP flow assured, by repeating a datagram."""
    with (
        Flood(one, underlay(1)) as flood,
        netns.open_socket_in(one.nodes[1].namespace, socket.AF_INET, socket.SOCK_DGRAM) as server,
    ):
        server.bind(("", PORT))
        server.settimeout(1)
        for _ in range(20):
            flood.connect(one.client)
        senders = [
            flood.enter_context(netns.open_socket_in(one.client, socket.AF_INET, socket.SOCK_DGRAM))
            for _ in range(SMALL_CONNTRACK)
        ]
        for pause_s in (UDP_STREAM_S, 0):
            for sender in senders:
                sender.sendto(b"?", (str(underlay(1)), PORT))
            with contextlib.suppress(TimeoutError):  # the sender may already be blocked
                for _ in senders:
                    server.sendto(*server.recvfrom(1))
            await asyncio.sleep(pause_s)
        async with asyncio.timeout(TIMEOUT_S):
            while flood.entries().total() >= 1.1 * SMALL_CONNTRACK:
                await asyncio.sleep(0.02)
        assert sum(conntrack.read_connection(it).is_open_tcp for it in flood.dump()) == 20
        assert await flood.is_admitted(one.client, one.sandbox(HONEST))


async def test_unanswered_flows_count_against_nobody(one: Lab) -> None:
    """Their source can be forged, and the kernel evicts them itself."""
    honest = one.sandbox(HONEST)
    with (
        Flood(one, underlay(1)) as flood,
        netns.open_socket_in(honest, socket.AF_INET, socket.SOCK_DGRAM) as udp,
    ):
        for number in range(2 * SMALL_CONNTRACK):
            udp.sendto(b"?", (str(underlay(1)), 20_000 + number))
        for _ in range(SMALL_CONNTRACK):
            flood.connect(one.sandbox(GREEDY))
        async with asyncio.timeout(TIMEOUT_S):
            while flood.entries()[GREEDY.gateway_address] >= SMALL_CONNTRACK:
                await asyncio.sleep(0.02)
        assert flood.entries()[HONEST.gateway_address] == 2 * SMALL_CONNTRACK
        assured = filter(conntrack.is_assured, flood.dump())  # unfiltered, as before Linux 5.15
        assert set(map(conntrack.packed_source, assured)) == {GREEDY.gateway_address.packed}
        assert not await flood.is_admitted(one.sandbox(GREEDY), honest)
