"""Egress policies in the kernel: grants, changes, repairs and hostile packets, in both families.

`test_forwarding` and `test_forwarding6` check a restricted task against every kind of destination.
"""

import asyncio
import contextlib
import errno
import re
import select
import socket
import struct
from collections.abc import Generator
from dataclasses import replace
from ipaddress import IPv4Address, ip_address, ip_network
from pathlib import Path

import pytest

from dataplane.addressing import Address, endpoint_mac
from dataplane.diff import SetEgress, operations
from dataplane.dns.egress import GRANT_ADDRESS
from dataplane.egress import Destination, EgressPolicy
from dataplane.guests import Guest
from dataplane.kernel import egress, names, netns
from dataplane.kernel.executor import Executor
from dataplane.kernel.netlink.rtnetlink import family_of, mac_bytes
from dataplane.kernel.rules import egress_rules
from dataplane.kernel.rules.flush_guard import FlushGuard
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.kernel.rules.nftables import LibraryNft, NftError
from dataplane.plan import NodePlan
from dataplane.sidecar.privileges import TLS_PROXY, user_id_of
from dataplane.state import EgressState, NodeState, SandboxState
from tests.netns.commands import shell, sysctl
from tests.netns.egress_site import (
    API,
    NOTHING,
    PEER,
    PORT,
    PUBLIC,
    TASK,
    WORLD,
    Site,
    site,
)
from tests.netns.forwarding_site import (
    QUIET_S,
    RETRANSMISSION_S,
    TIMEOUT_S,
    Source,
    listening,
    open_socket,
)
from tests.netns.guest_site import guest, in_namespace
from tests.netns.lab import ping
from tests.netns.world import CLIENT, PUBLISHED, UDP_PORT, Replica, World, lan6, underlay

pytestmark = pytest.mark.promise("egress-policy")
__all__ = ["guest", "site"]
SECRET = b"secret"
ETH_P_IP = 0x0800
BOTH_FAMILIES = pytest.mark.parametrize("address", PUBLIC, ids=["ipv4", "ipv6"])


def only(*addresses: Address) -> EgressPolicy:
    return EgressPolicy(tuple(str(Destination(ip_network(it))) for it in addresses))


def only_task_restricted(
    behind_peer: Guest | None = None, policy: EgressPolicy = NOTHING
) -> NodePlan:
    made = WORLD.plan(1)
    task, peer = sorted(made.sandboxes, key=lambda it: it.id != TASK.name)
    sandboxes = replace(task, egress=policy), replace(peer, guest=behind_peer)
    return replace(made, sandboxes=sandboxes)


async def test_grant_opens_one_address_and_port_for_one_task(site: Site) -> None:
    await site.apply(API)
    with listening(site.lab.client, socket.SOCK_STREAM, 80, socket.AF_INET6):
        for address in PUBLIC:
            assert not site.is_open(address)
            assert site.grant(address)
            assert site.is_open(address)
            assert not site.is_open(address + 1)
            assert not site.is_open(address, 80)
            assert not site.is_open(address, task=PEER)
    denied = shell(site.node, f"nft list table inet {names.egress_table(TASK.name)}")
    assert all(f"{it + 1} . tcp . {PORT} counter packets 1 " in denied for it in PUBLIC)

    await site.lab.nodes[1].kill()
    assert site.grant(PUBLIC[0] + 1)
    await site.lab.nodes[1].start()
    assert await site.apply(API) == 0
    assert site.is_open(PUBLIC[0] + 1)

    await site.lab.nodes[1].apply(World(1).plan(1))
    assert names.EGRESS_TABLE not in shell(site.node, "nft list tables")


