"""Decodes and verifies the endpoint records that other nodes publish in gossip (pure).

An endpoint record holds a task's addresses, names and ports. It is accepted only if the managers
signed it for the node that publishes it. A dead node's records are hidden until it returns.

After this node's daemon starts, gossip needs time to deliver all records again. Until then, the
records that the previous daemon saved fill the gaps. A restart therefore does not interrupt
traffic, and a node can forward traffic even if it boots before it reaches any other. `RestartCache`
fills the same gaps while another node's daemon restarts.

Invariant: current records of a node in a scope replace all cached records of that node and scope.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from cluster.agent.endpoints.drain_acks import APPLIED_KEY, KNOWN_KEY
from cluster.endpoint_records.records import (
    EndpointRecord,
    MalformedRecordError,
    Phase,
    decode_body_untrusted,
    decode_untrusted,
)
from cluster.endpoint_records.tokens import Verifier
from cluster.model.ids import NodeId
from cluster.model.labels import Balance
from cluster.model.task import Readiness
from dataplane.affinity import Balancing
from dataplane.memo import subset


@dataclass(frozen=True, slots=True)
class RawRecord:
    """A gossip record that has not been decoded or verified."""

    owner: NodeId
    key: str
    value: bytes


@dataclass(frozen=True, slots=True)
class GossipView:
    """A snapshot of gossip membership and of the undecoded records of live nodes."""

    live: dict[NodeId, str] = field(default_factory=dict)
    """The self-reported data path address of each member that is ALIVE or SUSPECT."""
    dead: frozenset[NodeId] = frozenset()
    """The known members that are neither ALIVE nor SUSPECT."""
    records: dict[str, tuple[RawRecord, ...]] = field(default_factory=dict)
    """The records that live nodes have published, by gossip scope (a network ID, or `ingress`)."""
    suspects: frozenset[NodeId] = frozenset()
    """The live members that this or another node suspects."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A task's endpoint record, with the node that published it."""

    owner: NodeId
    record: EndpointRecord
    is_avoided: bool = False
    """Whether load balancers skip this task because its node may have failed.

    This is set only if the service has a serving replica on a healthy node
    (`traffic.mark_avoided`).
    """
    is_passed_over: bool = False
    """Whether load balancers skip this task for a healthier, fresher or nearer one."""

    @property
    def is_skipped_by_dns(self) -> bool:
        """Whether the name of a `dnsrr` service omits this task, if it has another address."""
        return self.is_avoided or (self.is_passed_over and self.record.phase is Phase.UNHEALTHY)

    @property
    def is_unready(self) -> bool:
        """Whether `hivewire.ready` forbids new connections, even as a last resort."""
        return self.record.readiness is Readiness.NOT_READY

    @property
    def is_fully_serving(self) -> bool:
        """Whether the task is healthy, listens and is not unready, and so can replace others."""
        return self.record.phase is Phase.SERVING and not self.is_unready

    @property
    def is_backend(self) -> bool:
        """Whether load balancers send new connections to this endpoint."""
        is_usable = self.record.phase.is_serving and not self.is_unready
        return is_usable and not (self.is_avoided or self.is_passed_over)


@dataclass(frozen=True, slots=True)
class DecodedRecords:
    """The verified gossip records of the other nodes, and the liveness of those nodes."""

    live: Mapping[NodeId, str] = field(default_factory=dict)
    endpoints: Mapping[str, tuple[Endpoint, ...]] = field(default_factory=dict)
    """The task endpoints on live nodes, by gossip scope (a network ID, or `ingress`)."""
    applied: Mapping[str, frozenset[NodeId]] = field(default_factory=dict)
    """The nodes that acknowledge drains, by gossip scope (a network ID, or `ingress`)."""
    suspects: frozenset[NodeId] = frozenset()
    """The live nodes that this or another node suspects."""
    stranded: Mapping[NodeId, str] = field(default_factory=dict)
    """The nodes whose daemon is down but whose host still responds, with their data path addresses.

    Their tasks may still be running, so routes to them are kept.
    """
    stranded_endpoints: Mapping[str, tuple[Endpoint, ...]] = field(default_factory=dict)
    """The endpoints of tasks on nodes whose daemon is down but whose host still responds.

    The key is the gossip scope (a network ID, or `ingress`). These tasks stay reachable, but get
    new connections only if their service has no other backend.
    """
    malformed: int = 0
    unsigned: Mapping[NodeId, int] = field(default_factory=dict)
    """The number of records without a valid manager signature, by publishing node."""
    unresponsive: frozenset[NodeId] = frozenset()
    """The live nodes that are suspected and do not respond to this node's own probes."""
    restarting: frozenset[NodeId] = frozenset()
    """Nodes within the grace period of a planned daemon restart."""
    known: Mapping[str, frozenset[NodeId]] = field(default_factory=dict)
    """Like `applied`, for the nodes whose access policies must account for starting tasks."""
    relay_only: frozenset[NodeId] = frozenset()
    """The nodes that respond to this node's gossip only through other nodes."""
    down: Mapping[NodeId, str] = field(default_factory=dict)
    """The dead nodes whose host does not respond either, with their data path addresses."""
    recalled: frozenset[NodeId] = frozenset()
    """The live nodes with records that come from a cache, because current ones are awaited."""


