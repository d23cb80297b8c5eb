"""The driver reads a sandbox again only when it has changed, or when it is its turn."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncGenerator
from dataclasses import replace
from itertools import chain, repeat
from pathlib import Path
from unittest.mock import DEFAULT, patch

import pytest

from dataplane.driver import DriverError
from dataplane.egress import EgressPolicy
from dataplane.kernel import observe
from dataplane.kernel.driver import REREAD_S, KernelDriver
from dataplane.kernel.executor import Executor
from dataplane.kernel.host import forwarding
from dataplane.kernel.host.uplink import address_changes
from dataplane.kernel.names import TABLE, egress_table, sandbox_of
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, NETLINK_ROUTE
from dataplane.kernel.netns import open_socket_in, run_in_namespace
from dataplane.kernel.rules import ingress_rules, vip_rules
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.plan import NodePlan
from tests.netns.commands import shell
from tests.netns.lab import lab
from tests.netns.world import Replica, World, with_service

NAMES = ("a", "b", "c", "d")
REPLICAS = tuple(Replica(name, 1, 11 + number) for number, name in enumerate(NAMES))
FORWARDING = "/proc/sys/net/ipv4/conf/eth0/forwarding"
PLAN = World(1, REPLICAS).plan(1)


@pytest.fixture
async def driver(tmp_path: Path) -> AsyncGenerator[KernelDriver]:
    async with lab(tmp_path, nodes=1) as made, asyncio.TaskGroup() as group:
        node = made.nodes[1]
        await node.kill()
        started = KernelDriver(node.directory, node=node.namespace)
        running = group.create_task(started.run())
        await started.apply(PLAN)
        yield started
        running.cancel()
        await started.close()


@pytest.fixture
def node(tmp_path: Path) -> Path:
    """Return the namespace of the driver's node."""
    return tmp_path / "node1"


async def read_by_next_apply(driver: KernelDriver, plan: NodePlan = PLAN) -> list[str]:
    with patch.object(observe, "run_in_namespace", wraps=run_in_namespace) as entered:
        assert not (await driver.apply(plan)).broken
    return sorted(filter(None, (sandbox_of(it.args[0]) for it in entered.call_args_list)))


async def test_deleted_interface_makes_the_driver_read_only_its_sandbox(
    driver: KernelDriver,
) -> None:
    # This waits for the background repair, which reads everything if it sees half of a deletion.
    assert await read_by_next_apply(driver) == []
    for name, device in (*((it, "eth0") for it in NAMES), ("a", "eth1")):
        shell(driver.sandbox_path(name), f"ip link delete {device}")

        assert await read_by_next_apply(driver) == [name]
        assert "inet" in shell(driver.sandbox_path(name), f"ip address show {device}")


async def test_change_during_an_apply_is_noticed(driver: KernelDriver) -> None:
    def interfere(*_: object) -> list[object]:
        shell(driver.sandbox_path("b"), "ip address flush dev eth0")
        return []

    with patch.object(Executor, "needless", interfere):
        await driver.apply(PLAN)

    assert await read_by_next_apply(driver) == ["b"]


