"""Forwarding is denied by default: every source against every destination, over TCP and UDP.

Node 1 is under test. Besides the LAN it has a private network, whose one host also plays a cloud's
metadata service. Every source routes every destination through node 1, and reverse path filtering
is loose, so that only hivewire's filter can stop a packet. A feature that opens a path adds
a row to `DESTINATIONS` or a member to `Source`.
"""

import contextlib
import select
import socket
import struct
import subprocess
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.addressing import INGRESS_VNI, ingress_mac
from dataplane.diff import ConntrackFilter
from dataplane.kernel import netns
from dataplane.kernel.host import firewalls
from dataplane.kernel.netlink.rtnetlink import mac_bytes
from dataplane.kernel.resets import reset_flows
from dataplane.kernel.rules.nftables import LibraryNft
from dataplane.plan import VXLAN_PORT, NodePlan
from dataplane.sidecar.privileges import reset_connection
from tests.netns.commands import ip, sysctl
from tests.netns.forwarding_site import (
    BACKEND,
    DESTINATIONS,
    EVERYONE,
    GATEWAY,
    HOST,
    LABELED_TASK,
    METADATA,
    NOBODY,
    NODE,
    ONLY_CLIENT,
    PRIVATE_HOST,
    PROXIES,
    QUIET_S,
    REMOTE_WEB,
    TARGET,
    TASK,
    TIMEOUT_S,
    UNPUBLISHED,
    WEB,
    Destination,
    Source,
    check,
    check_transit,
    forwarding_sysctls,
    join,
    listening,
    namespace,
    open_socket,
    plan,
    set_ip_forward,
    site,
)
from tests.netns.lab import Lab
from tests.netns.packets import PORT, datagram, send_raw
from tests.netns.world import PUBLISHED, underlay
from tests.support.prerequisites import program, requires

pytestmark = pytest.mark.promise("default-deny")
__all__ = ["site"]


@pytest.mark.promise("https-backends")
@pytest.mark.promise("egress-policy")
async def test_only_listed_sources_reach_each_destination(site: Lab) -> None:
    await join(site)
    check(site, DESTINATIONS)

    await site.nodes[1].apply(plan(1, is_open=False))
    revoked = ("target port", "link-local")
    check(site, {name: replace(DESTINATIONS[name], allowed=HOST) for name in revoked})

    # Node 2 is drained, or has no keys because of a constraint.
    await site.nodes[1].apply(replace(plan(1), tls_nodes=frozenset({1})))
    backend = replace(DESTINATIONS["backend port"], allowed=PROXIES)
    check(site, {"backend port": backend, "HTTPS proxy": DESTINATIONS["HTTPS proxy"]})

    await site.nodes[1].apply(plan(1))
    check(site, DESTINATIONS)


@pytest.mark.promise("https-backends")
async def test_backend_connections_outlast_a_drain_but_not_an_exclusion(site: Lab) -> None:
    await join(site)
    with contextlib.ExitStack() as stack:

        def connect(port: int) -> tuple[socket.socket, socket.socket]:
            with listening(site.sandbox(WEB), socket.SOCK_STREAM, port) as listener:
                place = site.nodes[2].namespace
                client = netns.open_socket_in(place, socket.AF_INET, socket.SOCK_STREAM)
                stack.enter_context(client).settimeout(TIMEOUT_S)
                client.connect((str(WEB.gateway_address), port))
                return client, stack.enter_context(listener.accept()[0])

        def deliver(client: socket.socket, server: socket.socket) -> bool:
            client.send(b"x")
            (readable,), _, _ = select.select([client, server], [], [], TIMEOUT_S)
            return readable is server and server.recv(1) == b"x"

        backend, published = connect(BACKEND), connect(TARGET)
        drained = replace(plan(1), tls_nodes=frozenset({1}))
        await site.nodes[1].apply(drained)
        assert deliver(*backend)

        await site.nodes[1].apply(replace(drained, excluded_nodes=frozenset({2})))
        assert (deliver(*backend), deliver(*published)) == (False, True)

        # Without its conntrack entry, the connection must not continue as one that the task opened.
        flush = partial(reset_flows, [ConntrackFilter(WEB.gateway_address)])
        netns.run_in_namespace(site.nodes[1].namespace, flush)
        _, server = backend
        server.settimeout(TIMEOUT_S)
        server.send(b"x")
        with pytest.raises(ConnectionResetError):
            server.recv(1)