async def test_grant_needs_the_mark_root_and_the_current_names(site: Site) -> None:
    await site.apply(API)
    address = PUBLIC[0]
    assert not site.grant(address, policy=EgressPolicy((*API.entries, "old.example.com:1")))
    forgers = [
        (Source.NODE, 0),
        *([(Source.PROXY, names.GRANT_MARK)] * bool(user_id_of(TLS_PROXY))),
    ]
    for source, mark in forgers:
        with open_socket(site.node, source, socket.AF_INET, socket.SOCK_DGRAM) as forger:
            forger.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
            forger.sendto(API.grant_key(TASK.name) + address.packed, (GRANT_ADDRESS, PORT))
    assert not site.is_open(address)


@pytest.mark.promise("node-shares")
async def test_full_sets_open_nothing_and_affect_no_other_task(site: Site) -> None:
    await site.apply(API)
    address = PUBLIC[0]
    assert not site.grant(*(address + 2 + n for n in range(egress_rules.GRANTS_MAX)), address)
    with netns.open_socket_in(site.lab.sandbox(TASK), socket.AF_INET, socket.SOCK_DGRAM) as scanner:
        for port in range(1000, 1100 + egress_rules.DENIED_MAX):
            scanner.sendto(b"", (str(address), port))
    assert not site.is_open(address)
    assert site.grant(address, task=PEER)
    assert site.is_open(address, task=PEER)


@pytest.mark.promise("revocation")
@BOTH_FAMILIES
async def test_changes_keep_listed_connections_and_end_others(site: Site, address: Address) -> None:
    await site.apply(None)
    with site.connection(address) as (client, server):
        await site.apply(API)
        client.send(b"a")  # dropped, because the sidecar has not granted the address yet
        assert site.grant(address)
        assert server.recv(1) == b"a"

        await site.apply(EgressPolicy((*API.entries, "more.example.com:443")))
        client.send(b"b")
        assert server.recv(1) == b"b"

        await site.apply(EgressPolicy())
        client.send(b"c")
        with pytest.raises(ConnectionResetError):
            client.recv(1)
        assert not select.select([server], [], [], QUIET_S)[0]
    await site.apply(None)
    assert site.is_open(address)


@pytest.mark.parametrize("before", [None, EgressState(NOTHING, 1, TASK.gateway_address)])
async def test_time_for_grants_grows_with_the_tasks_that_need_them(
    site: Site, before: EgressState | None
) -> None:
    """The sidecar needs up to half a second for each, and serves them in turn."""
    await site.apply(None if before is None else before.policy)
    await site.lab.nodes[1].kill()
    tasks = [TASK.name, *map(str, range(99))]
    found, desired = (
        NodeState(sandboxes=dict.fromkeys(tasks, SandboxState(egress=it)))
        for it in (before, EgressState(API, 1, TASK.gateway_address))
    )
    todo = [it for it in operations(found, desired) if isinstance(it, SetEgress)][:1]
    executor = Executor(site.lab.sandbox(TASK).parent, LibraryNft(), KernelFeatures())
    assert not netns.run_in_namespace(site.node, lambda: executor.execute(todo))
    settling = shell(site.node, f"nft list set inet {names.egress_table(TASK.name)} settling")
    assert "tcp timeout 1m44s" in settling


async def test_rules_are_restored_after_another_program_empties_them(site: Site) -> None:
    await site.apply(EgressPolicy())
    table = f"inet {names.egress_table(TASK.name)}"
    for command in (f"flush table {table}", f"delete table {table}"):
        shell(site.node, f"nft {command}")
        async with asyncio.timeout(TIMEOUT_S):
            while site.is_open(PUBLIC[0]):
                await asyncio.sleep(0.05)


async def test_task_is_disconnected_if_its_rules_are_rejected(site: Site) -> None:
    class Rejecting(LibraryNft):
        def run(self, commands: str, *, is_check: bool = False) -> None:
            super().run(commands + "not a command", is_check=is_check)

    await site.apply(None)
    await site.lab.nodes[1].kill()
    directory, operation = (
        site.lab.sandbox(TASK).parent,
        SetEgress(TASK.name, None, EgressState(API, 1, TASK.gateway_address)),
    )
    with pytest.raises(NftError):
        netns.run_in_namespace(
            site.node, lambda: egress.set_egress(directory, Rejecting(), operation)
        )
    assert "eth" not in shell(site.lab.sandbox(TASK), "ip -brief link")


