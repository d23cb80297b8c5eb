"""Reads the records in gossip: whose count, and which endpoints they hold (pure).

An endpoint counts only if the managers have allocated it to the node that publishes it.

Records of owners that are not live are hidden, not forgotten: they come back with their owner.
After a start, what the daemon before this one knew stands in for what gossip has not said yet, so
that a restart does not interrupt the node's traffic, and a node that boots alone forwards. What
another daemon said before its own restart stands in likewise (`RestartCache`).

Invariant: what gossip says of an owner and a scope replaces everything remembered of them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from cluster.agent.drain_acks import APPLIED_KEY, decode_applied_untrusted
from cluster.allocation.records import (
    EndpointRecord,
    MalformedRecordError,
    Phase,
    decode_body_untrusted,
    decode_untrusted,
)
from cluster.allocation.tokens import Verifier
from cluster.model.ids import NodeId


@dataclass(frozen=True, slots=True)
class RawRecord:
    """One record as gossip has it."""

    owner: NodeId
    key: str
    value: bytes


@dataclass(frozen=True, slots=True)
class GossipView:
    """What gossip says of the other nodes."""

    live: dict[NodeId, str] = field(default_factory=dict[NodeId, str])
    """Members that are ALIVE or SUSPECT -> data-path address as they say it."""
    dead: frozenset[NodeId] = frozenset()
    """Members that are known not to be."""
    records: dict[str, tuple[RawRecord, ...]] = field(
        default_factory=dict[str, tuple[RawRecord, ...]]
    )
    """By scope; of live owners."""
    suspects: frozenset[NodeId] = frozenset()
    """Live members that may be dead."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A record and whose it is."""

    owner: NodeId
    record: EndpointRecord
    is_avoided: bool = False
    """Its node is suspected and another replica serves; see `traffic.mark_avoided`."""

    @property
    def is_backend(self) -> bool:
        """Whether load balancers send new connections to it."""
        return self.record.phase is Phase.SERVING and not self.is_avoided


@dataclass(frozen=True, slots=True)
class DecodedRecords:
    """The other nodes' records, decoded."""

    live: Mapping[NodeId, str] = field(default_factory=dict[NodeId, str])
    endpoints: Mapping[str, tuple[Endpoint, ...]] = field(
        default_factory=dict[str, tuple[Endpoint, ...]]
    )
    """By scope."""
    applied: Mapping[str, Mapping[NodeId, frozenset[bytes]]] = field(
        default_factory=dict[str, Mapping[NodeId, frozenset[bytes]]]
    )
    """Scope -> attached node -> hashes of the draining tasks that it has taken out."""
    suspects: frozenset[NodeId] = frozenset()
    """Live nodes that may be dead."""
    lost: Mapping[NodeId, str] = field(default_factory=dict[NodeId, str])
    """Dead nodes whose hosts live -> data-path address: the way there stays open."""
    stranded_endpoints: Mapping[str, tuple[Endpoint, ...]] = field(
        default_factory=dict[str, tuple[Endpoint, ...]]
    )
    """Scope -> endpoints of lost nodes: reachable, but given new connections only where no other
    endpoint of their service serves."""
    malformed: int = 0
    unsigned: Mapping[NodeId, int] = field(default_factory=dict[NodeId, int])
    """Owner -> its records that the managers have not allocated to it."""
    unresponsive: frozenset[NodeId] = frozenset()
    """Live nodes that are suspected and do not answer this node's own probes."""
    restarting: frozenset[NodeId] = frozenset()
    """Nodes within the grace period of a planned daemon restart."""


def merge_cached(
    now: GossipView, remembered: GossipView, *, unknown_live: bool, silent_live: bool
) -> GossipView:
    """Return what is said now, completed from what is remembered.

    unknown_live: members that gossip has not heard of yet count as live, with what they had.
    silent_live: live members that have said nothing in a scope still have what they had there.
    """
    unknown = {n for n in remembered.live if n not in now.live and n not in now.dead}
    if not unknown_live:
        unknown.clear()
    silent = set(now.live if silent_live else ())
    records: dict[str, tuple[RawRecord, ...]] = {}
    for scope in sorted(now.records.keys() | remembered.records.keys()):
        current = now.records.get(scope, ())
        pending = {record.owner for record in current}
        kept = (unknown | silent) - pending
        old = (r for r in remembered.records.get(scope, ()) if r.owner in kept)
        records[scope] = (*current, *old)
    live = {node: remembered.live[node] for node in sorted(unknown)} | now.live
    return GossipView(live, now.dead, records, now.suspects)


