"""The agent's local view of the cluster and the data plane, available without a manager."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from cluster.model.assignment import ClusterInfo
from cluster.model.ids import NodeId
from dataplane.driver import Meter

if TYPE_CHECKING:
    from cluster.allocation.records import EndpointRecord
    from dataplane.ingress.messages import RouteStats


@dataclass(frozen=True, slots=True)
class AgentView:
    """The agent's local view of the cluster and the data plane.

    An instance is cheap to create, because expensive values are computed by callables.
    """

    info: ClusterInfo
    disconnected_at: float | None
    """The Unix time by which the agent had lost its manager session, or None while it has one."""
    endpoints: Callable[[], Iterable[tuple[str, NodeId, EndpointRecord]]]
    """Returns the verified endpoint records of other nodes, as (scope, owner, record) tuples."""
    meter: Meter
    """Reads the data plane's counters. It compares equal until the node applies a new plan."""
    routes: Callable[[], Awaitable[Sequence[RouteStats]]]
    """Returns the current counters of the HTTPS proxy."""
    expiries: Mapping[str, float]
    """The expiry of each certificate that this node serves, as Unix time, by HTTPS hostname."""
