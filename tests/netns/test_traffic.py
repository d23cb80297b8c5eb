"""Tests of reachability, client address preservation and even load balancing."""

import asyncio
import socket
import subprocess
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest

from dataplane.addressing import endpoint_mac
from dataplane.affinity import bucket_of, bucket_table
from dataplane.kernel import netns
from dataplane.plan import Interface, Network, NodePlan, Protocol, VirtualService
from tests.netns.lab import Lab, connection, count, lab, ping, tcp_request, udp_count
from tests.netns.world import (
    PUBLISHED,
    TCP_PORT,
    UDP_PORT,
    VIP,
    Replica,
    World,
    sticky_plan,
    underlay,
)

WEB = (Replica("a", 1, 11), Replica("b", 2, 12), Replica("c", 3, 13))
OTHER = Replica("other", 1, 21)
WORLD = World(3, (*WEB, OTHER), WEB)
EVEN = {"a": 30, "b": 30, "c": 30}
LOCALHOST = IPv4Address("127.0.0.1")


async def test_sandboxes_of_a_network_reach_each_other_across_nodes(three: Lab) -> None:
    await three.apply(WORLD)
    await three.serve(*WEB, OTHER)

    for here in (*WEB, OTHER):
        for there in (*WEB, OTHER):
            await ping(three.sandbox(here), there.address)
            answer = await tcp_request(three.sandbox(here), there.address, TCP_PORT)
            assert answer == (there.name, str(here.address))


async def test_vip_balances_evenly_and_preserves_client_address(three: Lab) -> None:
    await three.apply(WORLD)
    await three.serve(*WEB)
    place = three.sandbox(OTHER)

    assert await count(tcp_request, place, VIP, TCP_PORT, 90) == (EVEN, {str(OTHER.address)})
    assert await udp_count(place, VIP, UDP_PORT, 90) == (EVEN, {str(OTHER.address)})
    # A replica can reach its own service through the VIP.
    hairpin = await count(tcp_request, three.sandbox(WEB[0]), VIP, TCP_PORT, 9)
    assert hairpin == ({"a": 3, "b": 3, "c": 3}, {str(WEB[0].address)})


async def test_published_port_preserves_client_address_on_every_node(three: Lab) -> None:
    await three.apply(WORLD)
    await three.serve(*WEB)

    for node in three.nodes:
        entry, client = underlay(node), {"198.18.0.100"}
        assert await count(tcp_request, three.client, entry, PUBLISHED, 90) == (EVEN, client)
        assert await udp_count(three.client, entry, PUBLISHED, 90) == (EVEN, client)


async def test_published_ports_are_reachable_from_nodes_and_sandboxes(three: Lab) -> None:
    await three.apply(WORLD)
    await three.serve(*WEB)

    for node in three.nodes.values():
        for address in (LOCALHOST, *map(underlay, three.nodes)):
            answers, _ = await count(tcp_request, node.namespace, address, PUBLISHED, 3)
            assert answers == {"a": 1, "b": 1, "c": 1}, address
    for replica in (*WEB, OTHER):
        for entry in map(underlay, three.nodes):
            answers, _ = await count(tcp_request, three.sandbox(replica), entry, PUBLISHED, 3)
            assert answers == {"a": 1, "b": 1, "c": 1}, (replica, entry)


async def test_replicas_see_node_address_for_clients_on_nodes(three: Lab) -> None:
    await three.apply(WORLD)
    await three.serve(*WEB)
    here, backends = underlay(1), {replica.name: replica for replica in WEB}

    for entry in (LOCALHOST, underlay(1), underlay(2), underlay(3)):
        for _ in range(3):
            name, client = await tcp_request(three.nodes[1].namespace, entry, PUBLISHED)
            # A connection that returns to the client's own node is translated to the entry node.
            is_back = backends[name].node == 1 and entry != LOCALHOST
            assert client == str(entry if is_back else here)


async def test_ingress_works_with_custom_gateway_pool(three: Lab) -> None:
    world = replace(WORLD, pool=IPv4Network("10.224.0.0/12"))
    await three.apply(world)
    await three.serve(*WEB)

    for node in three.nodes:
        answers = await count(tcp_request, three.client, underlay(node), PUBLISHED, 6)
        assert answers == ({"a": 2, "b": 2, "c": 2}, {"198.18.0.100"})
    assert await three.apply(world) == {1: 0, 2: 0, 3: 0}


