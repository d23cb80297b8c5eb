"""Access policies admit only their callers, and bridges drop frames with forged sources."""

import asyncio
import socket
import struct
import subprocess
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from dataplane.addressing import endpoint_mac
from dataplane.kernel import filters, netns
from dataplane.kernel.netlink.rtnetlink import mac_bytes
from dataplane.policy import Callers, Policy, SourceCheck
from tests.netns.commands import run_nft, shell
from tests.netns.dual_stack import overlay6, pooled6
from tests.netns.lab import Lab, connection, lab, tcp_request
from tests.netns.packets import PORT, datagram, send
from tests.netns.policy_site import API, DB, NEIGHBOR, OTHER, WORLD, allowing, is_refused, plan_of
from tests.netns.wire import encode_plan
from tests.netns.world import PUBLISHED, TCP_PORT, UDP_PORT, VIP, Replica, underlay
from tests.support.deadlines import PROMPT_S

pytestmark = pytest.mark.promise("access-policy")

IPV6_FREEBIND = 78
BROADCAST, LLDP = "ff:ff:ff:ff:ff:ff", "01:80:c2:00:00:0e"


async def apply(made: Lab, policy: Policy | None) -> None:
    for number, node in made.nodes.items():
        await node.apply(plan_of(number, policy))


async def test_policy_admits_only_callers_and_published_ports(tmp_path: Path) -> None:
    async with lab(tmp_path, nodes=2) as made:
        await apply(made, allowing(API))
        await made.serve(DB, OTHER)
        for address in (VIP, DB.address):
            for port in (TCP_PORT, UDP_PORT):
                refused = {
                    it for it in WORLD.replicas if await is_refused(made.sandbox(it), address, port)
                }
                assert refused == {OTHER, NEIGHBOR}, (address, port)
        assert netns.run_in_namespace(made.sandbox(DB), filters.dropped_packets) == 8

        assert not await is_refused(made.sandbox(DB), OTHER.address)
        assert not await is_refused(made.sandbox(DB), OTHER.address, UDP_PORT)
        for entry in made.nodes:
            assert not await is_refused(made.client, underlay(entry), PUBLISHED)
        # A task on the host network can route to gateway addresses.
        assert await is_refused(made.nodes[DB.node].namespace, DB.gateway_address, UDP_PORT)
        # A published port is open on the gateway interface only.
        route = ["ip", "route", "add", str(DB.gateway_address), "via", str(DB.address)]
        netns.run_in_namespace(made.sandbox(OTHER), partial(subprocess.run, route, check=True))
        with pytest.raises(TimeoutError):  # the refusal's source is not an overlay address
            await asyncio.wait_for(
                tcp_request(made.sandbox(OTHER), DB.gateway_address, TCP_PORT), 0.5
            )
        assert netns.run_in_namespace(made.sandbox(DB), filters.dropped_packets) > 9

        await apply(made, None)
        assert not await is_refused(made.sandbox(OTHER), VIP)


async def test_revoking_resets_idle_connections_and_keeps_others(tmp_path: Path) -> None:
    async with lab(tmp_path, nodes=2) as made:
        await apply(made, None)
        await made.serve(DB)
        async with (
            connection(made.sandbox(API), VIP, TCP_PORT) as (kept, writer),
            connection(made.sandbox(OTHER), VIP, TCP_PORT) as (first, _),
            connection(made.sandbox(NEIGHBOR), DB.address, TCP_PORT) as (second, _),
            asyncio.timeout(PROMPT_S),
        ):
            for reader in (kept, first, second):
                await reader.readline()
            for reader, policy in ((first, allowing(API, NEIGHBOR)), (second, allowing(API))):
                await apply(made, policy)
                with pytest.raises(ConnectionResetError):
                    await reader.readline()
                writer.write(b"still open\n")
                assert await kept.readline() == b"still open\n"


async def test_caller_that_is_not_known_yet_is_delayed_instead_of_refused(tmp_path: Path) -> None:
    async with lab(tmp_path, nodes=2) as made:
        await apply(made, Policy((Callers(),)))
        await made.serve(DB)
        async with asyncio.timeout(10), asyncio.TaskGroup() as group:
            attempt = group.create_task(tcp_request(made.sandbox(API), VIP, TCP_PORT))
            while not netns.run_in_namespace(made.sandbox(DB), filters.dropped_packets):
                await asyncio.sleep(0.01)
            await apply(made, allowing(API))
        assert attempt.result() == (DB.name, str(API.address))


