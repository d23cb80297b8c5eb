"""Nothing leaks between a reload of the host's network or firewall and the driver's repair."""

import asyncio
import select
import socket
from dataclasses import replace

import pytest

from dataplane.kernel import names, netns
from dataplane.plan import VXLAN_PORT, IngressBackend, NodePlan, Protocol, PublishedPort
from tests.netns.commands import shell
from tests.netns.forwarding_site import (
    BACKEND,
    CLIENT_ADDRESS,
    DESTINATIONS,
    INGRESS,
    NOBODY,
    PROXY_PORT,
    QUIET_S,
    REMOTE_WEB,
    TIMEOUT_S,
    WEB,
    Source,
    check,
    check_transit,
    join,
    listening,
    open_socket,
    plan,
    proxy_connection,
    set_ip_forward,
    site,
)
from tests.netns.lab import Lab
from tests.netns.world import VNI, Replica, underlay

pytestmark = pytest.mark.promise("firewall-flush")
__all__ = ["site"]
SECRET = b"plaintext"
ETH_P_IP = 0x0800
UNROUTE_TASK = f"ip route add unreachable {REMOTE_WEB.gateway_address} table local"
"""A change after which the node quotes each request in an ICMP error to the client."""
FLUSH_RULES = "ip rule flush; ip rule add priority 32766 table main"
FLUSH_FIREWALL = "nft flush ruleset"
FLUSH_ROUTES = "ip route flush dev vx-ing"


def send_unseen(site: Lab, ends: list[socket.socket]) -> None:
    """Send `SECRET` from each socket, and assert that it does not reach the host on the LAN."""
    kind = socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_IP)
    with netns.open_socket_in(site.client, *kind) as capture:
        for end in ends:
            end.sendall(SECRET)
        while select.select([capture], [], [], QUIET_S)[0]:
            assert SECRET not in capture.recv(1500)


@pytest.mark.promise("https-backends")
@pytest.mark.parametrize(
    ("backend", "source", "number", "damage"),
    [
        pytest.param(WEB, CLIENT_ADDRESS, 1, FLUSH_RULES, id="rules, local task"),
        pytest.param(REMOTE_WEB, CLIENT_ADDRESS, 1, FLUSH_RULES, id="rules of the proxy's node"),
        pytest.param(REMOTE_WEB, CLIENT_ADDRESS, 2, FLUSH_RULES, id="rules of the task's node"),
        pytest.param(REMOTE_WEB, CLIENT_ADDRESS, 1, FLUSH_ROUTES, id="routes"),
        pytest.param(REMOTE_WEB, "", 1, FLUSH_ROUTES, id="routes, from the node's address"),
        pytest.param(REMOTE_WEB, CLIENT_ADDRESS, 2, f"{FLUSH_RULES}; {UNROUTE_TASK}", id="ICMP"),
    ],
)
async def test_plaintext_stays_inside_without_routing(
    site: Lab, backend: Replica, source: str, number: int, damage: str
) -> None:
    for index, node in site.nodes.items():
        await node.apply(plan(index))
    node = site.nodes[number]
    with proxy_connection(site, backend, source) as ends:
        await node.kill()
        shell(node.namespace, damage)
        send_unseen(site, ends)

        shell(node.namespace, "ip route flush table local type unreachable")
        await node.start()
        await node.apply(plan(number))
        assert [it.recv(100) for it in ends] == [SECRET, SECRET]


@pytest.mark.parametrize(
    ("backend", "number", "damage"),
    [
        pytest.param(WEB, 1, FLUSH_FIREWALL, id="local task"),
        pytest.param(REMOTE_WEB, 1, FLUSH_FIREWALL, id="proxy's node"),
        pytest.param(REMOTE_WEB, 2, FLUSH_FIREWALL, id="task's node"),
        pytest.param(REMOTE_WEB, 1, f"{FLUSH_FIREWALL}; {FLUSH_ROUTES}", id="routes too"),
        pytest.param(REMOTE_WEB, 2, f"{FLUSH_FIREWALL}; {UNROUTE_TASK}", id="ICMP"),
    ],
)
@pytest.mark.parametrize("source", [CLIENT_ADDRESS, ""], ids=["as the client", "as the node"])
async def test_plaintext_stays_inside_without_the_firewall(
    site: Lab, backend: Replica, source: str, number: int, damage: str
) -> None:
    for index, node in site.nodes.items():
        await node.apply(plan(index))
    node = site.nodes[number]
    with proxy_connection(site, backend, source) as ends:
        with node.paused():
            shell(node.namespace, damage)
            send_unseen(site, ends)
            shell(node.namespace, "ip route flush table local type unreachable")

        assert [it.recv(100) for it in ends] == [SECRET, SECRET]


