"""Tests that the kernel enforces a published port's addresses and source ranges on every path."""

import asyncio
import socket
import subprocess
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.access import Access
from dataplane.addressing import Address
from dataplane.kernel import netns
from dataplane.kernel.counters import KernelMeter
from dataplane.kernel.netlink.conntrack import SCANS_MAX
from dataplane.plan import NodePlan, Protocol
from dataplane.port_ranges import RANGE_PORTS_MIN
from tests.netns.dual_stack import start
from tests.netns.lab import Lab, connection, tcp_request, udp_client, udp_exchange, udp_request
from tests.netns.packets import datagram, send
from tests.netns.wire import encode_plan
from tests.netns.world import CLIENT, PUBLISHED, TCP_PORT, UDP_PORT, Replica, World, lan6, underlay

pytestmark = pytest.mark.promise("restricted-ports")

WEB, FOREIGN = Replica("web", 2, 12), Replica("foreign", 1, 11)
WORLD = World(3, (WEB, FOREIGN), (WEB,))
LOOPBACK = IPv4Address("127.0.0.1")
SILENCE_S = 0.5
"""How long to wait for an answer that must not come."""


def restricted(access: Access, world: World = WORLD) -> NodePlan:
    plan = world.plan(1)
    return replace(plan, ports=tuple(replace(port, access=access) for port in plan.ports))


async def is_answered(place: Path, address: Address, *, is_expected: bool) -> set[bool]:
    """Return whether the published port answered, for TCP and for UDP."""
    requests = (request(place, address, PUBLISHED) for request in (tcp_request, udp_request))
    bounded = (asyncio.wait_for(it, None if is_expected else SILENCE_S) for it in requests)
    results = await asyncio.gather(*bounded, return_exceptions=True)
    return {not isinstance(result, BaseException) for result in results}


async def test_each_restriction_admits_only_its_own_paths(three: Lab) -> None:
    await three.apply(WORLD)
    await three.serve(WEB)
    node, task = three.nodes[1].namespace, three.sandbox(FOREIGN)
    paths = {
        "neighbor": (three.client, underlay(1)),
        "other node": (three.nodes[3].namespace, underlay(1)),
        "node": (node, underlay(1)),
        "loopback": (node, LOOPBACK),
        "task": (task, underlay(1)),
        "task to gateway": (task, IPv4Address("100.64.1.1")),
    }
    for access, expected in (
        (Access(addresses=("127.0.0.1/32",)), {"loopback"}),
        (Access(addresses=("198.18.0.0/24",)), {"neighbor", "other node", "node", "task"}),
        (Access(addresses=("198.18.0.2/32",)), set[str]()),
        (Access(sources=(f"{underlay(CLIENT)}/32", "::/0")), {"neighbor"}),
        (Access(sources=("2001:db8::/32",)), set[str]()),
        (Access(("0.0.0.0/0",), ("0.0.0.0/0",)), set(paths)),
    ):
        await three.nodes[1].apply(restricted(access))
        probes = (is_answered(*paths[name], is_expected=name in expected) for name in paths)
        seen = dict(zip(paths, await asyncio.gather(*probes), strict=True))
        assert seen == {name: {name in expected} for name in paths}, access


async def test_neighbor_cannot_reach_a_port_at_the_loopback_address(three: Lab) -> None:
    """DNAT comes before routing, which would reject the destination."""
    await three.apply(WORLD)
    await three.nodes[1].apply(restricted(Access(addresses=("127.0.0.1/32", "198.18.0.1/32"))))
    with (
        netns.open_socket_in(three.sandbox(WEB), socket.AF_INET, socket.SOCK_DGRAM) as bound,
        netns.open_socket_in(three.client, socket.AF_PACKET, socket.SOCK_DGRAM) as raw,
    ):
        bound.setblocking(False)
        bound.bind(("0.0.0.0", UDP_PORT))
        for target, payload in ((LOOPBACK, b"to loopback"), (underlay(1), b"honest")):
            packet = datagram(underlay(CLIENT), target, payload, PUBLISHED)
            raw.sendto(packet, ("eth0", 0x0800, 0, 0, bytes([2, 0, 0, 0, 0, 1])))
        assert await asyncio.get_running_loop().sock_recv(bound, 100) == b"honest"


