"""Decides which restriction applies to each published port of a node (pure).

A node learns of a port from the signed records of tasks, and from its own assignment. Each of these
sources states the port's restriction too, so a port is never known without one. The sources can
disagree while an update spreads, or if a node has lost contact with the managers.

Invariants: the statement that the managers made last applies to all replicas of a service. A
replica is never a backend of a port whose restriction is not that of its own service.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from ipaddress import IPv4Network

from cluster.agent.endpoints.conflicts import ResolvedEndpoints
from cluster.agent.endpoints.gossip_view import Endpoint
from cluster.allocation.build import gateway_address
from cluster.model.assignment import Assignment
from cluster.model.ids import ServiceId, TaskId
from cluster.model.service import PublishMode
from dataplane.access import Access
from dataplane.addressing import Address
from dataplane.plan import PublishedPort

_Port = tuple[str, int]


@dataclass(frozen=True, slots=True)
class Statement:
    """The restriction of one published port according to one source."""

    port: _Port
    service: ServiceId
    allocation: int
    """The Raft log index at which the service's ports last changed, according to the source."""
    access: Access
    backend: Address | None = None
    """The gateway address of the task that the statement comes with, if any."""


def announced(endpoints: Iterable[Endpoint], resolved: ResolvedEndpoints) -> list[Statement]:
    """Return the statements in the records of the ingress scope."""
    return [
        Statement(
            (port.protocol, port.published),
            record.service,
            record.service_allocation,
            record.access,
            record.gateway_address,
        )
        for record in (endpoint.record for endpoint in endpoints)
        for port in record.ports
        if resolved.has_port(record, port)
    ]


def assigned(
    assignment: Assignment, tasks: Iterable[TaskId], subnet: IPv4Network
) -> Iterator[Statement]:
    """Yield the statements of a node's own services, and of the host-mode ports of `tasks`.

    `subnet` is the node's gateway subnet.
    """
    allocations = {it.id: it.endpoint.allocation for it in assignment.services.values()}
    for service in assignment.services.values():
        for port in service.endpoint.ports:
            if port.mode is PublishMode.INGRESS:
                key = (port.protocol, port.published_port)
                yield Statement(key, service.id, allocations[service.id], port.access)
    for task in filter(None, map(assignment.tasks.get, tasks)):
        for port in task.host_ports or ():
            yield Statement(
                (port.protocol, port.published_port),
                task.service,
                allocations.get(task.service, 0),
                port.access,
                gateway_address(task, assignment.networks, subnet),
            )


def with_restrictions(
    ports: tuple[PublishedPort, ...], statements: list[Statement]
) -> tuple[PublishedPort, ...]:
    """Return the ports with the restrictions that the statements give them."""
    by_port: dict[_Port, list[Statement]] = {
        it.port: [] for it in statements if it.access.is_restricted
    }
    if not by_port:
        return ports
    for statement in statements:
        if statement.port in by_port:
            by_port[statement.port].append(statement)
    return tuple(_restricted(port, by_port) for port in ports)


def _restricted(port: PublishedPort, by_port: Mapping[_Port, list[Statement]]) -> PublishedPort:
    statements = by_port.get((port.protocol, port.port))
    if statements is None:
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
