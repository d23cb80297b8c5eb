"""Tests of how the leader derives node states from heartbeats, sessions and gossip."""

from collections.abc import Mapping
from dataclasses import replace

import pytest

from cluster.control.liveness import (
    NEVER_CONNECTED,
    NO_SESSION,
    UNCONNECTED_S,
    LivenessInputs,
    LivenessMonitor,
    LivenessSample,
)
from cluster.model.ids import Meta, NodeId
from cluster.model.node import Absence, Node, NodeDescription, NodeSpec, NodeState, Role
from cluster.state.apply import apply
from cluster.state.changes import Change, PutNode, SetNodeState
from cluster.state.snapshot import Snapshot

A = NodeId("a")
LED_SINCE = 1000.0
NOW = 2000.0
"""A time long after the start of the leader's term. The heartbeat period is 5 s."""


def decide(state: Snapshot, seen: LivenessInputs, now: float) -> list[Change]:
    return LivenessMonitor().decide(state, seen, now)


def snapshot(state: NodeState) -> Snapshot:
    node = Node(A, NodeSpec(Role.WORKER), NodeDescription("a"), index=1, state=state)
    return apply(Snapshot(), [PutNode(node)], 1)


def inputs(
    heartbeat_at: float | None = None,
    *,
    session: bool = False,
    dead: bool = False,
    started_at: float = LED_SINCE,
) -> LivenessInputs:
    samples: Mapping[NodeId, LivenessSample] = (
        {} if heartbeat_at is None else {A: LivenessSample(A, heartbeat_at, session)}
    )
    return LivenessInputs(started_at, samples, frozenset({A}) if dead else frozenset())


def becomes(state: NodeState, seen: LivenessInputs, now: float = NOW) -> NodeState:
    """Return the node's state after one pass, and check that a second pass changes nothing."""
    before = snapshot(state)
    changes: list[Change] = decide(before, seen, now)
    after = apply(before, changes, 2)
    assert decide(after, seen, now) == []
    return after.nodes[A].state


@pytest.mark.parametrize("state", [NodeState.UNKNOWN, NodeState.DOWN, NodeState.READY])
def test_node_is_ready_with_a_session_and_heartbeats(state: NodeState) -> None:
    assert becomes(state, inputs(NOW - 1, session=True)) is NodeState.READY


def test_node_is_down_after_three_missed_heartbeats() -> None:
    assert becomes(NodeState.READY, inputs(NOW - 14.9, session=True)) is NodeState.READY
    assert becomes(NodeState.READY, inputs(NOW - 15, session=True)) is NodeState.DOWN
    assert becomes(NodeState.READY, inputs(NOW - 15)) is NodeState.DOWN
    assert becomes(NodeState.READY, inputs()) is NodeState.DOWN


def test_node_stays_ready_if_only_its_session_or_only_gossip_fails() -> None:
    assert becomes(NodeState.READY, inputs(NOW - 1)) is NodeState.READY
    assert becomes(NodeState.READY, inputs(NOW - 1, session=True, dead=True)) is NodeState.READY


def test_node_is_down_immediately_if_its_session_and_gossip_fail() -> None:
    assert becomes(NodeState.READY, inputs(NOW - 1, dead=True)) is NodeState.DOWN


def test_node_does_not_become_ready_without_a_session() -> None:
    assert becomes(NodeState.DOWN, inputs(NOW - 1)) is NodeState.DOWN
    assert becomes(NodeState.UNKNOWN, inputs(NOW - 1)) is NodeState.UNKNOWN


def test_new_leader_restarts_the_grace_period() -> None:
    silent = inputs(started_at=NOW - 14)
    assert becomes(NodeState.READY, silent) is NodeState.READY
    assert becomes(NodeState.UNKNOWN, silent) is NodeState.UNKNOWN
    assert becomes(NodeState.DOWN, silent) is NodeState.DOWN
    assert becomes(NodeState.READY, silent, NOW + 1) is NodeState.DOWN


def test_new_leader_waits_for_the_managers_reports() -> None:
    assert becomes(NodeState.READY, inputs(dead=True, started_at=NOW - 0.9)) is NodeState.READY
    assert becomes(NodeState.READY, inputs(dead=True, started_at=NOW - 1)) is NodeState.DOWN


@pytest.mark.parametrize(
    "seen",
    [
        replace(inputs(NOW - 600, dead=True), allowance_s=20),
        replace(inputs(), samples={A: LivenessSample(A, NOW - 15, False, allowance_s=20)}),
    ],
)
def test_overdue_node_is_down_after_the_allowance(seen: LivenessInputs) -> None:
    monitor, state = LivenessMonitor(), snapshot(NodeState.READY)
    changes = monitor.decide(state, seen, NOW)
    assert changes == ([SetNodeState(A, NodeState.READY, NO_SESSION, NOW)] if seen.dead else [])
    state = apply(state, changes, 2)
    assert monitor.decide(state, replace(seen, samples={}), NOW + 19) == []
    assert apply(state, monitor.decide(state, seen, NOW + 20), 3).nodes[A].state is NodeState.DOWN


def test_node_that_no_manager_reports_is_marked_only_if_it_is_dead() -> None:
    state, seen = snapshot(NodeState.READY), replace(inputs(), allowance_s=99)
    assert decide(state, seen, NOW) == []
    marked = SetNodeState(A, NodeState.READY, NO_SESSION, NOW)
    assert decide(state, replace(seen, dead=[A]), NOW) == [marked]


