"""What a node knows of the cluster and of its own data plane without asking a manager."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from cluster.model.assignment import ClusterInfo
from cluster.model.ids import NodeId
from dataplane.driver import Meter

if TYPE_CHECKING:  # see `cluster.api.backend.interfaces`
    from cluster.allocation.records import EndpointRecord
    from dataplane.ingress.messages import RouteStats


@dataclass(frozen=True, slots=True)
class AgentView:
    """Cheap to make: whatever costs time is behind a call."""

    info: ClusterInfo
    disconnected_at: float | None
    """Unix time since which, at least, it has had no session with a manager; None: it has one."""
    endpoints: Callable[[], Iterable[tuple[str, NodeId, EndpointRecord]]]
    """Returns scope, owner and record of the other nodes' verified endpoints."""
    meter: Meter
    """Equal to the one before until the node applies another plan."""
    routes: Callable[[], Awaitable[Sequence[RouteStats]]]
    """Returns the edge's counters now."""
    expiries: Mapping[str, float]
    """Name on the web -> Unix time when the certificate that this node serves expires."""