def restrict(view: GossipView, nodes: Collection[NodeId]) -> GossipView:
    """Return the addresses and records of the given nodes only."""
    live = {node: address for node, address in view.live.items() if node in nodes}
    if not live:
        return GossipView()
    records = {
        scope: tuple(record for record in found if record.owner in live)
        for scope, found in view.records.items()
    }
    return GossipView(live, records=records)


def with_absent(now: GossipView, before: GossipView, absent: Collection[NodeId]) -> GossipView:
    """Return the current view, with the `absent` nodes still as they were in `before`."""
    kept = restrict(before, absent)
    if not kept.live:
        return now
    revived = replace(now, dead=now.dead.difference(kept.live))
    return merge_cached(revived, kept, unknown_live=True, silent_live=False)


class RestartCache:
    """What members said before their daemons were restarted, until the new ones speak.

    A new life in gossip hides the records of the one before, and its own come a moment later.
    """

    def __init__(self, silent_s_max: float) -> None:
        """silent_s_max: after this, who has said nothing in a scope has nothing to say there."""
        self._silent_s_max = silent_s_max
        self._incarnations: Mapping[NodeId, int] = {}
        self._until: dict[NodeId, float] = {}
        self._records: dict[str, tuple[RawRecord, ...]] = {}

    def update(self, incarnations: Mapping[NodeId, int], before: GossipView, now: float) -> bool:
        """Take which life each live member is in; return whether others are restarted than before.

        before: the last look's view, including nodes whose daemon is absent.
        now: seconds, monotonic.
        """
        new = {
            node
            for node, incarnation in incarnations.items()
            if incarnation != self._incarnations.get(node, incarnation)
        }
        new |= (incarnations.keys() - self._incarnations.keys()) & before.live.keys()
        self._incarnations = incarnations
        self._until = {node: until for node, until in self._until.items() if until > now}
        self._until |= dict.fromkeys(new, now + self._silent_s_max)
        kept = self._until.keys() - new
        self._records = {
            scope: (
                *(record for record in self._records.get(scope, ()) if record.owner in kept),
                *(record for record in before.records.get(scope, ()) if record.owner in new),
            )
            for scope in (self._records.keys() | before.records.keys() if self._until else ())
        }
        return bool(new)

    @property
    def cached_view(self) -> GossipView:
        """What stands in for what is yet to come."""
        return GossipView(records=self._records)

    def complete(self, current: GossipView) -> GossipView:
        """Return what is said now, completed; who speaks in a scope needs no stand-in any more."""
        if not self._records:
            return current
        for scope, records in self._records.items():
            pending = {record.owner for record in current.records.get(scope, ())}
            self._records[scope] = tuple(it for it in records if it.owner not in pending)
        return merge_cached(current, self.cached_view, unknown_live=False, silent_live=True)


def is_cache_confirmed(
    now: GossipView, remembered: GossipView, scopes: Collection[str], own: NodeId
) -> bool:
    """Return whether all others of whom there are memories speak again, or are known not to."""
    for scope in scopes:
        owed = {record.owner for record in remembered.records.get(scope, ())}
        if owed - now.dead - {own} - {record.owner for record in now.records.get(scope, ())}:
            return False
    return True


def with_lost(
    now: DecodedRecords, lost: Mapping[NodeId, str], before: DecodedRecords
) -> DecodedRecords:
    """Return what is said now, completed by what lost nodes said before they were dead."""
    scopes = sorted(before.endpoints.keys() | before.stranded_endpoints.keys())
    stranded_endpoints = {
        scope: tuple(
            endpoint
            for endpoint in (
                *before.endpoints.get(scope, ()),
                *before.stranded_endpoints.get(scope, ()),
            )
            if endpoint.owner in lost
        )
        for scope in scopes
    }
    occupied = {scope: endpoints for scope, endpoints in stranded_endpoints.items() if endpoints}
    return replace(now, lost=lost, stranded_endpoints=occupied)


def only_lost(reading: DecodedRecords, lost: Mapping[NodeId, str]) -> DecodedRecords:
    """Return the reading without the last words of other nodes than `lost`."""
    stranded_endpoints = {
        scope: tuple(endpoint for endpoint in endpoints if endpoint.owner in lost)
        for scope, endpoints in reading.stranded_endpoints.items()
    }
    return replace(reading, lost=lost, stranded_endpoints=stranded_endpoints)


@dataclass(frozen=True, slots=True)
class AppliedTasks:
    """A decoded `applied` record."""

    hashes: frozenset[bytes]


class RejectReason(Enum):
    """Why a record counts for nothing."""

    MALFORMED = auto()
    UNSIGNED = auto()
    """The managers have not allocated this to its owner."""