@pytest.mark.promise("https-backends")
async def test_local_user_cannot_take_over_the_ports_of_a_reset_connection(site: Lab) -> None:
    await join(site)
    node = site.nodes[1].namespace
    opener = partial(open_socket, node, family=socket.AF_INET, kind=socket.SOCK_STREAM)
    for replica in (WEB, REMOTE_WEB):
        backend = (str(replica.gateway_address), BACKEND)
        with (
            listening(site.sandbox(replica), socket.SOCK_STREAM, BACKEND) as listener,
            opener(Source.PROXY) as proxy,
            opener(Source.NODE) as user,
        ):
            proxy.settimeout(TIMEOUT_S)
            proxy.connect(backend)
            source = proxy.getsockname()
            reset_connection(accepted := listener.accept()[0])
            accepted.close()
            with pytest.raises(ConnectionResetError):
                proxy.recv(1)
            proxy.close()
            user.settimeout(TIMEOUT_S)
            user.bind(source)
            with pytest.raises(ConnectionRefusedError):
                user.connect(backend)


async def test_client_in_unassigned_part_of_gateway_pool_reaches_published_ports(site: Lab) -> None:
    """Carrier-grade NAT and Tailscale assign addresses from the range of the default pool."""
    await join(site)
    client = "100.70.0.9"
    ip(site.client, f"addr add {client}/32 dev eth0", f"route add {NODE} dev eth0 src {client}")
    ip(site.nodes[1].namespace, f"route add {client} dev eth0")
    listed = (name for name, row in DESTINATIONS.items() if row.access == ONLY_CLIENT)
    denied = {name: replace(DESTINATIONS[name], allowed=NOBODY) for name in listed}
    check(site, DESTINATIONS | denied, Source.LAN_HOST)


