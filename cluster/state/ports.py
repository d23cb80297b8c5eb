"""Detects conflicts between published ports, and lists the ports of the cluster itself (pure)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from cluster.model.ids import ServiceId
from cluster.model.node import GOSSIP_PORT, Role
from cluster.model.service import PortSpec, PublishMode, Service
from cluster.model.syntax.host_port import split_host_port
from cluster.state.guests import (
    is_binding,
    standalone_port_error,
    standalone_ports,
)
from cluster.state.https import routing_conflict
from cluster.state.secrets_configs import references
from cluster.state.snapshot import Snapshot
from dataplane.plan import VXLAN_PORT

TASK_PORTS = range(61000, 65536)
"""The range for host-mode ports that are chosen per task. It is above Linux's ephemeral ports."""


def published_ports(service: Service) -> tuple[PortSpec, ...]:
    """Return a service's published ports: the allocated ones and those that its spec sets."""
    allocated = service.endpoint.ports if service.endpoint else ()
    return (*allocated, *(p for p in service.spec.ports if p.published_port))


def used_ports(snapshot: Snapshot) -> set[tuple[str, int]]:
    """Return the (protocol, port) pairs of services, standalone tasks and the cluster itself.

    The host-mode ports of untrusted workers are omitted (see `guests.is_binding`).
    """
    held = [port for service in snapshot.services.values() for port in published_ports(service)]
    held += (port for task, port in standalone_ports(snapshot) if is_binding(snapshot, task, port))
    return cluster_ports(snapshot) | {(port.protocol, port.published_port) for port in held}


def free_ports(snapshot: Snapshot, protocol: str, numbers: Iterable[int]) -> Iterator[int]:
    """Return those of `numbers` that are not in `used_ports`, in the order in which to allocate.

    Those that an untrusted worker has come last. An honest worker thus keeps its
    ports, and a compromised one cannot use up the range.
    """
    used = used_ports(snapshot)
    ports = (port for _, port in standalone_ports(snapshot))
    attached = {port.published_port for port in ports if port.protocol == protocol}
    free = (number for number in numbers if (protocol, number) not in used)
    return iter(sorted(free, key=attached.__contains__))


def clashing_port(
    snapshot: Snapshot, service_id: ServiceId, ports: Iterable[PortSpec]
) -> tuple[PortSpec, Service] | None:
    """Find a requested port that another service already publishes.

    As in Docker Swarm, two ports conflict if they have the same protocol and number, unless both
    use host mode. The scheduler keeps such host-mode tasks on different nodes.

    Args:
        snapshot: The cluster state.
        service_id: The requesting service, whose own ports are ignored.
        ports: The requested ports.

    Returns:
        The first conflicting port and the service that publishes it, or None.
    """
    requested = [p for p in ports if p.published_port]
    if not requested:
        return None
    for other in snapshot.services.values():
        if other.id == service_id:
            continue
        for held in published_ports(other):
            for port in requested:
                if _same(port, held):
                    return port, other
    return None


def can_roll_back(snapshot: Snapshot, service: Service) -> bool:
    """Return whether a service's previous spec can be restored.

    Its networks, secrets and configs must still exist, its published ports must be free, and it
    must agree with the services that share its hostnames.
    """
    spec = service.previous_spec
    return (
        spec is not None
        and all(attachment.target in snapshot.networks for attachment in spec.task.networks)
        and references(spec.task) <= snapshot.files.keys()
        and clashing_port(snapshot, service.id, spec.ports) is None
        and not standalone_port_error(snapshot, spec.ports)
        and routing_conflict(spec, snapshot) is None
    )


def cluster_ports(snapshot: Snapshot, *, trusts_workers: bool = True) -> set[tuple[str, int]]:
    """Return the (protocol, port) pairs that nodes use for control, gossip and overlay traffic.

    Services must not publish these ports, because that would intercept the cluster's own new
    connections on every node.

    Args:
        snapshot: The cluster state.
        trusts_workers: If False, omit nonstandard gossip ports that only workers report.
    """
    cluster = snapshot.cluster
    held = {("udp", cluster.data_path_port if cluster is not None else VXLAN_PORT)}
    if cluster is not None and any(n.spec.is_encrypted for n in snapshot.networks.values()):
        held.add(("udp", cluster.encrypted_path_port))
    for node in snapshot.nodes.values():
        if trusts_workers or node.spec.role is Role.MANAGER or node.gossip_port == GOSSIP_PORT:
            held |= {("udp", node.gossip_port), ("tcp", node.gossip_port)}
        if node.manager_address:
            held.add(("tcp", split_host_port(node.manager_address)[1]))
    return held


def _same(a: PortSpec, b: PortSpec) -> bool:
    both_host = a.mode is PublishMode.HOST and b.mode is PublishMode.HOST
    return (a.protocol, a.published_port) == (b.protocol, b.published_port) and not both_host
