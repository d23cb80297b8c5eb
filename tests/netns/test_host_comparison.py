"""Under the same conditions, whatever a program on the host can reach or serve, a task can too.

`make test-host-comparison` adds generated conditions to the fixed sample.
"""

import os
import re
import select
import socket
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from dataplane.addressing import GATEWAY_POOL, gateway_address
from dataplane.kernel import netns
from dataplane.kernel.names import RULE_PROTOCOL
from dataplane.plan import NodePlan
from tests.netns import forwarding_site
from tests.netns.commands import shell
from tests.netns.comparison import workloads
from tests.netns.comparison.conditions import (
    HIDDEN,
    LINKS,
    REMOTE,
    VERSIONS,
    Conditions,
    generate,
    subnet,
)
from tests.netns.comparison.hosts import (
    FAR,
    NEAR,
    PORT,
    PUBLISHED,
    TASK_TIMEOUT_S,
    apply,
    hosts,
    plan,
    to_task,
)
from tests.netns.comparison.workloads import Call
from tests.netns.forwarding_site import CLIENT_ADDRESS, REMOTE_WEB, WEB, proxy_connection, site
from tests.netns.lab import Lab
from tests.netns.world import VIP, Replica
from tests.support.seeds import seeds

__all__ = ["site"]
RULE_NOTIFICATIONS = 1 << 7 | 1 << 18
"""The netlink groups RTNLGRP_IPV4_RULE and RTNLGRP_IPV6_RULE."""
HOST_TIMEOUT_S = 0.1
"""If the host is merely slow, one comparison is omitted."""
SAMPLE = {
    "second-uplink": Conditions("by-address", connections=20, bursts=2),
    "nested-rules": Conditions("nested", "split", rp_filter=2, is_late=True, is_bare_kernel=True),
    "wg-quick": Conditions("no-priority", "wg-quick", is_late=True),
    "exit-node": Conditions("both", "exit-node", rp_filter=0, mtu=1280),
    "black-hole": Conditions("default", mtu=1380, is_black_hole=True),
}
GENERATED = {
    f"seed{it}": generate(it) for it in seeds(int(os.environ.get("HIVEWIRE_CONDITIONS", "0")))
}
CONDITIONS = SAMPLE | GENERATED


def calls(made: Lab, version: int) -> Iterator[tuple[Call, list[Call]]]:
    """Yield each call from or to node 1's host, with those in which a task takes its place."""
    host = made.nodes[1].namespace
    remote = REMOTE[version], PORT
    from_task = partial(replace, client=made.sandbox(NEAR), timeout_s=TASK_TIMEOUT_S)
    outbound = Call(host, "", remote, made.client, remote, HOST_TIMEOUT_S)
    yield outbound, [from_task(outbound)]
    for link in LINKS:
        address = str(subnet(link, 1, version)[1])
        own = address, PORT
        for source in (REMOTE[version], HIDDEN[version]):
            inbound = Call(made.client, source, own, host, own, HOST_TIMEOUT_S)
            yield inbound, [to_task(made, source, address, it) for it in PUBLISHED]
        local = Call(host, "", own, host, own, HOST_TIMEOUT_S)
        served = [replace(to_task(made, "", address, it), client=host) for it in PUBLISHED]
        yield local, [from_task(local), *served, *map(from_task, served)]


def succeeds(workload: Callable[[Call], None], call: Call) -> bool:
    try:
        workload(call)
    except OSError:
        return False
    return True


