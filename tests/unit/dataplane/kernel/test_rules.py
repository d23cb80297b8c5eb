"""Tests of nftables rendering: golden files, and the equivalence of incremental and full updates.

`REWRITE=1 pytest ...` regenerates the golden files. Review the diff before committing it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from dataplane.access import Access
from dataplane.affinity import Balancing
from dataplane.guests import Guest, GuestState, TapDevice
from dataplane.kernel.guests import rules as guest_rules
from dataplane.kernel.rules import (
    access_rules,
    encryption_rules,
    ingress_rules,
    nft,
    policy_rules,
    vip_rules,
)
from dataplane.kernel.rules.family import IPV4, IPV6
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.plan import EncryptedPeer
from dataplane.policy import BridgePort, Callers, Policy, SourceCheck, SourceFilter
from dataplane.state import EncryptionState, desired_state
from tests.fakes.kernel import MINIMAL_FEATURES
from tests.netns.world import VIP, Replica, World

TESTDATA = Path(__file__).parent / "testdata"
WEB = (Replica("a", 1, 11), Replica("b", 2, 12), Replica("c", 3, 13))
WORLD = World(3, WEB, WEB)
ALL_FEATURES = KernelFeatures()


def check_golden(name: str, actual: str) -> None:
    path = TESTDATA / name
    if os.environ.get("REWRITE"):
        path.write_text(actual)
    assert actual == path.read_text()


def only(transactions: tuple[str, ...]) -> str:
    (text,) = transactions
    return text


def services(world: World) -> vip_rules.Rendered:
    return vip_rules.render(world.plan(1).networks[0].services)


def rules(world: World, kernel: KernelFeatures = ALL_FEATURES) -> ingress_rules.Rendered:
    found = desired_state(world.plan(1)).rules
    assert found is not None
    return ingress_rules.render(found, kernel)


def test_sandbox_table_matches_golden_file() -> None:
    check_golden("sandbox.nft", vip_rules.full(services(WORLD), 0))


def test_sandbox_delta_matches_golden_file() -> None:
    before, after = services(WORLD), services(replace(WORLD, backends=WEB[:2]))
    after = vip_rules.starting_at(after, {it.key: 1 for it in vip_rules.written(before, after)})
    check_golden("sandbox_change.nft", only(vip_rules.delta(before, after)))


def test_node_tables_match_golden_file() -> None:
    kernel = KernelFeatures(proxy_user_ids=(65523, 65524))
    check_golden("node.nft", ingress_rules.full(rules(WORLD, kernel), 0))


def test_flush_removes_the_chain_for_the_guard_first() -> None:
    """The kernel unregisters a table's chains in order, and the later ones run until their turn."""
    text = ingress_rules.full(rules(WORLD, ALL_FEATURES), 0)
    assert text.partition(" hook ")[0].rpartition(" chain ")[2].startswith("presence ")


def test_node_tables_omit_optional_features_on_minimal_kernel() -> None:
    text = ingress_rules.full(rules(WORLD, MINIMAL_FEATURES), 0)

    assert "ct timeout" not in text
    assert "netdev" not in text
    assert "chain postrouting_mark" in text


def test_sandbox_limits_unanswered_syns_if_the_kernel_can() -> None:
    assert "tcp ct timeout set unanswered" in vip_rules.full(services(WORLD), 0)
    assert "timeout" not in vip_rules.full(services(WORLD), 0, has_timeouts=False)


def test_sticky_port_uses_round_robin_on_a_kernel_without_hashes() -> None:
    plain = rules(WORLD, MINIMAL_FEATURES)
    sticky = replace(
        plain.rules,
        ports=tuple(replace(p, balancing=Balancing(is_sticky=True)) for p in plain.rules.ports),
    )
    assert "jhash" in ingress_rules.full(ingress_rules.render(sticky, ALL_FEATURES), 0)
    assert "jhash" not in ingress_rules.full(ingress_rules.render(sticky, MINIMAL_FEATURES), 0)


def test_node_delta_matches_golden_file() -> None:
    after = replace(WORLD, nodes=2, replicas=WEB[:2], backends=())
    text = only(ingress_rules.delta(rules(WORLD), rules(after), 1))
    check_golden("node_change.nft", text)


def test_rotation_changes_the_first_backend() -> None:
    (target,) = services(WORLD).targets[IPV4]

    assert [re.findall(r"0 : (\S+),", target.rules(turn)[-2])[0] for turn in range(4)] == [
        "198.19.0.11",
        "198.19.0.12",
        "198.19.0.13",
        "198.19.0.11",
    ]


def test_every_balancing_rule_has_a_fallback_without_map() -> None:
    """A packet can find the map empty during a rule update, and its connection would be refused."""
    for text in (vip_rules.full(services(WORLD), 0), ingress_rules.full(rules(WORLD), 0)):
        lines = text.splitlines()
        balancing = [number for number, line in enumerate(lines) if "map {" in line]
        assert balancing
        for number in balancing:
            alone = re.sub(r"numgen .* map { 0 : (\S+?)(?: \. (\d+))?, .*", r"\1:\2", lines[number])
            assert lines[number + 1] == alone.removesuffix(":")


