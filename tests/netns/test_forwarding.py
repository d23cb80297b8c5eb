"""Forwarding is denied by default: every source against every destination, over TCP and UDP.

Node 1 is under test. Besides the LAN it has a private network, whose one host also plays a cloud's
metadata service. Every source routes every destination through node 1, and reverse path filtering
is loose, so that only hivewire's filter can stop a packet. A feature that opens a path adds
a row to `DESTINATIONS` or a member to `Source`.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import select
import socket
import struct
import subprocess
import time
from collections.abc import AsyncGenerator, Generator, Mapping
from dataclasses import dataclass, replace
from enum import Flag, auto
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from dataplane.access import OPEN, Access
from dataplane.addressing import INGRESS_VNI, Address, ingress_mac
from dataplane.diff import ConntrackFilter
from dataplane.egress import EgressPolicy
from dataplane.kernel import netns
from dataplane.kernel.host import firewalls
from dataplane.kernel.netlink.rtnetlink import family_of, mac_bytes
from dataplane.kernel.resets import reset_flows
from dataplane.kernel.rules.nftables import LibraryNft
from dataplane.plan import VXLAN_PORT, IngressBackend, NodePlan, Protocol, PublishedPort
from dataplane.sidecar.privileges import HAPROXY, TLS_PROXY, reset_connection, user_id_of
from tests.netns.lab import Lab, lab
from tests.netns.test_hostile import PORT, datagram, send_raw
from tests.netns.world import CLIENT, PUBLISHED, VNI, Replica, World, lan6, underlay
from tests.support.deadlines import PROMPT_S
from tests.support.prerequisites import program, requires

WEB, REMOTE_WEB = Replica("web", 1, 11), Replica("remote-web", 2, 12)
TASK, REMOTE_TASK = Replica("task", 1, 21), Replica("remote-task", 2, 22)
LABELED_TASK, RESTRICTED_TASK = Replica("labeled", 1, 23), Replica("restricted", 1, 24)
TARGET, UNPUBLISHED, HOST_TARGET, BACKEND = PORT, 5001, 5002, 5003
PUBLISHED_REMOTE, PUBLISHED_HOST, LISTED = 8081, 8082, 5432
NODE, GATEWAY = underlay(1), IPv4Address("100.64.1.1")
INGRESS, PROXY_PORT = IPv4Address("100.64.1.254"), 443
PROTOCOLS = (Protocol.TCP, Protocol.UDP)
PRIVATE_HOST = IPv4Address("192.0.2.2")
METADATA, NODE_LINK_LOCAL = IPv4Address("169.254.169.254"), IPv4Address("169.254.170.2")
OTHER_METADATA = tuple(map(IPv4Address, ("100.100.100.200", "168.63.129.16", "192.0.0.192")))
TIMEOUT_S = PROMPT_S
QUIET_S = 0.1
"""Time for unexpected packets to arrive after all expected ones have."""


class Source(Flag):
    """Origins of connections. No task here shares a network with the `web` tasks."""

    NODE = auto()
    """Root on node 1: the daemon, or a task with host networking."""
    LOCAL_USER = auto()
    """Another user's program, even with CAP_NET_RAW."""
    IMPOSTOR = auto()
    """A task with host networking that has taken the proxy's user ID."""
    PROXY = auto()
    HAPROXY = auto()
    LAN_HOST = auto()
    OTHER_NODE = auto()
    """Node 2, which sends everything but LAN traffic through the ingress tunnel, unfiltered."""
    TASK = auto()
    LABELED_TASK = auto()
    REMOTE_TASK = auto()
    RESTRICTED_TASK = auto()
    """A task with the egress policy `EGRESS`."""


NOBODY = Source(0)
EVERYONE = ~Source.RESTRICTED_TASK
"""All sources that have no egress policy."""
USERS = {Source.LOCAL_USER: 1000, Source.PROXY: TLS_PROXY.user_id, Source.HAPROXY: HAPROXY.user_id}
USERS[Source.IMPOSTOR] = TLS_PROXY.user_id
TRANSPARENT = Source.LOCAL_USER | Source.PROXY | Source.HAPROXY
HOST = Source.NODE | Source.IMPOSTOR | TRANSPARENT
PROXIES = Source.PROXY | Source.HAPROXY if user_id_of(TLS_PROXY) else TRANSPARENT
"""In a user namespace with one ID, all processes have the same user."""
NODES = HOST | Source.OTHER_NODE
LABELED = HOST | Source.LABELED_TASK
LOCAL = LABELED | Source.TASK


