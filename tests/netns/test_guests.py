"""The kernel rules of guests: a network namespace or the node's host behind a sandbox."""

import asyncio
import socket
import struct
from dataclasses import replace
from ipaddress import IPv4Network
from pathlib import Path

import pytest

from dataplane.addressing import Address, endpoint_mac
from dataplane.guests import Guest, HostDevice
from dataplane.kernel import netns
from dataplane.kernel.netlink import dumps
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import Channel
from tests.netns.guest_site import FOREIGN, ROUTER, SERVERS, WORLD, connect, guest, in_namespace
from tests.netns.lab import Lab, count, tcp_request
from tests.netns.packets import PORT, datagram, ipv6_interfaces, send, send_raw
from tests.netns.world import CLIENT, PUBLISHED, SUBNET, TCP_PORT, VIP, underlay

pytestmark = pytest.mark.promise("guests")
__all__ = ["guest"]


ARP = socket.htons(0x0806)


def listen(place: Path) -> socket.socket:
    bound = netns.open_socket_in(place, socket.AF_INET, socket.SOCK_DGRAM)
    bound.setblocking(False)
    bound.bind(("", PORT))
    return bound


async def received(bound: socket.socket) -> tuple[bytes, str]:
    async with asyncio.timeout(5):
        data, (source, _) = await asyncio.get_running_loop().sock_recvfrom(bound, 100)
    return data, source


def route(place: Path, via: Address) -> None:
    def add() -> None:
        with Channel() as channel:
            channel.request(rt.set_route(SUBNET, index=socket.if_nametoindex("eth0"), via=via))

    netns.run_in_namespace(place, add)


async def test_guest_uses_the_vip_and_egress_only_with_its_own_address(
    three: Lab, guest: Path
) -> None:
    await connect(three, in_namespace(guest))
    await three.serve(*SERVERS)
    seen = await count(tcp_request, guest, VIP, TCP_PORT, 4)
    assert seen == ({"near": 2, "far": 2}, {str(ROUTER.address)})
    assert not netns.run_in_namespace(guest, ipv6_interfaces)
    targets = [(three.sandbox(it), it.address, ROUTER.address) for it in SERVERS]
    for place, target, source in (*targets, (three.client, underlay(CLIENT), underlay(1))):
        with listen(place) as bound:
            for forged in (ROUTER.address + 50, SUBNET[1], ROUTER.gateway_address, underlay(3)):
                send_raw(guest, datagram(forged, target, b"forged"), target)
            send(guest, b"honest", target, PORT)
            assert await received(bound) == (b"honest", str(source))


@pytest.mark.promise("node-shares")
async def test_forged_arp_requests_do_not_fill_the_neighbor_table(three: Lab, guest: Path) -> None:
    """All namespaces of a host share the size limit of that table."""

    def neighbors() -> set[Address | None]:
        with Channel() as channel:
            entries = dumps.read_entries(channel.dump(rt.list_neighbors(socket.AF_INET)))
        return {entry.address for entry in entries}

    await connect(three, in_namespace(guest))
    forged = (ROUTER.address + 50, underlay(3))
    request = struct.pack(
        "!HHBBH6s", 1, 0x0800, 6, 4, 1, rt.mac_bytes(endpoint_mac(ROUTER.address))
    )
    with netns.open_socket_in(guest, socket.AF_PACKET, socket.SOCK_DGRAM, ARP) as raw:
        raw.settimeout(5)
        for sender in (*forged, ROUTER.address):
            for target in (SUBNET[1], SERVERS[0].address):
                packet = request + sender.packed + bytes(6) + target.packed
                raw.sendto(packet, ("net0", 0x0806, 0, 0, b"\xff" * 6))
        while raw.recv(100)[24:28] != ROUTER.address.packed:
            pass
    assert netns.run_in_namespace(three.sandbox(ROUTER), neighbors).isdisjoint(forged)


@pytest.mark.parametrize("has_default_route", [True, False])
async def test_only_published_ports_lead_from_the_node_to_a_guest(
    three: Lab, guest: Path, *, has_default_route: bool
) -> None:
    spec = in_namespace(guest, has_default_route=has_default_route)
    await connect(three, spec, replace(WORLD, backends=(ROUTER,)))
    with netns.open_socket_in(guest, socket.AF_INET, socket.SOCK_STREAM) as server:
        server.bind(("", TCP_PORT))
        server.listen()
        server.settimeout(5)
        with netns.open_socket_in(three.client, socket.AF_INET, socket.SOCK_STREAM) as client:
            client.settimeout(5)
            client.connect((str(underlay(3)), PUBLISHED))
            accepted, (source, _) = server.accept()
            accepted.close()
    assert source == str(underlay(CLIENT) if has_default_route else SUBNET[1])
    with listen(guest) as bound:
        send(three.nodes[1].namespace, b"unpublished", ROUTER.gateway_address, PORT)
        send(three.sandbox(SERVERS[1]), b"member", ROUTER.address, PORT)
        assert await received(bound) == (b"member", str(SERVERS[1].address))


async def test_guest_without_default_route_gets_no_egress_by_adding_one(
    three: Lab, guest: Path
) -> None:
    def add_default_route() -> None:
        with Channel() as channel:
            index = socket.if_nametoindex("net0")
            channel.request(rt.set_route(IPv4Network("0.0.0.0/0"), index=index, via=SUBNET[1]))

    await connect(three, in_namespace(guest, has_default_route=False))
    netns.run_in_namespace(guest, add_default_route)
    with listen(three.client) as bound:
        send(guest, b"escaped", underlay(CLIENT), PORT)
        send(three.sandbox(SERVERS[0]), b"task", underlay(CLIENT), PORT)
        assert (await received(bound))[0] == b"task"


async def test_host_as_guest_admits_neither_neighbors_nor_foreign_tasks(three: Lab) -> None:
    host, member = three.nodes[1].namespace, SERVERS[1]
    for name, value in (
        ("ip_forward", "1"),
        *((f"conf/{it}/rp_filter", "0") for it in ("all", "eth0")),
    ):
        netns.run_in_namespace(host, lambda: netns.write_sysctl(f"net/ipv4/{name}", value))  # noqa: B023
    await connect(three, Guest(HostDevice("hwg-blue")))
    route(three.client, underlay(1))
    with listen(host) as on_host, listen(three.sandbox(member)) as in_task:
        for stranger in (three.client, three.sandbox(FOREIGN)):
            send(stranger, b"stranger", ROUTER.address, PORT)
            send(stranger, b"stranger", member.address, PORT)
        send_raw(three.client, datagram(member.address, underlay(1), b"forged"), underlay(1))
        send(three.sandbox(member), b"member", ROUTER.address, PORT)
        send(host, b"host", member.address, PORT)
        assert await received(on_host) == (b"member", str(member.address))
        assert await received(in_task) == (b"host", str(ROUTER.address))


async def test_guest_keeps_its_interface_when_the_driver_restarts(three: Lab, guest: Path) -> None:
    await connect(three, in_namespace(guest))
    await three.serve(*SERVERS)
    before = netns.run_in_namespace(guest, socket.if_nameindex)
    await three.nodes[1].kill()
    await three.nodes[1].start()
    await connect(three, in_namespace(guest))
    assert three.nodes[1].operations == 0
    assert netns.run_in_namespace(guest, socket.if_nameindex) == before
    assert (await tcp_request(guest, VIP, TCP_PORT))[1] == str(ROUTER.address)
