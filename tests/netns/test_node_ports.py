"""Nothing that a host masquerades takes a port of its node, and no task reaches a cluster port."""

import asyncio
import socket
import struct
from collections.abc import AsyncGenerator, Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from itertools import product
from pathlib import Path

import pytest

from dataplane.addressing import GATEWAY_POOL, Address, gateway_address
from dataplane.kernel import netns
from dataplane.kernel.netlink.rtnetlink import family_of
from dataplane.plan import VXLAN_PORT, Protocol
from tests.netns.commands import shell
from tests.netns.dual_stack import add_lan6
from tests.netns.lab import Lab, connection, lab, udp_request
from tests.netns.world import CLIENT, PUBLISHED, UDP_PORT, Replica, World, lan6, underlay
from tests.support.prerequisites import LEGACY_IPTABLES, program, requires

pytestmark = pytest.mark.promise("node-ports")

SERVER, HOSTILE, NEIGHBOR = Replica("a", 2, 12), Replica("h", 1, 11), Replica("n", 2, 13)
EPHEMERAL = range(32768, 61000)
HIGH, LATE, HOSTS, FREE, PEER_PORT, GOSSIP = 40_000, 40_001, 41_641, 45_000, 7000, 17_946
CUSTOM_GOSSIP = 27_946
SECONDARY = IPv4Address("198.18.0.202")
PORTS = tuple((kind, port, UDP_PORT) for kind in Protocol for port in (PUBLISHED, HIGH, UDP_PORT))
WORLD = World(2, (SERVER, HOSTILE, NEIGHBOR), (SERVER,), PORTS, is_dual_stack=True)
NUMBERS = {Protocol.TCP: 6, Protocol.UDP: 17, Protocol.SCTP: 132}
TIMEOUT_S = 10.0
type Lan = Callable[[int], Address]
FAMILIES: tuple[Lan, ...] = (underlay, lan6)
NFT_MASQUERADE = "nft 'table inet own { chain c { type nat hook postrouting priority %d; %s; }; }'"
IPTABLES_MASQUERADE = (
    "iptables-{0} -w -t nat -A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE\n"
    "ip6tables-{0} -w -t nat -A POSTROUTING -s fd17::/64 ! -o docker0 -j MASQUERADE"
)
MASQUERADE = NFT_MASQUERADE % (100, "oifname eth0 masquerade")
MASQUERADERS = [
    pytest.param(
        IPTABLES_MASQUERADE.format("nft"), marks=requires(program("iptables-nft")), id="docker"
    ),
    pytest.param(
        IPTABLES_MASQUERADE.format("legacy"), marks=requires(LEGACY_IPTABLES), id="legacy"
    ),
    pytest.param(MASQUERADE, id="netavark"),
    pytest.param(NFT_MASQUERADE % (0, "oifname eth0 masquerade"), id="before-hivewire"),
]
"""The commands with which container engines and operators masquerade, in both address families."""


