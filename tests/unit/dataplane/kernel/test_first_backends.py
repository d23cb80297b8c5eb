"""The first backends of a node's sandboxes are even, whatever the node's other tasks do."""

from __future__ import annotations

from collections import Counter
from random import Random

from hypothesis import given
from hypothesis import strategies as st

from dataplane.kernel.rules.first_backends import FirstBackends
from dataplane.kernel.rules.nft import Target


def select(spreader: FirstBackends, backends: str, cohorts: dict[str, str]) -> dict[str, int]:
    target = Target("chain", "vip", "", tuple(backends), may_be_datagrams=False)
    found = spreader.select({sandbox: [target] for sandbox in cohorts}, cohorts)
    return {sandbox: firsts["vip"] for sandbox, firsts in found.items()}


def is_even(firsts: list[int], backends: str) -> bool:
    users = [firsts.count(index) for index in range(len(backends))]
    return max(users) - min(users) <= 1


@given(st.integers(2, 7), st.lists(st.sampled_from("xyz")), st.lists(st.sampled_from("xyz")))
def test_each_cohort_is_even_after_a_change_and_after_arrivals(
    count: int, present: list[str], arriving: list[str]
) -> None:
    spreader = FirstBackends(Random(0))
    backends = "abcdefg"[:count]
    cohorts = {f"old{n}": cohort for n, cohort in enumerate(present)}
    firsts = select(spreader, backends, cohorts)
    assert is_even(list(firsts.values()), backends)
    for number, cohort in enumerate(arriving):
        cohorts[f"new{number}"] = cohort
        firsts |= select(spreader, backends, {f"new{number}": cohort})
    for cohort in "xyz":
        assert is_even([firsts[it] for it in cohorts if cohorts[it] == cohort], backends)


def test_clients_of_a_replaced_replica_do_not_move_together() -> None:
    spreader = FirstBackends(Random(0))
    cohorts = {f"client{n}": "app" for n in range(60)}
    before = select(spreader, "abc", cohorts)
    after = select(spreader, "bcd", cohorts)
    assert len({after[it] for it in cohorts if before[it] == 0}) == 3


def test_nodes_with_one_client_each_are_not_in_step() -> None:
    nodes = [FirstBackends(Random(seed)) for seed in range(30)]
    users = Counter(select(node, "abc", {"client": "agent"})["client"] for node in nodes)
    assert len(users) == 3
