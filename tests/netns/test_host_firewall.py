"""A published port is closed to the clients that the input rules of the host's firewall deny."""

import asyncio
import json
import os
import re
import socket
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.addressing import Address
from dataplane.kernel import netns, tuntap
from dataplane.kernel.names import ADMITTED_PRIORITY
from dataplane.plan import NodePlan
from tests.netns import commands
from tests.netns.conftest import ON_ANY_KERNEL
from tests.netns.dual_stack import add_lan6
from tests.netns.lab import Lab, connection, tcp_request, udp_client, udp_exchange, udp_request
from tests.netns.packets import datagram
from tests.netns.world import CLIENT, PUBLISHED, UDP_PORT, Replica, World, lan6, underlay
from tests.support.prerequisites import LEGACY_IPTABLES, TUN, program, requires

pytestmark = requires(program("nft"), program("iptables"), program("ip"), program("tc"))
WEB, FOREIGN = Replica("web", 2, 12), Replica("foreign", 1, 11)
WORLD = World(3, (WEB, FOREIGN), (WEB,))
SILENCE_S = 0.7
"""How long to wait for an answer that must not come. A retransmission takes a second."""
_IP_MTU_DISCOVER, _IP_PMTUDISC_DONT = 10, 0
NFTABLES = f"""nft -f - <<END
table inet host {{
    chain input {{
        type filter hook input priority 300; policy drop
        ct state established,related accept; ct status dnat accept; iif lo accept
        meta l4proto icmpv6 accept; udp dport 4789 accept
        iifname eth0 ip saddr {underlay(3)} ct state new th dport {PUBLISHED} counter accept
        iifname eth0 ip6 saddr {lan6(3)} ct state new th dport {PUBLISHED} accept
    }}
    chain marks {{
        type filter hook prerouting priority -150
        iifname eth0 ct state new meta mark set 7
    }}
}}
END"""
"""Admits node 3 as a client, by its address and interface."""
IPTABLES = f"""
for pair in "iptables-BACKEND {underlay(3)}" "ip6tables-BACKEND {lan6(3)}"; do
    set -- $pair
    $1 -P INPUT DROP; $1 -A INPUT -i lo -j ACCEPT; $1 -A INPUT -p ipv6-icmp -j ACCEPT
    $1 -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
    $1 -A INPUT -p udp --dport 4789 -j ACCEPT
    for p in tcp udp; do $1 -A INPUT -i eth0 -s $2 -p $p --dport {PUBLISHED} -j ACCEPT; done
done"""
FIREWALLS = [
    pytest.param(NFTABLES, id="nftables"),
    pytest.param(IPTABLES.replace("BACKEND", "nft"), id="iptables-nft"),
    pytest.param(
        IPTABLES.replace("BACKEND", "legacy"), id="iptables-legacy", marks=requires(LEGACY_IPTABLES)
    ),
]


def shell(lab: Lab, script: str) -> str:
    """Run a script on node 1, which has the firewall."""
    return commands.shell(lab.nodes[1].namespace, script)


async def start(lab: Lab, firewall: str = NFTABLES, world: World = WORLD) -> None:
    shell(lab, firewall)
    await lab.apply(world)
    await lab.serve(*world.backends)


async def is_closed(place: Path, address: Address) -> bool:
    requests = (request(place, address, PUBLISHED) for request in (tcp_request, udp_request))
    bounded = (asyncio.wait_for(it, SILENCE_S) for it in requests)
    results = await asyncio.gather(*bounded, return_exceptions=True)
    return all(isinstance(it, TimeoutError) for it in results)


async def seen_clients(place: Path, address: Address) -> set[str]:
    """Return the client's address as the replica sees it. The one datagram must not be lost."""
    return {(await it(place, address, PUBLISHED))[1] for it in (tcp_request, udp_request)}