@dataclass
class Site:
    """Two nodes and a client, with sockets that stay open until the test ends."""

    lab: Lab
    sockets: ExitStack

    async def apply(self, world: World) -> None:
        for number, node in self.lab.nodes.items():
            plan = replace(
                world.plan(number),
                host_ports=frozenset((it, port) for it in Protocol for port in (443, HOSTS)),
                cluster_ports=frozenset({(Protocol.TCP, GOSSIP), (Protocol.UDP, GOSSIP)}),
                node_addresses=frozenset({SECONDARY, lan6(1), lan6(2)}),
                gossip_endpoints=frozenset((lan(2), CUSTOM_GOSSIP) for lan in FAMILIES),
            )
            await node.apply(plan)

    def open(self, place: Path, lan: Lan, kind: int, protocol: int = 0) -> socket.socket:
        made = netns.open_socket_in(place, family_of(lan(1)), kind, protocol)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.settimeout(TIMEOUT_S)
        return self.sockets.enter_context(made)

    def bind(self, place: Path, lan: Lan, port: int) -> socket.socket:
        made = self.open(place, lan, socket.SOCK_DGRAM)
        made.bind(("", port))
        return made

    def send_from(
        self, task: Replica | Path, lan: Lan, port: int, kind: Protocol = Protocol.UDP
    ) -> int:
        """Send a connection's first packet to the client, and return the source port it sees."""
        rest = {
            Protocol.TCP: struct.pack("!8xHH4x", 0x5002, 0xFFFF),  # SYN
            Protocol.UDP: struct.pack("!HH", 8, 1),
            Protocol.SCTP: struct.pack("!8xBxHIIHHI", 1, 20, 7, 1500, 1, 1, 1),  # INIT
        }
        place = task if isinstance(task, Path) else self.lab.sandbox(task)
        with (
            self.open(self.lab.client, lan, socket.SOCK_RAW, NUMBERS[kind]) as receiver,
            self.open(place, lan, socket.SOCK_RAW, NUMBERS[kind]) as sender,
        ):
            # The node drops a packet that is given a needed port, so send several.
            for _ in range(4):
                packet = struct.pack("!HH", port, PEER_PORT) + rest[kind]
                sender.sendto(packet, (str(lan(CLIENT)), 0))
            return int.from_bytes(receiver.recv(100)[20 if lan is underlay else 0 :][:2])

    def translate_first(self, node: int, statement: str) -> None:
        """Translate the tasks' connections before hivewire's rules, until `restore` is called."""
        chain = f"chain c {{ type nat hook postrouting priority 90; oifname eth0 {statement}; }}"
        shell(self.lab.nodes[node].namespace, f"nft 'table inet own {{ {chain}; }}'")

    def restore(self, node: int) -> None:
        shell(self.lab.nodes[node].namespace, "nft delete table inet own")


@pytest.fixture
async def site(tmp_path: Path) -> AsyncGenerator[Site]:
    async with lab(tmp_path, nodes=2) as made:
        add_lan6(made)
        with ExitStack() as sockets:
            result = Site(made, sockets)
            await result.apply(WORLD)
            for node in made.nodes.values():
                shell(node.namespace, "echo 0 >/proc/sys/net/netfilter/nf_conntrack_checksum")
            await made.serve(SERVER)
            yield result


@pytest.fixture
async def container(site: Site, tmp_path: Path) -> AsyncGenerator[Path]:
    """Yield a namespace that node 1 routes for, like that of a Docker container or a VM."""
    place = tmp_path / "container"
    netns.create_namespace(place)
    try:
        shell(
            site.lab.nodes[1].namespace,
            f"""
            ip link add docker0 up type veth peer eth0 netns {place}
            ip address add 172.17.0.1/16 dev docker0
            ip address add fd17::1/64 dev docker0 nodad
            echo 1 >/proc/sys/net/ipv4/ip_forward
            echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
            """,
        )
        shell(
            place,
            """
            ip link set eth0 up
            ip address add 172.17.0.2/16 dev eth0
            ip address add fd17::2/64 dev eth0 nodad
            ip route add default via 172.17.0.1
            ip route add default via fd17::1
            """,
        )
        await site.lab.nodes[1].request(b"invalidate\n")
        await site.apply(WORLD)
        yield place
    finally:
        netns.delete_namespace(place)


async def test_task_keeps_only_source_ports_that_its_node_does_not_need(site: Site) -> None:
    for lan in FAMILIES:
        for kind in Protocol:
            # First, because NAT may pick this port for one of the other connections.
            assert site.send_from(NEIGHBOR, lan, FREE, kind) == FREE
            for port in (22, 443, VXLAN_PORT, GOSSIP, PUBLISHED, UDP_PORT, HIGH, HOSTS, 61_000):
                seen = site.send_from(HOSTILE, lan, port, kind)
                assert seen in EPHEMERAL, (lan, kind, port)
                assert seen not in {HIGH, HOSTS}, (lan, kind, port)
        for port in (PUBLISHED, HIGH):
            assert (await udp_request(site.lab.client, lan(1), port, PEER_PORT))[0] == SERVER.name


