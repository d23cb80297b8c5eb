"""The kernel shows whether a tunnel works in both directions, and whether a socket listens."""

import socket
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from dataplane.addressing import GATEWAY_POOL, ingress_address
from dataplane.driver import Listener, PeerPath
from dataplane.kernel import netns, path_probes
from dataplane.kernel.listeners import changed_listeners
from dataplane.kernel.names import NETNS_DIRECTORY, PROBE_ID, PROBE_PORT
from dataplane.plan import OVERLAY_MTU, VXLAN_PORT, Protocol
from dataplane.state import Base
from tests.netns.commands import firewall, shell
from tests.netns.conftest import NEEDS_TUNNELS
from tests.netns.encrypted_overlay import enable_encryption
from tests.netns.lab import Lab, lab
from tests.netns.world import TCP_PORT, WIREGUARD_PORT, Replica, World, underlay

pytestmark = pytest.mark.promise("failover")
WEB = (Replica("a", 1, 11), Replica("b", 2, 12))
WORLD = World(2, WEB, WEB, ports=((Protocol.TCP, PROBE_PORT, TCP_PORT),))
"""Publishes the port of the probes, which must not lead them to a task."""
VXLAN, WIREGUARD = (PeerPath("2", 2, is_encrypted=it) for it in (False, True))
INPUT = "type filter hook input priority 0"


async def answered(
    made: Lab, *expected: PeerPath, is_ingress_encrypted: bool = False
) -> set[PeerPath]:
    """Return the paths from node 1 that answer, waiting longer until the expected ones do."""
    node, found = made.nodes[1], set[PeerPath]()
    base = Base(1, underlay(1), VXLAN_PORT, OVERLAY_MTU, GATEWAY_POOL, is_ingress_encrypted)
    for wait_s in (0.05, 0.5, 2.0, 8.0):
        results = await path_probes.probe(
            node.directory / NETNS_DIRECTORY,
            node.namespace,
            base,
            (VXLAN, WIREGUARD),
            wait_s,
        )
        found = {path for path, is_answered in results.items() if is_answered}
        if found.issuperset(expected):
            break
    return found


@NEEDS_TUNNELS
async def test_probes_tell_vxlan_from_wireguard_in_either_direction(short_path: Path) -> None:
    async with lab(short_path, nodes=2) as made:
        await enable_encryption(made, replace(WORLD, keys=()))
        await made.serve(*WEB)
        await made.nodes[2].kill()
        assert await answered(made, VXLAN, WIREGUARD) == {VXLAN, WIREGUARD}
        for node in made.nodes.values():
            for port, other in ((VXLAN_PORT, WIREGUARD), (WIREGUARD_PORT, VXLAN)):
                firewall(node.namespace, f"chain c {{ {INPUT}; udp dport {port} reject; }}")
                assert await answered(made, other) == {other}
                shell(node.namespace, "nft delete table inet t")


@NEEDS_TUNNELS
async def test_vxlan_is_probed_beside_encrypted_ingress_while_a_network_uses_it(
    short_path: Path,
) -> None:
    async with lab(short_path, nodes=2) as made:
        world = await enable_encryption(made, replace(WORLD, keys=(), is_ingress_encrypted=True))
        assert not has_probe_network(made)
        plans = {n: replace(world.plan(n), networks=WORLD.plan(n).networks) for n in made.nodes}
        for number, node in made.nodes.items():
            await node.apply(plans[number])
        await made.nodes[2].kill()
        assert await answered(made, VXLAN, WIREGUARD, is_ingress_encrypted=True) == {
            VXLAN,
            WIREGUARD,
        }
        for node in made.nodes.values():
            for port, other in ((VXLAN_PORT, WIREGUARD), (WIREGUARD_PORT, VXLAN)):
                firewall(node.namespace, f"chain c {{ {INPUT}; udp dport {port} drop; }}")
                assert await answered(made, other, is_ingress_encrypted=True) == {other}
                shell(node.namespace, "nft delete table inet t")
        await made.nodes[2].start()
        assert not await made.nodes[2].apply(plans[2]), "a restart changes nothing"
        routers = tuple(replace(it, is_shared=True) for it in plans[2].peers)
        await made.nodes[2].apply(replace(plans[2], peers=routers))
        assert await answered(made, WIREGUARD, is_ingress_encrypted=True) == {WIREGUARD}
        await made.apply(world)
        assert not has_probe_network(made)


@pytest.mark.parametrize("options", [(), ("bare-kernel",)], ids=["full", "minimal"])
async def test_probes_pass_strict_firewalls_and_open_nothing(
    tmp_path: Path, options: tuple[str, ...]
) -> None:
    async with lab(tmp_path, nodes=2, options=options) as made:
        await made.apply(replace(WORLD, ports=()))
        allowed = f"ct state established,related accept; udp dport {VXLAN_PORT} accept"
        for node in made.nodes.values():
            shell(node.namespace, "echo 1 >/proc/sys/net/ipv4/icmp_echo_ignore_all")
            firewall(node.namespace, f"chain c {{ {INPUT}; policy drop; {allowed}; }}")
        assert await answered(made, VXLAN) == {VXLAN}

        for node in made.nodes.values():
            shell(node.namespace, "nft delete table inet t")
        peer = made.nodes[2].namespace
        with netns.run_in_namespace(peer, lambda: socket.create_server(("", PROBE_PORT))):
            assert connects(made.nodes[1].namespace, str(underlay(2))), "gossip is not affected"
            for place in (made.nodes[1].namespace, made.sandbox(WEB[0])):
                assert not connects(place, str(ingress_address(2, GATEWAY_POOL)), timeout_s=0.1)


def has_probe_network(made: Lab) -> bool:
    return any(made.directory.glob(f"*/{NETNS_DIRECTORY}/*{PROBE_ID}"))


def connects(place: Path, address: str, timeout_s: float = 5.0) -> bool:
    with netns.open_socket_in(place, socket.AF_INET, socket.SOCK_STREAM) as client:
        client.settimeout(timeout_s)
        return not client.connect_ex((address, PROBE_PORT))


@pytest.mark.parametrize("address", ["0.0.0.0", "127.0.0.1", "::", "::1", "::ffff:127.0.0.1"])
@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_sockets_are_listed_only_if_an_expected_one_is_missing(
    tmp_path: Path, protocol: str, address: str
) -> None:
    place, listener = tmp_path / "namespace", Listener(protocol, TCP_PORT, ip_address(address))
    family = socket.AF_INET6 if ":" in address else socket.AF_INET

    def check() -> None:
        kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
        with socket.socket(family, kind) as server:
            server.bind((address, TCP_PORT))
            if protocol == "tcp":
                server.listen()
            assert changed_listeners(()) == {listener}
            assert changed_listeners([listener]) is None
            assert changed_listeners([listener, replace(listener, port=1)]) == {listener}
        assert changed_listeners([listener]) == set()

    netns.create_namespace(place)
    try:
        shell(place, "ip link set lo up")
        netns.run_in_namespace(place, check)
    finally:
        netns.delete_namespace(place)
