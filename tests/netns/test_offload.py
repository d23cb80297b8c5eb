"""The flowtable shortens the path of open connections, and spares them no rule.

Each test also holds on a kernel without NF_FLOW_TABLE. `tests/system/vm/test_offload.py` runs them
on kernels that have it.
"""

import asyncio
import re
import shlex
import socket
import struct
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from dataplane.access import Access
from dataplane.egress import EgressPolicy
from dataplane.kernel.rules import offload_rules
from dataplane.plan import NodePlan
from tests.netns.commands import shell
from tests.netns.forwarding_site import QUIET_S
from tests.netns.offload_site import (
    CALLER,
    LOCAL,
    PATHS,
    REMOTE_PORT,
    Connection,
    Site,
    plan,
    site,
)
from tests.netns.packets import total_retransmissions
from tests.netns.world import CLIENT, PUBLISHED, TCP_PORT, underlay
from tests.support.prerequisites import LEGACY_IPTABLES, program, requires

__all__ = ["site"]
BAN = f"ip saddr {underlay(CLIENT)} drop"
HOST_CHAIN = "nft 'table inet host {{ chain c {{ type filter hook {} priority 0; {}; }}; }}'"


def with_egress_policy(allowed: str) -> NodePlan:
    policy = EgressPolicy((allowed,))
    before = plan(1)
    sandboxes = (
        replace(it, egress=policy) if it.id == CALLER.name else it for it in before.sandboxes
    )
    return replace(before, sandboxes=tuple(sandboxes))


def test_probe_fails_only_for_lack_of_kernel_support(place: Path) -> None:
    """Otherwise, the driver and these tests would take every kernel for one without flowtables."""
    output = shell(place, f"echo {shlex.quote(offload_rules.PROBE)} | nft -c -f - 2>&1 || true")
    errors = re.findall(r"Error: (.*)", output)
    assert set(errors) <= {"Could not process rule: No such file or directory"}


@pytest.mark.parametrize("site", [(), ("bare-kernel",)], indirect=True, ids=["full", "minimal"])
async def test_open_connections_are_offloaded_and_keep_the_clients_address(site: Site) -> None:
    for path, route in PATHS.items():
        connection = site.connect(path)
        await site.wait_until_offloaded(connection)
        assert connection.server.getpeername()[0] == str(route.seen_address)
        connection.transfer(200_000)
    assert site.offloaded_ports(2) == set(), "the replica's node must route by the mark"


async def test_port_is_reusable_at_once_however_its_connection_has_ended(site: Site) -> None:
    def abort(first: socket.socket, second: socket.socket) -> None:
        first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        first.close()
        with pytest.raises(ConnectionResetError):
            second.recv(1)

    def close(first: socket.socket, second: socket.socket) -> None:
        first.close()
        assert second.recv(1) == b""

    endings: list[Callable[[Connection], None]] = [
        lambda it: abort(it.client, it.server),
        lambda it: abort(it.server, it.client),
        lambda it: close(it.server, it.client),
    ]
    for path in ("local", "remote", "outbound"):
        connection = await site.open(path)
        for end in endings:
            connection.transfer(50_000)
            end(connection)
            connection.client.close()
            connection.server.close()
            await asyncio.sleep(QUIET_S)
            connection = site.connect(path, port=connection.port)
            assert total_retransmissions(connection.client) == 0
            await site.wait_until_offloaded(connection)


async def test_flow_counters_include_offloaded_connections(site: Site) -> None:
    for path in ("local", "local", "outbound"):
        await site.open(path)
    for task, peer, count in ((LOCAL, "0.0.0.0", 2), (CALLER, underlay(CLIENT), 1)):
        records = shell(site.lab.sandbox(task), "nft list table inet hivewire_flows")
        assert f"{peer} . tcp . {TCP_PORT} counter packets {count} " in records


@pytest.mark.promise("revocation")
async def test_egress_policy_ends_an_open_connection_at_once(site: Site) -> None:
    denied, other = await site.open("outbound"), await site.open("local")
    await site.node.apply(with_egress_policy("192.0.2.0/24"))
    assert not denied.delivers()
    await site.wait_until_offloaded(other)