@pytest.mark.parametrize("masquerade", MASQUERADERS)
async def test_nothing_that_the_host_masquerades_takes_a_port_of_the_node(
    site: Site, container: Path, masquerade: str
) -> None:
    shell(site.lab.nodes[1].namespace, masquerade)
    for lan in FAMILIES:
        for kind in Protocol:
            assert site.send_from(container, lan, 500, kind) == 500
            needed = [PUBLISHED, HIGH]
            if kind is not Protocol.SCTP:
                needed.append(GOSSIP)
            if kind is Protocol.TCP:
                needed += [443, HOSTS]
            for sender, port in product((container, site.lab.sandbox(HOSTILE)), needed):
                seen = site.send_from(sender, lan, port, kind)
                assert seen in EPHEMERAL, (sender, lan, kind, port)
                assert seen not in needed, (sender, lan, kind, port)
        for port in (PUBLISHED, HIGH):
            assert (await udp_request(site.lab.client, lan(1), port, PEER_PORT))[0] == SERVER.name


async def test_container_connects_from_a_published_port_with_another_one(
    site: Site, container: Path
) -> None:
    shell(site.lab.nodes[1].namespace, MASQUERADE)
    listener = site.open(site.lab.client, underlay, socket.SOCK_STREAM)
    listener.bind(("", PEER_PORT))
    listener.listen()
    client = site.open(container, underlay, socket.SOCK_STREAM)
    client.bind(("", PUBLISHED))
    client.connect((str(underlay(CLIENT)), PEER_PORT))
    accepted, (_, port) = listener.accept()
    accepted.close()
    assert port in EPHEMERAL


async def test_container_keeps_a_udp_port_of_the_host_until_it_is_published(
    site: Site, container: Path
) -> None:
    """Docker listens on the ports that it publishes, and their containers may send first."""
    shell(site.lab.nodes[1].namespace, MASQUERADE)
    for lan in FAMILIES:
        assert site.send_from(container, lan, HOSTS) == HOSTS
        assert site.send_from(container, lan, LATE) == LATE
    late = ((Protocol.UDP, port, UDP_PORT) for port in (HOSTS, LATE))
    await site.apply(replace(WORLD, ports=(*PORTS, *late)))
    for lan, port in product(FAMILIES, (HOSTS, LATE)):
        assert (await udp_request(site.lab.client, lan(1), port, PEER_PORT))[0] == SERVER.name


async def test_ipv6_ports_are_kept_from_containers_without_a_dual_stack_network(
    site: Site, container: Path
) -> None:
    """The proxy serves IPv6 clients there, at sockets of the host."""
    world = replace(WORLD, is_dual_stack=False)
    await site.apply(world)
    shell(site.lab.nodes[1].namespace, MASQUERADE)
    assert site.send_from(container, lan6, LATE) == LATE
    await site.apply(replace(world, ports=(*PORTS, (Protocol.UDP, LATE, UDP_PORT))))
    assert site.send_from(container, lan6, PUBLISHED) in EPHEMERAL
    for port in (PUBLISHED, LATE):
        proxy = site.bind(site.lab.nodes[1].namespace, lan6, port)
        with site.bind(site.lab.client, lan6, PEER_PORT) as client:
            client.sendto(b"request", (str(lan6(1)), port))
        assert proxy.recv(100) == b"request"


@pytest.mark.parametrize("damage", ["flush ruleset", "delete table inet hivewire"])
async def test_port_is_taken_back_after_the_rules_were_missing(
    site: Site, container: Path, damage: str
) -> None:
    node = site.lab.nodes[1]
    with node.paused():
        shell(node.namespace, f"nft {damage}; {MASQUERADE}")
        assert site.send_from(container, underlay, PUBLISHED) == PUBLISHED
    await node.request(b"invalidate\n")
    await site.apply(WORLD)
    assert (await udp_request(site.lab.client, underlay(1), PUBLISHED, PEER_PORT))[0] == SERVER.name


async def test_host_keeps_its_ports_when_it_masquerades_itself(site: Site) -> None:
    node = site.lab.nodes[1].namespace
    shell(node, "ip address add 198.18.0.201/24 dev eth0")
    site.translate_first(1, "snat ip to 198.18.0.201")
    assert site.send_from(node, underlay, GOSSIP) == GOSSIP


async def test_task_cannot_take_a_port_toward_a_backend_on_its_node(site: Site) -> None:
    site.lab.stop(SERVER.name)
    await asyncio.sleep(0)  # lets the server's socket close
    server = site.bind(site.lab.sandbox(SERVER), lan6, UDP_PORT)
    for lan in FAMILIES:
        site.bind(site.lab.sandbox(NEIGHBOR), lan, 53).sendto(b"", (str(lan(2)), PUBLISHED))
        assert server.recvfrom(1)[1][1] in EPHEMERAL


