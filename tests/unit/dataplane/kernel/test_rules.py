"""Tests of nftables rendering: golden files, and the equivalence of incremental and full updates.

`REWRITE=1 pytest ...` regenerates the golden files. Review the diff before committing it.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from dataplane.access import Access
from dataplane.addressing import GATEWAY_POOL, ingress_address
from dataplane.affinity import Balancing
from dataplane.egress import EgressPolicy
from dataplane.guests import Guest, GuestState, TapDevice
from dataplane.kernel.guests import rules as guest_rules
from dataplane.kernel.rules import (
    access_rules,
    egress_rules,
    encryption_rules,
    filter_rules,
    ingress_rules,
    nft,
    policy_rules,
    vip_rules,
)
from dataplane.kernel.rules.family import IPV4, IPV6, node_families
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.plan import EncryptedPeer, Peer, Protocol, PublishedPort, VirtualService
from dataplane.policy import BridgePort, Callers, Policy, SourceCheck, SourceFilter
from dataplane.state import (
    EgressState,
    EncryptionState,
    HostForwarding,
    IngressRules,
    desired_state,
)
from tests.fakes.kernel import MINIMAL_FEATURES
from tests.netns.world import VIP, Replica, World

pytestmark = pytest.mark.promise("node-shares")
TESTDATA = Path(__file__).parent / "testdata"
WEB = (Replica("a", 1, 11), Replica("b", 2, 12), Replica("c", 3, 13))
WORLD = World(3, WEB, WEB)
DUAL_STACK = replace(WORLD, is_dual_stack=True)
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
    assert "ct timeout" not in vip_rules.full(services(WORLD), 0, has_timeouts=False)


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

    chains: dict[str, list[str]] = field(default_factory=dict)
    served: dict[str, str] = field(default_factory=dict)
    rejected: set[str] = field(default_factory=set)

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
@example([(nft.Target("vip_1", "1", "", (), may_be_datagrams=it),) for it in (False, True)])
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


def test_port_that_admits_a_whole_address_family_has_no_guard_in_it() -> None:
    assert access_rules.guard(Access(sources=("0.0.0.0/0",)), IPV4) == ()


NODE = rules(WORLD).rules
TCP = next(it for it in NODE.ports if it.protocol is Protocol.TCP)
ONE6 = IPv6Address("fd00::1")
RESTRICTED = Access(sources=("192.0.2.0/24",))
STICKY = Balancing(is_sticky=True)


def render(node: IngressRules) -> ingress_rules.Rendered:
    return ingress_rules.render(node, ALL_FEATURES)


def test_dual_stack_node_tables_match_golden_file() -> None:
    node = replace(
        rules(DUAL_STACK).rules,
        host_forwarding6=HostForwarding(is_enabled=True, exceptions=frozenset({"eth1"})),
        gossip_endpoints=frozenset({(ONE, 7946), (ONE6, 7946)}),
        port_owners=frozenset({(ONE, Protocol.UDP, 8080), (ONE6, Protocol.UDP, 8080)}),
    )
    kernel = KernelFeatures(proxy_user_ids=(65523,))
    check_golden("node_dual_stack.nft", ingress_rules.full(ingress_rules.render(node, kernel), 0))


def test_dual_stack_sandbox_tables_match_golden_file() -> None:
    vips = (VirtualService(ONE, (TWO,)), VirtualService(ONE6, (ONE6 + 1, ONE6 + 2)))
    check_golden("sandbox_dual_stack.nft", vip_rules.full(vip_rules.render(vips), 0))


def test_minimal_kernel_needs_no_socket_match_and_clears_marks_in_postrouting() -> None:
    kernel = replace(MINIMAL_FEATURES, proxy_user_ids=(65523,))
    text = ingress_rules.full(rules(WORLD, kernel), 0)

    assert "meta skuid 65523 accept" in text
    assert re.search(rf"oifname {filter_rules.TUNNEL} meta mark .* meta mark set 0\n", text)


def test_only_local_tcp_backends_of_a_restricted_port_are_restricted_targets() -> None:
    ports = tuple(replace(it, access=RESTRICTED) for it in NODE.ports)
    found = filter_rules.elements(replace(NODE, ports=ports), IPV4)

    assert found["restricted_targets"] == {f"{WEB[0].gateway_address} . {TCP.backends[0].port}"}


def test_proxy_is_reachable_through_the_tunnel_only_over_ipv4() -> None:
    proxy = ingress_address(1, GATEWAY_POOL)
    node = replace(rules(DUAL_STACK).rules, ingress_targets=frozenset({(proxy, Protocol.TCP, 443)}))
    found = [filter_rules.elements(node, it)["ingress_targets"] for it in node_families(node.base)]

    assert found == [{f"{proxy} . tcp . 443"}, set()]


def test_filter_lists_only_the_needed_ports_that_source_nat_can_pick() -> None:
    node = replace(NODE, needed_ports=frozenset({(Protocol.UDP, 53), (Protocol.UDP, 40000)}))

    assert filter_rules.elements(node, IPV4)["needed_ports"] == {"udp . 40000"}


def test_vxlan_is_not_accepted_from_a_shared_address() -> None:
    peers = frozenset({Peer(2, ONE), Peer(3, TWO, is_shared=True), Peer(4, ONE6)})
    text = ingress_rules.full(render(replace(NODE, peers=peers)), 0)

    assert "\n".join(nft.set_block("senders", "type ipv4_addr; size 4094", [str(ONE)])) in text


def test_mss_is_clamped_only_if_the_encrypted_tunnel_is_narrow() -> None:
    for is_behind_nat in (False, True):
        base = replace(NODE.base, is_encrypted=True, is_behind_nat=is_behind_nat)
        text = ingress_rules.full(render(replace(NODE, base=base)), 0)
        assert ("chain mss_in" in text) == is_behind_nat


@pytest.mark.parametrize(
    "port",
    [replace(TCP, access=Access(addresses=(f"{ONE}/32",))), replace(TCP, reserved=(str(ONE),))],
    ids=["bound", "reserved"],
)
def test_port_without_backends_refuses_nothing_if_it_leaves_addresses_to_the_host(
    port: PublishedPort,
) -> None:
    assert render(replace(NODE, ports=(port,))).targets[IPV4]
    assert not render(replace(NODE, ports=(replace(port, backends=()),))).targets[IPV4]


def test_port_has_no_ipv6_rule_unless_its_replicas_listen_on_ipv6() -> None:
    rendered = render(replace(rules(DUAL_STACK).rules, ports=(TCP,)))

    assert [len(it) for it in rendered.targets.values()] == [1, 0]


@pytest.mark.parametrize("balancing", [Balancing(), STICKY], ids=["round-robin", "sticky"])
def test_port_with_one_backend_needs_no_map(balancing: Balancing) -> None:
    port = replace(TCP, backends=TCP.backends[:1], balancing=balancing)
    (target,) = render(replace(NODE, ports=(port,))).targets[IPV4]

    assert " map " not in "".join(target.rules(0))


def test_digest_covers_stickiness_and_shared_addresses() -> None:
    nodes = (
        NODE,
        replace(NODE, ports=tuple(replace(it, balancing=STICKY) for it in NODE.ports)),
        replace(NODE, peers=frozenset(replace(it, is_shared=True) for it in NODE.peers)),
    )

    assert len({render(it).digest for it in nodes}) == len(nodes)


@pytest.mark.parametrize(
    ("count", "balancing", "needed", "is_split"),
    [
        (nft.TARGETS_MAX, Balancing(), 0, False),
        (nft.TARGETS_MAX + 1, Balancing(), 0, True),
        (nft.STICKY_TARGETS_MAX + 1, STICKY, 0, True),
        (0, Balancing(), 3000, True),
    ],
)
def test_new_table_is_split_into_transactions_only_if_it_is_large(
    count: int, balancing: Balancing, needed: int, *, is_split: bool
) -> None:
    node = replace(
        NODE,
        ports=tuple(replace(TCP, port=1 + it, balancing=balancing) for it in range(count)),
        needed_ports=frozenset((Protocol.UDP, 1 + 2 * it) for it in range(needed)),
    )

    assert (len(ingress_rules.build(render(node), 0, is_new=True)) > 1) == is_split


def test_update_restarts_only_the_round_robins_that_it_writes() -> None:
    kept, old = VirtualService(ONE, (ONE, TWO)), VirtualService(TWO, (ONE,))
    before = vip_rules.render((kept, old, VirtualService(VIP, (ONE,))))
    after = vip_rules.render((kept, replace(old, backends=(ONE, TWO))))
    written = vip_rules.written(before, after)
    started = vip_rules.starting_at(after, {it.key: 1 for it in written})

    assert written == [after.vips[1]]
    assert [it.backends[0] for it in started.vips] == [str(ONE), str(TWO)]
    assert vip_rules.written(None, after) == after.vips


def test_first_ipv6_vip_replaces_the_tables_of_a_sandbox() -> None:
    kept = VirtualService(ONE, (ONE, TWO))
    before, after = vip_rules.render((kept,)), vip_rules.render((kept, VirtualService(ONE6, ())))

    assert vip_rules.delta(before, after) == ()
    assert vip_rules.written(before, after) == after.vips


def test_policy_delta_changes_only_elements_and_needs_the_same_rules() -> None:
    before, after = (
        policy_rules.policy_table(Policy((Callers(frozenset({it})),))) for it in (ONE, TWO)
    )

    assert (after.delta(before) or "").splitlines()[1:-1] == [
        f"delete element {after.name} allowed_ip_0 {{ {ONE} }}",
        f"add element {after.name} allowed_ip_0 {{ {TWO} }}",
    ]
    assert after.delta(policy_rules.policy_table(Policy())) is None


def test_dual_stack_source_table_matches_golden_file() -> None:
    ports = {
        BridgePort("task", 0, "02:00:0a:00:01:01", (ONE, ONE6), SourceCheck.REQUIRED),
        BridgePort("router", 0, "02:00:0a:00:01:02", (TWO,), SourceCheck.OFF),
    }
    table = policy_rules.source_table(SourceFilter(frozenset(ports)))
    check_golden("sources_dual_stack.nft", table.full())


def egress(*entries: str) -> EgressState:
    return EgressState(EgressPolicy(entries), 1, ONE)


def test_egress_table_matches_golden_file() -> None:
    state = egress("192.0.2.0/24", "198.51.100.1:53", "[2001:db8::/32]", "example.com:443")
    check_golden("egress.nft", egress_rules.replace("task", state, is_running=False))


def test_egress_grants_are_flushed_only_when_a_name_is_removed() -> None:
    one, two = egress("example.com:443"), egress("example.com:443", "example.org:443")
    flush = re.compile(r"flush set .* (granted_\w+)")

    assert flush.findall(egress_rules.update("task", one, two, 0)) == []
    assert flush.findall(egress_rules.update("task", two, one, 0)) == ["granted_ip", "granted_ip6"]


@pytest.mark.parametrize(("entry", "is_delayed"), [("example.com:443", True), ("192.0.2.1", False)])
def test_refusals_are_delayed_only_if_a_running_task_may_have_cached_names(
    entry: str, *, is_delayed: bool
) -> None:
    text = egress_rules.replace("task", egress(entry), is_running=True)

    assert ("settling { tcp" in text) == is_delayed


def test_old_range_is_removed_before_its_parts_are_added() -> None:
    def rendered(numbers) -> ingress_rules.Rendered:
        ports = (
            replace(TCP, port=n, backends=tuple(replace(it, port=n) for it in TCP.backends))
            for n in numbers
        )
        return render(replace(NODE, ports=tuple(ports)))

    (text,) = ingress_rules.delta(rendered(range(100, 1000)), rendered(range(100, 200)), 0)
    assert text.index("delete element ip hivewire ports_ranges { tcp . 100-999 ") < text.index(
        "add element ip hivewire ports_ranges { tcp . 100-199 "
    )
    assert text.count("add chain ip hivewire port_") == 1