@pytest.mark.promise("host-firewall")
@pytest.mark.parametrize("firewall", FIREWALLS)
async def test_only_allowed_clients_connect_even_without_a_daemon(
    three: Lab, firewall: str
) -> None:
    add_lan6(three)
    await start(three, firewall, replace(WORLD, is_dual_stack=True))
    await three.nodes[1].kill()
    for address in (underlay, lan6):
        (seen,) = await seen_clients(three.nodes[3].namespace, address(1))
        assert seen.removeprefix("::ffff:") == str(address(3))
        assert await is_closed(three.client, address(1))
    assert await seen_clients(three.nodes[1].namespace, IPv4Address("127.0.0.1"))


async def test_rules_apply_at_once_to_each_address_and_to_tasks(three: Lab) -> None:
    local = Replica("local", 1, 13)
    await start(three, world=World(3, (local, FOREIGN), (local,)))
    floating, task = IPv4Address("198.18.0.50"), three.sandbox(FOREIGN)
    shell(three, f"ip address add {floating}/32 dev eth0")
    assert await is_closed(three.client, floating)
    assert await is_closed(task, underlay(1))

    shell(three, f"nft insert rule inet host input iifname eth0 th dport {PUBLISHED} accept")
    assert await seen_clients(three.client, floating) == {str(underlay(CLIENT))}
    assert await is_closed(task, underlay(1))

    shell(three, f"nft insert rule inet host input th dport {PUBLISHED} accept")
    assert await seen_clients(task, underlay(1))


async def test_task_cannot_forge_the_tag_of_an_admitted_packet(three: Lab) -> None:
    await start(three)
    with udp_client(three.sandbox(FOREIGN), underlay(1), PUBLISHED) as client:
        retag = f"type filter hook postrouting priority 0; meta priority set {ADMITTED_PRIORITY} "
        commands.firewall(three.sandbox(FOREIGN), f"chain tag {{ {retag}; }}")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(udp_exchange(client), SILENCE_S)


async def test_firewall_sees_one_packet_of_a_connection(three: Lab) -> None:
    """A rate limit such as `ufw limit` must count each connection once."""
    await start(three)
    async with connection(three.nodes[3].namespace, underlay(1), PUBLISHED) as (reader, writer):
        await reader.readline()
        assert "packets 1 " in shell(three, "nft list chain inet host input")
        shell(three, f"nft insert rule inet host input tcp dport {PUBLISHED} drop")
        writer.write(b"again\n")
        assert await reader.readline() == b"again\n"


async def test_forward_rules_still_see_the_clients_interface(three: Lab) -> None:
    await start(three)
    chain = "chain forward { type filter hook forward priority 0; iifname eth0 ct state new drop; }"
    shell(three, f"nft 'table inet host {{ {chain}; }}'")
    assert await is_closed(three.nodes[3].namespace, underlay(1))


@pytest.mark.parametrize(("size", "attempts"), [(1400, 1), (1472, 2), (5000, 2)])
async def test_large_datagram_starts_a_flow(three: Lab, size: int, attempts: int) -> None:
    """One that must be fragmented needs a second attempt, even if its sender ignores ICMP."""
    shell(three, NFTABLES)
    await three.apply(WORLD)
    with (
        netns.open_socket_in(three.sandbox(WEB), socket.AF_INET, socket.SOCK_DGRAM) as bound,
        udp_client(three.nodes[3].namespace, underlay(1), PUBLISHED) as client,
    ):
        bound.setblocking(False)
        bound.bind(("0.0.0.0", UDP_PORT))
        client.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_DONT)
        for _ in range(attempts):
            with suppress(OSError):  # reports the ICMP error of the first attempt
                client.recv(1)
            client.send(b"x" * size)
            await asyncio.sleep(0.1)
        received = asyncio.get_running_loop().sock_recv(bound, 2 * size)
        assert await asyncio.wait_for(received, 5) == b"x" * size