@dataclass(frozen=True)
class Destination:
    """An address, the sources that may reach it, and the server behind it."""

    address: Address
    port: int
    allowed: Source
    server: Replica | str
    target_port: int = 0
    access: Access = OPEN
    """The restrictions of a published port."""


def restricted(
    port: int, allowed: Source, access: Access, server: Replica = WEB, target: int = TARGET
) -> Destination:
    return Destination(NODE, port, allowed, server, target, access)


EGRESS = EgressPolicy(
    (
        *(f"{it}:{LISTED}" for it in ("192.0.2.0/24", "[2001:db8:1::/64]", "169.254.0.0/16")),
        *(f"{it}:{PUBLISHED_REMOTE}" for it in (NODE, f"[{lan6(1)}]")),
    )
)
ONLY_CLIENT = Access(sources=(f"{underlay(CLIENT)}/32", f"{lan6(CLIENT)}/128"))
DESTINATIONS = {
    "published port": Destination(NODE, PUBLISHED, EVERYONE, WEB, TARGET),
    "remote published port": Destination(NODE, PUBLISHED_REMOTE, ~NOBODY, REMOTE_WEB, TARGET),
    "host-mode port": Destination(NODE, PUBLISHED_HOST, EVERYONE, WEB, HOST_TARGET),
    "port with source ranges": restricted(8083, Source.LAN_HOST, ONLY_CLIENT),
    "remote port with source ranges": restricted(8084, Source.LAN_HOST, ONLY_CLIENT, REMOTE_WEB),
    "host-mode port with source ranges": restricted(
        8085, Source.LAN_HOST, ONLY_CLIENT, target=HOST_TARGET
    ),
    "port for IPv4 clients": restricted(8086, EVERYONE, Access(sources=("0.0.0.0/0",))),
    "port for IPv6 clients": restricted(8087, NOBODY, Access(sources=("::/0",))),
    "port at this address": restricted(8088, EVERYONE, Access((f"{NODE}/32", f"{lan6(1)}/128"))),
    "port at other addresses": restricted(
        8089, NOBODY, Access(("127.0.0.1/32", "192.0.2.0/24", "::1/128", "2001:db8:1::/64"))
    ),
    "target port": Destination(WEB.gateway_address, TARGET, NODES, WEB),
    "remote target port": Destination(
        REMOTE_WEB.gateway_address, TARGET, PROXIES | Source.OTHER_NODE, REMOTE_WEB
    ),
    "backend port": Destination(WEB.gateway_address, BACKEND, PROXIES | Source.OTHER_NODE, WEB),
    "remote backend port": Destination(
        REMOTE_WEB.gateway_address, BACKEND, PROXIES | Source.OTHER_NODE, REMOTE_WEB
    ),
    "host-mode target port": Destination(WEB.gateway_address, HOST_TARGET, HOST, WEB),
    "unpublished port": Destination(WEB.gateway_address, UNPUBLISHED, HOST, WEB),
    "remote unpublished port": Destination(
        REMOTE_WEB.gateway_address, UNPUBLISHED, Source.OTHER_NODE, REMOTE_WEB
    ),
    "node's gateway address": Destination(GATEWAY, PORT, LOCAL, "node1"),
    "HTTPS proxy": Destination(
        INGRESS, PROXY_PORT, LOCAL & ~HOST | PROXIES | Source.OTHER_NODE, "node1"
    ),
    "node's ingress address": Destination(INGRESS, PORT, LOCAL, "node1"),
    "node's other network": Destination(PRIVATE_HOST, PORT, LOCAL, "private"),
    "listed destination": Destination(
        PRIVATE_HOST, LISTED, LOCAL | Source.RESTRICTED_TASK, "private"
    ),
    "listed port on another host": Destination(underlay(CLIENT), LISTED, EVERYONE, "client"),
    "listed link-local": Destination(METADATA, LISTED, LABELED, "private"),
    "LAN": Destination(underlay(CLIENT), PORT, EVERYONE, "client"),
    "link-local": Destination(METADATA, 80, LABELED, "private"),
    "link-local resolver": Destination(METADATA, 53, LABELED, "private"),
    **{f"metadata at {it}": Destination(it, 80, LABELED, "private") for it in OTHER_METADATA},
    # Traffic from the LAN to the host's own addresses is left to the host's firewall.
    "link-local on the node": Destination(NODE_LINK_LOCAL, 80, LABELED | Source.LAN_HOST, "node1"),
}


