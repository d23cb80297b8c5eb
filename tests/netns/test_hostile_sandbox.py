"""Whatever a task with NET_ADMIN does to its sandbox, the driver survives and serves the others."""

import asyncio
import contextlib
import os
import random
import socket
import struct
from collections.abc import AsyncGenerator, Generator
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest

from dataplane.kernel import netns, resets
from dataplane.kernel.counters import KernelMeter
from dataplane.kernel.driver import REPAIRS_PER_MINUTE_MAX
from dataplane.kernel.names import FILTER_TABLE, TABLE, is_port_name
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import DUMP_COST_MAX, NETLINK_NETFILTER, Channel
from dataplane.kernel.netlink.codec import (
    NLM_F_CREATE,
    NLM_F_REQUEST,
    Message,
    attribute,
    attribute_text,
    nested,
    pack_message,
    unpack_messages,
)
from dataplane.kernel.netlink.port_ids import PID_MASK
from dataplane.kernel.repairs import BURST
from dataplane.kernel.rules import confined_nft
from dataplane.kernel.rules.nftables import LibraryNft, NftError
from dataplane.kernel.watch import EVENTS_MAX, DriftWatcher
from dataplane.plan import NodePlan, VirtualService
from dataplane.policy import Callers, Policy
from tests.netns.commands import shell
from tests.netns.lab import Lab, lab, tcp_request
from tests.netns.wire import encode_plan
from tests.netns.world import NETWORK, TCP_PORT, VIP, Replica, World
from tests.support.prerequisites import LIBNFTABLES, requires

pytestmark = requires(LIBNFTABLES)

HOSTILE, GOOD, LATE = Replica("hostile", 1, 11), Replica("good", 1, 12), Replica("late", 1, 13)
BEFORE = World(1, (HOSTILE, GOOD), (GOOD,))
AFTER = World(1, (HOSTILE, GOOD, LATE), (LATE,))
OPEN = Policy((Callers(frozenset({GOOD.address})),))
_NEW_TABLE, _NEW_CHAIN, _NEW_RULE, _NEW_SET, _NEW_ELEMENT = 0, 3, 6, 9, 12
_INET, _IP = 1, 2
_NFTABLES_GROUP = 1 << 6
UNKNOWN_TYPEOF = bytes([3, 8, 0, 4]) + struct.pack("=I", 250) + bytes([1, 0])
"""A set's user data, whose `typeof` has the expression type 250. It crashes libnftables 1.0.6."""


def plan_of(world: World, policy: Policy | None = None) -> NodePlan:
    plan = world.plan(1)
    sandboxes = (
        replace(it, is_writable=True, has_user_namespace=True, policy=policy)
        if it.id == HOSTILE.name
        else it
        for it in plan.sandboxes
    )
    return replace(plan, sandboxes=tuple(sandboxes))


@pytest.fixture
async def one(tmp_path: Path) -> AsyncGenerator[Lab]:
    async with lab(tmp_path, nodes=1) as made:
        yield made


@pytest.fixture
def place(tmp_path: Path) -> Generator[Path]:
    """Yield a namespace that is pinned like a sandbox."""
    path = tmp_path / "t-hostile"
    netns.create_namespace(path, has_user_namespace=True)
    yield path
    netns.delete_namespace(path)


def be32(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack("!I", value))


def netfilter_socket(place: Path) -> socket.socket:
    return netns.open_socket_in(place, socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)


def create(sender: socket.socket, family: int, table: str, *objects: tuple[int, bytes]) -> None:
    """Send one transaction with (message type, attributes) pairs, bypassing libnftables."""
    header, subsystem = struct.pack("!BxH", family, 0), struct.pack("!BxH", 0, 10)
    in_table = header + attribute_text(1, table)
    middle = (Message(10 << 8 | kind, NLM_F_CREATE, in_table + body) for kind, body in objects)
    batch = (Message(16, 0, subsystem), *middle, Message(17, 0, subsystem))
    sender.send(b"".join(pack_message(it, 1, NLM_F_REQUEST) for it in batch))


def new_set(name: str, user_data: bytes, key_type: int = 7, length: int = 4) -> tuple[int, bytes]:
    key = be32(4, key_type) + be32(5, length)
    return _NEW_SET, attribute_text(2, name) + key + be32(10, 1) + attribute(13, user_data)


def add_crashing_set(place: Path, table: str = TABLE) -> None:
    with netfilter_socket(place) as sender:
        create(sender, _IP, table, (_NEW_TABLE, b""), new_set("crash", UNKNOWN_TYPEOF))