async def test_no_new_connection_of_a_task_is_forwarded_without_the_firewall(site: Lab) -> None:
    await join(site)
    node = site.nodes[1]
    private, outside = (
        {name: replace(DESTINATIONS[name], allowed=NOBODY) for name in names}
        for names in (("unpublished port", "backend port"), ("LAN", "link-local"))
    )
    with node.paused():
        shell(node.namespace, FLUSH_FIREWALL)
        check(site, private, Source.LAN_HOST | Source.OTHER_NODE | Source.TASK)
        check(site, outside, Source.TASK | Source.RESTRICTED_TASK)

    await node.apply(plan(1))
    check(site, DESTINATIONS)
    await node.apply(NodePlan())
    assert shell(node.namespace, "nft list tables") == ""


async def test_flush_opens_nothing_while_the_daemon_is_stopped(site: Lab) -> None:
    await join(site)
    node, kept = site.nodes[1], replace(plan(1), keeps_guard=True)
    outside = {name: replace(DESTINATIONS[name], allowed=NOBODY) for name in ("LAN", "link-local")}
    private = {"port": replace(DESTINATIONS["unpublished port"], allowed=NOBODY)}
    try:
        await node.apply(kept)
        for _ in ("the first daemon's guard", "its successor's"):
            await node.kill()
            shell(node.namespace, FLUSH_FIREWALL)
            check(site, private, Source.LAN_HOST | Source.OTHER_NODE)
            check(site, outside, Source.TASK | Source.RESTRICTED_TASK)
            await node.start()
            await node.apply(kept)
        check(site, DESTINATIONS)
    finally:
        await node.kill()
        await node.start()
        await node.apply(NodePlan())
    assert shell(node.namespace, "nft list tables") == ""


@pytest.mark.parametrize("is_router", [False, True])
async def test_transit_is_unchanged_without_the_firewall(site: Lab, *, is_router: bool) -> None:
    await join(site)
    if is_router:
        await set_ip_forward(site, 1)
        await site.nodes[1].apply(plan(1))  # waits for the repair to end
    with site.nodes[1].paused():
        shell(site.nodes[1].namespace, FLUSH_FIREWALL)
        check_transit(site, is_routed=is_router)


async def test_firewall_is_restored_although_a_network_has_failed(site: Lab) -> None:
    node = site.nodes[1]
    shell(node.namespace, f"ip link add taken type vxlan id {VNI} dstport {VXLAN_PORT}")
    with pytest.raises(AssertionError, match=f"VNI {VNI}"):
        await node.apply(plan(1))
    shell(node.namespace, FLUSH_FIREWALL)
    async with asyncio.timeout(TIMEOUT_S):
        while f"table ip {names.TABLE}\n" not in shell(node.namespace, "nft list tables"):
            await asyncio.sleep(0.05)


async def test_proxy_does_not_connect_through_the_default_route(site: Lab) -> None:
    node, impostor = site.nodes[1], site.directory / "private"
    await node.apply(plan(1))
    await node.kill()
    shell(node.namespace, FLUSH_ROUTES)
    shell(impostor, f"ip address add {REMOTE_WEB.gateway_address}/32 dev eth0")
    with (
        listening(impostor, socket.SOCK_STREAM, BACKEND),
        open_socket(node.namespace, Source.PROXY, socket.AF_INET, socket.SOCK_STREAM) as proxy,
    ):
        proxy.settimeout(QUIET_S)
        assert proxy.connect_ex((str(REMOTE_WEB.gateway_address), BACKEND)) != 0


async def test_proxy_answers_a_client_that_another_node_forwards(site: Lab) -> None:
    """The reply is first routed to the LAN, and then into the tunnel because of its mark."""
    port = PublishedPort(Protocol.TCP, PROXY_PORT, (IngressBackend(1, INGRESS, PROXY_PORT),))
    await site.nodes[1].apply(plan(1))
    await site.nodes[2].apply(replace(plan(2), ports=(port,)))
    with (
        listening(site.nodes[1].namespace, socket.SOCK_STREAM, PROXY_PORT),
        netns.open_socket_in(site.client, socket.AF_INET, socket.SOCK_STREAM) as client,
    ):
        client.settimeout(TIMEOUT_S)
        assert client.connect_ex((str(underlay(2)), PROXY_PORT)) == 0