def recalled_nodes(current: GossipView, completed: GossipView) -> frozenset[NodeId]:
    """Return the nodes whose records in some scope of `completed` are not from `current`."""
    if completed is current:
        return frozenset()  # the usual case
    recalled: set[NodeId] = set()
    for scope, records in completed.records.items():
        publishers = {record.owner for record in current.records.get(scope, ())}
        recalled |= {record.owner for record in records} - publishers
    return frozenset(recalled)


def merge_cached(
    current: GossipView, remembered: GossipView, *, unknown_live: bool, silent_live: bool
) -> GossipView:
    """Return the current gossip members and records, with missing ones filled in from a cache.

    Args:
        current: The members and records that gossip has delivered so far.
        remembered: The cached members and records.
        unknown_live: Whether to include cached members that gossip has not discovered yet. They
            count as live, and keep their cached records.
        silent_live: Whether to use a live member's cached records for each network in which none of
            its current records have arrived.
    """
    unknown = {n for n in remembered.live if n not in current.live and n not in current.dead}
    if not unknown_live:
        unknown.clear()
    silent = set(current.live if silent_live else ())
    if not (unknown or silent or remembered.records):
        return current  # the usual case
    records: dict[str, tuple[RawRecord, ...]] = {}
    for scope in sorted(current.records.keys() | remembered.records.keys()):
        fresh = current.records.get(scope, ())
        kept = (unknown | silent) - {record.owner for record in fresh}
        old = (r for r in remembered.records.get(scope, ()) if r.owner in kept)
        records[scope] = (*fresh, *old)
    live = {node: remembered.live[node] for node in sorted(unknown)} | current.live
    return GossipView(live, current.dead, records, current.suspects)


def restrict(view: GossipView, nodes: Collection[NodeId]) -> GossipView:
    """Return a view with only the addresses and records of the given nodes."""
    live = {node: address for node, address in view.live.items() if node in nodes}
    if not live:
        return GossipView()
    records = {
        scope: tuple(record for record in found if record.owner in live)
        for scope, found in view.records.items()
    }
    return GossipView(live, records=records)


def with_absent(current: GossipView, before: GossipView, absent: Collection[NodeId]) -> GossipView:
    """Return the current view, with some dead nodes restored from the previous view.

    Args:
        current: The current view.
        before: The previous view.
        absent: The nodes whose addresses and records are carried over.
    """
    kept = restrict(before, absent)
    if not kept.live:
        return current
    revived = replace(current, dead=current.dead.difference(kept.live))
    return merge_cached(revived, kept, unknown_live=True, silent_live=False)