async def test_same_client_port_reaches_one_backend_through_two_entry_nodes(three: Lab) -> None:
    await three.apply(replace(WORLD, backends=WEB[1:2]))
    await three.serve(*WEB)
    clients: list[socket.socket] = []

    for _ in range(2):
        client = netns.open_socket_in(three.client, socket.AF_INET, socket.SOCK_STREAM)
        clients.append(client)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        client.bind(("198.18.0.100", 45678))
        client.setblocking(False)
    answers = [await _hello(client, node) for client, node in zip(clients, (1, 3), strict=True)]

    assert answers == ["b 198.18.0.100\n"] * 2


async def _hello(client: socket.socket, node: int) -> str:
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(3):
        await loop.sock_connect(client, (str(underlay(node)), PUBLISHED))
        text = (await loop.sock_recv(client, 100)).decode()
    client.close()
    return text


async def test_service_without_backends_refuses_immediately(three: Lab) -> None:
    await three.apply(replace(WORLD, backends=()))
    place = three.sandbox(OTHER)

    for entry, port in ((VIP, TCP_PORT), (underlay(2), PUBLISHED)):
        with pytest.raises(ConnectionRefusedError):
            await tcp_request(place, entry, port)
        with pytest.raises(ConnectionRefusedError):
            await udp_count(place, entry, port, 1)
    for entry in map(underlay, three.nodes):
        with pytest.raises(ConnectionRefusedError):
            await tcp_request(three.client, entry, PUBLISHED)
        with pytest.raises(ConnectionRefusedError):
            await udp_count(three.client, entry, PUBLISHED, 1)


async def test_connection_is_refused_when_replica_does_not_listen(three: Lab) -> None:
    closed = ((Protocol.TCP, PUBLISHED, 1), (Protocol.UDP, PUBLISHED, 1))
    await three.apply(replace(WORLD, ports=closed))

    for entry in map(underlay, three.nodes):
        for _ in WEB:
            with pytest.raises(ConnectionRefusedError):
                await tcp_request(three.client, entry, PUBLISHED)
        with pytest.raises(ConnectionRefusedError):
            await udp_count(three.client, entry, PUBLISHED, 1)


@pytest.mark.promise("failover")
async def test_connection_is_retried_on_another_replica_when_unanswered(
    three: Lab,
) -> None:
    await three.apply(WORLD)
    await three.serve(*WEB)
    mute = "table ip mute {\nchain input {\ntype filter hook input priority 0; policy drop;\n}\n}\n"
    command = ["nft", mute]
    netns.run_in_namespace(
        three.sandbox(WEB[1]), lambda: subprocess.run(command, check=True)
    )  # "b" stays in the rotation, like a replica that hangs or is partitioned

    async def check(place: Path, address: IPv4Address, port: int) -> None:
        answers = await asyncio.gather(*(_hello_with_retries(place, address, port) for _ in WEB))
        assert {answer.split()[0] for answer in answers} == {"a", "c"}, address

    async with asyncio.TaskGroup() as group:
        group.create_task(check(three.sandbox(WEB[0]), VIP, TCP_PORT))
        for entry in three.nodes:
            await check(three.client, underlay(entry), PUBLISHED)


async def test_idle_vip_connection_keeps_the_default_conntrack_timeout(three: Lab) -> None:
    await three.apply(WORLD)
    command = ["nft", "list", "ct", "timeout", "ip", "hivewire", "unanswered"]
    listed = netns.run_in_namespace(
        three.sandbox(WEB[0]), lambda: subprocess.check_output(command, text=True)
    )
    assert "syn_sent" in listed
    assert "established" not in listed, "nft lists the values that differ from the defaults"


async def _hello_with_retries(place: Path, address: IPv4Address, port: int) -> str:
    client = netns.open_socket_in(place, socket.AF_INET, socket.SOCK_STREAM)
    client.setblocking(False)
    loop = asyncio.get_running_loop()
    with client:
        async with asyncio.timeout(20):  # two or three SYN retransmissions take 3 or 7 s
            await loop.sock_connect(client, (str(address), port))
            return (await loop.sock_recv(client, 100)).decode()


