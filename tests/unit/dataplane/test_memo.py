"""Reusing the unchanged parts of a plan changes no result, and avoids work for those parts."""

from copy import deepcopy
from dataclasses import replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from dataplane.access import OPEN, Access
from dataplane.affinity import Balancing
from dataplane.diff import forbidden_flows, operations
from dataplane.kernel.rules import ingress_rules, vip_messages, vip_rules
from dataplane.kernel.rules.ingress_rules import KernelFeatures
from dataplane.memo import Memo
from dataplane.plan import NodePlan, VirtualService
from dataplane.state import NodeState, desired_state
from tests.netns.world import POOL6, SUBNET6, VIP, World, with_service
from tests.support.operations import count_calls
from tests.unit.dataplane.random_plans import REPLICAS, plans

KERNEL = KernelFeatures()
PLAN = World(3, REPLICAS, REPLICAS).plan(1)


@st.composite
def histories(draw: st.DrawFn) -> list[NodePlan]:
    """Generate plans whose equal parts are the same objects, unless a plan was copied."""
    known: dict[object, object] = {}

    def shared[T](*items: T) -> tuple[T, ...]:
        found = tuple(known.setdefault(it, it) for it in items)
        return known.setdefault(found, found)

    balancing = st.builds(Balancing, st.booleans())
    backends = st.sets(st.sampled_from([it.address for it in REPLICAS[:2]])).map(sorted).map(tuple)
    access = st.sampled_from((OPEN, Access(sources=("192.0.2.0/24",))))
    history: list[NodePlan] = []
    for plan in draw(st.lists(plans(), min_size=2, max_size=4)):
        is_dual_stack = draw(st.booleans())
        other = VirtualService(VIP + 1, draw(backends), draw(balancing))
        networks = (
            replace(
                it,
                remotes=shared(*it.remotes),
                services=shared(*it.services, other),
                subnet6=SUBNET6 if is_dual_stack else None,
            )
            for it in plan.networks
        )
        ports = (replace(it, access=draw(access), is_dual_stack=True) for it in plan.ports)
        made = replace(
            plan,
            underlay=plan.underlay
            and replace(plan.underlay, pool6=POOL6 if is_dual_stack else None),
            networks=shared(*networks),
            sandboxes=shared(*plan.sandboxes),
            ports=shared(*ports),
            avoided=frozenset(draw(backends)),
        )
        history += [made, replace(made, ports=made.ports[1:], sandboxes=made.sandboxes[1:])]
        history += [deepcopy(made)] * draw(st.booleans())
    return history


@given(histories())
@example([PLAN, replace(PLAN, networks=(replace(PLAN.networks[0], subnet6=SUBNET6),))])
def test_incremental_results_equal_full_recomputation(history: list[NodePlan]) -> None:
    memo, rules_memo, found, vips = Memo(), Memo(), NodeState(), vip_rules.render(())
    for plan in history:
        desired, expected = desired_state(plan, memo=memo), desired_state(deepcopy(plan))
        assert desired == expected
        assert operations(found, desired) == operations(found, expected)
        if desired.rules and expected.rules:
            rendered = ingress_rules.render(desired.rules, KERNEL, rules_memo)
            assert rendered == ingress_rules.render(expected.rules, KERNEL)
            forbidden = forbidden_flows(found.rules, desired.rules)
            assert forbidden == forbidden_flows(found.rules, expected.rules)
        for sandbox in desired.sandboxes.values():
            vips = vip_rules.render(sandbox.services or (), vips)
            assert vips == vip_rules.render(sandbox.services or ())
        found = desired


def calls_for_one_more(services: int, per_network: int, nodes: int) -> int:
    """Count the calls from the plan to the transactions, for a service on another node."""
    plan = World(nodes, ports=()).plan(1)
    for number in range(services):
        plan = with_service(plan, number, number // per_network)
    grown, memo, rules_memo = with_service(plan, services + 1), Memo(), Memo()
    found = desired_state(plan, memo=memo)
    assert found.rules
    rules = ingress_rules.render(found.rules, KERNEL, rules_memo)
    vips = vip_rules.render(found.sandboxes["task0"].services or ())
    with count_calls() as calls:
        desired = desired_state(grown, memo=memo)
        assert desired.rules
        operations(found, desired)
        ingress_rules.delta(rules, ingress_rules.render(desired.rules, KERNEL, rules_memo), 0)
        vip_messages.delta(vips, vip_rules.render(desired.sandboxes["task0"].services or (), vips))
    return calls.total


@pytest.mark.promise("incremental-work")
@pytest.mark.parametrize("per_network", [10, 1000])
def test_one_more_service_takes_few_calls_for_each_existing_one(per_network: int) -> None:
    small, large = (calls_for_one_more(it, per_network, 5) for it in (10, 210))

    assert (large - small) / 200 < 12


def test_one_more_service_takes_no_calls_for_other_nodes() -> None:
    assert calls_for_one_more(10, 10, 50) == calls_for_one_more(10, 10, 10)