def checksum(data: bytes) -> bytes:
    return (-int.from_bytes(data) % 0xFFFF).to_bytes(2)


async def test_raw_packets_leave_only_for_a_range_without_a_port(site: Site) -> None:
    outside, sandbox = underlay(CLIENT), site.lab.sandbox(TASK)
    await site.apply(EgressPolicy((f"{outside}:{PORT}",)))
    # An ICMP error that conntrack relates to a datagram from the outside host to the node.
    with (
        listening(site.node, socket.SOCK_DGRAM, 7) as echo,
        netns.open_socket_in(site.lab.client, socket.AF_INET, socket.SOCK_DGRAM) as caller,
    ):
        caller.bind(("", 7))
        caller.sendto(b"", (str(underlay(1)), 7))
        echo.recv(1)
    quoted = struct.pack("!BxH4xBB2x", 0x45, 28, 64, socket.IPPROTO_UDP)
    quoted += outside.packed + underlay(1).packed + struct.pack("!4H", 7, 7, 8, 0)
    messages = [
        (protocol, kind + checksum(kind + rest) + rest)
        for protocol, kind, rest in (
            (socket.IPPROTO_ICMP, b"\x03\x03", bytes(4) + quoted + SECRET),
            (socket.IPPROTO_ICMP, b"\x08\x00", bytes(4) + SECRET),
            (socket.IPPROTO_GRE, PORT.to_bytes(2), SECRET),
        )
    ]
    # The flush guard would drop the ICMP error too, but it ends with the daemon.
    await site.lab.nodes[1].kill()
    for protocol, message in messages:
        with (
            nothing_leaks(site),
            netns.open_socket_in(sandbox, socket.AF_INET, socket.SOCK_RAW, protocol) as raw,
        ):
            raw.sendto(message, (str(outside), 0))
    await site.lab.nodes[1].start()
    await site.apply(EgressPolicy((str(outside),)))
    await ping(sandbox, outside)


def packet(source: Address, destination: Address, protocol: int, payload: bytes) -> bytes:
    start = struct.pack("!BxH4xBB", 0x45, 20 + len(payload), 64, protocol)
    addresses = source.packed + destination.packed
    return start + checksum(start + addresses) + addresses + payload


def datagram(source: Address, destination: Address, ports: tuple[int, int] = (7, 7)) -> bytes:
    return packet(
        source, destination, socket.IPPROTO_UDP, struct.pack("!4H", *ports, 14, 0) + SECRET
    )


def icmp_error(source: Address, destination: Address, quoted: bytes) -> bytes:
    kind, rest = b"\x03\x03", bytes(4) + quoted
    return packet(source, destination, socket.IPPROTO_ICMP, kind + checksum(kind + rest) + rest)


def send_frame(site: Site, data: bytes, *, via: Replica | None = None) -> None:
    """Send a packet from the task to its node, or through the overlay network to `via`."""
    device, mac = ("eth1", names.UPLINK_MAC) if via is None else ("eth0", endpoint_mac(via.address))
    with netns.open_socket_in(site.lab.sandbox(TASK), socket.AF_PACKET, socket.SOCK_DGRAM) as raw:
        raw.sendto(data, (device, ETH_P_IP, 0, 0, mac_bytes(mac)))


@contextlib.contextmanager
def nothing_leaks(site: Site) -> Generator[None]:
    """Fail if the outside host receives `SECRET` in any IPv4 packet."""
    arguments = socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_IP)
    with netns.open_socket_in(site.lab.client, *arguments) as tap:
        yield
        while select.select([tap], [], [], QUIET_S)[0]:
            assert SECRET not in tap.recv(2000)


