"""Determines whether this node can serve the traffic that clients send to it (pure).

The result decides whether the node holds floating addresses, and what `/ready` tells external load
balancers.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from cluster.agent.endpoints.gossip_view import Endpoint
from cluster.endpoint_records.records import Phase
from cluster.model.assignment import Assignment, ClusterInfo
from cluster.model.ids import NodeId, TaskId
from cluster.model.node import NodeState
from cluster.state.containers import is_container


@dataclass(frozen=True, slots=True)
class Reachable:
    """The names of the services that clients can reach through this node."""

    anywhere: frozenset[str] = frozenset()
    local: frozenset[str] = frozenset()
    """The subset that has a serving replica on this node."""


@dataclass(frozen=True, slots=True)
class Serving:
    """The traffic that the applied plan serves."""

    reachable: Reachable
    has_tls_keys: bool
    """Whether the HTTPS proxy has the keys for the routes that it serves."""
    has_all_ports: bool
    """Whether no host program occupies a published port."""
    is_current: bool = True
    """Whether the latest attempt to apply a plan has succeeded."""


def reachable_services(
    node: NodeId,
    ingress: Iterable[Endpoint],
    assignment: Assignment,
    phases: Mapping[TaskId, Phase],
    occupied: Collection[tuple[str, int]],
) -> Reachable:
    """Return the services with a serving replica behind a published port or an HTTPS hostname.

    Args:
        node: This node's ID.
        ingress: The endpoints of the ingress scope, including this node's.
        assignment: This node's assignment, for tasks with host-mode ports.
        phases: The phase of each local task.
        occupied: The published (protocol, port) pairs that host programs use on this node. A
            service that publishes one of them is omitted.
    """
    # A worker chooses the names of its standalone containers, so they must not count as services.
    backends = [it for it in ingress if it.is_backend and not it.record.is_standalone]
    serving = (assignment.tasks.get(key) for key, it in phases.items() if it is Phase.SERVING)
    local = {it.record.service_name for it in backends if it.owner == node}
    local |= {it.service_name for it in serving if it and it.host_ports and not is_container(it)}
    anywhere = local | {it.record.service_name for it in backends}
    blocked = {
        backend.record.service_name
        for backend in (backends if occupied else ())
        if not backend.record.is_range
        if any((port.protocol.value, port.published) in occupied for port in backend.record.ports)
    }
    return Reachable(frozenset(anywhere - blocked), frozenset(local - blocked))


def is_isolated(info: ClusterInfo, alive: Collection[str]) -> bool:
    """Return whether this node reaches fewer than half of the nodes that should be up.

    Args:
        info: The latest cluster information.
        alive: The IDs of the members in gossip's ALIVE state, including this node. A node that is
            cut off keeps the others in the SUSPECT state for a long time, so these do not count.
    """
    expected = [it.id for it in info.nodes if it.state is not NodeState.DOWN or it.id in alive]
    restarting = info.restarting_nodes
    return 2 * sum(it in alive or it in restarting for it in expected) < len(expected)