async def test_task_with_an_egress_policy_is_never_offloaded(site: Site) -> None:
    await site.node.apply(with_egress_policy(f"{underlay(CLIENT)}/32"))
    await site.open("local")

    allowed = site.connect("outbound")
    allowed.transfer(1)
    assert allowed.port not in site.offloaded_ports(1)


@pytest.mark.promise("revocation")
async def test_port_restriction_ends_open_connections_at_once(site: Site) -> None:
    connections = [await site.open(path) for path in ("local", "remote")]
    other = await site.open("outbound")
    access = Access(sources=("192.0.2.0/24",))
    ports = tuple(replace(it, access=access) for it in plan(1).ports)
    await site.node.apply(replace(plan(1), ports=ports))
    assert site.offloaded_ports(1) <= {other.port}
    for connection in connections:
        assert not connection.delivers()
    assert other.delivers()


async def test_client_that_only_reads_is_reset_when_the_replicas_node_fails(site: Site) -> None:
    connection = await site.open("remote")
    ports = tuple(
        replace(it, backends=()) if it.port == REMOTE_PORT else it for it in plan(1).ports
    )
    await site.node.apply(replace(plan(1), ports=ports, peers=()))
    with pytest.raises(ConnectionResetError):
        connection.client.recv(1)


@pytest.mark.promise("revocation")
@pytest.mark.parametrize(
    "ban",
    [
        pytest.param(HOST_CHAIN.format("prerouting", BAN), id="prerouting"),
        pytest.param(f"nft flush ruleset; {HOST_CHAIN.format('forward', BAN)}", id="reload"),
        pytest.param(
            f"iptables-legacy -w -t raw -A PREROUTING -s {underlay(CLIENT)} -j DROP",
            id="legacy",
            marks=requires(LEGACY_IPTABLES),
        ),
    ],
)
async def test_first_chain_of_the_host_ends_the_shortcut(site: Site, ban: str) -> None:
    connection = await site.open("local")
    shell(site.node.namespace, ban)
    await site.wait_for_table(is_present=False)
    assert not connection.delivers()


async def test_ban_applies_at_once_if_the_host_has_a_chain_for_forwarded_packets(
    site: Site,
) -> None:
    shell(site.node.namespace, HOST_CHAIN.format("forward", "counter"))
    await site.wait_for_table(is_present=False)
    connection = site.connect("local")
    connection.transfer(1)
    with site.node.paused():
        shell(site.node.namespace, f"nft add rule inet host c {BAN}")
        assert not connection.delivers()


@pytest.mark.promise("revocation")
async def test_ban_applies_at_once_without_the_daemon(site: Site) -> None:
    connection = await site.open("local")
    await site.node.kill()
    assert connection.delivers()
    shell(site.node.namespace, HOST_CHAIN.format("forward", BAN))
    assert not connection.delivers()


async def test_ban_in_an_ingress_chain_applies_at_once(site: Site) -> None:
    connection = await site.open("local")
    chain = f"chain c {{ type filter hook ingress device eth0 priority 100; {BAN}; }}"
    with site.node.paused():
        shell(site.node.namespace, f"nft 'table netdev host {{ {chain}; }}'")
        assert not connection.delivers()


@requires(program("tc"))
async def test_input_rules_decide_about_new_connections_beside_offloaded_ones(site: Site) -> None:
    shell(site.node.namespace, HOST_CHAIN.format("input", "counter"))
    await site.node.request(b"invalidate\n")
    await site.node.apply(plan(1))
    admitted = await site.open("local")

    shell(site.node.namespace, f"nft add rule inet host c tcp dport {PUBLISHED} drop")
    with pytest.raises(TimeoutError):
        site.connect("local", timeout_s=0.5)
    assert admitted.delivers()


async def test_host_with_routing_rules_by_source_has_no_flowtable(site: Site) -> None:
    connection = await site.open("local")
    shell(site.node.namespace, f"ip rule add from {underlay(1)} lookup 100")
    await site.wait_for_table(is_present=False)
    assert connection.delivers()


async def test_leaving_the_cluster_removes_the_flowtable(site: Site) -> None:
    await site.open("local")
    await site.node.apply(NodePlan())
    assert shell(site.node.namespace, "nft list tables") == ""