class RestartCache:
    """Keeps the gossip records of a node whose daemon restarted, until it publishes them again.

    A restarted daemon announces a higher incarnation number, which makes gossip hide its old
    records at once. Its new records arrive slightly later. This cache covers the gap.
    """

    def __init__(self, silent_s_max: float) -> None:
        """Create a cache that keeps a restarted node's records for `silent_s_max` seconds."""
        self._silent_s_max = silent_s_max
        self._incarnations: Mapping[NodeId, int] = {}
        self._until: dict[NodeId, float] = {}
        self._records: dict[str, tuple[RawRecord, ...]] = {}

    def update(self, incarnations: Mapping[NodeId, int], before: GossipView, now: float) -> bool:
        """Detect nodes whose daemon has just restarted, and cache their previous gossip records.

        Args:
            incarnations: The gossip incarnation number of each live node. A restart changes it.
            before: The previous gossip members and records, including nodes whose daemon was down.
            now: Monotonic time in seconds.

        Returns:
            Whether any node has restarted since the last call.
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
        """The old gossip records of restarted nodes that have not published new ones yet."""
        return GossipView(records=self._records)

    def complete(self, current: GossipView) -> GossipView:
        """Return `current` plus the old records of restarted nodes that have no new ones yet.

        Old records are dropped from the cache as soon as new ones replace them.
        """
        if not self._records:
            return current
        for scope, records in self._records.items():
            republished = {record.owner for record in current.records.get(scope, ())}
            self._records[scope] = tuple(it for it in records if it.owner not in republished)
        return merge_cached(current, self.cached_view, unknown_live=False, silent_live=True)


def is_cache_confirmed(
    current: GossipView, remembered: GossipView, scopes: Collection[str], own: NodeId
) -> bool:
    """Return whether gossip has caught up with the records that were cached before a restart.

    That is the case once every other node in the cache has published again or has been declared
    dead.

    Args:
        current: The members and records that gossip has delivered so far.
        remembered: The cached members and records.
        scopes: The gossip scopes (network IDs, or `ingress`) to check.
        own: This node's ID.
    """
    for scope in scopes:
        owed = {record.owner for record in remembered.records.get(scope, ())}
        if (
            owed
            - current.dead
            - {own}
            - {record.owner for record in current.records.get(scope, ())}
        ):
            return False
    return True


def with_dead(
    current: DecodedRecords, dead: Mapping[NodeId, str], before: DecodedRecords
) -> DecodedRecords:
    """Return the current records, plus the last known endpoints of dead nodes.

    Args:
        current: The current records.
        dead: The data path address of each dead node to include.
        before: The previous result, which supplies those nodes' endpoints.
    """
    scopes = sorted(before.endpoints.keys() | before.stranded_endpoints.keys())
    stranded_endpoints = {
        scope: tuple(
            endpoint
            for endpoint in (
                *before.endpoints.get(scope, ()),
                *before.stranded_endpoints.get(scope, ()),
            )
            if endpoint.owner in dead
        )
        for scope in scopes
    }
    occupied = {scope: endpoints for scope, endpoints in stranded_endpoints.items() if endpoints}
    return replace(current, stranded=dead, stranded_endpoints=occupied)


def only_stranded(reading: DecodedRecords, stranded: Mapping[NodeId, str]) -> DecodedRecords:
    """Return a copy of `reading` that keeps dead nodes' endpoints only for the `stranded` ones.

    The endpoints of live nodes are unchanged.

    Args:
        reading: The task endpoints of other nodes, including the last known ones of dead nodes.
        stranded: The dead nodes whose host still responds, with their IP addresses.
    """
    stranded_endpoints = {
        scope: tuple(endpoint for endpoint in endpoints if endpoint.owner in stranded)
        for scope, endpoints in reading.stranded_endpoints.items()
    }
    down = {node: address for node, address in reading.stranded.items() if node not in stranded}
    return replace(reading, stranded=stranded, down=down, stranded_endpoints=stranded_endpoints)


class RejectReason(Enum):
    """The reason that a gossip record is ignored."""

    MALFORMED = auto()
    UNSIGNED = auto()
    """The managers did not allocate this endpoint to the node that published it."""


@dataclass(frozen=True, slots=True)
class PendingRecord:
    """Another node's gossip record that still has to be decoded and verified."""

    scope: str
    record: RawRecord


@dataclass(frozen=True, slots=True)
class _Read:
    """The cached result of decoding one record value."""

    value: bytes
    meaning: Endpoint | RejectReason | None
    """None for an `applied` or `known` record, whose value is ignored."""
    proof: tuple[bytes, bytes] = (b"", b"")
    """The body and token that were verified."""


@dataclass(slots=True)
class _ScopeCache:
    """The decoded records of one scope, and their summary."""

    read: dict[tuple[NodeId, str], _Read] = field(default_factory=dict)
    """Keyed by owner and key. Bounded by the records that gossip holds."""
    source: tuple[tuple[RawRecord, ...], Mapping[NodeId, str]] | None = None
    """The records and live nodes that the summary describes. None while some are unread."""
    endpoints: tuple[Endpoint, ...] = ()
    applied: frozenset[NodeId] = frozenset()
    known: frozenset[NodeId] = frozenset()
    rejected: tuple[tuple[RejectReason, NodeId], ...] = ()


