"""Updates of VIPs and of the node's rules equal tables from scratch, and touch nothing else."""

import re
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from pathlib import Path
from socket import AF_INET, SOCK_DGRAM
from threading import Thread
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from dataplane.access import Access
from dataplane.addressing import Address
from dataplane.diff import FlushRemovedBackends, FlushUnbalanced
from dataplane.kernel import netns
from dataplane.kernel.driver import KernelDriver
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, Channel
from dataplane.kernel.rules import ingress_rules, vip_messages, vip_rules
from dataplane.kernel.rules.nftables import LibraryNft
from dataplane.plan import Protocol, VirtualService
from dataplane.state import HostForwarding, desired_state
from tests.fakes.kernel import MINIMAL_FEATURES
from tests.netns.commands import shell
from tests.netns.lab import lab, tcp_request
from tests.netns.world import TCP_PORT, VIP, Replica, World, with_service
from tests.support.prerequisites import LIBNFTABLES, requires

pytestmark = requires(LIBNFTABLES)

VIP6 = IPv6Address("fd00::100")
type Services = tuple[VirtualService, ...]


@st.composite
def services(draw: st.DrawFn) -> Services:
    vips: list[Address] = [VIP6, *(VIP + it for it in draw(st.sets(st.integers(0, 3))))]
    offsets = st.sets(st.integers(10, 12)).map(sorted)
    return tuple(VirtualService(vip, tuple(vip + it for it in draw(offsets))) for vip in vips)


def serving(*counts: int) -> Services:
    """Return VIPs of both families with these numbers of backends."""
    return tuple(
        VirtualService(first + number, tuple(first + 1000 + it for it in range(count)))
        for first in (IPv4Address("10.0.0.1"), VIP6)
        for number, count in enumerate(counts)
    )


def listing(place: Path) -> list[str]:
    """Return the chains and sets of a namespace, whose order depends on their history."""
    return sorted(re.findall(r"(?ms)^\t\w.*?^\t}", shell(place, "nft list ruleset")))


def transact(transactions: tuple[bytes, ...]) -> None:
    with Channel(NETLINK_NETFILTER) as channel:
        for transaction in transactions:
            channel.transact(transaction)


