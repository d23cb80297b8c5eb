"""Decides which nodes are ready, restarting or down, and times their absence (no I/O).

A node is DOWN after three missed heartbeats. It is DOWN sooner if it has no session and gossip has
declared it dead, unless the operator has raised the heartbeat period. A node that announces a
daemon restart is DISCONNECTED instead, for at most `RESTART_GRACE_S`.

Under overload, silence is weak evidence. A node that would be DOWN is then only overdue, and keeps
its state for the allowance of the leader, of the node's manager or of the node, whichever is
largest (see `cluster.aio.overload`). If its session has closed, its message says so meanwhile.

All timers run on the leader's monotonic clock, and only their expiry is replicated
(`Node.absence`), so a wall-clock jump has no effect. A new leader restarts the running timers: it
may wait longer than its predecessor, but never less.

A worker that joined but never opened a session is deleted after `UNCONNECTED_S`, because any holder
of a join token could fill the cluster with such nodes. The worker may join again.

Source: SwarmKit manager/dispatcher (heartbeat failure, grace period multiplier 3).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from cluster.control.clock import wait_start
from cluster.control.replacement import delay_s
from cluster.control.slots import is_live
from cluster.model.cluster import HEARTBEAT_PERIOD_S
from cluster.model.ids import NodeId, ServiceId
from cluster.model.node import RESTART_GRACE_S, Absence, Node, NodeState, Role
from cluster.state.changes import Change, DeleteNode, SetNodeState
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS, Group

GRACE_PERIODS = 3
"""Number of missed heartbeats after which a node is DOWN."""
CUT_OFF_PERIODS = 4
"""Number of missed heartbeats after which an overdue node without a session gets `NO_SESSION`."""
REPORTS_AFTER_S = 1.0
"""Seconds that a new leader waits for the other managers to report their connected nodes.

Until then, the leader does not mark a node DOWN just because gossip has declared it dead.
"""
HEARTBEAT_FAILURE = "heartbeat failure"
"""Docker Swarm's status message for a DOWN node."""
NEVER_CONNECTED = "never connected to a manager since it joined"
"""Status message of a DOWN node that was never READY. It is stored and compared: do not reword."""
UNCONNECTED_S = 300.0
"""Time after joining at which a worker that has never connected is deleted."""
HOLD_S = 180.0
"""Seconds to postpone replacing the tasks of DOWN nodes after a cluster-wide outage.

An outage is a restart of the whole cluster, or the loss of most nodes at once. The delay gives the
nodes time to return.
"""
HELD = f"{HEARTBEAT_FAILURE}; task replacement is on hold after a cluster-wide outage"
RESTARTING = "the daemon is restarting"
NO_SESSION = "no session with a manager"
"""Status message of a node that is READY only because of the allowance, or in a recovered state.

It is stored and compared: do not reword.
"""
OUTAGE_WINDOW_S = 20.0
"""Time window, in seconds, in which several node failures are treated as a single outage.

One heartbeat period is added to this value.
"""
OVERDUE_PERIODS = 1.5
"""Heartbeat periods after which a node counts as unresponsive, allowing for jitter and delays."""
PERIOD_DELIVERY_S = 2.0
"""Seconds that are allowed for a changed heartbeat interval setting to reach all nodes."""


@dataclass(frozen=True, slots=True)
class LivenessSample:
    """The heartbeat and session status of one node, combined from the reports of all managers."""

    node: NodeId
    last_heartbeat_at: float
    """Time of the node's latest heartbeat, in Unix seconds by the leader's clock."""
    has_session: bool
    """Whether the node currently has an open connection (session) to any manager."""
    is_restarting: bool = False
    """Whether the node announced a daemon restart in its latest session."""
    allowance_s: float = 0.0
    """Additional time to wait for the node, because it or its manager is overloaded."""


@dataclass(frozen=True, slots=True)
class LivenessInputs:
    """The heartbeat and gossip observations from which the leader determines node states."""

    started_at: float
    """Start of this leader's term, in Unix seconds."""
    samples: Mapping[NodeId, LivenessSample]
    dead: Collection[NodeId]
    """Nodes that gossip has declared dead."""
    unseen: Collection[NodeId] = ()
    """Nodes that this manager has not seen through gossip since its daemon started.

    After the cluster has lost its Raft quorum, all nodes count as unseen.
    """
    allowance_s: float = 0.0
    """Additional time to wait for every node, because the leader is overloaded."""


@dataclass(slots=True)
class _Timers:
    """One node's timers. All times are seconds since the start of this leader's term."""

    heartbeat_at: float
    period_s: float
    """The heartbeat period that the node may have been using at `heartbeat_at`."""
    allowance_s: float = 0.0
    """That of the latest sample, which may expire before the allowance does."""
    overdue_since: float | None = None
    """Since when the node would be DOWN without an allowance."""
    was_unseen: bool = False
    """Whether the node was in `LivenessInputs.unseen` at `overdue_since`."""
    restarting_since: float | None = None
    silent_since: float | None = None
    """When the node missed its first heartbeat. None unless it is DOWN."""
    held_until: float = -math.inf
    is_earlier_failure: bool = False
    """Whether an earlier leader marked the node DOWN without putting task replacement on hold."""