async def test_packet_is_dropped_if_nat_picks_a_needed_port(site: Site) -> None:
    site.translate_first(1, f"udp sport 1000 masquerade to :{HIGH}")
    client = site.bind(site.lab.client, lan6, PEER_PORT)
    for lan in FAMILIES:
        for port in (1000, FREE):
            task = site.bind(site.lab.sandbox(HOSTILE), lan, port)
            task.sendto(b"", (str(lan(CLIENT)), PEER_PORT))
        assert client.recvfrom(1)[1][1] == FREE


async def test_port_is_taken_back_when_it_is_published(site: Site) -> None:
    for lan in FAMILIES:
        assert site.send_from(HOSTILE, lan, LATE) == LATE
    await site.apply(replace(WORLD, ports=(*PORTS, (Protocol.UDP, LATE, UDP_PORT))))
    for lan in FAMILIES:
        assert (await udp_request(site.lab.client, lan(1), LATE, PEER_PORT))[0] == SERVER.name


@pytest.mark.parametrize("other_ports", [0, 40])
async def test_upgrade_ends_only_the_connections_that_hold_needed_ports(
    site: Site, other_ports: int
) -> None:
    await site.lab.nodes[1].kill()
    shell(site.lab.nodes[1].namespace, "nft delete table inet hivewire")
    site.translate_first(1, "masquerade")  # the rule of 0.4.0
    cases = [
        (lan, kind, port) for lan in FAMILIES for kind in Protocol for port in (443, 500, 8080)
    ]
    for lan, kind, port in cases:
        assert site.send_from(HOSTILE, lan, port, kind) == port
    listener = site.open(site.lab.client, underlay, socket.SOCK_STREAM)
    listener.bind(("", PEER_PORT + 1))
    listener.listen()
    connections: dict[int, tuple[socket.socket, socket.socket]] = {}
    for port in (500, PUBLISHED):
        task = site.open(site.lab.sandbox(HOSTILE), underlay, socket.SOCK_STREAM)
        task.bind(("", port))
        task.connect((str(underlay(CLIENT)), PEER_PORT + 1))
        connections[port] = task, site.sockets.enter_context(listener.accept()[0])
    site.restore(1)
    await site.lab.nodes[1].start()
    others = ((kind, 100 + n, UDP_PORT) for kind in Protocol for n in range(other_ports))
    await site.apply(replace(WORLD, ports=(*PORTS, *others)))

    for lan, kind, port in cases:
        if port != 500:
            assert site.send_from(HOSTILE, lan, port, kind) in EPHEMERAL, (lan, kind, port)
    task, client = connections[500]
    client.send(b"!")
    assert task.recv(1) == b"!"
    task, _ = connections[PUBLISHED]
    task.send(b"!")
    with pytest.raises(ConnectionResetError):
        task.recv(1)


async def test_task_sends_from_a_published_port_while_it_is_the_only_backend(site: Site) -> None:
    world = replace(WORLD, ports=((Protocol.UDP, 5060, 5060), (Protocol.UDP, HIGH, HIGH)))
    for backends in ((), (SERVER,), (NEIGHBOR,), (SERVER, NEIGHBOR)):
        await site.apply(replace(world, backends=backends))
        for lan in FAMILIES:
            for task in (SERVER, NEIGHBOR):
                for port in (5060, HIGH):
                    assert (site.send_from(task, lan, port) == port) == (backends == (task,))


async def test_only_backend_gets_its_port_after_nat_has_picked_it_for_the_task(site: Site) -> None:
    world = replace(WORLD, ports=((Protocol.UDP, HIGH, HIGH),))
    await site.apply(replace(world, backends=()))
    site.translate_first(SERVER.node, f"udp sport 1000 masquerade to :{HIGH}")
    for lan in FAMILIES:
        site.bind(site.lab.sandbox(SERVER), lan, 1000).sendto(b"", (str(lan(CLIENT)), PEER_PORT))
        assert site.send_from(SERVER, lan, HIGH) != HIGH
    await site.apply(world)
    for lan in FAMILIES:
        assert site.send_from(SERVER, lan, HIGH) == HIGH


