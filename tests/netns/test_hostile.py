"""Tests that packets forged by a task or an external host are dropped, and valid ones delivered."""

import asyncio
import socket
import struct
from collections.abc import Callable
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.addressing import INGRESS_VNI, endpoint_mac, ingress_mac
from dataplane.kernel import netns
from dataplane.kernel.executor import Executor
from dataplane.kernel.names import FILTER_TABLE, GENERATION, GUEST_TABLE, TABLE
from dataplane.kernel.netlink import nft_dumps
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.netlink.codec import (
    NLM_F_CREATE,
    NLM_F_REQUEST,
    Message,
    attribute_text,
    pack_message,
)
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.kernel.rules.nft import digest, generation_chain
from dataplane.kernel.rules.nftables import NftError, find_nft
from dataplane.plan import VXLAN_PORT
from tests.netns.lab import Lab
from tests.netns.packets import PORT, datagram, encapsulate, ipv6_interfaces, send, send_raw
from tests.netns.world import CLIENT, VNI, Replica, World, underlay

pytestmark = pytest.mark.promise("network-isolation")
VICTIM = Replica("victim", 2, 12)
HOSTILE = Replica("hostile", 1, 11)
WORLD = World(3, (VICTIM, HOSTILE), (VICTIM,))
_FORGED = IPv4Address("8.8.8.8")


def tunnel_by_hand(made: Lab, place: Path) -> None:
    for vni, mac, address in (
        (VNI, endpoint_mac(VICTIM.address), VICTIM.address),
        (INGRESS_VNI, ingress_mac(VICTIM.node), VICTIM.gateway_address),
    ):
        packet = datagram(address + 1, address, b"forged")
        for node in made.nodes:
            send(place, encapsulate(vni, mac, packet), underlay(node), VXLAN_PORT)


def from_a_task(made: Lab) -> None:
    tunnel_by_hand(made, made.sandbox(HOSTILE))


def from_an_external_host(made: Lab) -> None:
    tunnel_by_hand(made, made.client)


@pytest.mark.parametrize("attack", [from_a_task, from_an_external_host])
async def test_vxlan_packets_are_accepted_only_from_nodes(
    three: Lab, attack: Callable[[Lab], None]
) -> None:
    await three.apply(WORLD)
    place = three.sandbox(VICTIM)
    with netns.open_socket_in(place, socket.AF_INET, socket.SOCK_DGRAM) as bound:
        bound.setblocking(False)
        bound.bind(("0.0.0.0", PORT))
        attack(three)
        send(three.sandbox(HOSTILE), b"honest", VICTIM.address, PORT)
        assert await asyncio.get_running_loop().sock_recv(bound, 100) == b"honest"


async def test_task_cannot_spoof_source_address(three: Lab) -> None:
    for scope in ("all", "default"):  # the lab enables rp_filter, but many hosts do not
        setting = f"net/ipv4/conf/{scope}/rp_filter"
        netns.run_in_namespace(three.nodes[1].namespace, partial(netns.write_sysctl, setting, "0"))
    await three.apply(WORLD)
    with netns.open_socket_in(three.client, socket.AF_INET, socket.SOCK_DGRAM) as bound:
        bound.setblocking(False)
        bound.bind(("0.0.0.0", PORT))
        for source in (_FORGED, underlay(3), HOSTILE.gateway_address + 1):
            packet = datagram(source, underlay(CLIENT), b"forged")
            send_raw(three.sandbox(HOSTILE), packet, underlay(CLIENT))
        send(three.sandbox(HOSTILE), b"honest", underlay(CLIENT), PORT)
        assert await asyncio.get_running_loop().sock_recv(bound, 100) == b"honest"


async def test_ipv6_is_disabled_on_every_created_interface(three: Lab) -> None:
    """Moby's CVE-2020-13401 and CVE-2024-32473: nothing accepts router advertisements."""
    await three.apply(WORLD)
    node = three.nodes[HOSTILE.node]
    assert netns.run_in_namespace(node.namespace, ipv6_interfaces) <= {"eth0"}
    for place in (three.sandbox(HOSTILE), node.directory / "netns" / "n-blue"):
        assert not netns.run_in_namespace(place, ipv6_interfaces)


