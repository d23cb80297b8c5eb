"""The agent's local view of the cluster and the data plane, available without a manager."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from cluster.model.assignment import ClusterInfo
from cluster.model.cluster import FloatingAddress
from cluster.model.ids import NodeId
from dataplane.driver import Meter
from dataplane.floating.driver import AddressStatus

if TYPE_CHECKING:
    from cluster.allocation.records import EndpointRecord
    from dataplane.haproxy.traffic import AccessPage, ServiceTraffic
    from dataplane.ingress.messages import RouteStats


class LocalFloating(Protocol):
    """This node's part in the floating addresses."""

    def statuses(self) -> Mapping[str, AddressStatus]:
        """Return the state of each floating address on this node."""
        ...

    async def check(self, spec: FloatingAddress) -> AddressStatus:
        """Return the state that an address would have on this node if it were added."""
        ...


@dataclass(frozen=True, slots=True)
class AgentView:
    """The agent's local view of the cluster and the data plane.

    An instance is cheap to create, because expensive values are computed by callables.
    """

    info: ClusterInfo
    disconnected_at: float | None
    """The Unix time at which this node was found to have no connection to a manager.

    It is None while the node is connected.
    """
    endpoints: Callable[[], Iterable[tuple[str, NodeId, EndpointRecord]]]
    """Returns the verified records in which other nodes announce the addresses of their tasks.

    Each item is a tuple of the gossip scope (usually a network ID), the ID of the announcing node,
    and the record.
    """
    meter: Meter
    """Reads this node's traffic counters and load balancer backends.

    The value compares equal to earlier values until the node's network configuration changes, so
    callers can compare it to detect such a change.
    """
    routes: Callable[[], Awaitable[Sequence[RouteStats]]]
    """Returns the current counters of the HTTPS proxy."""
    expiries: Mapping[str, float]
    """The expiry of each certificate that this node serves, as Unix time, by HTTPS hostname."""
    floating: LocalFloating
    readiness_problem: Callable[[str, bool], str]
    """Returns why external load balancers should avoid this node, or "" if they should not.

    The arguments are the name of a service that must be reachable, or "", and whether it must have
    a replica on this node.
    """
    http_traffic: Callable[[], Awaitable[Sequence[ServiceTraffic]]]
    """Returns the current counters of HAProxy."""
    access_log: Callable[[str, int], Awaitable[AccessPage]]
    """Returns the entries of a service's access log that follow a cursor, given its ID."""
