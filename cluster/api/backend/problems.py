"""Gathers the local node's observations for `cluster.control.problems`."""

from __future__ import annotations

from cluster.api.backend.cluster_store import Reachability
from cluster.api.backend.interfaces import StoreAndLocal
from cluster.api.backend.node_context import LocalState
from cluster.control.problems import Observations
from cluster.model.thresholds import CHANGE_TIMEOUT_S
from cluster.state.snapshot import Snapshot


def observe(backend: StoreAndLocal, snapshot: Snapshot) -> Observations:
    """Return what this node knows besides `snapshot`, without contacting another node."""
    membership, raft, agent = backend.membership(), backend.raft_view(), backend.agent()
    view = None if agent is None else agent.view()
    reachable = (key for key, it in raft.reachability.items() if it is Reachability.REACHABLE)
    alive, silent = _gossip_states(backend)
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
        long_absent=_long_absent(backend, snapshot),
        is_partial=not snapshot.index,
        lacks_leader=membership.is_manager and raft.leader is None,
        reachable_managers=frozenset(reachable),
    )


def _gossip_states(backend: StoreAndLocal) -> tuple[list[str], list[str]]:
    """Return the IDs of the live nodes, and of those that are dead or have long been suspected."""
    if (agent := backend.agent()) is None:
        return [], []
    peer, limit = agent.gossip().peer, backend.now() - CHANGE_TIMEOUT_S
    members = peer.members()
    silent = [
        it.node_id
        for it in members
        if it.state.name in ("DEAD", "LEFT")
        or (it.state.name == "SUSPECT" and peer.unix_s(it.since) < limit)
    ]
    return [it.node_id for it in members if it.state.name == "ALIVE"], silent


def _long_absent(backend: StoreAndLocal, snapshot: Snapshot) -> frozenset[str]:
    """Return the IDs of the nodes that gossip has not seen alive for `CHANGE_TIMEOUT_S`."""
    if (agent := backend.agent()) is None:
        return frozenset()
    peer, limit = agent.gossip().peer, backend.now() - CHANGE_TIMEOUT_S
    members = peer.members()
    recent = {it.node_id for it in members if peer.unix_s(it.since) >= limit}
    if len(recent) == len(members):
        return frozenset()  # this node is a member too, so its gossip has only just started
    alive = {it.node_id for it in members if it.state.name == "ALIVE"}
    return frozenset(snapshot.nodes.keys() - alive - recent)
