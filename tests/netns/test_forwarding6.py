"""IPv6 forwarding is denied by default: the site and the table of `forwarding_site`, over IPv6."""

import asyncio
import contextlib
import select
import socket
import struct
from dataclasses import replace
from ipaddress import IPv6Address
from pathlib import Path

import pytest

from dataplane.kernel import netns
from dataplane.kernel.host import firewalls
from dataplane.plan import NodePlan
from tests.netns import forwarding_site as ipv4
from tests.netns.commands import ip, shell
from tests.netns.dual_stack import pooled6
from tests.netns.forwarding_site import (
    EVERYONE,
    HOST,
    LOCAL,
    QUIET_S,
    TIMEOUT_S,
    Destination,
    Source,
    check,
    forwarding_sysctls,
    listening,
    namespace,
    site,
)
from tests.netns.forwarding_site6 import (
    DESTINATIONS,
    METADATA,
    PRIVATE_HOST,
    join,
    plan,
    site6,
)
from tests.netns.lab import Lab
from tests.netns.packets import PORT
from tests.netns.world import CLIENT, PUBLISHED, lan6
from tests.support.prerequisites import LEGACY_IPTABLES, program, requires

pytestmark = pytest.mark.promise("default-deny")
__all__ = ["site", "site6"]


def check_transit(site: Lab, *, is_routed: bool) -> None:
    row = Destination(PRIVATE_HOST, PORT, EVERYONE if is_routed else LOCAL, "private")
    check(site, {"transit": row}, Source.LAN_HOST | Source.NODE)


async def test_only_listed_sources_reach_each_ipv6_destination(site6: Lab) -> None:
    await join(site6)
    check(site6, DESTINATIONS)

    await site6.nodes[1].apply(plan(1, is_open=False))
    revoked = ("target port", f"metadata at {METADATA[0]}")
    check(site6, {name: replace(DESTINATIONS[name], allowed=HOST) for name in revoked})

    await site6.nodes[1].apply(replace(plan(1), tls_nodes=frozenset({1})))
    check(site6, {"backend port": replace(DESTINATIONS["backend port"], allowed=ipv4.PROXIES)})


