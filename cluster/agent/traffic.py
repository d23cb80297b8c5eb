"""Decides which peers receive new connections, and which keep their open ones (pure).

`traffic_status` is the only place where liveness becomes a traffic decision. It relies on this
node's own probes, so no node can divert traffic by reporting another as suspect.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from enum import IntEnum, auto

from cluster.agent.gossip_view import DecodedRecords, Endpoint
from cluster.model.ids import NodeId


class TrafficStatus(IntEnum):
    """How this node routes traffic to another node's tasks. Lower values are preferred."""

    ACTIVE = auto()
    AVOIDED = auto()
    """Open connections continue. New ones go there only if no active replica serves."""
    DEAD = auto()
    """The peer is left out of the plan, which makes the data plane reset its connections."""


def traffic_status(peer: NodeId, reading: DecodedRecords) -> TrafficStatus:
    """Return whether another node's tasks are used, avoided or removed from load balancing.

    During a planned restart, a node stays active without its daemon, as long as its host responds.
    """
    if peer not in reading.live and peer not in reading.lost:
        return TrafficStatus.DEAD
    if peer in reading.restarting:
        return TrafficStatus.ACTIVE
    if peer in reading.unresponsive or peer in reading.lost:
        return TrafficStatus.AVOIDED
    return TrafficStatus.ACTIVE


def mark_avoided(endpoints: list[Endpoint], avoided: Collection[NodeId]) -> list[Endpoint]:
    """Set `is_avoided` on the serving endpoints of avoided nodes that have an alternative.

    Args:
        endpoints: All endpoints of one scope.
        avoided: The nodes whose status is AVOIDED.
    """
    if not avoided:
        return endpoints
    # During an update, the replicas of one service can publish different ports.
    served = {
        (it.record.service, it.record.ports)
        for it in endpoints
        if it.is_backend and it.owner not in avoided
    }
    return [
        replace(it, is_avoided=True)
        if it.is_backend and it.owner in avoided and (it.record.service, it.record.ports) in served
        else it
        for it in endpoints
    ]