@pytest.mark.promise("host-reach")
@pytest.mark.parametrize("conditions", CONDITIONS.values(), ids=list(CONDITIONS))
async def test_task_reaches_and_serves_whatever_its_host_does(
    tmp_path: Path, conditions: Conditions
) -> None:
    tried: list[Callable[[Call], None]] = [
        partial(workloads.requests, connections=conditions.connections, bursts=conditions.bursts),
        workloads.transfer,
        workloads.stray_segments,
        *(partial(workloads.datagrams, size=it) for it in (100, 1440, 5000)),
        workloads.closed_port,
        workloads.ping,
    ]
    async with hosts(tmp_path, conditions) as made:
        for version in VERSIONS:
            pairs = list(calls(made, version))
            outbound, _ = pairs[0]
            for basic in (workloads.transfer, workloads.stray_segments, workloads.ping):
                basic(replace(outbound, timeout_s=TASK_TIMEOUT_S))  # the lab itself works
            usable = [pair for pair in pairs if succeeds(workloads.requests, pair[0])]
            for (on_host, in_tasks), workload in product(usable, tried):
                if succeeds(workload, on_host):
                    for call in in_tasks:
                        assert succeeds(workload, call), f"{workload} fails for {call}"


async def test_rules_follow_the_hosts_and_leave_with_the_node(tmp_path: Path) -> None:
    async with hosts(tmp_path, Conditions("nested", "wg-quick")) as made:
        node = made.nodes[1]
        show = partial(shell, node.namespace, "ip rule; ip -6 rule")
        complete = show()
        with netns.open_socket_in(node.namespace, socket.AF_NETLINK, socket.SOCK_RAW) as changes:
            changes.bind((0, RULE_NOTIFICATIONS))
            await node.kill()
            await node.start()
            assert await node.apply(plan(1)) == 0
            assert not select.select([changes], [], [], 0)[0]

        with node.paused():
            shell(node.namespace, f"ip rule delete protocol {RULE_PROTOCOL}")
        await node.apply(plan(1))
        assert show() == complete

        with node.paused():
            shell(node.namespace, "ip rule delete priority 92; ip -6 rule delete priority 92")
        await node.apply(plan(1))
        assert "lookup 100" not in show()

        own = re.compile(f"fwmark 0x4857|proto {RULE_PROTOCOL}")
        of_the_host = [line for line in show().splitlines() if not own.search(line)]
        await node.apply(NodePlan())
        assert show().splitlines() == of_the_host


async def test_only_a_client_in_the_tasks_subnet_is_translated(tmp_path: Path) -> None:
    """It cannot pass for a peer on the overlay network. The port is in host mode."""
    async with hosts(tmp_path, Conditions("by-address")) as made:
        sandboxes = tuple(replace(it, ingress_ports=frozenset()) for it in plan(1).sandboxes)
        await made.nodes[1].apply(replace(plan(1), sandboxes=sandboxes))
        shell(made.client, f"ip address add {NEAR.address} dev lo")
        gateway = str(gateway_address(1, GATEWAY_POOL))
        expected = {REMOTE[4]: REMOTE[4], HIDDEN[4]: gateway, str(NEAR.address): gateway}
        for source, seen in expected.items():
            call = to_task(made, source, str(subnet("eth1", 1, 4)[1]), NEAR)
            with workloads.connected(call) as ((_, server),):
                assert server.getpeername()[0] == seen


async def test_vip_connection_survives_stray_segments_in_a_sandbox_of_an_older_release(
    tmp_path: Path,
) -> None:
    async with hosts(tmp_path, Conditions()) as made:
        near, far = made.sandbox(NEAR), made.sandbox(FAR)
        shell(near, "echo 0 >/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal")
        await made.nodes[1].request(b"invalidate\n")
        await apply(made)
        workloads.stray_segments(Call(near, "", (str(VIP), PORT), far, ("", PORT), TASK_TIMEOUT_S))


@pytest.mark.parametrize("backend", [WEB, REMOTE_WEB], ids=["local", "remote"])
async def test_https_proxy_reaches_its_backend_beside_a_vpn(site: Lab, backend: Replica) -> None:
    vpn = f"""
        ip route add default via {CLIENT_ADDRESS} table 52
        ip route add throw {subnet("eth0", 1, 4)} table 52
        ip rule add lookup 52 priority 5270
    """
    for number, node in site.nodes.items():
        shell(node.namespace, vpn)
        await node.apply(forwarding_site.plan(number))
    for client in (REMOTE[4], HIDDEN[4]):
        with proxy_connection(site, backend, client) as (task, proxy):
            task.sendall(b"!")
            assert proxy.recv(1) == b"!"
