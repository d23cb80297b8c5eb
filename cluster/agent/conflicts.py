"""Resolves conflicts between endpoints that claim the same name, address or port (pure).

All endpoint records are signed by the managers, but a node can keep publishing an outdated one,
whose address, port, name or VIP has since been reallocated. The later allocation wins, and the
loser loses only the contested item. The same applies to a service's slot, which represents a share
of its connections: if two tasks serve one slot, the later task receives them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address

from cluster.agent.gossip_view import Endpoint
from cluster.allocation.records import PUBLISHED_BY_HOSTNAME, EndpointRecord, Phase, RecordPort
from cluster.model.assignment import DirectoryEntry
from cluster.model.ids import ServiceId
from dataplane.addressing import Address
from dataplane.plan import Protocol

Claim = str | Address | tuple[Protocol, int]
"""An item that only one service in a scope can own: a lowercase name, a VIP or a published port."""


@dataclass(frozen=True, slots=True)
class ReservedNames:
    """The names and VIP of a service's directory entry, minus those lost to a later allocation."""

    name: str | None
    vip: Address | None
    aliases: tuple[str, ...]
    hostnames: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ResolvedEndpoints:
    """The endpoints of one network or of the ingress scope, after conflict resolution."""

    at: Mapping[Address, Endpoint] = field(default_factory=dict[Address, Endpoint])
    """The winning endpoint for each IP address, sorted by address."""
    lost: AbstractSet[tuple[ServiceId, Claim]] = frozenset()
    conflicts: int = 0
    """The number of contested addresses and claims."""
    reserved: tuple[ReservedNames, ...] = ()

    def vip_of(self, record: EndpointRecord) -> Address | None:
        """Return the record's VIP, or None if it has none or lost it in a conflict."""
        return None if (record.service, record.vip) in self.lost else record.vip

    def has_name(self, record: EndpointRecord) -> bool:
        """Return whether the record's service kept its DNS name after conflict resolution."""
        return (record.service, record.service_name.lower()) not in self.lost

    def has_port(self, record: EndpointRecord, port: RecordPort) -> bool:
        """Return whether the record's service kept a published port after conflict resolution."""
        return (record.service, (port.protocol, port.published)) not in self.lost


def supersede(endpoints: Collection[Endpoint]) -> list[Endpoint]:
    """Return the endpoints, with each marked as draining if a later task serves the same slot.

    Open connections are kept, because a task that is about to stop is indistinguishable from one
    that stopped long ago. An endpoint keeps serving until its successor does.
    """
    latest: dict[tuple[ServiceId, str], int] = {}
    for record in (endpoint.record for endpoint in endpoints):
        if record.phase is Phase.SERVING:
            slot = _slot(record)
            latest[slot] = max(record.allocation, latest.get(slot, 0))
    return [
        replace(endpoint, record=replace(endpoint.record, phase=Phase.DRAINING))
        if endpoint.record.phase is Phase.SERVING
        and endpoint.record.allocation < latest[_slot(endpoint.record)]
        else endpoint
        for endpoint in endpoints
    ]


def resolve_conflicts(
    endpoints: Iterable[Endpoint], directory: Mapping[ServiceId, DirectoryEntry] | None = None
) -> ResolvedEndpoints:
    """Decide which endpoint or service owns each address, name, VIP and port in one scope.

    Directory entries compete like endpoint records, because they are outdated on a node that has no
    manager.
    """
    at: dict[Address, Endpoint] = {}
    claimed: defaultdict[Claim, dict[ServiceId, int]] = defaultdict(dict)
    contested = set[Address]()
    entries = [
        (service, entry, IPv4Address(entry.vip) if entry.vip else None)
        for service, entry in sorted((directory or {}).items())
    ]
    for service, entry, vip in entries:
        claimed[entry.name.lower()][service] = entry.allocation
        if vip is not None:
            claimed[vip][service] = entry.allocation
    for endpoint in sorted(endpoints, key=_allocation_order):
        record = endpoint.record
        if record.address is not None:
            if record.address in at:
                contested.add(record.address)
            at[record.address] = endpoint
        for claim in _claims(record):
            ranks = claimed[claim]
            ranks[record.service] = max(record.service_allocation, ranks.get(record.service, 0))
    disputes = {claim: ranks for claim, ranks in claimed.items() if len(ranks) > 1}
    lost = {lost for claim, ranks in disputes.items() for lost in _losers(claim, ranks)}
    for service, entry, vip in entries:
        if vip is not None and vip in at and at[vip].record.allocation > entry.allocation:
            lost.add((service, vip))
    reserved = (
        ReservedNames(
            None if (service, entry.name.lower()) in lost else entry.name,
            None if (service, vip) in lost else vip,
            entry.aliases,
            entry.hostnames,
        )
        for service, entry, vip in entries
    )
    return ResolvedEndpoints(
        at={address: at[address] for address in sorted(at, key=int)},
        lost=lost,
        conflicts=len(contested) + len(disputes),
        reserved=tuple(reserved),
    )


def _slot(record: EndpointRecord) -> tuple[ServiceId, str]:
    # A task name consists of the service name, the slot (or node, if global) and the task ID.
    return (record.service, record.task_name.removesuffix(record.task))


def _allocation_order(endpoint: Endpoint) -> tuple[int, str, str]:
    return (endpoint.record.allocation, endpoint.record.task, endpoint.owner)


def _claims(record: EndpointRecord) -> Iterator[Claim]:
    if not record.is_standalone:
        yield record.service_name.lower()
    if record.vip is not None:
        yield record.vip
    for port in record.ports:
        if port.published != PUBLISHED_BY_HOSTNAME:
            yield (port.protocol, port.published)


def _losers(claim: Claim, ranks: Mapping[ServiceId, int]) -> Iterator[tuple[ServiceId, Claim]]:
    winner = max(ranks, key=lambda service: (ranks[service], service))
    return ((service, claim) for service in ranks if service != winner)