async def test_filters_are_adopted_after_a_restart_and_repaired(tmp_path: Path) -> None:
    async with lab(tmp_path, nodes=2) as made:
        await apply(made, allowing(API, OTHER))
        await made.serve(DB)
        node = made.nodes[DB.node]
        for policy, operations in ((allowing(API, OTHER), 0), (allowing(API), 1)):
            await node.kill()
            await node.start()
            assert await node.apply(plan_of(DB.node, policy)) == operations
        assert await is_refused(made.sandbox(OTHER), VIP)

        for place, command in (
            (made.sandbox(DB), "flush chain inet hivewire_filter input"),
            (node.directory / "netns" / "n-blue", "flush set bridge hivewire_filter own_ip"),
        ):
            before = (await node.request(b"status\n")).operations
            run_nft(place, command)
            async with asyncio.timeout(PROMPT_S):
                while (await node.request(b"status\n")).operations == before:
                    await asyncio.sleep(0.05)
            assert await is_refused(made.sandbox(OTHER), VIP)


async def test_task_is_disconnected_while_its_policy_cannot_be_installed(tmp_path: Path) -> None:
    async with lab(tmp_path, nodes=2) as made:
        await apply(made, None)
        await made.serve(DB)
        invalid = replace(allowing(API), published=frozenset({("no-such-protocol", 1)}))
        for _ in range(2):
            reply = await made.nodes[DB.node].request(encode_plan(plan_of(DB.node, invalid)))
            assert list(reply.broken) == [DB.name]
            links = netns.run_in_namespace(made.sandbox(DB), socket.if_nameindex)
            assert not [name for _, name in links if name.startswith("eth")]
        await apply(made, allowing(API))
        assert not await is_refused(made.sandbox(API), VIP)


async def test_network_fails_if_its_required_source_check_is_unsupported(tmp_path: Path) -> None:
    async with lab(tmp_path, nodes=2, options=("bare-kernel",)) as made:
        node = made.nodes[OTHER.node]
        await node.apply(plan_of(OTHER.node, None, SourceCheck.IF_SUPPORTED))
        for _ in range(2):
            reply = await node.request(encode_plan(plan_of(OTHER.node, None)))
            assert "CONFIG_NF_TABLES_BRIDGE" in reply.broken[OTHER.name]


def send_frame(place: Path, source: str, destination: str, kind: int, payload: bytes) -> None:
    with netns.open_socket_in(place, socket.AF_PACKET, socket.SOCK_RAW) as raw:
        header = mac_bytes(destination) + mac_bytes(source) + struct.pack("!H", kind)
        raw.sendto(header + payload, ("eth0", 0))


@pytest.mark.promise("node-shares")
async def test_task_cannot_forge_addresses_unless_it_is_exempt(tmp_path: Path) -> None:
    own, victim, target = (endpoint_mac(it.address) for it in (OTHER, API, DB))
    forged = datagram(API.address, DB.address, b"forged")
    async with lab(tmp_path, nodes=2) as made:
        await apply(made, allowing(API))
        await made.serve(API)
        attacker, loop = made.sandbox(OTHER), asyncio.get_running_loop()
        with netns.open_socket_in(made.sandbox(DB), socket.AF_INET, socket.SOCK_DGRAM) as bound:
            bound.setblocking(False)
            bound.bind(("0.0.0.0", PORT))
            for mac in (own, victim):
                send_frame(attacker, mac, target, 0x0800, forged)
                send_frame(attacker, mac, target, 0x8100, b"\0\0\x08\x00" + forged)  # VLAN 0
            send(made.sandbox(API), b"honest", DB.address, PORT)
            assert await loop.sock_recv(bound, 100) == b"honest"

            # Neither a forged ARP packet nor a frame that bypasses netfilter diverts traffic.
            claim = mac_bytes(own) + DB.address.packed
            arp = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1) + claim + claim
            send_frame(attacker, own, BROADCAST, 0x0806, arp)
            send_frame(attacker, victim, LLDP, 0x88CC, bytes(46))
            assert not await is_refused(made.sandbox(DB), API.address)

            await made.nodes[OTHER.node].apply(plan_of(OTHER.node, None, SourceCheck.OFF))
            send_frame(attacker, own, target, 0x0800, forged)
            assert await loop.sock_recv(bound, 100) == b"forged"


