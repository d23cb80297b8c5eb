"""Tables are updated in place if possible, and are otherwise replaced in one transaction."""

import errno
import gc
import os
import re
import sys
from collections.abc import Generator
from contextlib import ExitStack
from pathlib import Path

import pytest

from dataplane.diff import SetRules, SetServices
from dataplane.kernel import netns
from dataplane.kernel.names import FLOW_TABLE, TABLE, sandbox_path
from dataplane.kernel.rules.confined_nft import ConfinedNft
from dataplane.kernel.rules.nft import TARGETS_MAX
from dataplane.kernel.rules.nftables import LibraryNft, NftError, release_memory
from dataplane.kernel.rules.rule_writer import RuleWriter
from dataplane.plan import Protocol, VirtualService
from dataplane.state import IngressRules, desired_state
from tests.fakes.kernel import MINIMAL_FEATURES
from tests.netns.commands import shell
from tests.netns.world import SUBNET6, VIP, World
from tests.support.prerequisites import LIBNFTABLES, requires

pytestmark = requires(LIBNFTABLES)

type Services = tuple[VirtualService, ...]
ONE = (VirtualService(VIP, (VIP + 1,)),)
TWO = (VirtualService(VIP, (VIP + 1, VIP + 2)),)
MANY = tuple(VirtualService(VIP + it, ()) for it in range(TARGETS_MAX + 1))
WIDE = VirtualService(VIP + 1, tuple(VIP + 2 + it for it in range(200)))
FIRST_BACKEND = re.compile(r"mod 200 map \{ 0 : (\S+),")
TOO_LONG = os.strerror(errno.EMSGSIZE)


class RecordingNft(ConfinedNft):
    """Records the accepted transactions, and starts no helper processes."""

    def __init__(self) -> None:
        super().__init__(LibraryNft())
        self.accepted: list[str] = []
        self.errors: list[str] = []
        """The messages with which the next transactions are rejected."""

    def run(self, commands: str, *, is_check: bool = False) -> None:
        if self.errors:
            raise NftError(self.errors.pop(0))
        LibraryNft().run(commands, is_check=is_check)
        self.accepted.append(commands)


class Tables:
    """A rule writer and one namespace, which serves as the node's or as a sandbox."""

    def __init__(self, directory: Path) -> None:
        self.place = sandbox_path(directory, "task")
        self.nft = RecordingNft()
        self.restart()

    def restart(self) -> None:
        self.writer = RuleWriter(self.place.parent, self.nft, MINIMAL_FEATURES)

    def set_rules(self, before: IngressRules | None, after: IngressRules) -> str:
        self.nft.accepted.clear()
        operation = SetRules(before, after, is_new=False)
        netns.run_in_namespace(self.place, lambda: self.writer.set_rules(operation))
        return shell(self.place, "nft list ruleset")

    def set_services(self, before: Services | None, after: Services) -> str:
        self.nft.accepted.clear()
        assert not self.writer.set_services([SetServices("task", before, after, is_new=False)])
        return shell(self.place, "nft list ruleset")

    def add_canary(self, table: str = f"ip {TABLE}") -> None:
        """Add a chain that disappears if the table is replaced."""
        shell(self.place, f"nft add chain {table} canary")


@pytest.fixture
def tables(tmp_path: Path) -> Generator[Tables]:
    made = Tables(tmp_path)
    netns.create_namespace(made.place)
    yield made
    netns.delete_namespace(made.place)


def publishing(*ports: int, vxlan_port: int = 4789) -> IngressRules:
    world = World(1, ports=tuple((Protocol.TCP, it, 80) for it in ports), vxlan_port=vxlan_port)
    rules = desired_state(world.plan(1)).rules
    assert rules is not None
    return rules


@pytest.mark.parametrize("event", ["none", "restart", "rejected update"])
def test_node_table_is_updated_in_place(tables: Tables, event: str) -> None:
    tables.set_rules(None, publishing(8001))
    tables.add_canary()
    if event == "restart":
        tables.restart()
    elif event == "rejected update":
        tables.nft.errors = [TOO_LONG, TOO_LONG]
        with pytest.raises(NftError):
            tables.set_rules(publishing(8001), publishing(8002))
    ruleset = tables.set_rules(publishing(8001), publishing(8003))

    assert set(re.findall(r"tcp \. (800\d)", ruleset)) == {"8003"}
    assert "canary" in ruleset
    assert FLOW_TABLE not in ruleset


def test_node_table_is_replaced_when_a_node_wide_setting_changes(tables: Tables) -> None:
    tables.set_rules(None, publishing())

    assert "dport 4789" not in tables.set_rules(publishing(), publishing(vxlan_port=4790))


def test_large_node_table_is_split_only_if_none_exists(tables: Tables) -> None:
    """An existing table would otherwise lack some of its ports for a moment."""
    large = publishing(*range(8000, 8002 + 2 * TARGETS_MAX, 2))  # not one range
    tables.set_rules(None, large)
    assert len(tables.nft.accepted) > 1
    tables.set_rules(None, large)
    assert len(tables.nft.accepted) == 1