async def test_invalid_packets_do_not_reach_the_gateway_address(site: Lab) -> None:
    await join(site)
    unsolicited_echo_reply = struct.pack("!BBHI", 0, 0, 0xFFFF, 0)
    raw = partial(socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    with netns.run_in_namespace(site.nodes[1].namespace, raw) as receiver:
        receiver.bind((str(GATEWAY), 0))
        for owner, arrives in (("client", False), ("node2", False), ("node1", True)):
            with netns.run_in_namespace(namespace(site, owner), raw) as sender:
                sender.sendto(unsolicited_echo_reply, (str(GATEWAY), 0))
            readable, _, _ = select.select([receiver], [], [], TIMEOUT_S if arrives else QUIET_S)
            assert bool(readable) == arrives, owner


async def test_forged_sources_open_no_path(site: Lab) -> None:
    await join(site)
    outsider, web, task = IPv4Address("203.0.113.9"), WEB.gateway_address, TASK.gateway_address

    def forge(place: Path, source: IPv4Address, to: IPv4Address, port: int, data: bytes) -> None:
        send_raw(place, datagram(source, to, data, port), to)

    def forge_vxlan(packet: bytes, sender: int = 2) -> None:
        macs = mac_bytes(ingress_mac(1)) + mac_bytes(ingress_mac(sender))
        frame = struct.pack("!II12sH", 0x08000000, INGRESS_VNI << 8, macs, 0x0800) + packet
        forge(site.client, underlay(2), NODE, VXLAN_PORT, frame)

    servers = ((WEB, TARGET), (WEB, UNPUBLISHED), ("private", PORT), ("node1", PORT))
    with contextlib.ExitStack() as stack:
        receivers = [
            stack.enter_context(listening(namespace(site, owner), socket.SOCK_DGRAM, port))
            for owner, port in servers
        ]
        forge(site.client, task, NODE, PUBLISHED, b"LAN host as task to published port")
        forge(site.client, task, NODE, PORT, b"LAN host as task to node")
        for port in (PUBLISHED, PORT):
            forge(site.client, REMOTE_WEB.gateway_address, NODE, port, b"LAN host as remote task")
        forge(site.client, task, PRIVATE_HOST, PORT, b"LAN host as task to private network")
        forge(site.client, underlay(2), web, TARGET, b"LAN host as node")
        forge(site.sandbox(TASK), LABELED_TASK.gateway_address, METADATA, PORT, b"task as other")
        forge_vxlan(datagram(outsider, web, b"tunnel to unpublished port", UNPUBLISHED))
        forge_vxlan(datagram(outsider, NODE, b"tunnel to node"))
        forge_vxlan(datagram(task, web, b"tunnel as local task"))
        forge_vxlan(datagram(PRIVATE_HOST, web, b"tunnel as unknown node"), sender=9)
        forge_vxlan(datagram(outsider, METADATA, b"tunnel to link-local"), sender=9)
        # The controls. An unencrypted tunnel cannot tell a forged node address from the real one.
        forge(site.client, outsider + 1, NODE, PUBLISHED, b"control")
        forge_vxlan(datagram(outsider + 2, web, b"control"))

        received = [receivers[0].recv(100), receivers[0].recv(100)]
        while readable := select.select(receivers, [], [], QUIET_S)[0]:
            received.extend(receiver.recv(100) for receiver in readable)
    assert received == [b"control", b"control"]


@pytest.mark.promise("firewall-flush")
@pytest.mark.parametrize(
    "enabled",
    [(), ("ip_forward",), ("conf/eth0/forwarding", "conf/eth1/forwarding")],
    ids=["host", "router", "per-interface"],
)
async def test_host_forwarding_is_unchanged_by_join_restart_and_leave(
    site: Lab, enabled: tuple[str, ...]
) -> None:
    node = site.nodes[1]
    for name in enabled:
        sysctl(node.namespace, name, 1)
    before = forwarding_sysctls(node.namespace)

    await join(site)
    check_transit(site, is_routed=bool(enabled))

    await node.kill()
    netns.run_in_namespace(node.namespace, lambda: LibraryNft().run("flush ruleset"))
    await node.start()
    await node.apply(plan(1))
    check_transit(site, is_routed=bool(enabled))
    check(site, {name: row for name, row in DESTINATIONS.items() if row.server != "private"})

    await node.apply(NodePlan())
    assert forwarding_sysctls(node.namespace) == before


async def test_transit_follows_ip_forward_when_another_program_changes_it(site: Lab) -> None:
    await join(site)
    await set_ip_forward(site, 1)
    check_transit(site, is_routed=True)

    await set_ip_forward(site, 0)
    check(site, DESTINATIONS)

    await set_ip_forward(site, 1)
    await site.nodes[1].apply(NodePlan())
    check_transit(site, is_routed=True)


async def test_host_bridges_switch_frames_but_do_not_route(site: Lab) -> None:
    """Where br_netfilter is loaded, switched frames pass the IP forward hook."""
    node = site.nodes[1].namespace
    await site.nodes[1].apply(plan(1))
    for number, address in enumerate((NODE, "192.0.2.1")):
        ip(
            node,
            f"link add br{number} up type bridge",
            f"link set eth{number} master br{number}",
            f"addr flush dev eth{number}",
            f"addr add {address}/24 dev br{number}",
        )
    check_transit(site, is_routed=False)

    ip(node, "link set eth1 master br0")
    ip(site.client, "addr add 192.0.2.3/24 dev eth0")
    check(site, {"bridged": Destination(PRIVATE_HOST, PORT, EVERYONE, "private")}, Source.LAN_HOST)


@pytest.mark.remedy("doctor/firewall")
@pytest.mark.parametrize(
    "firewall",
    [
        pytest.param(
            "nft 'add table inet host; add chain inet host forward "
            "{ type filter hook forward priority 0; policy drop; }'",
            marks=requires(program("nft")),
            id="nftables",
        ),
        pytest.param(
            "iptables -P FORWARD DROP", marks=requires(program("iptables")), id="iptables"
        ),
        pytest.param(
            "iptables -A FORWARD -j REJECT", marks=requires(program("iptables")), id="final reject"
        ),
        pytest.param(
            "nft 'table inet filter { chain deny { counter reject; }; chain FORWARD "
            "{ type filter hook forward priority 0; jump deny; }; }'",
            marks=requires(program("nft")),
            id="nftables with a final jump",
        ),
    ],
)
async def test_firewall_commands_of_doctor_do_not_open_tasks_to_the_lan(
    site: Lab, firewall: str
) -> None:
    def follow_advice() -> None:
        subprocess.run(["sh", "-ec", firewall], check=True)
        (advice,) = firewalls.find_conflicts()
        subprocess.run(["sh", "-ec", advice.partition("As root: ")[2]], check=True)
        assert firewalls.find_conflicts() == []

    node = site.nodes[1]
    netns.run_in_namespace(node.namespace, follow_advice)
    await join(site)
    check(site, DESTINATIONS)

    await node.kill()
    remove_filter = "flush chain ip hivewire forward\ndelete chain ip hivewire forward"
    netns.run_in_namespace(node.namespace, lambda: LibraryNft().run(remove_filter))
    check(site, DESTINATIONS, Source.LAN_HOST)