async def test_policy_and_anti_spoofing_cover_ipv6(tmp_path: Path) -> None:
    world = replace(WORLD, is_dual_stack=True)
    async with lab(tmp_path, nodes=2) as made:

        async def allow(*callers: Replica) -> None:
            for number, node in made.nodes.items():
                await node.apply(plan_of(number, allowing(*callers), world=world))

        made.family = socket.AF_INET6
        await allow(API, NEIGHBOR)
        await made.serve(DB)
        db, loop = overlay6(DB.address), asyncio.get_running_loop()
        for address, port in product((overlay6(VIP), db), (TCP_PORT, UDP_PORT)):
            refused = [
                it for it in WORLD.replicas if await is_refused(made.sandbox(it), address, port)
            ]
            assert refused == [OTHER]
        assert await is_refused(
            made.nodes[DB.node].namespace, pooled6(DB.gateway_address), UDP_PORT
        )

        def open_in(replica: Replica, kind: int, protocol: int = 0) -> socket.socket:
            return netns.open_socket_in(made.sandbox(replica), socket.AF_INET6, kind, protocol)

        with (
            open_in(DB, socket.SOCK_DGRAM) as bound,
            open_in(OTHER, socket.SOCK_DGRAM) as forger,
            open_in(OTHER, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as advertiser,
            open_in(API, socket.SOCK_DGRAM) as honest,
        ):
            bound.setblocking(False)
            bound.bind(("", PORT))
            forger.setsockopt(socket.IPPROTO_IPV6, IPV6_FREEBIND, 1)  # needs no capability
            forger.bind((str(overlay6(API.address)), 0))
            forger.sendto(b"forged", (str(db), PORT))
            # A neighbor advertisement that overrides the destination's MAC address at its caller.
            option = b"\x02\x01" + mac_bytes(endpoint_mac(OTHER.address))
            advertisement = struct.pack("!BBHB3x", 136, 0, 0, 0x60) + db.packed + option
            advertiser.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, 255)
            advertiser.sendto(advertisement, (str(overlay6(API.address)), 0))
            bridge = made.nodes[OTHER.node].directory / "netns" / "n-blue"
            async with asyncio.timeout(5):
                while netns.run_in_namespace(bridge, filters.dropped_packets) < 2:
                    await asyncio.sleep(0.01)
                honest.sendto(b"honest", (str(db), PORT))
                assert await loop.sock_recv(bound, 100) == b"honest"

        async with (
            connection(made.sandbox(API), db, TCP_PORT) as (reader, _),
            asyncio.timeout(PROMPT_S),
        ):
            await reader.readline()
            await allow()
            with pytest.raises(ConnectionResetError):
                await reader.readline()


async def test_neighbor_advertisement_cannot_hide_its_target(tmp_path: Path) -> None:
    source, victim, target = (overlay6(it.address) for it in (OTHER, API, DB))
    own, victim_mac = endpoint_mac(OTHER.address), endpoint_mac(API.address)
    body = b"\x60\0\0\0" + target.packed + b"\x02\x01" + mac_bytes(own)
    covered = source.packed + victim.packed + struct.pack("!III", 32, 58, 136 << 24) + body
    advertisement = struct.pack("!BBH", 136, 0, -int.from_bytes(covered) % 0xFFFF) + body
    behind_options = bytes((58, 0, 1, 4, 0, 0, 0, 0)) + advertisement
    parts = ((1, advertisement[:8]), (8, advertisement[8:]))
    fragments = [(44, struct.pack("!BBHI", 58, 0, at, 7) + part) for at, part in parts]

    async with lab(tmp_path, nodes=2) as made:
        attacker, world = made.sandbox(OTHER), replace(WORLD, is_dual_stack=True)

        async def received_with(check: SourceCheck) -> int:
            await made.nodes[OTHER.node].apply(plan_of(OTHER.node, None, check, world=world))
            for header, data in ((0, behind_options), (60, behind_options), *fragments):
                packet = struct.pack("!IHBB", 6 << 28, len(data), header, 255)
                packet += source.packed + victim.packed + data
                send_frame(attacker, own, victim_mac, 0x86DD, packet)
            await asyncio.sleep(0.1)
            count = "grep Icmp6InNeighborAdvertisements /proc/net/snmp6"
            return int(shell(made.sandbox(API), count).split()[1])

        assert await received_with(SourceCheck.REQUIRED) == 0
        assert await received_with(SourceCheck.OFF) > 0