async def test_sandbox_on_two_networks_uses_the_services_of_both(three: Lab) -> None:
    both = second_network(WORLD, OTHER)
    await three.apply(WORLD)
    await three.nodes[1].apply(both)
    await three.serve(*WEB)
    place = three.sandbox(OTHER)

    # The uplink moved from eth1 to eth2 while the sandbox ran.
    for address, port in ((VIP, TCP_PORT), (SECOND_VIP, TCP_PORT), (underlay(2), PUBLISHED)):
        answers, _ = await count(tcp_request, place, address, port, 6)
        assert answers == ({"a": 6} if address == SECOND_VIP else {"a": 2, "b": 2, "c": 2})
    await three.apply(WORLD)
    assert (await count(tcp_request, place, VIP, TCP_PORT, 3))[0] == {"a": 1, "b": 1, "c": 1}
    assert (await count(tcp_request, place, underlay(2), PUBLISHED, 3))[0] == {
        "a": 1,
        "b": 1,
        "c": 1,
    }


SECOND_VIP = IPv4Address("198.19.1.200")


def second_network(world: World, *members: Replica) -> NodePlan:
    """Return node 1's plan with `members` and replica `a` also attached to a second network."""
    plan = world.plan(1)
    subnet = IPv4Network("198.19.1.0/24")
    backend = subnet.network_address + WEB[0].number
    green = Network(
        id="green",
        name="green",
        vni=5002,
        subnet=subnet,
        gateway=subnet.network_address + 1,
        services=(VirtualService(SECOND_VIP, (backend,)),),
        mtu=1400,
    )
    numbers = {replica.name: replica.number for replica in (*members, WEB[0])}
    addresses = {name: subnet.network_address + number for name, number in numbers.items()}
    return replace(
        plan,
        networks=(*plan.networks, green),
        sandboxes=tuple(
            replace(
                sandbox,
                interfaces=(
                    *sandbox.interfaces,
                    Interface("green", addresses[sandbox.id], endpoint_mac(addresses[sandbox.id])),
                ),
            )
            for sandbox in plan.sandboxes
        ),
    )


async def test_sandboxes_cannot_reach_each_other_by_gateway_address(three: Lab) -> None:
    await three.apply(WORLD)
    await three.serve(*WEB)
    neighbor = Replica("neighbor", 1, 22)
    await three.apply(replace(WORLD, replicas=(*WORLD.replicas, neighbor)))
    await three.serve(neighbor)

    for there in (neighbor, WEB[1]):
        with pytest.raises(TimeoutError):
            await ping(three.sandbox(OTHER), there.gateway_address, timeout_s=0.5)


async def test_outbound_connections_are_masqueraded_as_the_node(three: Lab) -> None:
    await three.apply(WORLD)
    with netns.open_socket_in(three.client, socket.AF_INET, socket.SOCK_STREAM) as outside:
        outside.bind(("198.18.0.100", 7000))
        outside.listen()
        async with connection(three.sandbox(WEB[1]), underlay(100), 7000):
            accepted, (host, _) = outside.accept()
            accepted.close()

    assert host == "198.18.0.2"


async def test_large_transfers_pass_through_overlay_and_ingress(three: Lab) -> None:
    await three.apply(replace(WORLD, backends=WEB[1:2]))
    await three.serve(*WEB)
    line = b"x" * 60_000 + b"\n"

    for place, address, port in (
        (three.sandbox(OTHER), VIP, TCP_PORT),
        (three.client, underlay(1), PUBLISHED),
    ):
        async with connection(place, address, port) as (reader, writer):
            await reader.readline()
            writer.write(line)
            assert await reader.readexactly(len(line)) == line


async def test_large_transfers_pass_when_one_node_has_smaller_mtu(tmp_path: Path) -> None:
    async with lab(tmp_path, link_mtus={2: 1400}) as made:
        await made.apply(replace(WORLD, backends=WEB[1:2]))
        await made.serve(*WEB)
        line = b"x" * 60_000 + b"\n"
        clients = [
            (made.sandbox(OTHER), VIP, TCP_PORT),
            (made.sandbox(WEB[1]), WEB[0].address, TCP_PORT),
            *((made.client, underlay(entry), PUBLISHED) for entry in (1, 2, 3)),
        ]
        for place, address, port in clients:
            async with connection(place, address, port) as (reader, writer):
                await reader.readline()
                writer.write(line)
                async with asyncio.timeout(10):
                    assert await reader.readexactly(len(line)) == line