async def test_tightening_ends_only_the_flows_that_it_denies(three: Lab) -> None:
    await three.apply(WORLD)
    await three.serve(WEB)
    friend = three.nodes[3].namespace
    async with (
        connection(three.client, underlay(1), PUBLISHED) as (denied, _),
        connection(friend, underlay(1), PUBLISHED) as (kept, writer),
    ):
        await denied.readline()
        await kept.readline()
        with udp_client(three.client, underlay(1), PUBLISHED) as flow:
            await udp_exchange(flow)
            plan = restricted(Access(sources=(f"{underlay(3)}/32",)))
            await three.nodes[1].apply(plan)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(udp_exchange(flow), SILENCE_S)
        with pytest.raises(ConnectionResetError):
            await asyncio.wait_for(denied.readline(), 5)
        await three.nodes[1].kill()
        await three.nodes[1].start()
        assert await three.nodes[1].apply(plan) == 0
        writer.write(b"again\n")
        assert await kept.readline() == b"again\n"


async def test_restrictions_govern_ipv6_clients_of_a_dual_stack_service(three: Lab) -> None:
    world, friend = replace(WORLD, is_dual_stack=True), three.nodes[3].namespace
    await start(three, world)
    async with connection(three.client, lan6(1), PUBLISHED) as (reader, _):
        await reader.readline()
        await three.nodes[1].apply(restricted(Access(sources=(f"{lan6(3)}/128",)), world))
        with pytest.raises(ConnectionResetError):
            await asyncio.wait_for(reader.readline(), 5)
    for access, expected in (
        (Access(sources=(f"{lan6(3)}/128",)), [friend]),
        (Access(sources=("0.0.0.0/0",)), []),
        (Access(addresses=("0.0.0.0/0",)), []),
        (Access(addresses=(f"{lan6(2)}/128",)), []),
        (Access(addresses=("2001:db8::/64",)), [friend, three.client]),
    ):
        await three.nodes[1].apply(restricted(access, world))
        places = (friend, three.client)
        probes = (is_answered(it, lan6(1), is_expected=it in expected) for it in places)
        assert await asyncio.gather(*probes) == [{it in expected} for it in places], access


async def test_denied_packets_of_both_families_are_counted(three: Lab) -> None:
    world, node = replace(WORLD, is_dual_stack=True), three.nodes[1]
    await start(three, world)
    plan = restricted(Access(sources=(f"{underlay(3)}/32",)), world)
    await node.apply(plan)
    for address in (underlay(1), lan6(1)):
        send(three.client, b"denied", address, PUBLISHED)
    await udp_request(three.nodes[3].namespace, underlay(1), PUBLISHED)
    meter = KernelMeter(node.directory, node.namespace, plan)
    async with asyncio.timeout(5):
        while (await meter.filtered()).restricted != {f"udp/{PUBLISHED}": 2}:
            await asyncio.sleep(0.05)


async def test_local_server_cannot_revive_a_denied_connection(three: Lab) -> None:
    """Its packets would otherwise open an outbound flow, on which the client could answer."""
    world, loop = replace(WORLD, backends=(FOREIGN,)), asyncio.get_running_loop()
    await three.nodes[1].apply(world.plan(1))
    listen = partial(socket.create_server, ("0.0.0.0", TCP_PORT))
    with netns.run_in_namespace(three.sandbox(FOREIGN), listen) as listener:
        async with connection(three.client, underlay(1), PUBLISHED):
            with listener.accept()[0] as server:
                _silence(three.client)
                await three.nodes[1].apply(restricted(Access(sources=("192.0.2.1/32",)), world))
                server.setblocking(False)
                server.send(b"news")
                with pytest.raises(ConnectionResetError):
                    await asyncio.wait_for(loop.sock_recv(server, 1), 5)


def _silence(place: Path) -> None:
    """Keep a client's own kernel from resetting connections, as an attacker would."""
    rules = "table ip silent { chain input { type filter hook input priority 0; policy drop; }; }"
    netns.run_in_namespace(place, partial(subprocess.run, ["nft", rules], check=True))