def add_routes(place: Path, count: int) -> None:
    def add() -> None:
        first = int(IPv4Address("10.0.0.0"))
        with Channel() as channel:
            routes = (rt.set_route(IPv4Network(first + n), index=1) for n in range(count))
            channel.request(rt.set_link(1), *routes)

    netns.run_in_namespace(place, add)


def ports(made: Lab) -> tuple[int, int]:
    """Return the numbers of veth pairs on the network's bridge and on the node."""
    node = made.nodes[1]
    on_bridge, on_node = (
        sum(is_port_name(name) for _, name in netns.run_in_namespace(it, socket.if_nameindex))
        for it in (node.directory / "netns" / f"n-{NETWORK}", node.namespace)
    )
    return on_bridge, on_node


async def check_others_are_updated(made: Lab, policy: Policy | None = None) -> dict[str, str]:
    """Start a task and move the VIP to it. Return the errors by sandbox."""
    reply = await made.nodes[1].request(encode_plan(plan_of(AFTER, policy)))
    assert reply.broken.keys() <= {HOSTILE.name}
    await made.serve(LATE)
    assert (await tcp_request(made.sandbox(GOOD), VIP, TCP_PORT))[0] == LATE.name
    made.stop(LATE.name)
    return reply.broken


async def test_writable_sandbox_gets_its_rules_from_the_helper(one: Lab) -> None:
    """Unlike the crash, this does not depend on the version of libnftables."""
    node, ports_used = one.nodes[1], frozenset({("tcp", 1), ("udp", 2), ("sctp", 3)})
    policy = replace(OPEN, published=ports_used)
    await node.apply(plan_of(replace(BEFORE, is_dual_stack=True), policy))
    after = plan_of(replace(AFTER, is_dual_stack=True), policy)
    with (
        netfilter_socket(one.sandbox(HOSTILE)) as ours,
        netfilter_socket(one.sandbox(GOOD)) as good,
    ):
        for listener in (ours, good):
            listener.bind((0, _NFTABLES_GROUP))
        await node.apply(after)
        helper, driver = (next(unpack_messages(it.recv(1 << 16))).port for it in (ours, good))
    assert driver & PID_MASK == node.pid
    assert helper & PID_MASK != node.pid
    await one.serve(LATE)
    assert (await tcp_request(one.sandbox(HOSTILE), VIP, TCP_PORT))[0] == LATE.name
    assert await node.apply(after) == 0


async def test_large_table_of_a_writable_sandbox_is_written_and_repaired(one: Lab) -> None:
    """In its user namespace, the helper cannot enlarge its socket buffer."""
    plan = plan_of(BEFORE)
    services = tuple(VirtualService(VIP + n, (GOOD.address, LATE.address)) for n in range(1000))
    plan = replace(plan, networks=(replace(plan.networks[0], services=services),))
    await one.nodes[1].apply(plan)
    shell(one.sandbox(HOSTILE), f"nft flush chain ip {TABLE} output_nat")
    await one.nodes[1].apply(plan)
    assert "@vips" in shell(one.sandbox(HOSTILE), f"nft list chain ip {TABLE} output_nat")


@pytest.mark.promise("net-admin")
@pytest.mark.parametrize("table", [TABLE, "other"])
async def test_driver_survives_a_set_that_crashes_libnftables(one: Lab, table: str) -> None:
    node = one.nodes[1]
    await node.apply(plan_of(BEFORE))
    add_crashing_set(one.sandbox(HOSTILE), table)
    broken = await check_others_are_updated(one)
    assert all("nftables exited with -11" in it for it in broken.values())  # if it has the bug
    if table == TABLE:
        await node.kill()
        await node.start()
        await node.request(encode_plan(plan_of(BEFORE)))
        assert ports(one) == (2, 2)
        await node.apply(plan_of(replace(BEFORE, replicas=(GOOD,))))
        assert ports(one) == (1, 1)


@pytest.mark.promise("net-admin")
async def test_sandbox_that_blocks_its_new_policy_is_disconnected(one: Lab) -> None:
    """The task hides its devices, and makes its socket the only one that may change the table."""
    await one.nodes[1].apply(plan_of(BEFORE, OPEN))
    place = one.sandbox(HOSTILE)
    with netfilter_socket(place) as owner:
        with one.nodes[1].paused():  # a repair would delete eth0 first
            owned = be32(2, 2)  # NFT_TABLE_F_OWNER
            create(owner, _INET, FILTER_TABLE, (2, b""), (_NEW_TABLE, owned))
            shell(place, "ip link set eth0 down; ip link set eth0 name hidden up")
        assert HOSTILE.name in await check_others_are_updated(one, Policy((Callers(),)))
        assert ports(one) == (2, 2)
    await one.nodes[1].apply(plan_of(AFTER, OPEN))
    assert ports(one) == (3, 3)


