"""Tests of IPv6 traffic on dual-stack networks. `test_forwarding6` covers the packet filter."""

import asyncio
import errno
import socket
from dataclasses import replace
from functools import partial
from ipaddress import IPv6Address
from pathlib import Path

import pytest

from dataplane.affinity import bucket_of, bucket_table
from dataplane.driver import port_target, vip_target
from dataplane.kernel import ipv6, netns
from dataplane.kernel.counters import KernelMeter
from dataplane.kernel.driver import KernelDriver
from dataplane.kernel.names import OFFLOAD_TABLE
from dataplane.plan import NodePlan, Protocol
from tests.netns.commands import ip, shell
from tests.netns.conftest import NEEDS_TUNNELS, ON_ANY_KERNEL
from tests.netns.dual_stack import (
    CALLER,
    VIP6,
    WEB,
    WORLD,
    A,
    B,
    C,
    overlay6,
    start,
)
from tests.netns.lab import (
    Lab,
    connection,
    count,
    lab,
    tcp_request,
    udp_client,
    udp_count,
    udp_exchange,
)
from tests.netns.wire import encode_plan
from tests.netns.world import (
    CLIENT,
    NETWORK,
    PUBLISHED,
    TCP_PORT,
    UDP_PORT,
    VIP,
    World,
    lan6,
    sticky_plan,
)
from tests.support.deadlines import PROMPT_S

EACH_ONCE = {"a": 1, "b": 1, "c": 1}
TIMEOUT_S = PROMPT_S


async def check_overlay(made: Lab) -> None:
    caller, seen = made.sandbox(CALLER), {str(overlay6(CALLER.address))}
    assert await count(tcp_request, caller, VIP6, TCP_PORT, 3) == (EACH_ONCE, seen)


async def check_ingress(made: Lab, node: int = 1) -> None:
    seen = {str(lan6(CLIENT))}
    assert await count(tcp_request, made.client, lan6(node), PUBLISHED, 3) == (EACH_ONCE, seen)


async def check_large_transfer(place: Path, address: IPv6Address, port: int) -> None:
    line = b"x" * 60_000 + b"\n"
    for _ in WEB:
        async with connection(place, address, port) as (reader, writer), asyncio.timeout(TIMEOUT_S):
            await reader.readline()
            writer.write(line)
            assert await reader.readline() == line


@ON_ANY_KERNEL
async def test_vips_and_published_ports_balance_ipv6_and_keep_the_client_address(
    three: Lab,
) -> None:
    await start(three)
    caller = three.sandbox(CALLER)

    await check_overlay(three)
    assert (await udp_count(caller, VIP6, UDP_PORT, 3))[0] == EACH_ONCE
    assert (await count(tcp_request, caller, VIP, TCP_PORT, 3))[0] == EACH_ONCE
    for node in three.nodes:
        await check_ingress(three, node)
    datagrams = await udp_count(three.client, lan6(2), PUBLISHED, 3)
    assert datagrams == (EACH_ONCE, {str(lan6(CLIENT))})
    meter = KernelMeter(three.nodes[1].directory, three.nodes[1].namespace, WORLD.plan(1))
    counters = await meter.counters()
    assert counters.sandboxes[CALLER.name].balanced == {vip_target(NETWORK, str(VIP)): 9}
    assert counters.node.balanced == {port_target(Protocol.TCP, PUBLISHED): 3}

    # Nodes and tasks are clients too, also of a replica on their own node through another one.
    for place in (three.nodes[1].namespace, caller, three.sandbox(A)):
        for node in (1, 2):
            assert (await count(tcp_request, place, lan6(node), PUBLISHED, 3))[0] == EACH_ONCE
            await check_large_transfer(place, lan6(node), PUBLISHED)
    await check_large_transfer(caller, VIP6, TCP_PORT)
    await check_large_transfer(three.client, lan6(1), PUBLISHED)