@pytest.mark.parametrize("backends", [(WEB,), ()], ids=["served", "no backends"])
async def test_host_program_keeps_the_port_at_other_addresses(
    three: Lab, backends: tuple[Replica, ...]
) -> None:
    plan = restricted(Access(addresses=("198.18.0.1/32",)), replace(WORLD, backends=backends))
    await three.nodes[1].apply(plan)
    node = three.nodes[1].namespace
    with netns.run_in_namespace(node, partial(socket.create_server, ("127.0.0.53", PUBLISHED))):
        async with connection(node, IPv4Address("127.0.0.53"), PUBLISHED):
            pass


@pytest.mark.promise("host-firewall")
@pytest.mark.parametrize("backends", [(WEB,), ()], ids=["served", "no backends"])
async def test_host_program_keeps_only_its_own_address(
    three: Lab, backends: tuple[Replica, ...]
) -> None:
    world, node = replace(WORLD, backends=backends), three.nodes[1]
    await three.apply(world)
    await three.serve(WEB)
    plan, stub = world.plan(1), "127.0.0.53"
    await node.apply(replace(plan, ports=tuple(replace(p, reserved=(stub,)) for p in plan.ports)))
    listen = partial(socket.create_server, (stub, PUBLISHED))
    with netns.run_in_namespace(node.namespace, listen) as program:
        program.settimeout(5)
        async with connection(node.namespace, IPv4Address(stub), PUBLISHED):
            program.accept()[0].close()
        for place, address in ((three.client, underlay(1)), (node.namespace, LOOPBACK)):
            assert await is_answered(place, address, is_expected=bool(backends)) == {bool(backends)}
        program.settimeout(0)
        with pytest.raises(BlockingIOError):
            program.accept()


async def test_large_port_range_is_restricted_and_flushed_in_one_scan(three: Lab) -> None:
    """A scan of the conntrack table takes about 10 ms, during which no task can start."""
    numbers = range(PUBLISHED, PUBLISHED + 2 * SCANS_MAX)
    targets = tuple((Protocol.UDP, it, UDP_PORT + it - PUBLISHED) for it in numbers)
    world, node = replace(WORLD, ports=targets), three.nodes[1]
    await three.apply(world)
    await three.serve(WEB)
    with (
        udp_client(three.client, underlay(1), PUBLISHED) as denied,
        udp_client(three.nodes[3].namespace, underlay(1), PUBLISHED) as kept,
    ):
        for flow in (denied, kept):
            await udp_exchange(flow)
        plan = restricted(Access(sources=(f"{underlay(3)}/32",)), world)
        before = (await node.request(encode_plan(plan))).flushed_flows
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(udp_exchange(denied), SILENCE_S)
        await udp_exchange(kept)

        drained = replace(plan, ports=tuple(replace(port, backends=()) for port in plan.ports))
        assert (await node.request(encode_plan(drained))).flushed_flows - before < SCANS_MAX
        with pytest.raises(ConnectionRefusedError):
            await udp_exchange(kept)


async def test_range_is_restricted_beyond_its_first_port_and_can_change(three: Lab) -> None:
    """A range has one chain, and its elements are in interval sets, which must never overlap."""

    def world(*numbers: int) -> World:
        return replace(WORLD, ports=tuple((Protocol.UDP, it, it) for it in numbers))

    async def answers(place: Path, timeout_s: float | None = None) -> None:
        await asyncio.wait_for(udp_request(place, underlay(1), UDP_PORT), timeout_s)

    ending = range(UDP_PORT - RANGE_PORTS_MIN, UDP_PORT + 1)
    await three.apply(world(*ending))
    await three.serve(WEB)
    await answers(three.client)
    around = world(*ending, *range(UDP_PORT + 1, UDP_PORT + 9))
    await three.apply(around)
    await three.nodes[1].apply(restricted(Access(sources=(f"{underlay(3)}/32",)), around))
    await answers(three.nodes[3].namespace)
    with pytest.raises(TimeoutError):
        await answers(three.client, SILENCE_S)
    await three.apply(world(*ending[:-1], UDP_PORT + 1))
    with pytest.raises(ConnectionRefusedError):
        await answers(three.client)