def plan(node: int, *, is_open: bool = True) -> NodePlan:
    """Return a node's plan. Without `is_open`, no task has ingress ports or link-local access."""
    targets = tuple((protocol, PUBLISHED, TARGET) for protocol in PROTOCOLS if is_open)
    blue = World(2, (WEB, REMOTE_WEB), ports=targets).plan(node)
    red = World(2, (TASK, LABELED_TASK, REMOTE_TASK, RESTRICTED_TASK), ports=()).plan(node)
    backends = frozenset((protocol, BACKEND) for protocol in PROTOCOLS)
    others = (
        replace(
            sandbox,
            interfaces=(replace(sandbox.interfaces[0], network="red"),),
            allows_link_local=is_open and sandbox.id == LABELED_TASK.name,
            egress=EGRESS if sandbox.id == RESTRICTED_TASK.name else None,
        )
        for sandbox in red.sandboxes
    )
    ports = (
        PublishedPort(
            protocol,
            row.port,
            (IngressBackend(row.server.node, row.server.gateway_address, row.target_port),),
            access=row.access,
        )
        for row in DESTINATIONS.values()
        if row.address == underlay(node) and isinstance(row.server, Replica)
        for protocol in PROTOCOLS
    )
    return replace(
        blue,
        networks=(*blue.networks, replace(red.networks[0], id="red", name="red", vni=VNI + 1)),
        sandboxes=(*(replace(it, backend_ports=backends) for it in blue.sandboxes), *others),
        tls_nodes=frozenset({1, 2}),
        ports=tuple(ports),
        proxy_ports=frozenset((protocol, PROXY_PORT) for protocol in PROTOCOLS),
    )


def ip(place: Path, *commands: str) -> None:
    run = partial(subprocess.run, ["ip", "-batch", "-"], input="\n".join(commands).encode())
    netns.run_in_namespace(place, run).check_returncode()


def sysctl(place: Path, name: str, value: int) -> None:
    assert netns.run_in_namespace(place, lambda: netns.write_sysctl(f"net/ipv4/{name}", str(value)))


def forwarding_sysctls(place: Path) -> dict[Path, str]:
    paths = Path("/proc/sys/net").glob
    return netns.run_in_namespace(
        place, lambda: {path: path.read_text() for path in paths("ipv?/conf/*/forwarding")}
    )


@pytest.fixture
async def site(tmp_path: Path) -> AsyncGenerator[Lab]:
    """Return two nodes that do not forward yet, a LAN host, and node 1's private network."""
    async with lab(tmp_path, nodes=2) as made, contextlib.AsyncExitStack() as stack:
        node, private = made.nodes[1].namespace, tmp_path / "private"
        netns.create_namespace(private)
        stack.callback(netns.delete_namespace, private)
        for place in (node, made.nodes[2].namespace):
            sysctl(place, "conf/all/rp_filter", 2)
        ip(
            node,
            f"link add eth1 up type veth peer name eth0 netns {private}",
            "addr add 192.0.2.1/24 dev eth1",
            f"addr add {NODE_LINK_LOCAL}/32 dev lo",
            f"route add default via {PRIVATE_HOST}",
        )
        ip(
            private,
            "link set eth0 up",
            f"addr add {PRIVATE_HOST}/24 dev eth0",
            *(f"addr add {address}/32 dev eth0" for address in (METADATA, *OTHER_METADATA)),
            "route add default via 192.0.2.1",
        )
        ip(made.client, f"route add default via {NODE}")
        yield made


async def join(site: Lab) -> None:
    for number, node in site.nodes.items():
        await node.apply(plan(number))
    await site.nodes[2].kill()  # its driver must not react to the hostile route
    ip(site.nodes[2].namespace, "route add default via 100.64.1.254 dev vx-ing onlink")
    unfilter(site.nodes[2].namespace)


