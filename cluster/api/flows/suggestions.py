"""Derives the labels `hivewire.allow` and `hivewire.egress` from allowed connections (pure)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

from msgspec import Struct

from cluster.api.admission.egress_checks import bypasses
from cluster.api.flows.parties import Kind, Party
from cluster.model.access import service_names
from cluster.model.label_names import STACK_LABEL
from cluster.model.labels import ALLOWED_NAMES_MAX
from cluster.model.service import Service, ServiceSpec
from cluster.model.task import TaskState, is_ended
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from dataplane.egress import DESTINATIONS_MAX, Destination, is_public, parse_destination
from dataplane.flows import OTHER_RECORDS_PORT, TIMEOUT_S, Event, Record

_TCP_AND_UDP, _ICMP = (6, 17), (1, 58)
_DISCARD_PORT = 9
_DNS_PORTS = (53, 853)


@dataclass(frozen=True, slots=True)
class Call:
    """The connections of a record that belong to one pair of parties."""

    source: Party
    destination: Party
    record: Record
    count: int
    at: float
    """Unix time of the last connection, by the manager's clock."""


class Suggestion(Struct, frozen=True, rename="pascal"):
    """The labels that admit the observed connections of a service and of its derived jobs."""

    service: str
    stack: str
    is_scheduled: bool
    allow: list[str] | None
    """The items of `hivewire.allow`, or None if the service has no overlay network."""
    egress: list[str] | None
    """The entries of `hivewire.egress`, or None if the API would reject the label."""
    observed_seconds: float
    warnings: list[str]
    """The reasons why the labels may admit more or less than the service needs."""


def suggest(
    snapshot: Snapshot, allowed: Iterable[Call], started_at: Mapping[str, float], now: float
) -> list[Suggestion]:
    """Return a suggestion for each service that was observed.

    Args:
        snapshot: The cluster state.
        allowed: The connections and lookups that no policy has denied.
        started_at: The Unix time at which the records of each observed task begin.
        now: The current Unix time.
    """
    calls = defaultdict[Party, list[Call]](list)
    for it in allowed:
        calls[it.source if it.destination.kind is Kind.EXTERNAL else it.destination].append(it)
    since = {it.id: _since(snapshot, it, started_at) for it in snapshot.services.values()}
    idle = [it.spec for it in snapshot.services.values() if since[it.id] is None]
    existing, found = service_names(snapshot.services.values()), list[Suggestion]()
    for service in sorted(snapshot.services.values(), key=lambda it: it.spec.name):
        spec = service.spec
        if (first := since[service.id]) is None or spec.identity != spec.name:
            continue
        stack, own = spec.labels.get(STACK_LABEL, ""), calls[Party(spec.name, Kind.SERVICE)]
        networks = {it.target for it in spec.task.networks}
        allow, warnings = _allow(own, stack, existing)
        egress, doubts = _egress(spec, [it.record for it in own])
        warnings += doubts
        current = {*(spec.settings.allowed_names or ()), *(spec.settings.egress or ())}
        if dropped := ", ".join(sorted(current.difference(allow, egress or ()))):
            warnings.append(f"these entries of the current labels are left out: {dropped}")
        warnings += (
            f"{other.name} has not been observed running, so its connections may be missing"
            for other in idle
            if other.identity == spec.name or networks & {it.target for it in other.task.networks}
        )
        if len(allow) > ALLOWED_NAMES_MAX or len(egress or ()) > DESTINATIONS_MAX:
            warnings.append("a label has too many entries: shorten it before you apply it")
        labels, age_s = (allow if networks else None, egress), min(max(0, now - first), TIMEOUT_S)
        found.append(Suggestion(spec.name, stack, spec.is_scheduled, *labels, age_s, warnings))
    return found


def _allow(
    calls: Iterable[Call], stack: str, existing: Mapping[str, str]
) -> tuple[list[str], list[str]]:
    """Return the items of `hivewire.allow` for a service's calls, and warnings about the rest."""
    inbound = [it for it in calls if it.record.event is Event.ACCEPTED and it.record.peer]
    callers = {it.source for it in inbound if it.source != it.destination}
    # `network diagnose` pings tasks that its source never calls.
    pinging = callers - {it.source for it in inbound if it.record.protocol not in _ICMP}
    items = {it: _allow_item(it, stack, existing) for it in callers - pinging}
    warnings = [f"{it.name} has only sent pings, and is left out" for it in sorted(pinging)]
    if unnamed := sorted(f"{it.name} ({it.kind})" for it, item in items.items() if not item):
        warnings.append(f"the label cannot name these callers: {', '.join(unnamed)}")
    return sorted(filter(None, items.values())), warnings


