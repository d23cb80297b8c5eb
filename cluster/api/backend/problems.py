"""Gathers the local node's observations for `cluster.control.problems`."""

from __future__ import annotations

from cluster.api.backend.cluster_store import Reachability
from cluster.api.backend.interfaces import StoreAndLocal
from cluster.api.backend.node_context import LocalState
from cluster.control.problems import CHANGE_TIMEOUT_S, Observations, find_problems
from cluster.model.problems import Problem
from cluster.state.snapshot import Snapshot


def current_problems(
    backend: StoreAndLocal, snapshot: Snapshot, *, of_services: bool = True
) -> list[Problem]:
    """Return the problems in a snapshot and on this node, without contacting another node."""
    membership, raft, agent = backend.membership(), backend.raft_view(), backend.agent()
    view = None if agent is None else agent.view()
    reachable = (key for key, it in raft.reachability.items() if it is Reachability.REACHABLE)
    members = () if agent is None else agent.gossip().peer.members()
    seen = Observations(
        now=backend.now(),
        node=membership.node or "",
        hostname=backend.engine_info().hostname,
        faults=backend.board.current(),
        conditions=view.conditions if view else frozenset(),
        error="" if membership.state is LocalState.HELD else membership.error,  # a fault says why
        disconnected_at=view.disconnected_at if view else None,
        info=view.info if view else None,
        silent=silent_nodes(backend),
        alive=frozenset(it.node_id for it in members if it.state.name == "ALIVE"),
        is_partial=not snapshot.index,
        lacks_leader=membership.is_manager and raft.leader is None,
        reachable_managers=frozenset(reachable),
    )
    return find_problems(snapshot, seen, of_services=of_services)


def silent_nodes(backend: StoreAndLocal) -> frozenset[str]:
    """Return the IDs of the nodes that gossip has declared dead, or has suspected for long."""
    if (agent := backend.agent()) is None:
        return frozenset()
    peer, limit = agent.gossip().peer, backend.now() - CHANGE_TIMEOUT_S
    return frozenset(
        it.node_id
        for it in peer.members()
        if it.state.name in ("DEAD", "LEFT")
        or (it.state.name == "SUSPECT" and peer.unix_s(it.since) < limit)
    )