@pytest.mark.promise("net-admin")
async def test_renamed_interface_is_disconnected_from_its_network(one: Lab) -> None:
    plan = plan_of(BEFORE)
    await one.nodes[1].apply(plan)
    with one.nodes[1].paused():  # a repair would take the name eth0 first
        shell(
            one.sandbox(HOSTILE),
            r"""ip link set eth0 down; ip link set eth0 name "$(printf 'e\377\033')" up
            for name in eth0 eth00 eth٣ eth99; do ip link add $name type bridge; done""",
        )
    hostile = replace(plan.sandboxes[0], interfaces=(), numbers=(1,))
    await one.nodes[1].apply(replace(plan, sandboxes=(hostile, *plan.sandboxes[1:])))
    assert ports(one) == (1, 2)


def test_dumps_of_a_sandbox_share_one_budget(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def dump_repeatedly() -> None:
        with Channel() as channel:
            for _ in range(100):
                channel.dump(rt.list_links())

    monkeypatch.setattr("dataplane.kernel.netlink.channel.DUMP_COST_MAX", 1000)
    with pytest.raises(OSError, match="too many"):
        netns.run_in_namespace(place, dump_repeatedly)


def test_revocation_does_not_fail_the_sandbox_of_a_busy_server(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its callers decide how many conntrack entries it has, so they must not make it fail."""
    shell(
        place,
        """ip link set lo up; nft add table ip t
        nft 'add chain ip t c { type filter hook input priority 0; ct state new accept; }'""",
    )
    monkeypatch.setattr("dataplane.kernel.netlink.channel.DUMP_COST_MAX", 100)

    def revoke() -> None:
        with (
            socket.create_server(("127.0.0.1", 80)),
            socket.socket(type=socket.SOCK_DGRAM) as other,
            socket.create_connection(("127.0.0.1", 80), 5, ("127.0.0.2", 0)),
        ):
            for port in range(1000, 1200):
                other.sendto(b"", ("127.0.0.1", port))
            resets.reset_inbound({IPv4Address("127.0.0.2")})

    netns.run_in_namespace(place, revoke)


@pytest.mark.promise("node-shares")
async def test_sandbox_with_too_many_routes_fails_alone(one: Lab) -> None:
    await one.nodes[1].apply(plan_of(BEFORE, OPEN))
    await one.nodes[1].kill()
    add_routes(one.sandbox(HOSTILE), DUMP_COST_MAX // 2)
    await one.nodes[1].start()
    assert "too many" in (await check_others_are_updated(one, OPEN))[HOSTILE.name]
    assert ports(one) == (2, 2)  # its policy cannot be verified


@pytest.mark.promise("node-shares")
async def test_repairs_are_limited_for_each_sandbox(one: Lab) -> None:
    node, plan = one.nodes[1], BEFORE.plan(1)
    await node.apply(plan)

    async def is_repaired(replica: Replica) -> bool:
        netns.run_in_namespace(one.sandbox(replica), lambda: LibraryNft().run("flush ruleset"))
        return await node.apply(plan) > 0

    assert [await is_repaired(HOSTILE) for _ in range(BURST + 1)] == [*[True] * BURST, False]
    assert await is_repaired(GOOD)
    await check_others_are_updated(one)


async def test_deleted_interfaces_do_not_use_up_the_repairs_of_the_node(one: Lab) -> None:
    node, replicas = one.nodes[1], tuple(Replica(f"r{n}", 1, 11 + n) for n in range(BURST))
    await node.apply(World(1, replicas).plan(1))

    async def wait_for_repair(place: Path, damage: str) -> None:
        seen = (await node.request(b"status\n")).operations
        shell(place, damage)
        async with asyncio.timeout(20):  # the limit would take most of a minute
            while (await node.request(b"status\n")).operations == seen:
                await asyncio.sleep(0.02)

    for number in range(REPAIRS_PER_MINUTE_MAX):
        await wait_for_repair(one.sandbox(replicas[number % BURST]), "ip link delete eth0")
    await wait_for_repair(node.namespace, "nft flush ruleset")


@pytest.mark.parametrize("is_dual_stack", [False, True])
async def test_vpn_client_keeps_its_own_default_route(one: Lab, *, is_dual_stack: bool) -> None:
    """Like OpenVPN's `redirect-gateway`, which first adds a route to its server."""
    plan, place = plan_of(replace(BEFORE, is_dual_stack=is_dual_stack)), one.sandbox(HOSTILE)
    await one.nodes[1].apply(plan)
    shell(
        place,
        """ip route add 192.0.2.1 via $(ip route show default | cut -d' ' -f3)
        ip link add tun0 up type bridge; ip route replace default dev tun0
        if ip -6 route show default | grep -q .; then ip -6 route replace default dev lo; fi""",
    )
    await one.nodes[1].request(b"invalidate\n")
    assert await one.nodes[1].apply(plan) == 0
    assert "tun0" in shell(place, "ip route show default")

    shell(place, "ip link delete tun0")
    await one.nodes[1].apply(plan)
    assert "eth1" in shell(place, "ip route show default")


@pytest.mark.promise("node-shares")
def test_flood_of_notifications_implicates_only_its_sandbox(place: Path, tmp_path: Path) -> None:
    def watch() -> None:
        with contextlib.closing(DriftWatcher(tmp_path)) as watcher:
            watcher.follow()
            with netfilter_socket(place) as sender:
                sender.bind((os.getpid() + 1, 0))  # as another process
                with contextlib.suppress(ConnectionRefusedError):
                    sender.sendto(b"forged", (0, _NFTABLES_GROUP))
                assert not watcher.read_drift().sandboxes
                for number in range(EVENTS_MAX):
                    create(sender, _IP, f"own{number}", (_NEW_TABLE, b""))
            drift = watcher.read_drift()
            assert (bool(drift), drift.sandboxes) == (False, {"hostile": True})

    netns.create_namespace(node := tmp_path / "node")
    try:
        netns.run_in_namespace(node, watch)
    finally:
        netns.delete_namespace(node)


def test_task_cannot_forge_netlink_responses(place: Path) -> None:
    def forge() -> None:
        with (
            Channel(NETLINK_NETFILTER) as channel,
            netfilter_socket(place) as sender,
            pytest.raises(ConnectionRefusedError),
        ):
            sender.sendto(b"forged", channel._socket.getsockname())

    netns.run_in_namespace(place, forge)


def run_compromised(place: Path, monkeypatch: pytest.MonkeyPatch, code: str) -> None:
    """Run `code` in a helper, at the point where libnftables would read the ruleset."""
    patch = (
        f"it.LibraryNft.run_in_this_thread = lambda *_, **__: exec({code!r}, globals()); it.main()"
    )
    program = "import ctypes, socket; " + confined_nft._PROGRAM.replace("it.main()", patch)
    monkeypatch.setattr(confined_nft, "_PROGRAM", program)
    nft = confined_nft.ConfinedNft(LibraryNft())
    nft.writable = [place]
    netns.run_in_namespace(place, lambda: nft.run(""))


ESCAPES = """
netfilter = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12)
for attempt in (
    lambda: open("/etc/passwd"),
    lambda: socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE),
    lambda: socket.socket(socket.AF_UNIX),
    lambda: socket.socket(),
    lambda: netfilter.setsockopt(socket.SOL_SOCKET, 32, 1),  # SO_SNDBUFFORCE: the host's NET_ADMIN
    lambda: it.os.kill(1, 0),
    it.os.fork,
    lambda: bytearray(it.MEMORY_BYTES_MAX),
    lambda: [it.os.write(1, bytes(4096)) for _ in range(2)],
):
    try:
        attempt()
    except (OSError, MemoryError):
        continue
    it.os._exit(9)
"""


def test_helper_applies_checks_and_rejects_transactions(place: Path) -> None:
    nft = confined_nft.ConfinedNft(LibraryNft())
    nft.writable = [place]
    netns.run_in_namespace(place, lambda: nft.run("add table ip checked", is_check=True))
    netns.run_in_namespace(place, lambda: nft.run("add table ip added"))
    with pytest.raises(NftError, match="No such file"):
        netns.run_in_namespace(place, lambda: nft.run("delete table ip absent"))

    assert shell(place, "nft list tables") == "table ip added\n"
    assert nft.written == {place}


def test_helper_runs_in_a_sandbox_without_its_own_user_namespace(tmp_path: Path) -> None:
    path, nft = tmp_path / "t-plain", confined_nft.ConfinedNft(LibraryNft())
    nft.writable = [path]
    netns.create_namespace(path)
    try:
        netns.run_in_namespace(path, lambda: nft.run("add table ip added"))
        assert shell(path, "nft list tables") == "table ip added\n"
    finally:
        netns.delete_namespace(path)


def test_helper_runs_nothing_if_it_cannot_join_the_user_namespace(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel refuses `setns` to a process with several threads."""
    thread = "import _thread, time; _thread.start_new_thread(time.sleep, (60,)); "
    monkeypatch.setattr(confined_nft, "_PROGRAM", thread + confined_nft._PROGRAM)
    nft = confined_nft.ConfinedNft(LibraryNft())
    nft.writable = [place]
    with pytest.raises(OSError, match="exited with 1 "):
        netns.run_in_namespace(place, lambda: nft.run("add table ip added"))

    assert shell(place, "nft list tables") == ""


def test_helper_keeps_no_namespace_open(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    code = f"""
for descriptor in range(20):
    try:
        assert it.os.fstat(descriptor).st_dev != {place.stat().st_dev}
    except OSError:
        pass
"""
    run_compromised(place, monkeypatch, code)


@pytest.mark.promise("net-admin")
def test_helper_is_confined(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run_compromised(place, monkeypatch, ESCAPES)


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("ctypes.string_at(0)", "exited with -11"),
        ("it.subprocess.time.sleep(60)", "timed out"),
        ("while True: pass", "exited with -27"),  # SIGPROF
    ],
)
def test_helper_that_crashes_or_hangs_is_an_error(
    place: Path, monkeypatch: pytest.MonkeyPatch, code: str, error: str
) -> None:
    monkeypatch.setattr(confined_nft, "TIMEOUT_S", 0.2 if error == "timed out" else 60)
    with pytest.raises(OSError, match=error):
        run_compromised(place, monkeypatch, code)


def random_user_data(rng: random.Random, depth: int = 2) -> bytes:
    """Return type-length-value attributes like libnftnl's, with arbitrary contents."""
    values = [
        random_user_data(rng, depth - 1)
        if depth and rng.random() < 0.5
        else struct.pack("=I", rng.choice((rng.randrange(40), 250, rng.getrandbits(32))))
        for _ in range(rng.randrange(4))
    ]
    return b"".join(bytes([rng.randrange(8), len(it)]) + it for it in values)


def random_objects(rng: random.Random) -> list[tuple[int, bytes]]:
    """Return a set with an element, or a chain with a rule. Some have hivewire's own names."""
    name = rng.choice(("balanced", "refused", "vips", "vip_198_19_0_200", "input", "x\x1b\xff"))
    data, length = random_user_data(rng), rng.choice((1, 4, 16, 64))
    packets = attribute(2, rng.randbytes(8))
    counter = attribute_text(1, "counter") + nested(2, packets)
    if rng.random() < 0.5:
        element = nested(1, nested(1, attribute(1, rng.randbytes(length))), nested(7, counter))
        user_data = rng.choice((data, data, UNKNOWN_TYPEOF))
        return [
            new_set(name, user_data, rng.getrandbits(rng.choice((6, 32))), length),
            (_NEW_ELEMENT, attribute_text(2, name) + nested(3, element)),
        ]
    value = nested(2, attribute(1, rng.randbytes(min(length, 16))))
    immediate = attribute_text(1, "immediate") + nested(2, be32(1, 1), value)
    expressions = nested(4, nested(1, counter), nested(1, immediate))
    return [
        (_NEW_CHAIN, attribute_text(3, name) + attribute(12, data)),
        (_NEW_RULE, attribute_text(2, name) + expressions + attribute(7, data)),
    ]


@pytest.mark.promise("net-admin")
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 20))]
)
async def test_driver_and_meter_survive_random_rulesets(one: Lab, seed: int) -> None:
    node, rng = one.nodes[1], random.Random(seed)
    await node.apply(plan_of(BEFORE, OPEN))
    with netfilter_socket(one.sandbox(HOSTILE)) as sender:
        for family, table in ((_IP, TABLE), (_INET, FILTER_TABLE), (_IP, "other")):
            create(sender, family, table, (_NEW_TABLE, b""), (2, b""), (_NEW_TABLE, b""))
            for _ in range(4):
                create(sender, family, table, *random_objects(rng))
    meter = KernelMeter(node.directory, node.namespace, plan_of(BEFORE, OPEN))
    assert GOOD.name in (await meter.counters()).sandboxes
    assert all(count < 1 << 63 for count in (await meter.filtered()).denied.values())
    assert frozenset({str(GOOD.address)}) in next(
        iter((await meter.backends([f"{NETWORK}/{VIP}"])).values())
    )
    await check_others_are_updated(one, OPEN)