async def test_vxlan_port_works_as_a_source_port(site: Site) -> None:
    client = site.bind(site.lab.client, lan6, PEER_PORT)
    for lan in FAMILIES:
        for node in (1, 2):
            name, _ = await udp_request(site.lab.client, lan(node), PUBLISHED, VXLAN_PORT)
            assert name == SERVER.name
        for task in (HOSTILE, NEIGHBOR):
            name, _ = await udp_request(site.lab.sandbox(task), lan(2), PUBLISHED, VXLAN_PORT)
            assert name == SERVER.name
        with site.bind(site.lab.sandbox(HOSTILE), lan, VXLAN_PORT) as sender:
            sender.sendto(b"?", (str(lan(CLIENT)), PEER_PORT))
            client.sendto(b"!", client.recvfrom(1)[1])
            assert sender.recv(1) == b"!"


async def test_task_cannot_reply_to_the_vxlan_port_of_a_node(site: Site) -> None:
    """A task on a node of 0.4.0 can send from that port, and the reply would pass for VXLAN."""
    await site.lab.nodes[2].apply(
        replace(WORLD.plan(2), node_addresses=frozenset({underlay(CLIENT)}))
    )
    tunnel = site.bind(site.lab.client, underlay, VXLAN_PORT)
    tunnel.sendto(b"?", (str(underlay(2)), PUBLISHED))
    await udp_request(site.lab.client, underlay(2), PUBLISHED)
    tunnel.setblocking(False)
    with pytest.raises(BlockingIOError):
        tunnel.recv(1)


@pytest.mark.promise("default-deny")
async def test_cluster_ports_are_closed_to_tasks_on_all_nodes(site: Site) -> None:
    nodes, task = site.lab.nodes, site.lab.sandbox(HOSTILE)
    shell(nodes[1].namespace, "ip address add 198.18.0.201/24 dev eth0")
    shell(nodes[2].namespace, f"ip address add {SECONDARY}/24 dev eth0")
    own = (underlay(1), lan6(1), underlay(201), gateway_address(1, GATEWAY_POOL))
    for place, addresses in (
        (nodes[1].namespace, own),
        (nodes[2].namespace, (underlay(2), lan6(2), SECONDARY)),
        (site.lab.client, ()),
    ):
        for port in (GOSSIP, PEER_PORT):
            listener = site.open(place, lan6, socket.SOCK_STREAM)
            listener.bind(("", port))
            listener.listen()
        gossip = site.bind(place, lan6, GOSSIP)
        for address in addresses:
            with pytest.raises(ConnectionRefusedError):
                await connect(task, address, GOSSIP)
            lan = underlay if isinstance(address, IPv4Address) else lan6
            site.bind(task, lan, 0).sendto(b"task", (str(address), GOSSIP))
            await connect(task, address, PEER_PORT)
            site.bind(nodes[1].namespace, lan, 0).sendto(b"node", (str(address), GOSSIP))
            assert gossip.recv(4) == b"node"
    await connect(task, underlay(CLIENT), GOSSIP)


async def test_custom_gossip_port_is_closed_only_at_its_node(site: Site) -> None:
    nodes, task = site.lab.nodes, site.lab.sandbox(HOSTILE)
    for node in nodes.values():
        listener = site.open(node.namespace, lan6, socket.SOCK_STREAM)
        listener.bind(("", CUSTOM_GOSSIP))
        listener.listen()
    gossip = site.bind(nodes[2].namespace, lan6, CUSTOM_GOSSIP)
    for lan in FAMILIES:
        site.bind(task, lan, 0).sendto(b"task", (str(lan(2)), CUSTOM_GOSSIP))
        with pytest.raises(ConnectionRefusedError):
            await connect(task, lan(2), CUSTOM_GOSSIP)
        await connect(task, lan(1), CUSTOM_GOSSIP)
        site.bind(nodes[1].namespace, lan, 0).sendto(b"node", (str(lan(2)), CUSTOM_GOSSIP))
        assert gossip.recv(4) == b"node"


async def connect(place: Path, address: Address, port: int) -> None:
    async with connection(place, address, port):
        pass