@dataclass(frozen=True, slots=True)
class PendingRecord:
    """A record of another node that is yet to be read."""

    scope: str
    record: RawRecord


@dataclass(frozen=True, slots=True)
class _Read:
    """What one value was found to be."""

    value: bytes
    meaning: EndpointRecord | AppliedTasks | RejectReason
    proof: tuple[bytes, bytes] = (b"", b"")
    """The body and token that were verified."""


class RecordReader:
    """Reads the other nodes' records; each value is decoded, and each token verified, once.

    Verifying takes long enough (0.25 ms) that the caller may want to let others run in between.
    """

    def __init__(self, own: NodeId, verifier: Verifier) -> None:
        self._own = own
        self.verifier = verifier
        self._read: dict[tuple[str, NodeId, str], _Read] = {}
        """By scope, owner and key; no more than gossip holds."""

    def unread(self, gossip_view: GossipView, scopes: Collection[str]) -> list[PendingRecord]:
        """Return what `examine` has not seen, by turns: who says much makes nobody else wait."""
        turns: list[tuple[int, PendingRecord]] = []
        counts: Counter[NodeId] = Counter()
        for scope in sorted(scopes):
            for raw in self._of_others(gossip_view, scope):
                known = self._read.get((scope, raw.owner, raw.key))
                if known is None or known.value != raw.value:
                    turns.append((counts[raw.owner], PendingRecord(scope, raw)))
                    counts[raw.owner] += 1
        turns.sort(key=lambda turn: turn[0])
        return [pending for _, pending in turns]

    def examine(self, pending: PendingRecord) -> None:
        """Find out what a record means."""
        raw = pending.record
        key_path = (pending.scope, raw.owner, raw.key)
        try:
            if raw.key == APPLIED_KEY:
                hashes = decode_applied_untrusted(raw.value)
                self._read[key_path] = _Read(raw.value, AppliedTasks(hashes))
            else:
                self._read[key_path] = self._verified(key_path, raw.value)
        except MalformedRecordError:
            self._read[key_path] = _Read(raw.value, RejectReason.MALFORMED)

    def reading(self, gossip_view: GossipView, scopes: Collection[str]) -> DecodedRecords:
        """Return what the other nodes say in `scopes`, as far as it is read.

        Until a new value is read, the one before it stands in.
        """
        endpoints: dict[str, tuple[Endpoint, ...]] = {}
        applied: dict[str, Mapping[NodeId, frozenset[bytes]]] = {}
        kept: dict[tuple[str, NodeId, str], _Read] = {}
        refused: dict[RejectReason, Counter[NodeId]] = {r: Counter() for r in RejectReason}
        for scope in sorted(scopes):
            found: list[Endpoint] = []
            rows: dict[NodeId, frozenset[bytes]] = {}
            for raw in self._of_others(gossip_view, scope):
                key_path = (scope, raw.owner, raw.key)
                if (known := self._read.get(key_path)) is None:
                    continue
                kept[key_path] = known
                match known.meaning:
                    case EndpointRecord() as record:
                        found.append(Endpoint(raw.owner, record))
                    case AppliedTasks(hashes=hashes):
                        rows[raw.owner] = hashes
                    case RejectReason() as refusal:
                        refused[refusal][raw.owner] += 1
            endpoints[scope], applied[scope] = tuple(found), rows
        self._read = kept
        live = {node: address for node, address in gossip_view.live.items() if node != self._own}
        malformed = refused[RejectReason.MALFORMED].total()
        unsigned = refused[RejectReason.UNSIGNED]
        return DecodedRecords(
            live,
            endpoints,
            applied,
            gossip_view.suspects,
            malformed=malformed,
            unsigned=unsigned,
        )

    def _verified(self, key_path: tuple[str, NodeId, str], value: bytes) -> _Read:
        signed = decode_untrusted(value)
        proof = (signed.body, signed.token)
        known = self._read.get(key_path)
        if known is not None and known.proof == proof:
            meaning = known.meaning
            if isinstance(meaning, EndpointRecord):
                meaning = replace(meaning, phase=signed.phase)
            return _Read(value, meaning, proof)
        scope, owner, key = key_path
        record = decode_body_untrusted(signed.body, signed.phase)
        if self.verifier.is_allocated_untrusted(owner, scope, key, *proof):
            return _Read(value, record, proof)
        return _Read(value, RejectReason.UNSIGNED, proof)

    def _of_others(self, gossip_view: GossipView, scope: str) -> Iterable[RawRecord]:
        for raw in gossip_view.records.get(scope, ()):
            if raw.owner != self._own and raw.owner in gossip_view.live:
                yield raw
