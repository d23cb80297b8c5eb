"""Name resolution per sandbox: visibility, precedence of networks, and forwarding."""

from dataclasses import replace
from random import Random

import pytest

from dataplane.dns.codec import AnswerRecords, Rcode
from dataplane.dns.from_plan import NameBuilder, names_in
from dataplane.dns.zone import (
    SEARCH_S,
    SEARCHES_MAX,
    TASK_TTL_S,
    VIP_TTL_S,
    Forward,
    Reply,
    SearchGuard,
    Zone,
)
from dataplane.plan import NodePlan
from tests.unit.dataplane.dns.names import names_of
from tests.unit.dataplane.dns.sample_plan import (
    AAAA,
    BLUE,
    MX,
    PLAN,
    PTR,
    RED,
    A,
    address,
    question,
)


def zone(sandbox: str, plan: NodePlan = PLAN) -> Zone:
    return names_of(plan).zone(sandbox)


def ask(sandbox: str, name: str, type_: int = A, *, has_upstream: bool = True) -> Reply | Forward:
    asked = replace(zone(sandbox), has_upstream=has_upstream)
    return asked.answer(question(name, type_), Random(1))


def found(sandbox: str, name: str) -> set[object]:
    reply = ask(sandbox, name)
    assert isinstance(reply, Reply)
    assert reply.rcode is Rcode.NOERROR
    return set(reply.answer.data)


def test_service_name_resolves_to_vip_and_task_names_to_tasks() -> None:
    assert ask("in-red", "web") == Reply(Rcode.NOERROR, AnswerRecords((address(2),), VIP_TTL_S))
    assert found("in-red", "tasks.web") == {address(3), address(4), address(5)}
    reply = ask("in-red", "web.1.abc")
    assert reply == Reply(Rcode.NOERROR, AnswerRecords((address(3),), TASK_TTL_S))


def test_name_resolves_with_network_suffix() -> None:
    assert found("in-both", "web.rednet") == {address(2)}
    assert found("in-both", "web.bluenet") == {address(102)}
    assert found("in-both", "tasks.web.rednet") == {address(3), address(4), address(5)}
    assert found("in-red", "a.b.rednet") == found("in-red", "a.b") == {address(9)}


def test_names_below_search_domain_resolve_and_are_never_forwarded() -> None:
    assert found("in-red", "web.hivewire.internal") == {address(2)}
    assert found("in-both", "web.bluenet.hivewire.internal") == {address(102)}
    assert ask("in-red", "db.hivewire.internal") == Reply(Rcode.NXDOMAIN)


def test_first_interface_wins_when_name_is_in_two_networks() -> None:
    assert found("in-both", "web") == {address(102)}
    assert found("in-red", "web") == {address(2)}


def test_names_of_other_networks_are_not_resolved() -> None:
    assert ask("in-red", "db") == Forward()
    assert ask("in-red", "db.bluenet") == Forward()
    assert ask("alone", "web") == Forward()
    assert ask("in-red", "103.0.0.10.in-addr.arpa", PTR) == Reply(Rcode.NXDOMAIN)


@pytest.mark.parametrize("type_", [AAAA, MX])
def test_known_name_gets_empty_answer_for_other_record_types(type_: int) -> None:
    assert ask("in-red", "web", type_) == Reply(Rcode.NOERROR)
    assert ask("in-red", "nope", type_) == Forward()


def test_name_without_addresses_gets_empty_answer() -> None:
    assert found("in-red", "empty") == set()


def test_reverse_lookup_is_answered_locally_within_own_subnets() -> None:
    answer = AnswerRecords(("web.1.abc.redNet",), TASK_TTL_S)
    assert ask("in-red", "3.0.0.10.in-addr.arpa", PTR) == Reply(Rcode.NOERROR, answer)
    virtual = AnswerRecords(("web.redNet",), VIP_TTL_S)
    assert ask("in-red", "2.0.0.10.in-addr.arpa", PTR) == Reply(Rcode.NOERROR, virtual)
    assert ask("in-red", "9.0.0.10.in-addr.arpa", PTR) == Reply(Rcode.NXDOMAIN)
    assert ask("in-red", "9.2.0.192.in-addr.arpa", PTR) == Forward()
    assert ask("in-red", "web", PTR) == Reply(Rcode.NOERROR)


def test_only_single_labels_get_nxdomain_without_upstream() -> None:
    assert ask("in-red", "nope", has_upstream=False) == Reply(Rcode.NXDOMAIN)
    assert ask("in-red", "example.com", has_upstream=False) == Reply(Rcode.SERVFAIL)
    assert ask("in-red", "web", has_upstream=False) != Forward()


@pytest.mark.promise("network-isolation")
def test_sandbox_without_gateway_has_no_upstream() -> None:
    in_red, *others = PLAN.sandboxes
    plan = replace(PLAN, sandboxes=(replace(in_red, gateway_address=None), *others))
    assert not zone("in-red", plan).has_upstream
    assert zone("in-both", plan).has_upstream
    assert zone("alone", plan).has_upstream


def test_view_lists_custom_resolvers_of_sandbox() -> None:
    alone = replace(PLAN.sandboxes[2], resolvers=(address(9), address(8)))
    views = names_of(replace(PLAN, sandboxes=(PLAN.sandboxes[0], alone))).views
    assert views["alone"].upstreams == (("10.0.0.9", 53), ("10.0.0.8", 53))
    assert views["in-red"].upstreams == ()


def test_addresses_are_shuffled() -> None:
    rng = Random(1)
    replies = [zone("in-red").answer(question("tasks.web"), rng) for _ in range(50)]
    firsts = {reply.answer.data[0] for reply in replies if isinstance(reply, Reply)}
    assert firsts == {address(3), address(4), address(5)}


def test_unsupported_opcode_class_or_edns_version_is_rejected() -> None:
    base = question("web")
    for query, rcode in (
        (replace(base, flags=0x2800), Rcode.NOTIMP),
        (replace(base, class_=3), Rcode.REFUSED),
        (replace(base, edns_bytes_max=512, edns_version=1), Rcode.BADVERS),
    ):
        assert zone("in-red").answer(query, Random(1)) == Reply(rcode)


def test_unchanged_network_records_are_reused() -> None:
    builder = NameBuilder()
    names = builder.names_of(PLAN).networks
    changed = replace(PLAN, networks=(RED, replace(BLUE, names=())))
    again = builder.names_of(changed).networks
    assert again["red"] is names["red"]
    assert again["blue"] == names_in(replace(BLUE, names=()))


def test_outside_host_with_a_services_name_is_hidden_only_during_a_search() -> None:
    guard, empty = SearchGuard(lambda: ("corp.test",)), Reply(Rcode.NOERROR)
    outside = question("db.corp.test")
    assert guard.check(outside, Forward(), 0) == Forward()
    guard.check(question("db"), empty, 0)
    assert guard.check(outside, Forward(), SEARCH_S - 0.1) == empty
    assert guard.check(outside, Forward(), SEARCH_S) == Forward()


def test_only_the_latest_searches_are_remembered() -> None:
    guard, empty = SearchGuard(lambda: ("corp.test",)), Reply(Rcode.NOERROR)
    for type_ in (A, MX, A, *range(100, 99 + SEARCHES_MAX)):
        guard.check(question("db", type_), empty, 0)
    assert guard.check(question("db.corp.test", A), Forward(), 0) == empty
    assert guard.check(question("db.corp.test", MX), Forward(), 0) == Forward()
