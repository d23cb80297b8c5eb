"""Tests that encrypted networks neither send nor accept plaintext traffic."""

import asyncio
import select
import socket
from collections.abc import AsyncGenerator
from dataclasses import replace
from datetime import UTC, datetime
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.addressing import (
    GATEWAY_POOL,
    INGRESS_VNI,
    endpoint_mac,
    ingress_address,
    ingress_mac,
    wireguard_address,
)
from dataplane.driver import Tunnel
from dataplane.kernel import netns
from dataplane.kernel.driver import KernelDriver
from dataplane.kernel.encryption import has_wireguard, read_tunnels, stop_sidecar
from dataplane.kernel.names import WIREGUARD_DEVICE, wireguard_path
from dataplane.kernel.netlink import dumps
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import Channel
from dataplane.kernel.rules.nftables import LibraryNft
from dataplane.plan import VXLAN_PORT, Protocol
from dataplane.sidecar.controller import CRASH_LOOP_EXITS
from tests.netns.commands import shell
from tests.netns.conftest import NEEDS_TUNNELS
from tests.netns.encrypted_overlay import (
    SECRET,
    WEB,
    WORLD,
    enable_encryption,
    wire,
)
from tests.netns.forwarding_site import QUIET_S, listening
from tests.netns.lab import Lab, connection, count, load, ping, tcp_request, udp_count
from tests.netns.lab import lab as make_lab
from tests.netns.packets import PORT, datagram, encapsulate, send
from tests.netns.world import (
    CLIENT,
    PUBLISHED,
    TCP_PORT,
    VIP,
    VNI,
    WIREGUARD_PORT,
    World,
    underlay,
)
from tests.support.prerequisites import TUN, requires

pytestmark = [pytest.mark.promise("encryption"), NEEDS_TUNNELS]
WITH_INGRESS = replace(WORLD, is_ingress_encrypted=True)
_INITIATION_BYTES = 148


@pytest.fixture
async def three(short_path: Path) -> AsyncGenerator[Lab]:
    """Yield a three-node lab in a directory that is short enough for the sidecar's socket path."""
    async with make_lab(short_path) as made:
        yield made


async def send_secret(lab: Lab) -> None:
    async with connection(lab.sandbox(WEB[0]), WEB[1].address, TCP_PORT) as (reader, writer):
        await reader.readline()
        writer.write(SECRET + b"\n")
        assert await asyncio.wait_for(reader.readline(), 5) == SECRET + b"\n"


async def test_only_encrypted_packets_are_on_the_wire(three: Lab) -> None:
    await enable_encryption(three)
    await three.serve(*WEB)
    with wire(three) as seen:
        await send_secret(three)
        assert seen.ports() == {WIREGUARD_PORT}


async def test_vip_and_large_transfers_work_when_encrypted(three: Lab) -> None:
    await enable_encryption(three)
    await three.serve(*WEB)
    names = {(await tcp_request(three.sandbox(WEB[0]), VIP, TCP_PORT))[0] for _ in range(4)}
    assert names == {"a", "b"}
    data = (b"x" * 50_000 + b"\n") * 20
    async with connection(three.sandbox(WEB[0]), WEB[1].address, TCP_PORT) as (reader, writer):
        await reader.readline()
        writer.write(data)
        assert await asyncio.wait_for(reader.readexactly(len(data)), 20) == data


async def test_published_ports_are_served_through_the_tunnels(three: Lab) -> None:
    known = await enable_encryption(three, WITH_INGRESS)
    await three.serve(*WEB)
    with wire(three) as seen:
        for node in three.nodes:
            answers = await count(tcp_request, three.client, underlay(node), PUBLISHED, 10)
            assert answers == ({"a": 5, "b": 5}, {str(underlay(CLIENT))})
            inside = three.nodes[node].namespace
            found, _ = await count(tcp_request, inside, underlay(3), PUBLISHED, 4)
            assert found == {"a": 2, "b": 2}
        assert seen.ports() == {WIREGUARD_PORT}
        assert await udp_count(three.client, underlay(3), PUBLISHED, 10) == (
            {"a": 5, "b": 5},
            {str(underlay(CLIENT))},
        )
        assert VXLAN_PORT not in seen.ports()
    data = (b"x" * 50_000 + b"\n") * 10
    async with connection(three.client, underlay(3), PUBLISHED) as (reader, writer):
        await reader.readline()
        writer.write(data)
        assert await asyncio.wait_for(reader.readexactly(len(data)), 20) == data
    assert set((await three.apply(known)).values()) == {0}