class LivenessMonitor:
    """Marks nodes as READY, DISCONNECTED or DOWN during one leader's term."""

    def __init__(self) -> None:
        self._timers: dict[NodeId, _Timers] = {}
        self._period_s = 0.0
        self._period_changed_at = 0.0

    def decide(self, snapshot: Snapshot, inputs: LivenessInputs, now: float) -> list[Change]:
        """Return the changes that update node states and delete workers that never connected.

        Args:
            snapshot: The replicated state.
            inputs: The latest heartbeats and gossip results. If the system clock jumps, the caller
                must shift their timestamps by the same amount, so that the intervals to `now` stay
                correct.
            now: Unix time in seconds.
        """
        term_s = now - inputs.started_at
        self._observe(snapshot, inputs, now)
        states = {it.id: self._patient_state(it, inputs, term_s) for it in snapshot.nodes.values()}
        for node in snapshot.nodes.values():
            self._enter(node, states[node.id], term_s)
        held = self._held(inputs, term_s)
        changes: list[Change] = []
        for node in snapshot.nodes.values():
            state, since = states[node.id], self._timers[node.id].silent_since
            absence = None
            if since is not None:
                silent_s = term_s - since - inputs.allowance_s
                absence = Absence(_expired_delay_s(snapshot, node, silent_s), node.id in held)
            is_cut_off = state is NodeState.READY and self._is_cut_off(node, inputs, now)
            was_cut_off = node.message == NO_SESSION
            if (state, absence, is_cut_off) != (node.state, node.absence, was_cut_off):
                message = NO_SESSION if is_cut_off else _message(node, state, absence)
                changes.append(SetNodeState(node.id, state, message, now, absence))
            elif _should_delete(node, now):
                # Omit the timestamp, so that the node is not recorded as removed. That is safe
                # because it never had a gossip key.
                changes.append(DeleteNode(node.id))
        return changes

    def _observe(self, snapshot: Snapshot, inputs: LivenessInputs, now: float) -> None:
        """Record the latest heartbeats, each with the period that applies to it."""
        cluster, origin = snapshot.cluster, inputs.started_at
        period_s = cluster.spec.heartbeat_period_s if cluster else HEARTBEAT_PERIOD_S
        if period_s != self._period_s:
            self._period_s = period_s
            self._period_changed_at = now - origin
        self._timers = {
            node.id: self._timers.get(node.id)
            or _Timers(max(0.0, wait_start(node.meta.created_at, now) - origin), period_s)
            for node in snapshot.nodes.values()
        }
        for node_id, timers in self._timers.items():
            if sample := inputs.samples.get(node_id):
                timers.allowance_s = sample.allowance_s
                timers.heartbeat_at = max(
                    timers.heartbeat_at, min(sample.last_heartbeat_at, now) - origin
                )
            knows_period = timers.heartbeat_at > self._period_changed_at + PERIOD_DELIVERY_S
            timers.period_s = period_s if knows_period else max(period_s, timers.period_s)

    def _patient_state(self, node: Node, inputs: LivenessInputs, term_s: float) -> NodeState:
        """Return the node's next state, postponing DOWN by the allowance."""
        timers, state = self._timers[node.id], self._state(node, inputs, term_s)
        if state is not NodeState.DOWN or node.state is NodeState.DOWN:
            timers.overdue_since = None
            return state
        if timers.overdue_since is None:
            timers.overdue_since = term_s
            timers.was_unseen = node.id in inputs.unseen
        allowance_s = max(inputs.allowance_s, timers.allowance_s)
        return state if term_s >= timers.overdue_since + allowance_s else node.state

    def _is_cut_off(self, node: Node, inputs: LivenessInputs, now: float) -> bool:
        """Return whether a node has long had no session. Only a new session ends that state."""
        timers, sample = self._timers[node.id], inputs.samples.get(node.id)
        if sample is not None and sample.has_session:
            return False
        if node.message == NO_SESSION or timers.overdue_since is None:
            return node.message == NO_SESSION
        if sample is None:  # its manager may have restarted, or may only be late with its report
            return node.id in inputs.dead
        silent_s = now - sample.last_heartbeat_at
        return silent_s >= CUT_OFF_PERIODS * timers.period_s

    def _state(self, node: Node, inputs: LivenessInputs, term_s: float) -> NodeState:
        timers, sample = self._timers[node.id], inputs.samples.get(node.id)
        grace_s = GRACE_PERIODS * timers.period_s
        is_announced = sample is not None and sample.is_restarting
        has_session = sample is not None and sample.has_session
        is_recent = (
            sample is not None and term_s < sample.last_heartbeat_at - inputs.started_at + grace_s
        )
        if has_session and is_recent and not is_announced:
            return NodeState.READY
        # Only a READY node can begin a restart, so repeated announcements do not extend it.
        may_restart = node.state is NodeState.READY and not node.description.is_shutting_down
        if node.state is NodeState.DISCONNECTED or (is_announced and may_restart):
            since = term_s if timers.restarting_since is None else timers.restarting_since
            has_expired = term_s >= since + max(RESTART_GRACE_S, grace_s)
            return NodeState.DOWN if has_expired else NodeState.DISCONNECTED
        is_confirmed_dead = (
            node.id in inputs.dead
            and not has_session
            and term_s >= REPORTS_AFTER_S
            and timers.period_s <= HEARTBEAT_PERIOD_S
        )
        is_down = is_confirmed_dead or term_s >= timers.heartbeat_at + grace_s
        return NodeState.DOWN if is_down else node.state

    def _enter(self, node: Node, state: NodeState, term_s: float) -> None:
        """Start or reset the timers that belong to a state."""
        timers = self._timers[node.id]
        if state is NodeState.READY:
            timers.restarting_since = timers.silent_since = None
        elif state is NodeState.DISCONNECTED and timers.restarting_since is None:
            timers.restarting_since = term_s
            timers.silent_since = None
        elif state is NodeState.DOWN and timers.silent_since is None:
            if node.state is NodeState.DOWN:
                absence = node.absence or Absence()
                timers.silent_since = term_s - absence.elapsed_s
                is_held = absence.is_held
            else:
                timers.silent_since = self._missed_at(timers, term_s)
                is_held = timers.was_unseen and timers.heartbeat_at <= 0
            timers.is_earlier_failure = node.state is NodeState.DOWN and not is_held
            timers.held_until = term_s + HOLD_S if is_held else -math.inf

    def _missed_at(self, timers: _Timers, term_s: float) -> float:
        """Return when an unresponsive node's absence began."""
        for since in (timers.silent_since, timers.restarting_since):
            if since is not None:
                return since
        return min(term_s, timers.heartbeat_at + timers.period_s)

    def _held(self, inputs: LivenessInputs, term_s: float) -> set[NodeId]:
        """Return the DOWN nodes whose tasks must not be replaced yet.

        Nodes that fail together are marked DOWN some seconds apart, so the first ones are held
        while the others are only overdue. Once most nodes are DOWN, the hold lasts `HOLD_S` even if
        some return. Nodes that failed earlier are excluded from both the failure count and the
        cluster size.
        """
        down = {node: it for node, it in self._timers.items() if it.silent_since is not None}
        latest = max((self._missed_at(it, term_s) for it in down.values()), default=-math.inf)
        window_s = OUTAGE_WINDOW_S + self._period_s
        together = {
            node
            for node, timers in down.items()
            if not timers.is_earlier_failure
            and self._missed_at(timers, term_s) >= latest - window_s
        }
        overdue = sum(
            (
                node in inputs.dead
                or term_s >= timers.heartbeat_at + OVERDUE_PERIODS * timers.period_s
            )
            and self._missed_at(timers, term_s) <= latest + window_s
            for node, timers in self._timers.items()
            if node not in down and timers.restarting_since is None
        )
        half = (len(self._timers) - len(down) + len(together)) / 2
        if len(together) > half:
            for node in together:
                down[node].held_until = max(down[node].held_until, latest + HOLD_S)
        held = {node for node, it in down.items() if term_s < it.held_until}
        return held | together if len(together) <= half < len(together) + overdue else held


