"""Divides the endpoints of one gossip scope into groups that can be planned separately (pure).

A group is usually one service. Services that mention the same address, VIP, name or port form one
group, so conflicts are resolved among all claimants, and a change affects only its own group.

Invariant: the plans of a scope's groups are disjoint, and add up to the plan of all its endpoints.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address

from cluster.agent.endpoints.conflicts import ResolvedEndpoints, resolve_conflicts, supersede
from cluster.agent.endpoints.gossip_view import Endpoint
from cluster.agent.endpoints.open_ports import split_by_port
from cluster.agent.plan.traffic import mark_avoided, prefer_nodes
from cluster.endpoint_records.records import PUBLISHED_BY_HOSTNAME, Phase
from cluster.model.assignment import DirectoryEntry
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.labels import Balance
from cluster.model.task import short_id
from dataplane.memo import Memo, subset

_TASKS_PREFIXES = re.compile(r"^(?:tasks\.)+")
GroupKey = tuple[ServiceId, ...]
"""The sorted IDs of a group's services."""
PreferredNodes = Mapping[Balance, frozenset[NodeId]]
"""The result of `Balance.preferred_nodes`, for each method that prefers any node."""
_Members = tuple[
    list[Endpoint], list[Endpoint], frozenset[NodeId], Mapping[ServiceId, DirectoryEntry]
]
"""A group's share of the arguments `endpoints`, `stranded`, `avoided` and `directory`."""


@dataclass(frozen=True, slots=True)
class Group:
    """The endpoints of services that share nothing with the other services of their scope."""

    endpoints: Sequence[Endpoint]
    stranded: Sequence[Endpoint]
    """The endpoints on nodes whose daemon is dead but whose host responds, oldest first."""
    resolved: ResolvedEndpoints
    draining: Sequence[TaskId]
    """The tasks that their nodes are draining."""
    owners: frozenset[NodeId]
    claims: frozenset[Hashable]


@dataclass(frozen=True, slots=True)
class Scope:
    """The endpoints of all nodes in one network, or in the ingress scope."""

    groups: Mapping[GroupKey, Group] = field(default_factory=dict[GroupKey, Group])
    endpoints: Sequence[Endpoint] = ()
    draining: Sequence[TaskId] = ()
    conflicts: int = 0
    owners: frozenset[NodeId] = frozenset()


def plan_scope(
    memo: Memo,
    preferred: PreferredNodes,
    network: str,
    endpoints: Iterable[Endpoint],
    stranded: Iterable[Endpoint],
    *,
    avoided: frozenset[NodeId],
    directory: Mapping[ServiceId, DirectoryEntry],
) -> Scope:
    """Group the endpoints of a scope, resolve their conflicts, and select the backends.

    Args:
        memo: Supplies the groups that have not changed.
        preferred: The nodes whose replicas this node prefers.
        network: The network's name, or "" if this node does not plan the network.
        endpoints: The endpoints that are in use.
        stranded: The endpoints on nodes whose daemon is dead but whose host responds.
        avoided: The nodes that may have failed.
        directory: The names and VIP of each service.
    """
    live, left_behind = _by_service(endpoints), _by_service(stranded)

    def members(key: GroupKey, found: list[Endpoint], left: list[Endpoint]) -> _Members:
        failing = avoided and avoided & {it.owner for it in found}
        return found, left, failing, directory and subset(directory, key)

    alone: dict[GroupKey, _Members] = {
        (service,): members((service,), live[service], left_behind[service])
        for service in {*live, *left_behind, *directory}
    }
    groups = {**memo.each("alone", _group, alone, preferred, network)}
    joined: dict[GroupKey, _Members] = {}
    for key in _overlapping(groups):
        for service in key:
            del groups[service,]
        found, left = (
            [it for service in key for it in each[service]] for each in (live, left_behind)
        )
        joined[key] = members(key, found, left)
    groups |= memo.each("joined", _group, joined, preferred, network)
    return Scope(
        groups,
        [endpoint for it in groups.values() for endpoint in it.endpoints],
        [task for it in groups.values() for task in it.draining],
        sum([it.resolved.conflicts for it in groups.values()]),
        frozenset[NodeId]().union(*[it.owners for it in groups.values()]),
    )


def _by_service(endpoints: Iterable[Endpoint]) -> defaultdict[ServiceId, list[Endpoint]]:
    found = defaultdict[ServiceId, list[Endpoint]](list)
    for endpoint in endpoints:
        found[endpoint.record.service] += (endpoint,)
    return found


def _group(members: _Members, preferred: PreferredNodes, network: str) -> Group:
    received, stranded, avoided, directory = members
    endpoints = mark_avoided(split_by_port(supersede(received)), avoided)
    for balance, nodes in preferred.items():
        endpoints = prefer_nodes(endpoints, balance, nodes)
    return Group(
        endpoints,
        sorted(stranded, key=lambda it: (it.record.allocation, it.record.task, it.owner)),
        resolve_conflicts(endpoints, directory),
        [it.record.task for it in received if it.record.phase is Phase.DRAINING],
        frozenset(it.owner for it in (*received, *stranded)),
        frozenset(_claims(network, (*received, *stranded), directory.values())),
    )


def _claims(
    network: str, endpoints: Iterable[Endpoint], entries: Iterable[DirectoryEntry]
) -> Iterator[Hashable]:
    """Yield every address, port and name that `conflicts` or `network_plan` derives from these.

    Yielding too much only makes groups larger. Addresses are integers, which hash faster.
    """
    names = set[str]()
    for entry in entries:
        names.update((entry.name, *entry.aliases, *entry.hostnames))
        if entry.vip:
            yield int(IPv4Address(entry.vip))
    for record in (it.record for it in endpoints):
        yield from (int(it) for it in (record.address, record.vip) if it is not None)
        ports = (it for it in record.ports if it.published != PUBLISHED_BY_HOSTNAME)
        yield from ((it.protocol, it.published) for it in ports)
        names.add(record.service_name)
        if record.address is not None:
            names.update((*record.aliases, record.task_name, short_id(record.task)))
            names.update(filter(None, (record.hostname,)))
        if record.is_guest:
            names.add(f"{record.service_name}.{network}")
    for name in names:
        # `NAME` also defines `tasks.NAME`, which may in turn be another service's alias.
        yield _TASKS_PREFIXES.sub("", name.lower())


def _overlapping(groups: Mapping[GroupKey, Group]) -> list[GroupKey]:
    """Return the sets of several services that are connected by common claims."""
    seen, shared = set[Hashable](), set[Hashable]()
    for group in groups.values():
        shared |= group.claims & seen
        seen |= group.claims
    first: dict[Hashable, ServiceId] = {}
    sets: dict[ServiceId, set[ServiceId]] = {}
    for (service,), group in groups.items():
        for claim in group.claims & shared:
            pair = (service, first.setdefault(claim, service))
            smaller, larger = sorted((sets.setdefault(it, {it}) for it in pair), key=len)
            if smaller is not larger:
                larger |= smaller
                sets |= dict.fromkeys(smaller, larger)
    return [tuple(sorted(it)) for it in {id(it): it for it in sets.values()}.values()]