def forge(place: Path, source: IPv6Address, to: IPv6Address, port: int, data: bytes) -> None:
    size = 8 + len(data)
    covered = struct.pack("!16s16sIIHHHH", source.packed, to.packed, size, 17, 9, port, size, 0)
    checksum = -int.from_bytes(covered + data + bytes(len(data) % 2)) % 0xFFFF or 0xFFFF
    header = struct.pack("!IHBB16s16s", 6 << 28, size, 17, 64, source.packed, to.packed)
    with netns.open_socket_in(place, socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
        raw.sendto(header + struct.pack("!HHHH", 9, port, size, checksum) + data, (str(to), 0))


async def test_forged_ipv6_sources_open_no_path(site6: Lab) -> None:
    await join(site6)
    client, sandbox, node = site6.client, site6.sandbox(ipv4.TASK), lan6(1)
    task, labeled, remote = (
        pooled6(it.gateway_address) for it in (ipv4.TASK, ipv4.LABELED_TASK, ipv4.REMOTE_WEB)
    )
    with contextlib.ExitStack() as stack:
        receivers = [
            stack.enter_context(
                listening(namespace(site6, owner), socket.SOCK_DGRAM, PORT, socket.AF_INET6)
            )
            for owner in (ipv4.WEB, "private", "node1")
        ]
        for port in (PUBLISHED, PORT):
            forge(client, task, node, port, b"LAN host as task")
            forge(client, remote, node, port, b"LAN host as remote task")
            forge(client, IPv6Address("::ffff:127.0.0.1"), node, port, b"LAN host as IPv4 client")
            forge(sandbox, lan6(CLIENT), node, port, b"task as LAN host")
        forge(client, task, PRIVATE_HOST, PORT, b"LAN host as task to private network")
        forge(sandbox, labeled, METADATA[0], PORT, b"task as other")
        forge(client, lan6(99), node, PUBLISHED, b"control")

        received = [receivers[0].recv(100)]
        while readable := select.select(receivers, [], [], QUIET_S)[0]:
            received.extend(receiver.recv(100) for receiver in readable)
    assert received == [b"control"]


@pytest.mark.parametrize("is_router", [False, True], ids=["host", "router"])
async def test_host_ipv6_forwarding_is_unchanged_by_join_restart_and_leave(
    site6: Lab, *, is_router: bool
) -> None:
    node = site6.nodes[1]
    shell(node.namespace, f"echo {is_router:d} > /proc/sys/net/ipv6/conf/all/forwarding")
    before = forwarding_sysctls(node.namespace)

    await join(site6)
    check_transit(site6, is_routed=is_router)
    await node.kill()
    shell(node.namespace, "nft flush ruleset")
    await node.start()
    await node.apply(plan(1))
    check_transit(site6, is_routed=is_router)

    await node.apply(NodePlan())
    assert forwarding_sysctls(node.namespace) == before


async def test_ipv6_transit_stays_closed_without_the_firewall(site6: Lab) -> None:
    await join(site6)
    with site6.nodes[1].paused():
        shell(site6.nodes[1].namespace, "nft flush ruleset")
        check_transit(site6, is_routed=False)


async def test_ipv6_transit_opens_when_another_program_enables_forwarding(site6: Lab) -> None:
    await join(site6)
    node = site6.nodes[1]
    before = (await node.request(b"status\n")).operations
    shell(node.namespace, "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding")
    async with asyncio.timeout(TIMEOUT_S):
        while (await node.request(b"status\n")).operations == before:
            await asyncio.sleep(0.02)
    check_transit(site6, is_routed=True)

    await node.apply(NodePlan())
    check_transit(site6, is_routed=True)


@pytest.mark.remedy("doctor/firewall")
@requires(program("ip6tables"))
@pytest.mark.parametrize(
    "backend", ["nft", pytest.param("legacy", marks=requires(LEGACY_IPTABLES))]
)
async def test_ipv6_firewall_is_reported_only_with_a_dual_stack_network(
    site6: Lab, backend: str
) -> None:
    node = site6.nodes[1].namespace
    shell(node, f"ip6tables-{backend} -w -P FORWARD DROP")
    assert netns.run_in_namespace(node, firewalls.find_conflicts) == []

    await join(site6)
    (advice,) = netns.run_in_namespace(node, firewalls.find_conflicts)
    shell(node, advice.partition("As root: ")[2])
    assert netns.run_in_namespace(node, firewalls.find_conflicts) == []
    check(site6, DESTINATIONS)


def advertise(place: Path, device: str, lifetime_s: int) -> None:
    """Send a router advertisement (RFC 4861, 4.2). The kernel fills in the checksum."""

    def send() -> None:
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as raw:
            raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
            all_nodes = ("ff02::1", 0, 0, socket.if_nametoindex(device))
            raw.sendto(struct.pack("!BBHBBH8x", 134, 0, 0, 64, 0, lifetime_s), all_nodes)

    netns.run_in_namespace(place, send)


@pytest.mark.promise("network-isolation")
async def test_default_route_from_router_advertisement_is_kept_and_refreshed(site6: Lab) -> None:
    node = site6.nodes[1]

    def routers() -> list[str]:
        routes = shell(node.namespace, "ip -6 route show default proto ra")
        return [route.split()[2] for route in routes.splitlines()]

    async def advertise_until(lifetime_s: int, expected: list[str]) -> None:
        advertise(site6.client, "eth0", lifetime_s)
        async with asyncio.timeout(TIMEOUT_S):
            while routers() != expected:
                await asyncio.sleep(0.02)

    ip(node.namespace, "route del ::/0")
    ip(site6.client, "addr flush dev eth0 scope link", "addr add fe80::100/64 dev eth0 nodad")
    await advertise_until(600, ["fe80::100"])
    await node.apply(plan(1))
    assert routers() == ["fe80::100"]

    ip(site6.sandbox(ipv4.TASK), "addr add fe80::666/64 dev eth1 nodad")
    advertise(site6.sandbox(ipv4.TASK), "eth1", 600)
    await advertise_until(0, [])
    await advertise_until(600, ["fe80::100"])
    await node.apply(NodePlan())
    assert routers() == ["fe80::100"]
