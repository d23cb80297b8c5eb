"""Tests of encrypted networks between nodes with IPv6 addresses.

They use the kernel's WireGuard if there is one, as in `tests/system/vm`, and the sidecar otherwise.
"""

import asyncio
import socket
import subprocess
from collections.abc import AsyncGenerator
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

import pytest

from dataplane.addressing import GATEWAY_POOL, gateway_address
from dataplane.kernel import netns
from dataplane.kernel.encryption import has_wireguard, read_tunnels
from dataplane.kernel.pmtu import ping
from dataplane.plan import IPV6_EXTRA_BYTES, NodePlan, WireGuardConfig
from tests.netns.conftest import NEEDS_TUNNELS
from tests.netns.encrypted_overlay import SECRET, WEB, enable_encryption, wire
from tests.netns.lab import Lab, connection, count, lab, tcp_request
from tests.netns.world import CLIENT, PUBLISHED, TCP_PORT, VIP, WIREGUARD_PORT, World, underlay

pytestmark = [pytest.mark.promise("encryption"), NEEDS_TUNNELS]
_IPV6, _UDP, _FRAGMENT = b"\x86\xdd", 17, 44


def address_of(node: int) -> IPv6Address:
    return IPv6Address(f"2001:db8::{node}")


@dataclass(frozen=True)
class Ipv6World(World):
    """A cluster whose nodes use IPv6. The hosts keep their IPv4 addresses for clients."""

    def plan(self, node: int) -> NodePlan:
        plan = super().plan(node)
        assert plan.underlay is not None
        assert plan.encryption is not None
        tunnels = (replace(it, address=address_of(it.index)) for it in plan.encryption.peers)
        return replace(
            plan,
            underlay=replace(plan.underlay, address=address_of(node)),
            peers=tuple(replace(it, address=address_of(it.index)) for it in plan.peers),
            networks=tuple(replace(it, mtu=it.mtu - IPV6_EXTRA_BYTES) for it in plan.networks),
            encryption=WireGuardConfig(WIREGUARD_PORT, tuple(tunnels)),
        )


@pytest.fixture
async def two(short_path: Path) -> AsyncGenerator[Lab]:
    async with lab(short_path, nodes=2) as made:
        for number, node in made.nodes.items():
            command = ["ip", "address", "add", f"{address_of(number)}/64", "dev", "eth0", "nodad"]
            netns.run_in_namespace(node.namespace, partial(subprocess.check_call, command))
        yield made


async def test_all_traffic_between_nodes_is_wireguard_over_ipv6(two: Lab) -> None:
    world = await enable_encryption(two, Ipv6World(2, WEB, WEB, keys=(), is_ingress_encrypted=True))
    await two.serve(*WEB)
    first, both = two.nodes[1], {"a": 2, "b": 2}
    assert (await count(tcp_request, two.sandbox(WEB[0]), VIP, TCP_PORT, 4))[0] == both
    outside = await count(tcp_request, two.client, underlay(1), PUBLISHED, 4)
    assert outside == (both, {str(underlay(CLIENT))})
    local = await count(tcp_request, first.namespace, IPv4Address("127.0.0.1"), PUBLISHED, 4)
    assert local == (both, {str(gateway_address(1, GATEWAY_POOL))})

    with wire(two) as seen:
        async with connection(two.sandbox(WEB[0]), WEB[1].address, TCP_PORT) as (reader, writer):
            await reader.readline()
            writer.write(SECRET * 500 + b"\n")
            assert await asyncio.wait_for(reader.readline(), 5) == SECRET * 500 + b"\n"
            segment = writer.get_extra_info("socket").getsockopt(socket.SOL_TCP, socket.TCP_MAXSEG)
        frames = list(seen.frames())
    assert segment == 1370 - 20 - 32  # the IPv4 header, and the TCP header with timestamps
    assert not any(SECRET in frame for frame in frames)
    ipv6 = [frame for frame in frames if frame[12:14] == _IPV6]
    assert {int.from_bytes(it[56:58]) for it in ipv6 if it[20] == _UDP} == {WIREGUARD_PORT}
    assert not any(frame[20] == _FRAGMENT for frame in ipv6)

    tunnels = read_tunnels(first.directory / "netns", 0.0)
    assert tunnels is not None
    assert tunnels.is_kernel is has_wireguard()
    probed = netns.run_in_namespace(first.namespace, lambda: ping([address_of(2)], 1600))
    assert probed == {address_of(2): 1500}

    await first.kill()
    await first.start()
    assert await first.apply(world.plan(1)) == 0, "a restarted driver finds nothing to change"