async def test_ingress_encryption_can_be_enabled_and_disabled(three: Lab) -> None:
    await three.apply(World(3, WEB, WEB))
    await three.serve(*WEB)
    for world in (await enable_encryption(three, WITH_INGRESS), World(3, WEB, WEB)):
        await three.apply(world)
        with wire(three) as seen:
            answers, _ = await count(tcp_request, three.client, underlay(3), PUBLISHED, 4)
            assert answers == {"a": 2, "b": 2}
            assert seen.ports() == {WIREGUARD_PORT if world.is_ingress_encrypted else VXLAN_PORT}


def unix_time() -> float:
    return datetime.now(UTC).timestamp()


def tunnels(lab: Lab, number: int) -> dict[bytes, Tunnel]:
    """Return a node's WireGuard tunnels by the peer's public key."""
    found = read_tunnels(lab.nodes[number].directory / "netns", unix_time())
    assert found is not None
    return {tunnel.key: tunnel for tunnel in found.tunnels}


async def test_tunnel_has_no_handshake_when_peer_port_is_blocked(three: Lab) -> None:
    assert read_tunnels(three.nodes[1].directory / "netns", unix_time()) is None
    hook = "type filter hook input priority 0"
    rules = f"table ip t {{ chain c {{ {hook}; udp dport {WIREGUARD_PORT} drop; }}; }}"
    netns.run_in_namespace(three.nodes[3].namespace, lambda: LibraryNft().run(rules))
    await enable_encryption(three)
    await three.serve(*WEB)
    await send_secret(three)
    keys = {number: node.tunnel_key for number, node in three.nodes.items()}
    for here, there in ((1, 2), (2, 1)):
        found = tunnels(three, here)
        assert found.keys() == set(keys.values()) - {keys[here]}
        assert unix_time() - (found[keys[there]].handshake_at or 0) < 30
        assert found[keys[there]].received_bytes > len(SECRET)
        assert found[keys[3]].handshake_at is None
        assert found[keys[3]].sent_bytes > 0
        # The blocked node can still send handshake initiations, which the kernel counts.
        assert found[keys[3]].received_bytes % _INITIATION_BYTES == 0


async def test_wireguard_namespace_has_no_other_link(three: Lab) -> None:
    await enable_encryption(three)

    def links() -> set[str]:
        with Channel() as channel:
            return {link.name for link in dumps.read_links(channel.dump(rt.list_links()))}

    for node in three.nodes.values():
        place = wireguard_path(node.directory / "netns")
        assert netns.run_in_namespace(place, links) == {"lo", WIREGUARD_DEVICE}


async def test_nothing_is_sent_without_peer_key(three: Lab) -> None:
    await three.apply(WORLD)
    with wire(three) as seen:
        with pytest.raises(TimeoutError):
            await ping(three.sandbox(WEB[0]), WEB[1].address, timeout_s=1.0)
        assert seen.ports() == set()


async def is_delivered(lab: Lab, place: Path, payload: bytes) -> bool:
    """Return whether a forged VXLAN packet from the namespace `place` reaches the victim task."""
    victim = WEB[1]
    with netns.open_socket_in(lab.sandbox(victim), socket.AF_INET, socket.SOCK_DGRAM) as listener:
        listener.bind(("0.0.0.0", PORT))
        listener.setblocking(False)
        packet = datagram(WEB[0].address, victim.address, payload)
        frame = encapsulate(VNI, endpoint_mac(victim.address), packet)
        for target in (underlay(victim.node), wireguard_address(victim.node)):
            try:
                send(place, frame, target, VXLAN_PORT)
            except OSError:
                continue  # no route from this namespace
        try:
            async with asyncio.timeout(0.5):
                loop = asyncio.get_running_loop()
                return await loop.sock_recv(listener, 100) == payload
        except TimeoutError:
            return False


async def test_plaintext_frames_are_not_delivered(three: Lab) -> None:
    """Covers CVE-2023-28840, CVE-2023-28841 and CVE-2023-28842 in Swarm's encrypted networks."""
    await enable_encryption(three)
    for node in three.nodes.values():
        assert not await is_delivered(three, node.namespace, b"forged")
    assert not await is_delivered(three, three.client, b"forged")


async def test_encrypted_network_stays_closed_after_a_firewall_flush(three: Lab) -> None:
    """Moby's CVE-2026-115538 and CVE-2026-92542. No daemon runs that could restore the rules."""
    await enable_encryption(three)
    for node in three.nodes.values():
        await node.kill()
        netns.run_in_namespace(node.namespace, lambda: LibraryNft().run("flush ruleset"))
    for place in (three.client, three.nodes[1].namespace, three.nodes[2].namespace):
        assert not await is_delivered(three, place, b"forged")
    assert await is_delivered(
        three, wireguard_path(three.nodes[1].directory / "netns"), b"a member"
    )


async def test_frames_from_non_member_node_are_dropped(three: Lab) -> None:
    await enable_encryption(three)

    def place(number: int) -> Path:
        return wireguard_path(three.nodes[number].directory / "netns")

    assert await is_delivered(three, place(1), b"a member")
    assert not await is_delivered(three, place(3), b"no member")


