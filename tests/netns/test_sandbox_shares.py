"""A task that fills a table which all namespaces share is throttled or evicted.

The tables belong to the host, so the tests lower the thresholds instead of filling them.
"""

import asyncio
import contextlib
import socket
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import patch

import pytest

from dataplane.addressing import Address
from dataplane.kernel import netns
from dataplane.kernel.driver import KernelDriver
from dataplane.kernel.host import sandbox_shares, tables
from dataplane.kernel.netlink import conntrack, dumps
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.state import desired_state
from tests.netns.lab import Lab, lab
from tests.netns.world import SUBNET, SUBNET6, Replica, World
from tests.unit.polling import wait_until

pytestmark = pytest.mark.promise("node-shares")

GREEDY, HONEST = Replica("greedy", 1, 11), Replica("honest", 1, 12)
SHARE, CONNTRACK_LIMIT, PORT = 20, 100, 7000
CALLERS = tuple(Replica(f"caller{it}", 2, 20 + it) for it in range(2 * SHARE))
WORLD = World(2, (GREEDY, HONEST, *CALLERS), is_dual_stack=True)
NUD_INCOMPLETE = 1
MAC = "02:00:00:00:00:99"


@dataclass
class Host:
    """A node whose tables are under pressure."""

    lab: Lab
    sockets: contextlib.ExitStack

    def check(self, *writable: str) -> dict[str, str]:
        paths = {it.name: self.lab.sandbox(it) for it in (GREEDY, HONEST)}
        state = desired_state(WORLD.plan(1))
        return sandbox_shares.SandboxShares(state, writable, paths.__getitem__).check()

    def open(self, replica: Replica, kind: int, family: int = socket.AF_INET) -> socket.socket:
        path = self.lab.sandbox(replica)
        return self.sockets.enter_context(netns.open_socket_in(path, family, kind))

    def send(self, replica: Replica, addresses: list[Address], port: int = PORT) -> None:
        for address in addresses:
            udp = self.open(replica, socket.SOCK_DGRAM, rt.family_of(address))
            udp.sendto(b"?", (str(address), port))

    def connect(self, client: Replica, server: Replica, count: int) -> None:
        listener = self.open(server, socket.SOCK_STREAM)
        listener.listen(count)
        address = str(server.address), listener.getsockname()[1]
        for _ in range(count):
            self.open(client, socket.SOCK_STREAM).connect(address)

    def unresolved(self, replica: Replica, family: int) -> set[Address | None]:
        with netns.run_in_namespace(self.lab.sandbox(replica), Channel) as channel:
            entries = dumps.read_entries(channel.dump(rt.list_neighbors(family)))
        return {it.address for it in entries if it.state == NUD_INCOMPLETE}

    def connections(self, replica: Replica) -> int:
        path = self.lab.sandbox(replica)
        with netns.run_in_namespace(path, lambda: Channel(NETLINK_NETFILTER)) as channel:
            return len(channel.dump(conntrack.list_all()))

    def add_neighbors(self, replica: Replica, addresses: list[Address]) -> None:
        path = self.lab.sandbox(replica)
        index = netns.run_in_namespace(path, lambda: socket.if_nametoindex("eth0"))
        with netns.run_in_namespace(path, Channel) as channel:
            channel.request(*(rt.set_neighbor(index, it, MAC) for it in addresses))


@pytest.fixture
async def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[Host]:
    neighbors, connections = tables.neighbor_usage, tables.conntrack_usage

    def neighbor_usage(family: int, *, has_permanent: bool) -> tuple[int, int]:
        return neighbors(family, has_permanent=has_permanent)[0], 2 * SHARE

    monkeypatch.setattr(tables, "neighbor_usage", neighbor_usage)
    monkeypatch.setattr(tables, "conntrack_usage", lambda: (connections()[0], CONNTRACK_LIMIT))
    monkeypatch.setattr(sandbox_shares, "NEIGHBOR_SHARE", SHARE)
    monkeypatch.setattr(sandbox_shares, "FULL_TABLES_MAX", 2)
    async with lab(tmp_path, nodes=1) as made:
        await made.apply(WORLD)
        with contextlib.ExitStack() as sockets:
            yield Host(made, sockets)