def test_rejected_replacement_is_split_only_if_it_is_too_long(tables: Tables) -> None:
    tables.set_rules(None, publishing(8001))
    tables.nft.errors = ["Operation not supported"]
    with pytest.raises(NftError):
        tables.set_rules(None, publishing(8002))
    tables.nft.errors = [TOO_LONG]

    assert "tcp . 8002" in tables.set_rules(None, publishing(8002))


@pytest.mark.parametrize("is_writable", [False, True])
def test_sandbox_is_updated_in_place_and_through_nft_only_if_writable(
    tables: Tables, *, is_writable: bool
) -> None:
    tables.nft.writable = [tables.place] if is_writable else []
    assert str(VIP + 1) in tables.set_services(None, ONE)
    assert len(tables.nft.accepted) == 1
    assert (str(VIP) in tables.nft.accepted[0]) == is_writable
    tables.add_canary()
    ruleset = tables.set_services(ONE, TWO)

    assert str(VIP + 2) in ruleset
    assert "canary" in ruleset
    assert len(tables.nft.accepted) == is_writable


def test_vip_is_rejected_in_place_only_while_it_has_no_backend(tables: Tables) -> None:
    unserved = (VirtualService(VIP, ()),)
    tables.set_services(None, ONE)
    tables.add_canary()
    rejecting = tables.set_services(ONE, unserved)
    serving = tables.set_services(unserved, ONE)

    assert f"elements = {{ {VIP} }}" in rejecting
    assert f"elements = {{ {VIP} }}" not in serving
    assert "numgen" not in serving
    assert "canary" in serving


def test_large_table_of_a_writable_sandbox_is_split(tables: Tables) -> None:
    tables.nft.writable = [tables.place]

    assert str(MANY[-1].vip) in tables.set_services(None, MANY)
    assert len(tables.nft.accepted) > 1


def test_sandbox_tables_are_restored_by_an_update_after_a_flush(tables: Tables) -> None:
    tables.set_services(None, ONE)
    shell(tables.place, "nft flush ruleset")
    ruleset = tables.set_services(ONE, TWO)

    assert str(VIP + 2) in ruleset
    assert FLOW_TABLE in ruleset


def test_flow_records_survive_the_replacement_of_a_sandbox_table(tables: Tables) -> None:
    tables.set_services(None, ONE)
    tables.add_canary(f"inet {FLOW_TABLE}")

    assert "canary" in tables.set_services(None, TWO)


def test_ipv6_table_comes_and_goes_with_the_ipv6_vips(tables: Tables) -> None:
    dual_stack = (*ONE, VirtualService(SUBNET6[200], (SUBNET6[1],)))
    tables.set_services(None, ONE)

    assert str(SUBNET6[1]) in tables.set_services(ONE, dual_stack)
    assert "table ip6" not in tables.set_services(dual_stack, ONE)


def test_replaced_tables_start_at_the_backends_in_turn(tables: Tables) -> None:
    firsts = [FIRST_BACKEND.findall(tables.set_services(None, (WIDE,)))[0] for _ in range(4)]
    backends = list(map(str, WIDE.backends))

    assert "|".join(firsts) in "|".join(backends * 2)


def test_restored_tables_do_not_all_start_an_unchanged_vip_at_one_backend(tables: Tables) -> None:
    firsts: set[str] = set()
    for _ in range(5):
        firsts.update(FIRST_BACKEND.findall(tables.set_services((*ONE, WIDE), (*TWO, WIDE))))
        shell(tables.place, "nft flush ruleset")

    assert len(firsts) > 1


def test_new_sandbox_starts_at_the_backend_of_a_removed_one(tables: Tables) -> None:
    places = {it: sandbox_path(tables.place.parent, it) for it in ("kept", "removed", "new")}

    def first_backend(name: str) -> str:
        assert not tables.writer.set_services([SetServices(name, None, TWO, is_new=True)])
        (first,) = re.findall(r"mod 2 map \{ 0 : (\S+),", shell(places[name], "nft list ruleset"))
        return str(first)

    with ExitStack() as stack:
        for place in places.values():
            netns.create_namespace(place)
            stack.callback(netns.delete_namespace, place)
        kept = first_backend("kept")
        freed = first_backend("removed")
        tables.writer.forget(["removed"])

        assert first_backend("new") == freed != kept


def test_memory_of_a_removed_sandbox_is_released(tables: Tables) -> None:
    services = (*ONE, WIDE)
    references = sys.getrefcount(services)
    tables.set_services(None, services)
    tables.writer.forget(["task"])
    gc.collect()

    assert sys.getrefcount(services) == references


def test_turns_of_a_removed_vip_are_forgotten(tables: Tables) -> None:
    firsts: list[str] = []
    for _ in range(5):
        firsts += FIRST_BACKEND.findall(tables.set_services(None, (WIDE,)))
        tables.set_services(None, ONE)

    assert "|".join(firsts) not in "|".join(map(str, WIDE.backends * 2))


def test_release_of_memory_needs_no_glibc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dataplane.kernel.rules.nftables.libc", object)
    release_memory()