async def test_task_cannot_reach_or_impersonate_the_nodes_loopback(three: Lab) -> None:
    """Kubernetes' CVE-2020-8558: uplinks have `route_localnet`."""
    await three.apply(WORLD)
    node, loopback = three.nodes[HOSTILE.node].namespace, IPv4Address("127.0.0.1")
    with (
        netns.open_socket_in(node, socket.AF_INET, socket.SOCK_DGRAM) as bound,
        netns.open_socket_in(three.sandbox(HOSTILE), socket.AF_PACKET, socket.SOCK_DGRAM) as raw,
    ):
        bound.setblocking(False)
        bound.bind(("0.0.0.0", PORT))
        for packet in (
            datagram(HOSTILE.gateway_address, loopback, b"to loopback"),
            datagram(loopback + 1, underlay(HOSTILE.node), b"from loopback"),
            datagram(HOSTILE.gateway_address, underlay(HOSTILE.node), b"honest"),
        ):
            for interface in ("eth0", "eth1"):
                raw.sendto(packet, (interface, 0x0800, 0, 0, b"\xff" * 6))
        assert await asyncio.get_running_loop().sock_recv(bound, 100) == b"honest"


def add_chain(place: Path, family: int, table: str, name: str) -> None:
    """Create a table and a chain through netlink, which accepts names that nft(8) cannot parse."""
    header, subsystem = struct.pack("!BxH", family, 0), struct.pack("!BxH", 0, 10)
    in_table = header + attribute_text(1, table)
    messages = (
        Message(16, 0, subsystem),  # NFNL_MSG_BATCH_BEGIN
        Message(10 << 8, NLM_F_CREATE, in_table),  # NFT_MSG_NEWTABLE
        Message(10 << 8 | 3, NLM_F_CREATE, in_table + attribute_text(3, name)),  # NFT_MSG_NEWCHAIN
        Message(17, 0, subsystem),  # NFNL_MSG_BATCH_END
    )
    with netns.open_socket_in(place, socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as nl:
        nl.send(b"".join(pack_message(it, 1, NLM_F_REQUEST) for it in messages))


@pytest.mark.parametrize(("family", "table"), [(2, TABLE), (1, FILTER_TABLE), (1, GUEST_TABLE)])
def test_chain_names_of_a_task_do_not_become_nft_commands(
    tmp_path: Path, family: int, table: str
) -> None:
    def chains() -> list[str]:
        with Channel(NETLINK_NETFILTER) as channel:
            return [
                it.name for it in nft_dumps.read_all_chains(channel.dump(nft_dumps.list_chains()))
            ]

    place, included, nft = tmp_path / "net", tmp_path / "host.nft", find_nft()
    assert nft is not None
    included.write_text("add table ip host\nadd chain ip host secret\n")
    hostile = (f'{GENERATION}x; include "{included}"', f"{GENERATION}x")
    netns.create_namespace(place)
    try:
        for name in (*hostile, generation_chain(digest("", ()))):
            add_chain(place, family, table, name)
        Executor(tmp_path, nft, KernelFeatures()).invalidate_tables([place])
        assert netns.run_in_namespace(place, chains) == list(hostile)
    finally:
        netns.delete_namespace(place)


def test_names_of_a_task_cannot_put_control_characters_into_errors(tmp_path: Path) -> None:
    place, nft = tmp_path / "net", find_nft()
    assert nft is not None
    netns.create_namespace(place)
    try:
        add_chain(place, socket.AF_INET, TABLE, "output\x1bnat")
        with pytest.raises(NftError) as raised:
            netns.run_in_namespace(place, lambda: nft.run(f"flush chain ip {TABLE} output_nat"))
        assert str(raised.value).isprintable()
    finally:
        netns.delete_namespace(place)
