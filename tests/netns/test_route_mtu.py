"""Encrypted traffic fits a link that drops large packets, at the second of two nodes."""

import asyncio
import socket
import subprocess
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from dataplane.addressing import Address
from dataplane.dual_stack import SubnetPair
from dataplane.kernel import netns
from dataplane.kernel.pmtu import measure_tunnels
from dataplane.plan import NodePlan
from dataplane.state import desired_state
from tests.e2e.lab import wait_until
from tests.netns.commands import firewall
from tests.netns.conftest import NEEDS_TUNNELS
from tests.netns.encrypted_overlay import WEB, enable_encryption
from tests.netns.lab import Lab, connection, lab
from tests.netns.world import PUBLISHED, SUBNET, SUBNET6, TCP_PORT, World, underlay
from tests.support.deadlines import PROMPT_S

pytestmark = NEEDS_TUNNELS
WORLD = World(2, WEB, WEB, keys=(), is_ingress_encrypted=True)
LINE = b"x" * 20_000 + b"\n"


def behind_nat(plan: NodePlan) -> NodePlan:
    assert plan.underlay is not None
    return replace(plan, underlay=replace(plan.underlay, is_behind_nat=True))


def drop_above(made: Lab, size_bytes: int) -> None:
    rule = f"type filter hook input priority 0; iifname eth0 udp length > {size_bytes - 20} drop"
    for node in made.nodes.values():
        netns.run_in_namespace(node.namespace, lambda: disable_udp_offload("eth0"))
        firewall(node.namespace, f"chain c {{ {rule}; }}")


def disable_udp_offload(device: str) -> None:
    subprocess.run(["ip", "link", "set", device, "gso_max_segs", "1"], check=True)


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(LINE)
    await asyncio.wait_for(reader.readuntil(LINE), PROMPT_S)


async def transfer(place: Path, address: Address, port: int) -> None:
    async with connection(place, address, port) as streams:
        await echo(*streams)


async def transfer_on_each_path(made: Lab) -> None:
    await transfer(made.sandbox(WEB[0]), WEB[1].address, TCP_PORT)
    await transfer(made.sandbox(WEB[1]), WEB[0].address, TCP_PORT)
    for entry in (1, 1, 2, 2):  # each node alternates between the replicas
        await transfer(made.client, underlay(entry), PUBLISHED)


@pytest.mark.promise("host-reach")
async def test_running_tasks_adapt_to_nat_and_keep_their_connections(short_path: Path) -> None:
    async with lab(short_path, nodes=2) as made:
        world = await enable_encryption(made, replace(WORLD, is_dual_stack=True))
        made.family = socket.AF_INET6
        await made.serve(*WEB)
        node, plan = made.nodes[2], behind_nat(world.plan(2))
        near, far = map(made.sandbox, WEB)
        interfaces = netns.run_in_namespace(far, socket.if_nameindex)
        async with connection(near, WEB[1].address, TCP_PORT) as streams:
            await node.apply(plan)
            await echo(*streams)
        assert netns.run_in_namespace(far, socket.if_nameindex) == interfaces

        drop_above(made, 1404)
        await transfer_on_each_path(made)
        await transfer(near, SubnetPair(SUBNET, SUBNET6).to_ipv6(WEB[1].address), TCP_PORT)
        await node.request(b"invalidate\n")
        await node.apply(plan)  # the driver notices the new input chain
        await node.kill()
        await node.start()
        assert await node.apply(plan) == 0, "a restarted driver finds nothing to change"


async def test_padding_of_a_larger_peer_fits_a_small_link(short_path: Path) -> None:
    async with lab(short_path, nodes=2, link_mtus={2: 1280}) as made:
        world = await enable_encryption(made, WORLD)
        await made.serve(*WEB)
        drop_above(made, 1280)
        base = desired_state(world.plan(1)).base
        assert base is not None
        measure = partial(measure_tunnels, base, [2], 1500)
        # The sidecar pads only up to the largest packet that it has sent, such as these probes.
        place = made.nodes[1].namespace
        wait_until(
            "the path is measured", lambda: netns.run_in_namespace(place, measure) == {2: 1280}
        )
        await transfer_on_each_path(made)