async def test_ipv6_flows_follow_their_backends(three: Lab) -> None:
    await start(three)
    caller = three.sandbox(CALLER)
    await three.apply(replace(WORLD, backends=()))
    with pytest.raises(ConnectionRefusedError):
        await tcp_request(caller, VIP6, TCP_PORT)

    await three.apply(replace(WORLD, backends=(B,)))
    with (
        udp_client(caller, VIP6, UDP_PORT) as inside,
        udp_client(three.client, lan6(1), PUBLISHED) as outside,
    ):
        assert [(await udp_exchange(it))[0] for it in (inside, outside)] == ["b", "b"]
        await three.apply(replace(WORLD, backends=(C,)))
        assert [(await udp_exchange(it))[0] for it in (inside, outside)] == ["c", "c"]

    async with (
        connection(caller, VIP6, TCP_PORT) as (by_vip, _),
        connection(three.client, lan6(1), PUBLISHED) as (by_port, _),
        asyncio.timeout(TIMEOUT_S),
    ):
        for reader in (by_vip, by_port):
            await reader.readline()
        await three.nodes[1].apply(World(2, (A, B, CALLER), (A,), is_dual_stack=True).plan(1))
        for reader in (by_vip, by_port):
            with pytest.raises(ConnectionError):
                await reader.readline()


async def test_port_with_ipv4_only_replicas_is_left_to_the_host(three: Lab) -> None:
    await start(three)
    plan, node = WORLD.plan(1), three.nodes[1]
    ports = tuple(replace(port, is_dual_stack=False) for port in plan.ports)
    await node.apply(replace(plan, ports=ports))

    listen = partial(socket.create_server, ("::", PUBLISHED), family=socket.AF_INET6)
    with netns.run_in_namespace(node.namespace, listen) as proxy:
        proxy.settimeout(TIMEOUT_S)
        async with connection(three.client, lan6(1), PUBLISHED):
            proxy.accept()[0].close()
        await node.apply(plan)
        await check_ingress(three)
        async with connection(node.namespace, IPv6Address("::1"), PUBLISHED):
            proxy.accept()[0].close()


async def test_ipv6_survives_a_restart_and_external_changes(three: Lab) -> None:
    await start(three)
    node, caller = three.nodes[1], three.sandbox(CALLER)
    await node.kill()
    await node.start()
    assert await node.apply(WORLD.plan(1)) == 0

    for place, command in (
        (node.namespace, "nft delete table ip6 hivewire"),
        (node.namespace, "ip -6 route flush dev vx-ing"),
        (node.namespace, "ip -6 rule del pref 18519"),
        (node.namespace, "echo 1 > /proc/sys/net/ipv6/conf/hw-gw/disable_ipv6"),
        (node.namespace, "echo 0 > /proc/sys/net/ipv6/conf/all/forwarding"),
        (node.directory / "netns" / f"n-{NETWORK}", "ip -6 neigh flush dev vx0 nud permanent"),
        (caller, "nft flush chain ip6 hivewire output_nat"),
        (caller, "ip -6 addr flush dev eth0"),
        (three.sandbox(A), "ip -6 route del default"),
    ):
        before = (await node.request(b"status\n")).operations
        shell(place, command)
        async with asyncio.timeout(TIMEOUT_S):
            while (await node.request(b"status\n")).operations == before:
                await asyncio.sleep(0.02)
        await check_overlay(three)
        await check_ingress(three, 2)


