"""Gathers the local node's observations for `cluster.control.problems`."""

from __future__ import annotations

from cluster.api.backend.cluster_store import Reachability
from cluster.api.backend.interfaces import StoreAndLocal
from cluster.api.backend.node_context import LocalState
from cluster.control.problem_rules.observations import Observations
from cluster.model.thresholds import CHANGE_TIMEOUT_S
from cluster.state.snapshot import Snapshot


def observe(backend: StoreAndLocal, snapshot: Snapshot) -> Observations:
    """Return what this node knows besides `snapshot`, without contacting another node."""
    membership, raft, agent = backend.membership(), backend.raft_view(), backend.agent()
    view = None if agent is None else agent.view()
    reachable = (key for key, it in raft.reachability.items() if it is Reachability.REACHABLE)
    alive, silent, long_absent = _gossip_states(backend, snapshot)
    return Observations(
        now=backend.now(),
        node=membership.node or "",
        hostname=backend.engine_info().hostname,
        faults=backend.board.current(),
        conditions=view.conditions if view else frozenset(),
        error="" if membership.state is LocalState.HELD else membership.error,  # a fault says why
        disconnected_at=view.disconnected_at if view else None,
        info=view.info if view else None,
        silent=frozenset(silent),
        alive=frozenset(alive),
        long_absent=frozenset(long_absent),
        is_partial=not snapshot.index,
        lacks_leader=membership.is_manager and raft.leader is None,
        reachable_managers=frozenset(reachable),
        voter_count=len(raft.reachability),
    )


def _gossip_states(
    backend: StoreAndLocal, snapshot: Snapshot
) -> tuple[set[str], set[str], set[str]]:
    """Return the node IDs for the fields `alive`, `silent` and `long_absent` of `Observations`."""
    if (agent := backend.agent()) is None:
        return set(), set(), set()
    members, limit = agent.gossip().peer.members(), backend.now() - CHANGE_TIMEOUT_S
    absent = backend.absent_since(members, {*snapshot.nodes, *(it.node_id for it in members)})
    long_absent = {node for node, since in absent.items() if since < limit}
    alive = {it.node_id for it in members if it.state.name == "ALIVE"}
    suspected = {it.node_id for it in members if it.state.name == "SUSPECT"}
    gone = {it.node_id for it in members if it.state.name in ("DEAD", "LEFT")}
    return alive, gone | (suspected & long_absent), long_absent