@ON_ANY_KERNEL
async def test_verdict_holds_if_the_packet_cannot_be_reinjected(three: Lab) -> None:
    await start(three)
    await three.nodes[1].kill()
    shell(three, "tc qdisc delete dev lo clsact")
    answer = await tcp_request(three.nodes[3].namespace, underlay(1), PUBLISHED)
    assert answer == (WEB.name, str(underlay(3)))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(tcp_request(three.client, underlay(1), PUBLISHED), 1 + SILENCE_S)


async def test_port_of_an_earlier_release_stays_open_until_its_plan_changes(three: Lab) -> None:
    await start(three)
    plan = WORLD.plan(1)
    earlier = (replace(it, follows_firewall=False) for it in plan.ports)
    await three.nodes[1].apply(replace(plan, ports=tuple(earlier)))
    assert await seen_clients(three.client, underlay(1)) == {str(underlay(CLIENT))}
    await three.nodes[1].apply(WORLD.plan(1))
    assert await is_closed(three.client, underlay(1))


async def test_host_is_left_alone_until_it_has_a_firewall_and_after_leaving(three: Lab) -> None:
    def redirected() -> list[str]:
        listing = shell(three, "tc filter show dev lo egress")
        return sorted(re.findall(r"Redirect to device (\S+)\)", listing))

    def interfaces() -> list[str]:
        names = {it["ifname"] for it in json.loads(shell(three, "ip -json link"))}
        return sorted(names - {"lo", "hw-gw", "vx-ing"})

    await start(three, "true")
    assert "host_firewall" not in shell(three, "nft list ruleset")
    assert redirected() == []

    shell(three, NFTABLES)
    async with asyncio.timeout(20):
        while not await is_closed(three.client, underlay(1)):
            await asyncio.sleep(0.2)
    await three.nodes[1].kill()
    shell(three, "ip link add vpn0 type bridge")
    await three.nodes[1].start()
    assert await three.nodes[1].apply(WORLD.plan(1)) == 0
    assert redirected() == interfaces()
    await three.nodes[1].apply(World(3, (WEB,), (WEB,)).plan(1))
    assert redirected() == interfaces()

    await three.nodes[1].apply(NodePlan())
    assert redirected() == []


async def test_uplink_may_be_a_bridge_whose_frames_pass_the_firewall(three: Lab) -> None:
    shell(
        three,
        f"""
        ip link add br0 up type bridge nf_call_iptables 1
        ip address flush dev eth0; ip link set eth0 master br0
        ip address add {underlay(1)}/24 dev br0
        """,
    )
    await start(three, NFTABLES.replace("eth0", "br0"))
    assert await seen_clients(three.nodes[3].namespace, underlay(1)) == {str(underlay(3))}
    assert await is_closed(three.client, underlay(1))


@requires(TUN)
async def test_port_can_be_allowed_on_a_vpn_without_ethernet_headers(three: Lab) -> None:
    node, laptop = three.nodes[1].namespace, IPv4Address("172.30.0.2")
    vpn = netns.run_in_namespace(node, lambda: tuntap.open_device("vpn0", tuntap.Mode.TUN))
    with os.fdopen(vpn, "wb", buffering=0) as tunnel:
        shell(three, "ip address add 172.30.0.1/24 dev vpn0; ip link set vpn0 up")
        shell(three, NFTABLES)
        await three.apply(WORLD)
        with netns.open_socket_in(three.sandbox(WEB), socket.AF_INET, socket.SOCK_DGRAM) as bound:
            bound.setblocking(False)
            bound.bind(("0.0.0.0", UDP_PORT))
            tunnel.write(datagram(laptop, underlay(1), b"denied", PUBLISHED))
            shell(three, "nft insert rule inet host input iifname vpn0 accept")
            tunnel.write(datagram(laptop, underlay(1), b"allowed", PUBLISHED))
            received = asyncio.get_running_loop().sock_recv(bound, 100)
            assert await asyncio.wait_for(received, 5) == b"allowed"
