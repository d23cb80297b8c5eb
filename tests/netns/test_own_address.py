"""A task that asks the kernel for its own address gets one that its peers can reach."""

import asyncio
import socket
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from dataplane.addressing import Address
from dataplane.kernel import netns
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.plan import NodePlan
from tests.e2e.lab import wait_until
from tests.netns.commands import ip, run_nft, shell
from tests.netns.conftest import NEEDS_TUNNELS
from tests.netns.dual_stack import overlay6, start
from tests.netns.lab import Lab, connection, lab, tcp_request, udp_client, udp_request
from tests.netns.world import CLIENT, PUBLISHED, TCP_PORT, UDP_PORT, Replica, World, lan6, underlay
from tests.support.deadlines import PROMPT_S

pytestmark = [pytest.mark.promise("own-name"), NEEDS_TUNNELS]
SERVER, PEER = Replica("a", 1, 11), Replica("b", 2, 12)
WORLD = World(2, (SERVER, PEER), (SERVER,))
OUTSIDE = underlay(CLIENT)


def own_address(place: Path, outside: Address = OUTSIDE) -> Address:
    """Return the address that a program finds by connecting a UDP socket, which sends nothing."""
    with udp_client(place, outside, 9) as probe:
        return ip_address(probe.getsockname()[0])


async def source_outside(made: Lab, outside: Address = OUTSIDE) -> Address:
    """Connect from `SERVER` to a host outside, and return the address that this host sees."""
    with netns.open_socket_in(made.client, rt.family_of(outside), socket.SOCK_STREAM) as listener:
        listener.bind((str(outside), 0))
        listener.listen()
        async with connection(made.sandbox(SERVER), outside, listener.getsockname()[1]):
            accepted, (host, *_) = listener.accept()
            accepted.close()
    return ip_address(host)


def without_overlay(plan: NodePlan) -> NodePlan:
    (sandbox,) = plan.sandboxes
    return replace(plan, sandboxes=(replace(sandbox, interfaces=(), numbers=(1,)),))


async def test_peers_reach_the_source_of_the_default_route(short_path: Path) -> None:
    async with lab(short_path, nodes=2) as made:
        await start(made, replace(WORLD, is_dual_stack=True))
        families = (
            (OUTSIDE, SERVER.address, underlay(1)),
            (lan6(CLIENT), overlay6(SERVER.address), lan6(1)),
        )
        for outside, overlay, node in families:
            assert own_address(made.sandbox(SERVER), outside) == overlay
            assert (await tcp_request(made.sandbox(PEER), overlay, TCP_PORT))[0] == SERVER.name
            assert await source_outside(made, outside) == node
            for request in (tcp_request, udp_request):
                name, client = await request(made.client, node, PUBLISHED)
                assert (name, client.removeprefix("::ffff:")) == (SERVER.name, str(outside))


@pytest.mark.parametrize("bound", ["0.0.0.0", SERVER.address, SERVER.gateway_address], ids=str)
async def test_published_ports_reach_a_server_at_any_of_its_addresses(
    short_path: Path, bound: object
) -> None:
    async with lab(short_path, nodes=2) as made:
        await made.apply(WORLD)
        place = made.sandbox(SERVER)
        with (
            netns.open_socket_in(place, socket.AF_INET, socket.SOCK_STREAM) as tcp,
            netns.open_socket_in(place, socket.AF_INET, socket.SOCK_DGRAM) as udp,
            udp_client(made.client, underlay(2), PUBLISHED) as client,
        ):
            for each in (tcp, udp, client):
                each.settimeout(PROMPT_S)
            tcp.bind((str(bound), TCP_PORT))
            tcp.listen()
            async with connection(made.client, underlay(2), PUBLISHED):
                with tcp.accept()[0] as accepted:
                    # Only a server that needs it pays for the translation.
                    is_translated = accepted.getsockname()[0] == str(SERVER.address)
                    assert is_translated == (bound == SERVER.address)
            udp.bind((str(bound), UDP_PORT))
            client.send(b"ping")
            udp.sendto(*udp.recvfrom(4))
            assert client.recv(4) == b"ping"


async def test_task_of_an_earlier_release_keeps_its_source(short_path: Path) -> None:
    async with lab(short_path, nodes=1) as made:
        node, plan, place = made.nodes[1], WORLD.plan(1), made.sandbox(SERVER)
        await node.apply(plan)
        await node.kill()
        route = shell(place, "ip route show default").replace(f" src {SERVER.address}", "")
        ip(place, f"route replace {route.strip()}")
        run_nft(place, "delete table inet hivewire_address")
        await node.start()
        assert await node.apply(plan) == 0
        assert own_address(place) == SERVER.gateway_address
        assert await source_outside(made) == underlay(1)


async def test_egress_survives_a_flush_a_restart_and_a_disconnect(short_path: Path) -> None:
    async with lab(short_path, nodes=1) as made:
        node, plan, place = made.nodes[1], WORLD.plan(1), made.sandbox(SERVER)
        await node.apply(plan)
        run_nft(place, "flush table inet hivewire_address")
        await asyncio.to_thread(
            wait_until, "the table is repaired", lambda: "snat" in shell(place, "nft list ruleset")
        )
        await node.apply(plan)  # waits for the repair of the sandbox's other tables
        await node.kill()
        await node.start()
        assert await node.apply(plan) == 0
        assert own_address(place) == SERVER.address
        assert await source_outside(made) == underlay(1)

        await node.apply(without_overlay(plan))
        assert own_address(place) == SERVER.gateway_address
        assert await source_outside(made) == underlay(1)