async def test_published_ports_use_the_nodes_conntrack_timeouts(
    tmp_path: Path,
) -> None:
    """An idle connection gets the timeout once it has left the flowtable, if there is one."""

    def tune() -> None:
        netns.write_sysctl("net/netfilter/nf_conntrack_tcp_timeout_established", "600")
        netns.write_sysctl("net/netfilter/nf_flowtable_tcp_timeout", "1")

    def read_entry() -> str:
        table = Path("/proc/thread-self/net/nf_conntrack").read_text()
        (entry,) = [line for line in table.splitlines() if f"dport={PUBLISHED} " in line]
        return entry

    async with lab(tmp_path) as made:
        place = made.nodes[1].namespace
        netns.run_in_namespace(place, tune)
        await made.apply(WORLD)
        await made.serve(*WEB)
        async with connection(made.client, underlay(1), PUBLISHED) as (reader, _):
            await reader.readline()
            async with asyncio.timeout(20):
                while "[OFFLOAD]" in (entry := netns.run_in_namespace(place, read_entry)):
                    await asyncio.sleep(0.2)
    assert "ESTABLISHED" in entry
    assert 590 <= int(entry.split()[4]) <= 600


async def test_ingress_works_on_minimal_kernel(tmp_path: Path) -> None:
    async with lab(tmp_path, options=("bare-kernel",)) as made:
        await made.apply(WORLD)
        await made.serve(*WEB)
        for node in made.nodes:
            answers = await count(tcp_request, made.client, underlay(node), PUBLISHED, 30)
            assert answers == ({"a": 10, "b": 10, "c": 10}, {"198.18.0.100"})
        await made.apply(replace(WORLD, nodes=2, replicas=WEB[:2], backends=WEB[:2]))
        answers = await count(tcp_request, made.client, underlay(1), PUBLISHED, 30)
        assert answers == ({"a": 15, "b": 15}, {"198.18.0.100"})


@pytest.mark.promise("balancing")
async def test_client_keeps_its_replica_through_every_node(three: Lab) -> None:
    clients = [underlay(number) for number in range(101, 131)]
    commands = "".join(f"address add {client}/24 dev eth0\n" for client in clients)
    netns.run_in_namespace(
        three.client,
        lambda: subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True),
    )

    async def replica_of(client: IPv4Address, node: int) -> str:
        loop = asyncio.get_running_loop()
        with netns.open_socket_in(three.client, socket.AF_INET, socket.SOCK_STREAM) as sock:
            sock.setblocking(False)
            sock.bind((str(client), 0))
            await loop.sock_connect(sock, (str(underlay(node)), PUBLISHED))
            return (await loop.sock_recv(sock, 100)).decode().split()[0]

    await three.apply(WORLD)
    await three.serve(*WEB)
    before = dict.fromkeys(clients, "c")
    for backends in (WEB, WEB[:2]):
        for number, node in three.nodes.items():
            await node.apply(sticky_plan(replace(WORLD, backends=backends), number))
        table = bucket_table(tuple(it.gateway_address for it in backends))
        expected = {client: backends[table[bucket_of(client)]].name for client in clients}
        for entry in three.nodes:
            assert {client: await replica_of(client, entry) for client in clients} == expected
        assert set(expected.values()) == {it.name for it in backends}
        assert all(before[client] in ("c", expected[client]) for client in clients)
        before = expected
        answers, _ = await count(tcp_request, three.sandbox(OTHER), VIP, TCP_PORT, 6)
        assert len(answers) == 1


async def test_many_sticky_ports_fit_the_transactions_of_a_user_namespace(three: Lab) -> None:
    ports = tuple((Protocol.TCP, PUBLISHED + number, TCP_PORT) for number in range(40))
    node = three.nodes[1]
    for backends in (WEB, WEB[1:]):
        await node.apply(sticky_plan(replace(WORLD, ports=ports, backends=backends), 1))
    await node.kill()
    await node.start()
    assert await node.apply(sticky_plan(replace(WORLD, ports=ports), 1))