def call_outside(site: Site, caller: Path) -> None:
    """Start a UDP flow from port 7 to port 7 of the outside host, which replies."""
    with (
        listening(site.lab.client, socket.SOCK_DGRAM, 7) as server,
        listening(caller, socket.SOCK_DGRAM, 7) as client,
    ):
        client.sendto(b"", (str(underlay(CLIENT)), 7))
        server.sendto(b"", server.recvfrom(1)[1])
        client.recv(1)


async def test_refusal_does_not_quote_a_packet_to_its_forged_source(site: Site) -> None:
    await site.apply(EgressPolicy())
    with nothing_leaks(site):
        send_frame(site, datagram(underlay(CLIENT), PUBLIC[0]))


async def test_router_of_a_guest_forwards_nothing_to_the_outside(site: Site, guest: Path) -> None:
    outside = underlay(CLIENT)
    await site.lab.nodes[1].apply(only_task_restricted(in_namespace(guest)))
    call_outside(site, guest)
    with nothing_leaks(site):
        send_frame(
            site, icmp_error(TASK.address, outside, datagram(outside, PEER.address)), via=PEER
        )


async def test_resolver_of_a_peer_is_unreachable(site: Site) -> None:
    await site.lab.nodes[1].apply(only_task_restricted())
    peer, (address, port) = site.lab.sandbox(PEER), names.RESOLVER_LISTENER
    sysctl(peer, "conf/all/route_localnet", 1)  # inherited from a host that runs kube-proxy
    with listening(peer, socket.SOCK_DGRAM, port) as resolver:
        send_frame(site, datagram(TASK.address, IPv4Address(address), (7, port)), via=PEER)
        assert not select.select([resolver], [], [], QUIET_S)[0]


async def test_pings_count_as_one_destination_and_icmp_errors_as_none(site: Site) -> None:
    outside, own = underlay(CLIENT), TASK.gateway_address
    await site.apply(EgressPolicy((f"{outside}:7",)))
    call_outside(site, site.lab.sandbox(TASK))
    send_frame(site, icmp_error(own, outside, datagram(outside, own)))  # as for a late reply
    for number in range(3):
        kind, rest = b"\x08\x00", number.to_bytes(4)
        echo = kind + checksum(kind + rest) + rest
        send_frame(site, packet(own, PUBLIC[0], socket.IPPROTO_ICMP, echo))
    denied = shell(site.node, f"nft list set inet {names.egress_table(TASK.name)} denied_ip")
    assert re.findall(r"(\S+) \. icmp \. \d+ counter packets (\d+)", denied) == [
        (str(PUBLIC[0]), "3")
    ]


def reload_firewall(site: Site, nat_priority: int = 100) -> None:
    """Flush the ruleset, and load masquerading that gives a task's packets a valid source."""
    chain = f"chain out {{ type nat hook postrouting priority {nat_priority}; masquerade; }}"
    shell(site.node, f"nft 'flush ruleset; table inet nat {{ {chain}; }}'")


def is_dropped(site: Site, address: Address, task: Replica = TASK) -> bool:
    with site.client(address, task) as client:
        client.settimeout(QUIET_S)
        return client.connect_ex((str(address), PORT)) == errno.EAGAIN


@pytest.mark.promise("egress-outage")
@BOTH_FAMILIES
@pytest.mark.parametrize("nat_priority", [50, 100])
async def test_firewall_reload_keeps_connections_and_opens_nothing(
    site: Site, address: Address, nat_priority: int
) -> None:
    await site.lab.nodes[1].apply(only_task_restricted(policy=only(address)))
    with (
        site.connection(address) as (client, server),
        site.connection(address, PEER) as (peer, peers_server),
    ):
        with site.lab.nodes[1].paused():
            reload_firewall(site, nat_priority)
            client.sendall(SECRET)
            peer.sendall(SECRET)
            assert peers_server.recv(100) == SECRET
            assert is_dropped(site, address + 1)
            assert is_dropped(site, address + 1, PEER)  # it could be a metadata service
        server.settimeout(RETRANSMISSION_S)
        assert server.recv(100) == SECRET