@ON_ANY_KERNEL
async def test_last_dual_stack_network_leaves_no_ipv6_state(three: Lab) -> None:
    node, ipv4_only = three.nodes[1], replace(WORLD, is_dual_stack=False).plan(1)
    # The flowtable, which is for IPv4, appears some time after a plan is applied.
    show = f"""nft list tables | sed '/{OFFLOAD_TABLE}/d'
        ip -6 rule; cat /proc/sys/net/ipv6/conf/*/forwarding
        cat /proc/sys/net/ipv6/conf/eth0/accept_ra; ip -6 route show table all | grep -v eth0"""
    before: list[list[str]] = []
    for plan in (NodePlan(), ipv4_only):
        await node.apply(plan)
        before.append(sorted(shell(node.namespace, show).splitlines()))

    for is_restarted, plan, expected in zip(
        (False, False, True), (NodePlan(), ipv4_only, ipv4_only), (0, 1, 1), strict=True
    ):
        await node.apply(WORLD.plan(1))
        if is_restarted:
            await node.kill()
            await node.start()
        await node.apply(plan)
        assert sorted(shell(node.namespace, show).splitlines()) == before[expected]
    assert "ip6" not in shell(three.sandbox(A), "nft list tables")


async def test_node_with_small_mtu_rejects_only_dual_stack_sandboxes(tmp_path: Path) -> None:
    async with lab(tmp_path, nodes=1, link_mtus={1: 1300}) as made:
        reply = await made.nodes[1].request(encode_plan(WORLD.plan(1)))
        assert set(reply.broken) == {A.name, CALLER.name}
        assert "IPv6 needs an MTU of 1280 bytes" in reply.broken[A.name]

        await made.nodes[1].apply(replace(WORLD.plan(1), networks=(), sandboxes=()))


async def test_kernel_without_ipv6_rejects_only_dual_stack_sandboxes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ipv6, "is_in_kernel", lambda: False)
    plan = WORLD.plan(1)
    sandboxes = (plan.sandboxes[0], replace(plan.sandboxes[1], is_ipv6_disabled=True))
    async with lab(tmp_path, nodes=1) as made:
        node = made.nodes[1]
        driver = KernelDriver(node.directory, node=node.namespace)
        result = await driver.apply(replace(plan, sandboxes=sandboxes))
        assert list(result.broken) == [A.name]
        assert "ipv6.disable=1" in result.broken[A.name]
        assert "ip6" not in shell(node.namespace, "nft list tables")


async def test_overlay_works_where_a_sysctl_disables_ipv6_on_the_host(three: Lab) -> None:
    three.family = socket.AF_INET6
    for node in three.nodes.values():
        shell(node.namespace, "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
    await three.apply(WORLD)
    await three.serve(*WEB)

    await check_overlay(three)
    assert shell(three.nodes[1].namespace, "ip -6 addr show dev eth0") == ""
    with pytest.raises(OSError, match="Connect call failed") as raised:
        await tcp_request(three.sandbox(CALLER), lan6(CLIENT), TCP_PORT)
    assert raised.value.errno == errno.ENETUNREACH


@NEEDS_TUNNELS
async def test_encrypted_network_and_ingress_carry_ipv6(short_path: Path) -> None:
    async with lab(short_path) as made:
        world = replace(WORLD, keys=(b"",) * 3, is_ingress_encrypted=True)
        try:
            await made.apply(world)
            await start(made, replace(world, keys=tuple(n.tunnel_key for n in made.nodes.values())))

            await check_overlay(made)
            await check_ingress(made)
            await check_large_transfer(made.client, lan6(1), PUBLISHED)
        finally:
            for node in made.nodes.values():
                await node.apply(NodePlan())  # stops the WireGuard sidecar, if there is one


async def test_client_ip_selects_the_same_replica_as_the_proxy_and_ipv4(three: Lab) -> None:
    await start(three)
    for number, node in three.nodes.items():
        await node.apply(sticky_plan(WORLD, number))
    table = bucket_table(tuple(it.gateway_address for it in WEB))
    for number in range(101, 109):  # the newest address becomes the source
        ip(three.client, f"addr add {lan6(number)}/64 dev eth0 nodad")
        name, client = await tcp_request(three.client, lan6(1 + number % 3), PUBLISHED)
        assert name == WEB[table[bucket_of(IPv6Address(client))]].name
    for caller in map(three.sandbox, WORLD.replicas):
        names = {(await tcp_request(caller, vip, TCP_PORT))[0] for vip in (VIP, VIP6, VIP6)}
        assert len(names) == 1