@pytest.mark.promise("outage-reported")
def test_node_without_a_session_is_marked_during_the_allowance() -> None:
    monitor, state = LivenessMonitor(), snapshot(NodeState.READY)
    slow, gone = (replace(inputs(NOW - 20, session=it), allowance_s=99) for it in (True, False))
    assert monitor.decide(state, slow, NOW) == []
    state = apply(state, monitor.decide(state, gone, NOW), 2)
    assert (state.nodes[A].state, state.nodes[A].message) == (NodeState.READY, NO_SESSION)
    assert monitor.decide(state, gone, NOW + 1) == []
    assert decide(state, inputs(started_at=NOW), NOW + 1) == [], "a new leader keeps the mark"
    state = apply(state, monitor.decide(state, inputs(NOW + 2, session=True), NOW + 2), 3)
    assert (state.nodes[A].state, state.nodes[A].message) == (NodeState.READY, "")


def test_allowance_does_not_forfeit_the_hold_after_a_loss_of_quorum() -> None:
    monitor, state = LivenessMonitor(), snapshot(NodeState.READY)
    others = (replace(state.nodes[A], id=NodeId(it), index=ord(it)) for it in "bc")
    state = apply(state, list(map(PutNode, others)), 2)
    alive = {it: LivenessSample(it, NOW + 60, True) for it in state.nodes if it != A}
    seen = LivenessInputs(NOW, alive, (), allowance_s=20)
    assert monitor.decide(state, replace(seen, unseen=[A]), NOW + 15) == []
    down = apply(state, monitor.decide(state, seen, NOW + 35), 3)
    assert down.nodes[A].absence == Absence(is_held=True)


def test_new_node_gets_a_full_grace_period() -> None:
    node = snapshot(NodeState.UNKNOWN).nodes[A]
    joined = Node(node.id, node.spec, node.description, index=1, meta=Meta(created_at=NOW - 10))
    young = apply(Snapshot(), [PutNode(joined)], 1)
    assert decide(young, inputs(), NOW) == []
    assert decide(young, inputs(), NOW + 5) != []


def test_down_worker_is_deleted_only_if_it_never_connected() -> None:
    fresh = snapshot(NodeState.UNKNOWN).nodes[A]
    joined = replace(fresh, meta=Meta(created_at=NOW))
    before = apply(Snapshot(), [PutNode(joined)], 1)
    down = apply(before, decide(before, inputs(), NOW + 15), 2)
    assert (down.nodes[A].state, down.nodes[A].message) == (NodeState.DOWN, NEVER_CONNECTED)
    assert decide(down, inputs(), NOW + UNCONNECTED_S - 1) == []
    gone = apply(down, decide(down, inputs(), NOW + UNCONNECTED_S), 3)
    assert (gone.nodes, gone.removed) == ({}, {})

    came = NOW + UNCONNECTED_S
    up = apply(down, decide(down, inputs(came, session=True), came), 3)
    lost = apply(up, decide(up, inputs(came), came + 15), 4)
    assert lost.nodes[A].state is NodeState.DOWN
    assert decide(lost, inputs(came), came + 1e6) == []


@pytest.mark.parametrize("is_dead", [False, True])
def test_down_message_matches_swarm(is_dead: bool) -> None:
    [change] = decide(snapshot(NodeState.READY), inputs(dead=is_dead), NOW)
    assert change == SetNodeState(A, NodeState.DOWN, "heartbeat failure", NOW, Absence())


def test_heartbeat_from_the_future_does_not_keep_a_node_ready_forever() -> None:
    seen = inputs(NOW + 3600)
    assert becomes(NodeState.READY, seen) is NodeState.READY
    assert becomes(NodeState.READY, seen, NOW + 3615) is NodeState.DOWN


def test_manager_that_never_connected_is_not_deleted() -> None:
    manager = replace(snapshot(NodeState.UNKNOWN).nodes[A], spec=NodeSpec(Role.MANAGER))
    state = apply(Snapshot(), [PutNode(manager)], 1)
    state = apply(state, decide(state, inputs(), NOW), 2)
    assert state.nodes[A].message == NEVER_CONNECTED
    assert decide(state, inputs(), NOW + UNCONNECTED_S) == []


def test_worker_that_never_connected_is_deleted_after_its_hold_has_ended() -> None:
    monitor, state = LivenessMonitor(), snapshot(NodeState.UNKNOWN)
    seen = replace(inputs(started_at=NOW), unseen=[A])
    for index, elapsed_s in enumerate((15, 999, 1000), 2):
        state = apply(state, monitor.decide(state, seen, NOW + elapsed_s), index)
    assert not state.nodes


def test_new_leader_does_not_trust_gossip_over_a_session_or_before_the_reports() -> None:
    state = snapshot(NodeState.READY)
    assert decide(state, inputs(NOW - 20, session=True, dead=True, started_at=NOW - 5), NOW) == []
    assert decide(state, inputs(dead=True, started_at=NOW), NOW) == []


def test_message_reports_that_a_daemon_is_restarting() -> None:
    seen = replace(inputs(), samples={A: LivenessSample(A, NOW, True, is_restarting=True)})
    assert decide(snapshot(NodeState.READY), seen, NOW) == [
        SetNodeState(A, NodeState.DISCONNECTED, "the daemon is restarting", NOW)
    ]


def test_replacement_is_held_while_gossip_finds_most_nodes_dead() -> None:
    """The session of the second node has not timed out yet."""
    state = snapshot(NodeState.READY)
    others = [replace(state.nodes[A], id=NodeId(it), index=ord(it)) for it in "bc"]
    state = apply(state, list(map(PutNode, others)), 2)
    samples = {it.id: LivenessSample(it.id, NOW, True) for it in others}
    samples[A] = LivenessSample(A, NOW, False)
    seen = LivenessInputs(LED_SINCE, samples, [A, NodeId("b")])
    assert apply(state, decide(state, seen, NOW), 3).nodes[A].absence == Absence(is_held=True)
