"""Decides which restriction applies to each published port of a node (pure).

A node learns of a port from the signed records of tasks, and from its own assignment. Each of these
sources states the port's restriction too, so a port is never known without one. The sources can
disagree while an update spreads, or if a node has lost contact with the managers.

Invariants: the statement that the managers made last applies to all replicas of a service. A
replica is never a backend of a port whose restriction is not that of its own service.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace

from cluster.agent.endpoints.conflicts import ResolvedEndpoints
from cluster.agent.endpoints.gossip_view import Endpoint
from cluster.model.assignment import ServiceInfo
from cluster.model.ids import ServiceId
from cluster.model.service import PublishMode, each_port
from cluster.model.task import Task
from dataplane.access import Access
from dataplane.addressing import Address
from dataplane.plan import PublishedPort

Port = tuple[str, int]
"""A protocol name and a port number."""


@dataclass(frozen=True, slots=True)
class Statement:
    """The restriction of one published port according to one source."""

    port: Port
    service: ServiceId
    allocation: int
    """The Raft log index at which the service's ports last changed, according to the source."""
    access: Access
    backend: Address | None = None
    """The gateway address of the task that the statement comes with, if any."""
    follows_firewall: bool = False
    """Whether the host's input rules apply. A service never returns from True to False."""


def announced(endpoints: Iterable[Endpoint], resolved: ResolvedEndpoints) -> list[Statement]:
    """Return the statements in the records of the ingress scope."""
    return [
        Statement(
            (port.protocol, port.published),
            record.service,
            record.service_allocation,
            record.access,
            record.gateway_address,
            record.follows_firewall,
        )
        for record in (endpoint.record for endpoint in endpoints)
        for port in record.ports
        if resolved.has_port(record, port)
    ]


def assigned(service: ServiceInfo) -> Iterator[Statement]:
    """Yield the statements of a service in the node's own assignment."""
    for port in each_port(service.endpoint.ports):
        if port.mode is PublishMode.INGRESS:
            key = (port.protocol, port.published_port)
            yield Statement(
                key,
                service.id,
                service.endpoint.allocation,
                port.access,
                follows_firewall=service.follows_firewall,
            )


def in_host_mode(
    task: Task, service: ServiceInfo | None, address: Address | None
) -> Iterator[Statement]:
    """Yield the statements of the host-mode ports of a local task with this gateway address."""
    allocation = 0 if service is None else service.endpoint.allocation
    follows_firewall = service is None or service.follows_firewall
    for port in each_port(task.host_ports or ()):
        key = (port.protocol, port.published_port)
        yield Statement(key, task.service, allocation, port.access, address, follows_firewall)


def restricted(port: PublishedPort, statements: Collection[Statement]) -> PublishedPort:
    """Return a port with the restriction that the statements about it give it."""
    if any(it.follows_firewall for it in statements):
        port = replace(port, follows_firewall=True)
    if not any(it.access.is_restricted for it in statements):
        return port
    latest = {it.service: it for it in sorted(statements, key=_age)}
    # Two services share a port only while the host-mode task of its previous owner stops.
    addresses = {backend.address for backend in port.backends}
    serving = [latest[it.service] for it in statements if it.backend in addresses]
    access = max(serving or latest.values(), key=_age).access
    others = {it.backend for it in statements if latest[it.service].access != access}
    backends = tuple(it for it in port.backends if it.address not in others)
    return replace(port, backends=backends, access=access)


def _age(statement: Statement) -> tuple[int, Access]:
    return statement.allocation, statement.access