@BOTH_FAMILIES
async def test_firewall_reload_does_not_revive_a_denied_flow(site: Site, address: Address) -> None:
    await site.apply(None)
    family = family_of(address)
    with (
        netns.open_socket_in(site.lab.client, family, socket.SOCK_DGRAM) as server,
        netns.open_socket_in(site.lab.sandbox(TASK), family, socket.SOCK_DGRAM) as client,
    ):
        server.settimeout(TIMEOUT_S)
        server.bind((str(address), PORT))
        client.sendto(b"", (str(address), PORT))
        server.sendto(*server.recvfrom(1))
        await site.apply(EgressPolicy())
        with site.lab.nodes[1].paused():
            reload_firewall(site)
            client.sendto(SECRET, (str(address), PORT))
            assert not select.select([server], [], [], QUIET_S)[0]


@pytest.mark.promise("egress-outage")
@pytest.mark.parametrize("is_restarted", [False, True], ids=["new policy", "new driver"])
async def test_task_reaches_nothing_while_only_its_table_is_missing(
    site: Site, *, is_restarted: bool
) -> None:
    """A flush during an `apply` has this result, if the driver then restores the node's table."""
    node = site.lab.nodes[1]
    await site.apply(None)
    await node.apply(only_task_restricted())
    if is_restarted:
        await node.kill()
        await node.start()
        await node.apply(only_task_restricted())
    with node.paused(), listening(site.node, socket.SOCK_STREAM, PORT):
        shell(site.node, f"nft delete table inet {names.egress_table(TASK.name)}")
        for address in (*PUBLIC, underlay(1)):
            assert is_dropped(site, address)
        assert all(site.is_open(it, task=PEER) for it in PUBLIC)

    await site.apply(None)
    assert all(site.is_open(it) for it in PUBLIC)


async def test_guard_leaves_no_mark_on_packets(site: Site) -> None:
    await site.lab.nodes[1].apply(only_task_restricted(policy=only(*PUBLIC)))
    chain = "chain in { type filter hook prerouting priority mangle; meta mark != 0 drop; }"
    shell(site.node, f"nft 'table inet host {{ {chain}; }}'")
    assert all(site.is_open(it, task=task) for it in PUBLIC for task in (TASK, PEER))


async def test_new_connection_is_dropped_while_only_the_forward_chain_is_missing(
    site: Site,
) -> None:
    """A flush has this result for a moment, because it unregisters one chain after another."""
    await site.apply(None)
    with site.lab.nodes[1].paused():
        for family in ("ip", "ip6"):
            shell(site.node, f"nft delete chain {family} {names.TABLE} forward")
        assert all(is_dropped(site, it) for it in PUBLIC)


def forger(site: Site, source: tuple[str, int]) -> socket.socket:
    """Return a UDP socket of the task that sends from another host's address."""
    family = family_of(ip_address(source[0]))
    made = netns.open_socket_in(site.lab.sandbox(TASK), family, socket.SOCK_DGRAM)
    made.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
    made.bind(source)
    return made


@pytest.mark.parametrize("address", [underlay(1), lan6(1)], ids=["ipv4", "ipv6"])
@pytest.mark.parametrize("policy", [None, NOTHING], ids=["unrestricted", "restricted"])
@pytest.mark.parametrize("missing", ["nothing", "all tables", "node's table"])
async def test_forged_reply_is_dropped(
    site: Site, address: Address, policy: EgressPolicy | None, missing: str
) -> None:
    """The repair after a flush restores the egress tables first, and then the node's."""
    node, family = site.lab.nodes[1], family_of(address)
    sysctl(site.node, "conf/all/rp_filter", 2)  # loose, as on Ubuntu
    made = replace(WORLD, backends=(PEER,)).plan(1)
    await node.apply(
        replace(made, sandboxes=tuple(replace(it, egress=policy) for it in made.sandboxes))
    )
    with (
        listening(site.lab.sandbox(PEER), socket.SOCK_DGRAM, UDP_PORT, family) as server,
        netns.open_socket_in(site.lab.client, family, socket.SOCK_DGRAM) as client,
    ):
        client.sendto(b"", (str(address), PUBLISHED))
        server.connect(server.recvfrom(1)[1])
        if missing == "nothing":
            await node.kill()  # the check must not depend on the guard
        with node.paused() if missing != "nothing" else contextlib.nullcontext():
            if missing == "all tables":
                reload_firewall(site)
            elif missing == "node's table":
                delete_node_tables(site)
            with forger(site, server.getsockname()) as sender:
                sender.sendto(SECRET, server.getpeername())
            assert not select.select([client], [], [], QUIET_S)[0]