def _since(snapshot: Snapshot, service: Service, started_at: Mapping[str, float]) -> float | None:
    """Return the time from which a service's records are complete, or None if it has none."""
    tasks = snapshot.tasks.by_service.get(service.id, NO_TASKS).values()
    starts = [started_at[it.id] for it in tasks if it.id in started_at]
    ran = (it for it in tasks if it.serving_since or it.status.state is TaskState.COMPLETE)
    ends = [t.status.timestamp for t in ran if is_ended(t.status.state) and t.id not in started_at]
    return max([min(starts), *ends]) if starts else None


def _allow_item(caller: Party, stack: str, existing: Mapping[str, str]) -> str:
    """Return the item of `hivewire.allow` for a caller, or "" if there is none."""
    name, prefix = caller.name.lower(), f"{stack.lower()}_" if stack else ""
    if caller.kind is not Kind.SERVICE:
        return name if caller.kind is Kind.GUEST else ""
    if name.startswith(prefix):
        return name.removeprefix(prefix)
    return "" if prefix + name in existing else name  # it would mean the stack's own service


def _egress(spec: ServiceSpec, records: Sequence[Record]) -> tuple[list[str] | None, list[str]]:
    """Return the entries of `hivewire.egress` for a service's records, and warnings about them."""
    if reason := next(bypasses(spec), None):
        return None, [f"egress stays open: a policy cannot be enforced together with {reason}"]
    opened = [it for it in records if it.event is Event.OPENED]
    fixed = {address for address, _ in spec.task.hosts}
    admitted = [(it, entries) for it in opened if (entries := _destinations(it, fixed))]
    warnings = {text for it, entries in admitted for text in _doubts(it, entries)}
    connected = {name for it in opened for name in it.names}
    lookups = [it for it in records if it.event is Event.RESOLVED and it.peer not in connected]
    needed = {it.peer: entry for it in lookups if (entry := _lookup_entry(it))}
    if unused := ", ".join(sorted({it.peer for it in lookups} - needed.keys())):
        warnings.add(f"these names had lookups but no connection, and would not resolve: {unused}")
    listed = {it for _, entries in admitted for it in entries}.union(needed.values())
    return sorted(map(str, listed)), sorted(warnings)


def _lookup_entry(record: Record) -> Destination | None:
    """Return the entry for a name whose SRV, TXT or similar records a task has looked up."""
    with suppress(ValueError):
        entry = parse_destination(f"{record.peer}:{_DISCARD_PORT}")
        if record.port == OTHER_RECORDS_PORT and entry.has_name(record.peer):
            return entry
    return None


def _destinations(record: Record, fixed: Container[str]) -> list[Destination]:
    """Return the entries that admit an outbound call. Addresses in `fixed` need no lookup."""
    entries = list[Destination]()
    with suppress(ValueError):
        address = ip_address(record.peer)
        port = record.port if record.protocol in _TCP_AND_UDP else 0
        for name in record.names:
            with suppress(ValueError):  # without a port of its own, a name needs one to resolve
                entries.append(parse_destination(f"{name}:{port or _DISCARD_PORT}"))
        if record.peer in fixed or not (entries and port and is_public(address)):
            entries.append(Destination(ip_network(address), port))
    return entries


def _doubts(record: Record, entries: Sequence[Destination]) -> Iterator[str]:
    """Yield the ways in which the entries for a call may admit too much or too little."""
    names = sorted(it.host for it in entries if isinstance(it.host, str))
    if not entries[-1].port:
        yield f"the label admits all ports of {record.peer}, because of a protocol such as ICMP"
    if record.port in _DNS_PORTS:
        yield f"{record.peer} is a name server, through which queries can carry data anywhere"
    if len(names) > 1:
        yield f"{', '.join(names)} share an address, so the service may not need all of them"
    if not is_public(ip_address(record.peer)):
        yield from (f"{it} has a private address: if it has others, add them too" for it in names)
    elif not names:
        yield f"no name is known for {record.peer}: if the service looks one up, add it"