@pytest.mark.promise("incremental-work")
@given(st.lists(services(), min_size=1, max_size=4))
@example([serving(0, 1, 3, 2), serving(2, 0, 1)])
@example([serving(1100, *[2] * 40)])  # several messages for a map, and several transactions
@settings(
    max_examples=5, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
def test_incremental_table_equals_table_from_scratch(
    tmp_path: Path, history: list[Services]
) -> None:
    place, nft = tmp_path / "namespace", LibraryNft()

    def check() -> None:
        before = vip_rules.emptied(vip_rules.render(history[0]))
        nft.run(vip_rules.full(before, 0))
        for after in map(vip_rules.render, history):
            firsts = {it.key: 1 for it in vip_rules.written(before, after)}
            transact(vip_messages.delta(before, vip_rules.starting_at(after, firsts)))
            before = after
        incremental = listing(place)
        nft.run(vip_rules.full(before, 1))
        assert incremental == listing(place) != []

    netns.create_namespace(place)
    try:
        netns.run_in_namespace(place, check)
    finally:
        netns.delete_namespace(place)


def test_incremental_node_tables_equal_tables_from_scratch(tmp_path: Path) -> None:
    """The driver would hide a rejected update by replacing the tables."""
    place, nft = tmp_path / "namespace", LibraryNft()
    web = (Replica("a", 1, 11), Replica("b", 2, 12))
    plain = desired_state(World(2, web, web, is_dual_stack=True).plan(1)).rules
    assert plain is not None
    access = Access(sources=("192.0.2.0/24",))
    routed = replace(plain, routed_sources=(IPv4Network("203.0.113.0/24"),))
    history = [
        replace(plain, ports=tuple(replace(it, access=access) for it in plain.ports)),
        plain,
        replace(plain, needed_ports=frozenset({(Protocol.UDP, 40000)})),
        routed,
        replace(routed, host_forwarding=HostForwarding(is_enabled=True)),
        replace(plain, peers=frozenset()),
    ]

    def check() -> None:
        before = ingress_rules.render(plain, MINIMAL_FEATURES)
        nft.run(ingress_rules.full(before, 0))
        for rules in history:
            after = ingress_rules.render(rules, MINIMAL_FEATURES)
            for transaction in ingress_rules.delta(before, after, 0):
                nft.run(transaction)
            incremental = listing(place)
            nft.run(ingress_rules.full(after, 0))
            assert incremental == listing(place) != []
            before = after

    netns.create_namespace(place)
    try:
        netns.run_in_namespace(place, check)
    finally:
        netns.delete_namespace(place)


def test_rejected_transaction_is_an_error(tmp_path: Path) -> None:
    place, before, after = tmp_path / "namespace", *(vip_rules.render(serving(n)) for n in (1, 2))
    netns.create_namespace(place)
    try:
        netns.run_in_namespace(place, lambda: LibraryNft().run(vip_rules.full(after, 0)))
        with pytest.raises(OSError, match="No such file"):  # only its first requests fail
            netns.run_in_namespace(place, lambda: transact(vip_messages.delta(before, after)))
    finally:
        netns.delete_namespace(place)


@pytest.mark.promise("balancing")
async def test_round_robin_continues_while_other_services_change(tmp_path: Path) -> None:
    web = tuple(Replica(name, 1, 11 + number) for number, name in enumerate("abc"))
    plan, answers = World(1, web, web).plan(1), list[str]()
    (network,) = plan.networks
    async with lab(tmp_path, nodes=1) as made:
        await made.nodes[1].apply(plan)
        await made.serve(*web)
        for number in range(6):
            answers.append((await tcp_request(made.sandbox(web[0]), VIP, TCP_PORT))[0])
            other = VirtualService(VIP + 1, tuple(it.address for it in web[: number % 3]))
            changed = replace(network, services=(*network.services, other))
            for _ in range(number % 2 + 1):
                await made.nodes[1].apply(replace(plan, networks=(changed,)))

    assert sorted(answers[:3]) == ["a", "b", "c"]
    assert answers[3:] == answers[:3]


async def test_one_more_service_takes_no_thread_or_flush_for_each_sandbox(tmp_path: Path) -> None:
    """Every call of libnftables and every scan of the conntrack table has a thread."""
    plan, threads = World(5, ports=()).plan(1), list[int]()
    async with lab(tmp_path, nodes=1) as made:
        node = made.nodes[1]
        await node.kill()
        driver = KernelDriver(node.directory, node=node.namespace)
        for first, end in ((0, 6), (7, 26)):
            for number in range(first, end):
                plan = with_service(plan, number)
            await driver.apply(plan)
            plan = with_service(plan, end)
            with patch("threading.Thread", wraps=Thread) as thread:
                assert not (await driver.apply(plan)).broken
            threads.append([it.kwargs["name"] for it in thread.call_args_list].count("netns"))
        assert not driver._flusher.queue

    assert threads[0] == threads[1]


async def test_only_sandboxes_with_connections_are_scanned(tmp_path: Path) -> None:
    plan = World(5, ports=()).plan(1)
    for number in range(16):
        plan = with_service(plan, number)
    async with lab(tmp_path, nodes=1) as made:
        node = made.nodes[1]
        await node.kill()
        await KernelDriver(node.directory, node=node.namespace).apply(plan)
        # A new driver replaces the tables, so they no longer show that there was no UDP flow.
        driver = KernelDriver(node.directory, node=node.namespace)
        with netns.open_socket_in(driver.sandbox_path("task5"), AF_INET, SOCK_DGRAM) as client:
            client.sendto(b"?", (str(plan.networks[0].services[1].vip), TCP_PORT))
        await driver.apply(with_service(plan, 16))
        await driver.apply(plan)

        deferred = driver._flusher.queue
        queued = [deferred.take() for _ in range(len(deferred))]
        assert [(type(it), it.sandbox) for it in queued if it] == [
            (FlushUnbalanced, "task5"),
            (FlushRemovedBackends, "task5"),
        ]
        assert driver.stats().flushed_flows == 1
