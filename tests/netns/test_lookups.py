"""Lookups with the C library through the DNS sidecar.

`tests/system/dns_comparison` has the slow cases.
"""

import asyncio
import os
import select
import socket

import dns.message
import pytest

from cluster.linux.syscalls import pidfd_open
from dataplane.egress import EgressPolicy
from dataplane.flows import OTHER_RECORDS_PORT, Event
from dataplane.kernel.flow_reader import FlowReader
from dataplane.kernel.names import RESOLVER, egress_table
from dataplane.kernel.netns import open_socket_in
from dataplane.sidecar.spawn import kill, process_id
from tests.netns.commands import shell
from tests.netns.egress_site import PORT, PUBLIC, TASK, plan, site
from tests.system.dns_comparison.cases import LARGE, NAME, QUICK, Case, generate
from tests.system.dns_comparison.host import TASK_WAIT_S, Host, host, looking_up
from tests.system.dns_comparison.resolver import DOMAIN, Resolver

pytestmark = pytest.mark.promise("host-lookups")
__all__ = ["host", "site"]


async def test_task_resolves_what_its_host_does_as_the_resolvers_change(host: Host) -> None:
    for name, case in QUICK.items():
        assert await host.compare(case) == len(case.names), name
    assert sum([await host.compare(generate(seed, is_quick=True)) for seed in range(6)])


async def test_answered_lookups_of_other_records_are_in_the_flows(host: Host) -> None:
    path, loop = host.site.lab.sandbox(TASK), asyncio.get_running_loop()
    queries = {f"_db._tcp.{NAME}": "SRV", NAME: "TXT", "unknown.test": "TXT", LARGE: "PTR"}
    async with host.configured(Case((Resolver(),))):
        with open_socket_in(path, socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as udp:
            for name, kind in queries.items():
                udp.sendto(dns.message.make_query(name, kind).to_wire(), RESOLVER)
                await loop.sock_recv(udp, 512)
    (sandbox,) = (it for it in plan(None).sandboxes if it.id == TASK.name)
    reader = FlowReader(plan(None), sandbox, await host.dns.lookups(TASK.name), loop.time)
    records = reader.read(path.parent, host.site.node, with_open=False).records
    assert [(it.event, it.peer, it.port) for it in records] == [
        (Event.RESOLVED, it, OTHER_RECORDS_PORT) for it in (f"_db._tcp.{NAME}", NAME)
    ]


async def test_connection_survives_changes_and_repairs_after_many_other_answers(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dataplane.kernel.rules.egress_rules.SETTLE_S", 30)  # for slow machines
    sandbox, node = host.site.lab.sandbox(TASK), host.site.node
    async with host.configured(Case((Resolver(),))) as resolv_conf:
        for names in ([NAME], [f"{number}-{LARGE}" for number in range(48)]):
            async with looking_up(sandbox, resolv_conf, names) as program:
                assert len(await program.results(names, TASK_WAIT_S)) == len(names)
    policy = EgressPolicy((f"*.{DOMAIN}:{PORT}",))
    wider = EgressPolicy((*policy.entries, "more.test:1"))
    steps = (
        ("true", policy),
        ("true", wider),
        (f"nft delete table inet {egress_table(TASK.name)}", wider),
        ("nft flush ruleset", wider),
        ("true", policy),
    )
    with host.site.connection(PUBLIC[0]) as (client, server):
        for damage, current in steps:
            shell(node, damage)
            client.send(b"a")
            await host.driver.invalidate()
            await host.apply(current)
            server.settimeout(TASK_WAIT_S)
            assert server.recv(1) == b"a"
            assert host.site.is_open(PUBLIC[0])


async def test_connection_survives_a_repair_after_the_sidecar_has_crashed(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dataplane.kernel.rules.egress_rules.SETTLE_S", 30)  # for slow machines
    policy = EgressPolicy((f"*.{DOMAIN}:{PORT}",))
    assert await host.compare(Case((Resolver(),), names=(NAME,))) == 1
    await host.apply(policy)
    for _ in plan(policy).sandboxes:  # each check copies the lookups of one
        await host.apply(policy)
    with host.site.connection(PUBLIC[0]) as (client, server):
        (control,) = host.directory.glob("*.sock")
        with os.fdopen(pidfd_open(process_id(control))) as exited:
            kill(control)
            assert select.select([exited], [], [], TASK_WAIT_S)[0]
        shell(host.site.node, "nft flush ruleset")
        await host.driver.invalidate()
        await host.apply(policy)
        client.send(b"a")
        assert server.recv(1) == b"a"