class RecordReader:
    """Decodes and verifies other nodes' gossip records, and caches the results.

    Verifying signatures is slow, so callers should yield to the event loop between batches.
    Unchanged scopes are skipped, and an unchanged record keeps its `Endpoint` object.
    """

    def __init__(self, own: NodeId, verifier: Verifier) -> None:
        self._own = own
        self.verifier = verifier
        self._scopes = defaultdict[str, _ScopeCache](_ScopeCache)

    def unread(self, gossip_view: GossipView, scopes: Collection[str]) -> list[PendingRecord]:
        """Return the records that need verification, interleaved by node for fairness."""
        turns: list[tuple[int, PendingRecord]] = []
        counts: Counter[NodeId] = Counter()
        for scope in sorted(scopes):
            for raw in self._unread_in(gossip_view, scope):
                turns.append((counts[raw.owner], PendingRecord(scope, raw)))
                counts[raw.owner] += 1
        turns.sort(key=lambda turn: turn[0])
        return [pending for _, pending in turns]

    def examine(self, pending: PendingRecord) -> None:
        """Decode and verify one record, and cache the result."""
        raw, cache = pending.record, self._scopes[pending.scope]
        try:
            is_marker = raw.key in (APPLIED_KEY, KNOWN_KEY)
            read = _Read(raw.value, None) if is_marker else self._verified(pending.scope, raw)
        except MalformedRecordError:
            read = _Read(raw.value, RejectReason.MALFORMED)
        cache.read[raw.owner, raw.key] = read
        cache.source = None

    def reading(self, gossip_view: GossipView, scopes: Collection[str]) -> DecodedRecords:
        """Return the verified gossip records that other nodes publish in the given networks.

        If a record has changed but `examine` has not verified the new value yet, the previous value
        is returned. Records that no longer exist are dropped from the cache.
        """
        caches = {scope: self._summarized(gossip_view, scope) for scope in sorted(scopes)}
        self._scopes = defaultdict(_ScopeCache, caches)
        rejected = [each for it in caches.values() for each in it.rejected]
        return DecodedRecords(
            {node: address for node, address in gossip_view.live.items() if node != self._own},
            {scope: it.endpoints for scope, it in caches.items()},
            {scope: it.applied for scope, it in caches.items()},
            gossip_view.suspects,
            malformed=sum(reason is RejectReason.MALFORMED for reason, _ in rejected),
            unsigned=Counter(node for reason, node in rejected if reason is RejectReason.UNSIGNED),
            known={scope: it.known for scope, it in caches.items()},
        )

    def _summarized(self, gossip_view: GossipView, scope: str) -> _ScopeCache:
        cache, source = self._scopes[scope], (gossip_view.records.get(scope, ()), gossip_view.live)
        if cache.source == source:
            return cache
        read = subset(
            cache.read, [(it.owner, it.key) for it in self._of_others(gossip_view, scope)]
        )
        return _ScopeCache(
            read,
            None if self._unread_in(gossip_view, scope) else source,
            tuple([it.meaning for it in read.values() if isinstance(it.meaning, Endpoint)]),
            frozenset(owner for owner, key in read if key == APPLIED_KEY),
            frozenset(owner for owner, key in read if key == KNOWN_KEY),
            tuple(
                (entry.meaning, owner)
                for (owner, _), entry in read.items()
                if isinstance(entry.meaning, RejectReason)
            ),
        )

    def _unread_in(self, gossip_view: GossipView, scope: str) -> list[RawRecord]:
        cache = self._scopes[scope]
        if cache.source == (gossip_view.records.get(scope, ()), gossip_view.live):
            return []
        return [
            raw
            for raw in self._of_others(gossip_view, scope)
            if (known := cache.read.get((raw.owner, raw.key))) is None or known.value != raw.value
        ]

    def _verified(self, scope: str, raw: RawRecord) -> _Read:
        signed = decode_untrusted(raw.value)
        proof = (signed.body, signed.token)
        known = self._scopes[scope].read.get((raw.owner, raw.key))
        if known is not None and known.proof == proof:
            if not isinstance(known.meaning, Endpoint):
                return _Read(raw.value, known.meaning, proof)
            record = known.meaning.record
        else:
            record = decode_body_untrusted(signed.body, signed.phase)
            if not self.verifier.is_allocated_untrusted(raw.owner, scope, raw.key, *proof):
                return _Read(raw.value, RejectReason.UNSIGNED, proof)
        record = replace(
            record,
            phase=signed.phase,
            serves_ipv6=signed.serves_ipv6,
            open_ports=signed.open_ports,
            readiness=signed.readiness,
        )
        return _Read(raw.value, Endpoint(raw.owner, record), proof)

    def _of_others(self, gossip_view: GossipView, scope: str) -> list[RawRecord]:
        records = gossip_view.records.get(scope, ())
        return [raw for raw in records if raw.owner != self._own and raw.owner in gossip_view.live]


def balancing_of(record: EndpointRecord) -> Balancing:
    """Return the data plane's form of the traffic settings that a replica announces."""
    return Balancing(is_sticky=record.traffic.balance is Balance.CLIENT_IP)
