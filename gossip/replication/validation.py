"""Takes records into the logs once their owners' signatures are checked (pure).

A single record counts by its own signature. A stretch of a log counts as a whole if the owner's
head proves the outcome: one check, however long it is. Where there is no head, or it does not fit
(records newer than it have come already), the stretch's records count one by one, and how far the
log is known waits for the next head.

Owners sign a head as soon as something changed, at most once a second for each log, and spread it
like a record.

Invariants:
    without its owner's signature nothing enters a log, is passed on, or counts as known;
    at rest nothing is signed.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from gossip.core import Core
from gossip.members import Member
from gossip.messages import NODES, RECORDS_PER_LOG_MAX, Delta, Head, Record, Update
from gossip.queues import Priority
from gossip.record_log import MergeResult
from gossip.replication.anti_entropy import Syncer
from gossip.replication.dissemination import Disseminator
from gossip.scopes import Scopes
from gossip.signatures import Signatures, head_of, head_order, is_proven

_HEAD_PAUSE_S = 1.0
"""Least time between two heads of one log."""
_REPEATED_MAX = 64
"""Records of each log that are told again to members just met; the rest comes by anti-entropy."""


class Validator:
    """One node's dealings with signed records and heads."""

    def __init__(
        self,
        core: Core,
        signatures: Signatures,
        scopes: Scopes,
        disseminator: Disseminator,
        sync: Syncer,
    ) -> None:
        self._core, self._signatures, self._scopes = core, signatures, scopes
        self._disseminator, self._sync = disseminator, sync
        self._due: set[str] = set()
        self._signed_at: dict[str, float] = {}

    def publish(self, update: Update, *, now: float) -> None:
        """Tell others of a record of this node, and soon of its head."""
        name = (update.scope, update.owner, update.record.key)
        self._disseminator.put(update.scope, Priority.OWN_RECORD, name, update, now=now)
        self._sync.reset_interval(update.scope, now=now)
        self.plan_head(update.scope, now=now)

    def republish(self, now: float) -> None:
        """Tell others again what this node wrote last: it has just met them."""
        for scope in (NODES, *self._scopes.scopes):
            log = self._scopes.table.get(scope, self._core.node_id)
            if log is not None:
                for record in log.after(0)[-_REPEATED_MAX:]:
                    update = Update(scope, self._core.node_id, log.stamp, record)
                    self.publish(update, now=now)

    def plan_head(self, scope: str, *, now: float) -> None:
        """Sign the head of this node's log as soon as that may be, if it has changed by then."""
        if scope not in self._due:
            self._due.add(scope)
            at = max(now, self._signed_at.get(scope, now - _HEAD_PAUSE_S) + _HEAD_PAUSE_S)
            self._core.timers.at(at, partial(self._sign_head, scope))

    def forget(self, scope: str) -> None:
        """Drop what is remembered of a scope that this node left."""
        self._signed_at.pop(scope, None)

    def handle_update(self, update: Update, *, now: float) -> None:
        """Take one record of another, and pass it on if it is new."""
        counters = self._core.counters
        match self._merge(update, now=now):
            case MergeResult.NEW:
                counters.updates_new += 1
                counters.lag_eager.observe(self._signatures.age_s(update.record.hlc, now=now))
                name = (update.scope, update.owner, update.record.key)
                self._disseminator.put(update.scope, Priority.RELAYED_RECORD, name, update, now=now)
            case MergeResult.KNOWN | MergeResult.STALE:
                counters.updates_known += 1
            case MergeResult.REJECTED:
                counters.updates_refused += 1

    def handle_delta(self, delta: Delta, sender: Member, *, now: float) -> None:
        """Take a stretch of another's log, or a head alone, which `sender` has sent."""
        counters = self._core.counters
        counters.deltas_in += 1
        if not self._scopes.accepts(delta.scope, delta.owner, delta.stamp):
            counters.deltas_refused += 1
            return
        is_head_new = self._is_head_new(delta, now=now)
        records = self._proven_records(delta) if is_head_new else None
        if records is None:
            if is_head_new and self._scopes.table.contradicts(delta):
                self._sync.pull_snapshot(delta, sender, now=now)
                return  # a part of one log and a part of another are none
            updates = (Update(delta.scope, delta.owner, delta.stamp, r) for r in delta.records)
            taken = [u.record for u in updates if self._merge(u, now=now) is MergeResult.NEW]
            self._count_repair(delta, taken, now=now)
            return
        result = self._scopes.merge_proven(delta, records)
        counters.refused_quota += result is MergeResult.REJECTED
        if result is MergeResult.NEW:
            counters.snapshots_in += delta.start == 0
            self._count_repair(delta, delta.records, now=now)
            self._sync.reset_interval(delta.scope, now=now)
        if result in {MergeResult.NEW, MergeResult.KNOWN} and not delta.records:
            name = ("head", delta.scope, delta.owner)
            self._disseminator.put(delta.scope, Priority.RELAYED_RECORD, name, delta, now=now)

    def _count_repair(self, delta: Delta, records: Sequence[Record], *, now: float) -> None:
        """Count what anti-entropy brought; a head alone, or a whole log, tells nothing of lag."""
        self._core.counters.repairs += bool(records)
        for record in records if delta.start else ():
            age_s = self._signatures.age_s(record.hlc, now=now)
            self._core.counters.lag_repaired.observe(age_s)

    def _merge(self, update: Update, *, now: float) -> MergeResult:
        """Merge one record that its owner signed; AHEAD if it is refused."""
        result = self._scopes.classify_update(update)
        if result is not MergeResult.NEW:
            return result
        if not self._signatures.is_update_signed(update, now=now):
            return MergeResult.REJECTED
        result = self._scopes.merge_update(update)
        self._core.counters.refused_quota += result is MergeResult.REJECTED
        if result is MergeResult.NEW:
            self._sync.reset_interval(update.scope, now=now)
        return result

    def _is_head_new(self, delta: Delta, *, now: float) -> bool:
        """Tell whether a delta has its owner's word on the whole log, later than the one held."""
        head = delta.head
        if head is None or (head.maximum, head.gc) != (delta.end, delta.gc):
            return False
        log = self._scopes.table.get(delta.scope, delta.owner)
        known = None if log is None or log.stamp != delta.stamp else log.head
        if head.count > RECORDS_PER_LOG_MAX or (
            known is not None and head_order(head) <= head_order(known)
        ):
            return False
        # Before the outcome is hashed: that takes far longer.
        held = 0 if log is None else len(log.records) + len(log.past)
        return self._signatures.is_head_signed(delta, head, held=held, now=now)

    def _proven_records(self, delta: Delta) -> list[Record] | None:
        """Return what the log is after `delta`, if its head proves it."""
        records = self._scopes.table.records_after(delta)
        if records is None or delta.head is None or not is_proven(records, delta.head):
            return None
        return records

    def _sign_head(self, scope: str, now: float) -> None:
        self._due.discard(scope)
        owner = self._core.node_id
        log = self._scopes.table.get(scope, owner)
        if log is None or log.proof is not None:
            return
        self._signed_at[scope] = now
        hlc = self._core.clock.next(now)
        unsigned = head_of(log.records.values(), maximum=log.maximum, gc=log.gc, hlc=hlc)
        head: Head = self._signatures.sign_head(scope, log.stamp, unsigned)
        self._scopes.set_head(scope, head)
        delta = Delta(scope, owner, log.stamp, log.maximum, log.maximum, log.gc, (), head)
        name = ("head", scope, owner)
        self._disseminator.put(scope, Priority.OWN_RECORD, name, delta, now=now)