def test_replacement_table_assumes_existing_udp_flows() -> None:
    noted = "elements = { udp }"
    for kind, rendered in ((vip_rules, services(WORLD)), (ingress_rules, rules(WORLD))):
        assert noted not in kind.full(rendered, 0, is_new=True)
        assert noted in kind.full(rendered, 0)
    assert noted not in only(ingress_rules.build(rules(WORLD), 0, is_new=True))
    assert noted in only(ingress_rules.build(rules(WORLD), 0, is_new=False))


def test_dns_redirect_is_rendered_without_services() -> None:
    assert "dport 53 dnat to 127.0.0.11:61053" in vip_rules.full(vip_rules.render(()), 0)


def test_digest_differs_for_different_contents() -> None:
    everything = {
        rules(world, kernel).digest
        for kernel in (
            ALL_FEATURES,
            MINIMAL_FEATURES,
            KernelFeatures(timeouts_s=(("established", 600),)),
        )
        for world in (
            WORLD,
            replace(WORLD, nodes=2),
            replace(WORLD, backends=WEB[:1]),
            replace(WORLD, ports=()),
            replace(WORLD, vxlan_port=4790),
        )
    }
    assert len(everything) == 15
    assert services(WORLD).digest == services(WORLD).digest


@dataclass
class Table:
    """A model of an nftables table's load-balancing chains, verdict map and reject set."""

    chains: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    served: dict[str, str] = field(default_factory=dict[str, str])
    rejected: set[str] = field(default_factory=set[str])

    def run(self, commands: Sequence[str]) -> None:
        """Apply the commands. A command that nft would reject fails an assertion."""
        for command in commands:
            verb, kind, rest = command.split(" ", 2)
            rest = rest.removeprefix(f"{BALANCER.table} ")
            if kind == "element":
                self._element(verb, rest)
            elif kind == "rule":
                chain, rule = rest.split(" ", 1)
                self.chains[chain].append(rule)
            elif verb == "add":
                self.chains.setdefault(rest, [])
            elif verb == "flush":
                self.chains[rest].clear()
            else:
                assert not self.chains[rest]
                assert rest not in self.served.values()
                del self.chains[rest]

    def _element(self, verb: str, rest: str) -> None:
        place, _, element = rest.partition(" { ")
        key, _, chain = element.removesuffix(" }").partition(" : goto ")
        if place == BALANCER.rejected:
            assert (key in self.rejected) == (verb == "delete")
            self.rejected ^= {key}
        elif verb == "add":
            assert chain in self.chains
            self.served[key] = chain
        else:
            assert self.served.pop(key) == chain


BALANCER = nft.Balancer("ip t", "vips", "ipv4_addr", "rejected")


@st.composite
def targets(draw: st.DrawFn) -> tuple[nft.Target, ...]:
    keys = draw(st.sets(st.integers(1, 5)))
    backends = st.sets(st.sampled_from("abc")).map(lambda found: tuple(sorted(found)))
    return tuple(
        nft.Target(f"vip_{key}", str(key), "", draw(backends), may_be_datagrams=key % 2 == 0)
        for key in sorted(keys)
    )


@given(st.lists(targets(), max_size=5))
def test_incremental_changes_equal_full_render(steps: list[tuple[nft.Target, ...]]) -> None:
    table = Table()
    before: tuple[nft.Target, ...] = ()
    for after in steps:
        for commands in nft.changes(BALANCER, before, after, 0):
            table.run(commands)
        before = after
        served = [target for target in before if target.backends]

        assert table.chains == {target.chain: target.rules(0) for target in served}
        assert table.served == {target.key: target.chain for target in served}
        assert table.rejected == {target.key for target in before if not target.backends}


def test_vip_without_backends_is_in_reject_set() -> None:
    text = vip_rules.full(services(replace(WORLD, backends=())), 0)

    assert f"elements = {{ {VIP} }}" in text


ONE, TWO = IPv4Address("10.0.1.1"), IPv4Address("10.0.1.2")


def test_encryption_table_matches_golden_file() -> None:
    peers = frozenset({EncryptedPeer(258, TWO, bytes(32))})
    state = EncryptionState(ONE, 51900, 1400, 4789, peers, frozenset({(TWO, 4097)}))
    check_golden("encryption.nft", encryption_rules.full(state))


def test_policy_tables_match_golden_files() -> None:
    policy = Policy((Callers(frozenset({ONE}), frozenset({TWO})),), frozenset({("tcp", 80)}))
    port = BridgePort("task", 0, "02:00:0a:00:01:01", (ONE,), SourceCheck.REQUIRED)
    check_golden("policy.nft", policy_rules.policy_table(policy).full())
    check_golden("sources.nft", policy_rules.source_table(SourceFilter(frozenset({port}))).full())


def test_guest_tables_match_golden_files() -> None:
    state = GuestState(Guest(TapDevice()), TWO, IPv4Network("10.0.1.0/24"), ONE, 1400, "shop")
    check_golden("guest.nft", guest_rules.sandbox_table(state).commands)
    check_golden("guest_host.nft", guest_rules.host_table(state, "hwg-shop").commands)


def test_restricted_port_denies_other_sources_in_both_address_families() -> None:
    access = Access(sources=("192.0.2.0/24",))
    assert access_rules.guard(access, IPV4) == ("ip saddr != { 192.0.2.0/24 } goto denied",)
    assert access_rules.guard(access, IPV6) == ("goto denied",)