@pytest.mark.parametrize(
    ("damage", "show"),
    [
        ("ip rule delete priority 18520", "ip rule"),
        ("ip route flush table 18520", "ip -4 route show table all"),
        ("ip link set vx-ing down", "ip -4 route show table all"),
        (f"echo 0 >{FORWARDING}", f"cat {FORWARDING}"),
    ],
    ids=["rule", "route", "link", "forwarding"],
)
async def test_change_of_the_node_during_an_apply_is_repaired(
    driver: KernelDriver, node: Path, damage: str, show: str
) -> None:
    def interfere(*_: object) -> list[object]:
        shell(node, damage)
        return []

    before = shell(node, show)
    with patch.object(Executor, "needless", interfere):
        await driver.apply(PLAN)

    async with asyncio.timeout(REREAD_S / 2):
        while shell(node, show) != before:
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("has_egress_hook", [True, False])
async def test_each_throw_route_is_repaired(tmp_path: Path, *, has_egress_hook: bool) -> None:
    """They have no interface, so systemd-networkd deletes them (`ManageForeignRoutes`)."""
    plan = World(2, REPLICAS[:1], is_dual_stack=True).plan(1)
    async with lab(tmp_path, nodes=1) as made:
        node = made.nodes[1]
        await node.kill()
        kernel = KernelFeatures(has_egress_hook=has_egress_hook)
        driver = KernelDriver(node.directory, node=node.namespace, kernel=kernel)

        def throw_routes() -> list[str]:
            routes = shell(node.namespace, "ip route show table all").splitlines()
            return sorted(it for it in routes if it.startswith("throw "))

        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(driver.close)
            await driver.apply(plan)
            before = throw_routes()
            assert len(before) >= (3 if has_egress_hook else 5)
            for route in before:
                shell(node.namespace, f"ip route delete {route.partition(' proto')[0]}")
                await driver.invalidate()
                await driver.apply(plan)
                assert throw_routes() == before


async def test_own_changes_cause_no_read(driver: KernelDriver, tmp_path: Path) -> None:
    def subscribe() -> None:
        with contextlib.suppress(StopIteration):
            anext(changes).send(None)

    changes = address_changes()  # the daemon keeps this netlink socket open
    run_in_namespace(tmp_path / "node1", subscribe)
    remote = Replica("remote", 2, 21)
    before = driver.stats().observations
    for world in (World(2, (*REPLICAS, remote)), World(2, (REPLICAS[0], remote)), World(1)) * 2:
        await driver.apply(world.plan(1))
    await changes.aclose()

    assert driver.stats().observations == before


async def test_change_that_coincides_with_a_read_replaces_no_table(driver: KernelDriver) -> None:
    plan = with_service(World(5, ports=()).plan(1), 0)
    await driver.apply(plan)
    await driver.invalidate()
    plan = with_service(plan, 1)
    with (
        patch.object(vip_rules, "full", wraps=vip_rules.full) as of_sandbox,
        patch.object(ingress_rules, "full", wraps=ingress_rules.full) as of_node,
    ):
        assert await read_by_next_apply(driver, plan) == ["task0"]

    assert (of_sandbox.call_count, of_node.call_count) == (0, 0)
    added = plan.networks[0].services[-1].vip
    assert f"{added} : goto" in shell(driver.sandbox_path("task0"), "nft list ruleset")


def allowing(*entries: str, plan: NodePlan = PLAN) -> NodePlan:
    restricted = (replace(it, egress=EgressPolicy(entries)) for it in plan.sandboxes)
    return replace(plan, sandboxes=tuple(restricted))


@pytest.mark.parametrize("family", [NETLINK_NETFILTER, NETLINK_ROUTE], ids=["nftables", "routes"])
async def test_own_changes_are_not_repaired_while_another_thread_uses_netlink(
    driver: KernelDriver, node: Path, family: int, caplog: pytest.LogCaptureFixture
) -> None:
    """The kernel gives the PID as a port ID only to the first socket of a process."""
    plan = allowing("a.test:1", plan=World(2, (*REPLICAS, Replica("remote", 2, 21))).plan(1))
    before = driver.stats().observations
    with contextlib.ExitStack() as stack:
        for place in (node, driver.sandbox_path("a")):
            reader = open_socket_in(place, socket.AF_NETLINK, socket.SOCK_RAW, family)
            stack.enter_context(reader).bind((0, 0))
        await driver.apply(plan)
    await driver.apply(plan)

    assert "repaired external changes" not in caplog.text
    assert driver.stats().observations == before


def blocklist(size: int) -> str:
    """Return the nft commands with which another program loads a set of addresses."""
    addresses = ", ".join(f"10.9.{it // 256}.{it % 256}" for it in range(size))
    return f"table ip ban {{ set banned {{ type ipv4_addr; elements = {{ {addresses} }}; }}; }}"