def unfilter(place: Path, family: str = "ip") -> None:
    """Let a node's own processes send anything, as its root user can."""
    netns.run_in_namespace(place, lambda: LibraryNft().run(f"flush chain {family} hivewire output"))


def open_socket(place: Path, source: Source, family: int, kind: int) -> socket.socket:
    """Return a socket that belongs to the source's user."""

    def create() -> socket.socket:
        set_user = ctypes.CDLL(None).setfsuid  # affects only this thread
        before = set_user(USERS.get(source, 0))
        try:
            return socket.socket(family, kind)
        finally:
            set_user(before)

    sock = netns.run_in_namespace(place, create)
    sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, source in TRANSPARENT)
    return sock


def namespace(site: Lab, owner: Replica | str) -> Path:
    return site.sandbox(owner) if isinstance(owner, Replica) else site.directory / owner


SOURCES: dict[Source, Replica | str] = {
    **dict.fromkeys(HOST, "node1"),
    Source.LAN_HOST: "client",
    Source.OTHER_NODE: "node2",
    Source.TASK: TASK,
    Source.LABELED_TASK: LABELED_TASK,
    Source.REMOTE_TASK: REMOTE_TASK,
    Source.RESTRICTED_TASK: RESTRICTED_TASK,
}


@contextlib.contextmanager
def listening(
    place: Path, kind: socket.SocketKind, port: int, family: int = socket.AF_INET
) -> Generator[socket.socket]:
    with netns.open_socket_in(place, family, kind) as server:
        server.settimeout(TIMEOUT_S)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("", port))
        if kind is socket.SOCK_STREAM:
            server.listen()
        yield server


def check(site: Lab, table: Mapping[str, Destination], sources: Source = ~NOBODY) -> None:
    """Assert that exactly the allowed handshakes complete and the allowed datagrams arrive.

    Datagrams are observed at the server, so a path that is open in one direction is found too.
    """
    (family,) = {family_of(row.address) for row in table.values()}
    expected, reached = set[str](), set[str]()
    connecting: dict[socket.socket, str] = {}
    receivers: list[socket.socket] = []
    with contextlib.ExitStack() as stack:
        for server, port in {(row.server, row.target_port or row.port) for row in table.values()}:
            place = namespace(site, server)
            stack.enter_context(listening(place, socket.SOCK_STREAM, port, family))
            receivers.append(stack.enter_context(listening(place, socket.SOCK_DGRAM, port, family)))
        for source in sources:
            place = namespace(site, SOURCES[source])
            for name, row in table.items():
                tcp, udp = (f"{source.name} -> {name} ({protocol})" for protocol in PROTOCOLS)
                if source in row.allowed:
                    expected |= {tcp, udp}
                client = open_socket(place, source, family, socket.SOCK_STREAM)
                stack.enter_context(client).setblocking(False)
                with contextlib.suppress(BlockingIOError):
                    client.connect((str(row.address), row.port))
                connecting[client] = tcp
                with (
                    open_socket(place, source, family, socket.SOCK_DGRAM) as sender,
                    contextlib.suppress(PermissionError),  # the sender's own node dropped it
                ):
                    sender.sendto(udp.encode(), (str(row.address), row.port))
        while True:
            timeout_s = QUIET_S if expected <= reached else TIMEOUT_S
            readable, connected, _ = select.select(receivers, connecting, [], timeout_s)
            if not readable and not connected:
                break
            reached.update(receiver.recv(100).decode() for receiver in readable)
            for client in connected:
                case = connecting.pop(client)
                if client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0:
                    reached.add(case)
    assert reached == expected


def check_transit(site: Lab, *, is_routed: bool) -> None:
    """Assert whether node 1 routes from the LAN to its private network."""
    row = replace(DESTINATIONS["node's other network"], allowed=EVERYONE if is_routed else LOCAL)
    check(site, {"transit": row}, Source.LAN_HOST | Source.NODE)


async def set_ip_forward(site: Lab, value: int) -> None:
    """Change the global switch as another program would, and wait for the driver to follow."""
    node, deadline = site.nodes[1], time.monotonic() + TIMEOUT_S
    before = (await node.request(b"status\n")).operations
    sysctl(node.namespace, "ip_forward", value)
    while (await node.request(b"status\n")).operations == before:
        assert time.monotonic() < deadline
        await asyncio.sleep(0.02)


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