def unused(family: int, count: int, first: int = 100) -> list[Address]:
    subnet = SUBNET if family == socket.AF_INET else SUBNET6
    return [ip_address(subnet[first + it]) for it in range(count)]


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
async def test_task_that_scans_its_subnet_is_throttled(host: Host, family: int) -> None:
    host.send(GREEDY, unused(family, 2 * SHARE))
    assert host.check() == {}
    host.send(HONEST, unused(family, 2))
    host.send(GREEDY, later := unused(family, SHARE, first=150))
    await wait_until(lambda: host.unresolved(GREEDY, family).isdisjoint(later))
    assert len(host.unresolved(HONEST, family)) == 2  # older than the entries that have expired
    host.connect(GREEDY, HONEST, 1)


async def test_task_with_net_admin_is_evicted_for_neighbors_other_than_endpoints(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.add_neighbors(HONEST, [*(it.address for it in CALLERS), *unused(socket.AF_INET, 2)])
    host.add_neighbors(GREEDY, unused(socket.AF_INET6, 2 * SHARE))
    victims = host.check(GREEDY.name, HONEST.name)
    assert list(victims) == [GREEDY.name]
    assert victims[GREEDY.name].startswith("evicted: the node is low on neighbor entries")

    def half_empty(_family: int, *, has_permanent: bool) -> tuple[int, int]:
        return 2 * SHARE * has_permanent, 5 * SHARE

    monkeypatch.setattr(tables, "neighbor_usage", half_empty)
    assert host.check(GREEDY.name) == {}


async def test_unanswered_flows_are_flushed_without_evicting_anyone(host: Host) -> None:
    host.connect(HONEST, GREEDY, 3)
    for port in range(2 * CONNTRACK_LIMIT):
        host.send(GREEDY, [HONEST.address], PORT + port)
    assert host.connections(HONEST) > CONNTRACK_LIMIT
    assert host.check() == {}
    assert host.connections(GREEDY) == host.connections(HONEST) == 3


async def test_caller_is_evicted_for_its_connections_and_not_the_server(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.connect(GREEDY, HONEST, CONNTRACK_LIMIT - 10)
    assert host.check() == {}
    host.connect(GREEDY, HONEST, 10)
    assert list(host.check()) == [GREEDY.name]
    monkeypatch.setattr(sandbox_shares, "FULL_TABLES_MAX", 1)
    netns.delete_namespace(host.lab.sandbox(GREEDY))  # as if the caller were on another node
    assert host.check() == {}


async def test_one_thread_counts_the_connections_of_all_sandboxes(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandbox_shares, "NEIGHBOR_SHARE", 1 << 30)
    with patch.object(netns, "run_in_thread", wraps=netns.run_in_thread) as thread:
        assert host.check() == {}
    assert thread.call_count == 1


async def test_driver_evicts_a_task_of_its_plan(host: Host) -> None:
    node = host.lab.nodes[1]
    await node.kill()
    driver = KernelDriver(node.directory, node=node.namespace)
    await driver.apply(WORLD.plan(1))
    host.connect(GREEDY, HONEST, CONNTRACK_LIMIT)
    evicted = asyncio.Queue[tuple[str, str]]()
    async with asyncio.timeout(20), asyncio.TaskGroup() as group:
        watching = group.create_task(
            driver.watch_tables(lambda task, why: evicted.put((task, why)))
        )
        assert await evicted.get() == (
            GREEDY.name,
            "evicted: the node is low on conntrack entries and the task used about 100",
        )
        watching.cancel()
    await driver.close()
