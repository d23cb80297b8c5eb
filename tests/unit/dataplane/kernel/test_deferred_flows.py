"""What is still to be forgotten of connections to endpoints that are gone."""

from __future__ import annotations

from dataclasses import replace

from dataplane.diff import Flow, FlushRemovedBackends, FlushUnbalanced
from dataplane.kernel.deferred_flows import DEFERRED_MAX, DeferredFlows
from dataplane.state import desired_state
from tests.netns.world import Replica, World

A, B, CLIENT = Replica("a", 1, 11), Replica("b", 2, 12), Replica("client", 1, 21)
FULL = World(2, (A, B, CLIENT), (A, B))
STATE = desired_state(FULL.plan(1))
WITHOUT_B = desired_state(replace(FULL, replicas=(A, CLIENT), backends=(A,)).plan(1))
FLOW = Flow(B.address)


def test_flows_are_forgotten_one_by_one_and_once() -> None:
    queue = DeferredFlows()
    queue.add(
        [FlushRemovedBackends(A.name, (FLOW,)), FlushRemovedBackends(CLIENT.name, (FLOW,))],
        WITHOUT_B,
    )
    queue.add([FlushRemovedBackends(A.name, (FLOW,))], WITHOUT_B)

    assert queue.take() == FlushRemovedBackends(A.name, (FLOW,))
    assert queue.take() == FlushRemovedBackends(CLIENT.name, (FLOW,))
    assert queue.take() is None


def test_what_came_back_keeps_its_connections() -> None:
    queue = DeferredFlows()
    queue.add([FlushRemovedBackends(CLIENT.name, (FLOW,))], WITHOUT_B)
    queue.add([], STATE)

    assert queue.take() is None
    assert len(queue) == 0


def test_nothing_is_forgotten_in_a_sandbox_that_is_gone() -> None:
    queue = DeferredFlows()
    queue.add(
        [FlushRemovedBackends("unknown", (FLOW,)), FlushRemovedBackends(CLIENT.name, (FLOW,))],
        WITHOUT_B,
    )

    assert queue.take() == FlushRemovedBackends(CLIENT.name, (FLOW,))


def test_whoever_waits_for_an_answer_comes_first_and_once() -> None:
    queue, vip = DeferredFlows(), B.address
    early = FlushUnbalanced(CLIENT.name, vips=frozenset({vip}))
    queue.add([FlushRemovedBackends(A.name, (FLOW,)), early], WITHOUT_B)
    queue.add([FlushUnbalanced(CLIENT.name, vips=frozenset({vip + 1}))], WITHOUT_B)
    queue.add([FlushUnbalanced("unknown"), FlushUnbalanced(None)], WITHOUT_B)

    assert queue.take() == FlushUnbalanced(CLIENT.name, vips=frozenset({vip, vip + 1}))
    assert queue.take() == FlushUnbalanced(None)
    assert queue.take() == FlushRemovedBackends(A.name, (FLOW,))


def test_the_oldest_are_dropped_and_counted() -> None:
    queue = DeferredFlows()
    flows = tuple(Flow(B.address + 256 + number) for number in range(DEFERRED_MAX + 2))
    queue.add([FlushRemovedBackends(CLIENT.name, flows)], WITHOUT_B)

    assert (len(queue), queue.dropped) == (DEFERRED_MAX, 2)
    assert queue.take() == FlushRemovedBackends(CLIENT.name, flows[2:3])