def delete_node_tables(site: Site) -> None:
    """Leave only the egress tables, and masquerading that keeps translated connections working."""
    chain = "chain out { type nat hook postrouting priority 100; masquerade; }"
    shell(site.node, f"nft 'table inet nat {{ {chain}; }}'")
    for family in ("ip", "ip6"):
        shell(site.node, f"nft delete table {family} {names.TABLE}")


async def test_refusal_does_not_quote_a_forged_ipv6_packet_during_a_repair(site: Site) -> None:
    await site.apply(NOTHING)
    raw = socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6
    with (
        netns.open_socket_in(site.lab.client, *raw) as tap,
        forger(site, (str(lan6(CLIENT)), PORT)) as sender,
        site.lab.nodes[1].paused(),
    ):
        delete_node_tables(site)
        sender.sendto(SECRET, (str(PUBLIC[1]), PORT))
        while select.select([tap], [], [], QUIET_S)[0]:
            assert SECRET not in tap.recv(2000)


async def test_guard_restricts_an_uplink_until_its_sandbox_is_removed(site: Site) -> None:
    await site.lab.nodes[1].kill()
    state = EgressState(NOTHING, 1, TASK.gateway_address)
    both = NodeState(sandboxes=dict.fromkeys((TASK.name, PEER.name), SandboxState(egress=state)))

    def restricted() -> list[str]:
        return re.findall(
            r"hv\w+", shell(site.node, f"nft list set {names.GUARD_TABLE} restricted")
        )

    guard = FlushGuard(site.node.parent / "guard")
    netns.run_in_namespace(site.node, lambda: guard.prepare(both))
    try:
        guard.prepare(NodeState(sandboxes={PEER.name: SandboxState()}))
        assert restricted() == [names.port_name(TASK.name, 1)]
        guard.update()
        assert not restricted()
    finally:
        guard.remove()


@pytest.mark.parametrize("is_too_large", [False, True])
async def test_missing_tables_are_restored_together(site: Site, *, is_too_large: bool) -> None:
    """Each transaction takes tens of milliseconds, and a node can have hundreds of tables."""
    accepted: list[str] = []

    class Counting(LibraryNft):
        def run(self, commands: str, *, is_check: bool = False) -> None:
            if is_too_large and commands.count("delete table") > 1:
                raise NftError("Message too long")
            super().run(commands, is_check=is_check)
            accepted.append(commands)

    await site.apply(NOTHING)
    await site.lab.nodes[1].kill()
    tasks = (TASK, PEER)
    for task in tasks:
        shell(site.node, f"nft delete table inet {names.egress_table(task.name)}")
    todo = [SetEgress(it.name, None, EgressState(NOTHING, 1, it.gateway_address)) for it in tasks]
    executor = Executor(site.lab.sandbox(TASK).parent, Counting(), KernelFeatures())
    assert not netns.run_in_namespace(site.node, lambda: executor.execute(todo))
    assert len(accepted) == (2 if is_too_large else 1)
    assert executor.egress_revisions == {TASK.name: 1, PEER.name: 1}
    assert not any(site.is_open(PUBLIC[0], task=it) for it in tasks)