async def test_flood_of_changes_to_a_foreign_table_is_no_drift(
    driver: KernelDriver, node: Path
) -> None:
    await driver.apply(PLAN)
    before = driver.stats().observations
    shell(node, f"nft '{blocklist(3000)}'")
    await driver.apply(PLAN)

    assert driver.stats().observations == before


async def test_change_amid_those_to_a_foreign_table_is_repaired(
    driver: KernelDriver, node: Path
) -> None:
    long_rule = f"table ip ban {{ chain long {{ {'counter ' * 10}; }}; }}"  # over 255 bytes
    for size in (1, 60, 3000):
        damage = f"add rule ip {TABLE} transit tcp dport 12345 drop"
        shell(node, f"nft '{blocklist(size)}; {long_rule}; {damage}; delete table ip ban'")
        await driver.apply(PLAN)

        assert "dport 12345" not in shell(node, f"nft list chain ip {TABLE} transit")


async def test_policy_change_that_coincides_with_a_read_keeps_its_table(
    driver: KernelDriver, node: Path
) -> None:
    show_handle = f"nft --handle list table inet {egress_table('a')} | grep ^table"
    await driver.apply(allowing("a.test:1"))
    before = shell(node, show_handle)
    await driver.invalidate(is_partial=True)
    await driver.apply(allowing("a.test:1", "b.test:1"))

    assert shell(node, show_handle) == before


async def test_late_ipv6_route_of_the_kernel_is_no_change(driver: KernelDriver) -> None:
    """The kernel adds the local route of an address in the background."""
    plan = World(1, REPLICAS, is_dual_stack=True).plan(1)
    await driver.apply(plan)
    place = driver.sandbox_path("a")
    shell(place, "ip address add fd00::1/128 dev eth0 noprefixroute")
    shell(place, "until ip -6 route show table local | grep -q fd00::1; do sleep 0.01; done")

    assert await read_by_next_apply(driver, plan) == []


async def test_sandboxes_take_turns_in_the_periodic_read(
    driver: KernelDriver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dataplane.kernel.apply.known_state.REREAD_SANDBOXES", 2)
    read: list[list[str]] = []
    for size in (4, 4, 3, 4):  # the turns do not depend on the number of sandboxes
        plan = World(1, REPLICAS[:size]).plan(1)
        await driver.apply(plan)
        await driver.invalidate(is_partial=True)
        read.append(await read_by_next_apply(driver, plan))

    assert read == [["a", "b"], ["c", "d"], ["a", "b"], ["a", "c"]]
    await driver.invalidate(is_partial=True)
    await driver.invalidate()
    assert await read_by_next_apply(driver) == list(NAMES)


async def wait_for_text(place: Path, command: str, text: str) -> str:
    async with asyncio.timeout(REREAD_S / 2):
        while text not in (shown := shell(place, command)):
            await asyncio.sleep(0.05)
    return shown


async def flush_and_wait(node: Path) -> str:
    shell(node, "nft flush ruleset")
    return await wait_for_text(node, "nft list tables", f"table ip {TABLE}\n")


async def test_repair_does_not_return_to_the_plan_before_a_failed_one(
    driver: KernelDriver, node: Path
) -> None:
    restricted = tuple(replace(it, egress=EgressPolicy()) for it in PLAN.sandboxes)
    await driver.invalidate()
    with patch.object(forwarding, "enable", side_effect=OSError), pytest.raises(DriverError):
        await driver.apply(replace(PLAN, sandboxes=restricted))

    assert egress_table("a") in await flush_and_wait(node)


@pytest.mark.usefixtures("driver")
async def test_failed_repair_is_retried(node: Path) -> None:
    outcomes = chain([OSError], repeat(DEFAULT))
    with patch("dataplane.kernel.driver.observe", wraps=observe.observe, side_effect=outcomes):
        await flush_and_wait(node)


async def test_forwarding_is_watched_while_the_state_is_not_cached(
    driver: KernelDriver, node: Path
) -> None:
    await driver.invalidate()
    shell(node, "echo 1 >/proc/sys/net/ipv4/ip_forward")
    await wait_for_text(node, f"nft list chain ip {TABLE} transit", "\taccept\n")