async def test_encrypted_traffic_continues_without_daemon(three: Lab) -> None:
    known = await enable_encryption(three)
    await three.serve(*WEB)
    async with load(three.sandbox(WEB[0]), WEB[1].address, TCP_PORT) as steady:
        for node in three.nodes.values():
            await node.kill()
        await steady.wait_until_answers(50)
        for node in three.nodes.values():
            await node.start()
        assert set((await three.apply(known)).values()) == {0}
        await steady.wait_until_answers(50)
    assert steady.errors == []
    assert known.keys == tuple(node.tunnel_key for node in three.nodes.values())


async def test_kernel_device_merges_segments_and_has_no_napi_thread(three: Lab) -> None:
    known = await enable_encryption(three)
    node = three.nodes[1]
    expected = ["50000" if has_wireguard() else "0", "0"]

    def on_device(command: str) -> str:
        script = f"mount -t sysfs sysfs /sys; cd /sys/class/net/{WIREGUARD_DEVICE}; {command}"
        return shell(wireguard_path(node.directory / "netns"), f"unshare -m sh -ec '{script}'")

    assert on_device("cat gro_flush_timeout threaded").split() == expected

    await node.kill()
    if has_wireguard():
        on_device("echo 0 >gro_flush_timeout; echo 1 >threaded")
    await node.start()
    await three.apply(known)
    assert on_device("cat gro_flush_timeout threaded").split() == expected


async def test_wireguard_is_removed_with_last_encrypted_network(three: Lab) -> None:
    await enable_encryption(three)
    await three.apply(World(3))
    for node in three.nodes.values():
        assert not node.tunnel_key
        assert not wireguard_path(node.directory / "netns").exists()


@pytest.mark.promise("outage-reported")
@requires(TUN)
async def test_sidecar_of_a_node_that_keeps_exiting_is_a_failure(short_path: Path) -> None:
    async with make_lab(short_path, nodes=1) as made, asyncio.TaskGroup() as group:
        node, has_new_key = made.nodes[1], asyncio.Event()
        await node.kill()
        driver = netns.run_in_namespace(  # or it would bind WireGuard's port on the test's host
            node.namespace,
            lambda: KernelDriver(node.directory, node=node.namespace, on_new_key=has_new_key.set),
        )
        running = group.create_task(driver.run())
        await driver.apply(World(1, WEB[:1], keys=()).plan(1))
        for _ in range(CRASH_LOOP_EXITS):
            assert not driver.is_wireguard_failing
            has_new_key.clear()
            await asyncio.to_thread(stop_sidecar, node.directory / "netns")
            await asyncio.wait_for(has_new_key.wait(), 30)
        assert driver.is_wireguard_failing
        running.cancel()
        await driver.apply(World(1).plan(1))
        await driver.close()


async def test_node_without_tls_keys_cannot_pass_for_a_node_that_has_them(three: Lab) -> None:
    """Node 2 terminates TLS. Node 3 does not, and chooses the addresses in its frames."""
    plan = (await enable_encryption(three, WITH_INGRESS)).plan(1)
    ports = frozenset({(Protocol.UDP, PORT)})
    sandboxes = (replace(plan.sandboxes[0], backend_ports=ports),)
    await three.nodes[1].apply(
        replace(plan, sandboxes=sandboxes, proxy_ports=ports, tls_nodes=frozenset({2}))
    )
    backend, proxy = WEB[0].gateway_address, ingress_address(1, GATEWAY_POOL)

    def send_frame(node: int, mac_of: int, address_of: int, target: IPv4Address) -> None:
        source = ingress_address(address_of, GATEWAY_POOL)
        packet = datagram(source, target, bytes((node, mac_of, address_of)))
        frame = encapsulate(INGRESS_VNI, ingress_mac(1), packet, ingress_mac(mac_of))
        place = wireguard_path(three.nodes[node].directory / "netns")
        send(place, frame, wireguard_address(1), VXLAN_PORT)

    with (
        listening(three.sandbox(WEB[0]), socket.SOCK_DGRAM, PORT) as at_backend,
        listening(three.nodes[1].namespace, socket.SOCK_DGRAM, PORT) as at_proxy,
    ):
        for target in (backend, proxy):
            for mac_of, address_of in ((2, 2), (2, 3), (3, 2), (3, 3)):
                send_frame(3, mac_of, address_of, target)
        assert tuple(at_proxy.recv(9)) == (3, 3, 3)
        for target, receiver in ((backend, at_backend), (proxy, at_proxy)):
            send_frame(2, 2, 2, target)
            assert tuple(receiver.recv(9)) == (2, 2, 2)
        assert not select.select([at_backend, at_proxy], [], [], QUIET_S)[0]