def _expired_delay_s(snapshot: Snapshot, node: Node, silent_s: float) -> float:
    """Return the longest replacement delay among the node's services that has expired.

    Storing this value instead of the elapsed time needs only one Raft write per distinct delay.
    """
    services = snapshot.tasks.by_node.get(node.id, NO_TASKS).derive(_live_services)
    delays = (delay_s(snapshot, it) for it in map(snapshot.services.get, services) if it)
    recorded_s = node.absence.elapsed_s if node.absence else 0.0
    return max([recorded_s, *(it for it in delays if it <= silent_s)])


def _live_services(tasks: Group) -> set[ServiceId]:
    return {task.service for task in tasks.values() if is_live(task)}


def _message(node: Node, state: NodeState, absence: Absence | None) -> str:
    if state is not NodeState.DOWN:
        return RESTARTING if state is NodeState.DISCONNECTED else ""
    if node.state is NodeState.UNKNOWN or node.message == NEVER_CONNECTED:
        return NEVER_CONNECTED
    return HELD if absence and absence.is_held else HEARTBEAT_FAILURE


def _should_delete(node: Node, now: float) -> bool:
    return (
        node.state is NodeState.DOWN
        and node.message == NEVER_CONNECTED
        and node.spec.role is Role.WORKER  # a manager may already be a Raft voter
        and now >= node.meta.created_at + UNCONNECTED_S
    )
