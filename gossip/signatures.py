"""Signs this node's records and heads, and checks those of others (pure).

A record's signature covers the cluster and the wire form, which begins with the kind of the
message, so nothing signed as one kind passes for another. Keys are those of the managers' list.

A head is one signature for a whole log. It says: at version `maximum`, with the tombstones up to
`gc` forgotten, my log is exactly the records whose hashes make `root`. It proves records and, as no
record's own signature can, that none is missing. For 4,096 records it takes 6 ms, checking their
signatures 310 ms. Of two heads for one version, which only an owner that contradicts itself signs,
the later by `head_order` is right for everybody: whoever holds the records of the other asks for the
whole log.

Invariant: checks for one packet, and a second for each member that sends, are bounded.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from dataclasses import replace

from gossip.core import Core
from gossip.messages import Delta, Head, Record, Stamp, Update
from gossip.packets import encode, encode_unsigned
from gossip.timers import TokenBuckets

_CHECKS_PER_S = 1000.0
"""Signatures checked a second of what one member sends; 0.13 ms each."""
_HASHES_PER_CHECK = 50.0
"""Records that are hashed in the time of one check."""
_SCANS_PER_CHECK = 500.0
"""Records that are looked at, to put a log together, in the time of one check."""
_CHECKS_BURST = 8000.0
"""What joining a large cluster takes at once."""
_CHECKS_PER_PACKET = 1000.0
"""However much one packet says, the event loop goes on after so many; anti-entropy comes back to
the rest."""


class Signatures:
    """One node's pen and its eye for signatures."""

    def __init__(self, core: Core, cluster_id: str) -> None:
        self._core = core
        self._context = b"hivewire gossip\0" + cluster_id.encode() + b"\0"
        self._budgets = TokenBuckets(rate=_CHECKS_PER_S, burst=_CHECKS_BURST)
        self._sender = ""
        self._left = _CHECKS_PER_PACKET

    def begin_packet(self, node_id: str) -> None:
        """Begin with a packet: who sent it pays for its checks, and they are bounded."""
        self._sender, self._left = node_id, _CHECKS_PER_PACKET

    def sign_update(self, update: Update) -> Update:
        """Return a record of this node, signed."""
        unsigned = replace(update, record=replace(update.record, signature=b""))
        return replace(
            update, record=replace(update.record, signature=self._sign(encode(unsigned)))
        )

    def sign_head(self, scope: str, stamp: Stamp, head: Head) -> Head:
        """Return the head of one of this node's logs, signed."""
        statement = _head_statement(scope, self._core.node_id, stamp, head)
        return replace(head, signature=self._sign(statement))

    def is_update_signed(self, update: Update, *, now: float) -> bool:
        """Tell whether a record is its owner's word."""
        unsigned = replace(update, record=replace(update.record, signature=b""))
        hlc, signature = update.record.hlc, update.record.signature
        return self._may_check(now) and self._is_signed(
            update.owner, signature, encode(unsigned), hlc, now=now
        )

    def is_head_signed(self, delta: Delta, head: Head, *, held: int, now: float) -> bool:
        """Tell whether the head of a delta is the owner's word.

        The budget pays for hashing the records that it speaks of, too, and for looking for them
        among those of the delta and the `held` ones.
        """
        scans = (held + len(delta.records)) / _SCANS_PER_CHECK
        if not self._may_check(now, 1 + head.count / _HASHES_PER_CHECK + scans):
            return False
        statement = _head_statement(delta.scope, delta.owner, delta.stamp, head)
        return self._is_signed(delta.owner, head.signature, statement, head.hlc, now=now)

    def age_s(self, hlc: int, *, now: float) -> float:
        """Return how long ago a record was written, by its owner's clock and this node's."""
        return self._core.clock.unix_s(now) - hlc / 1000

    def _sign(self, data: bytes) -> bytes:
        self._core.counters.signed += 1
        return self._core.keys.sign(self._context + data)

    def _is_signed(
        self, owner: str, signature: bytes, data: bytes, hlc: int, *, now: float
    ) -> bool:
        member, counters = self._core.members.get(owner), self._core.counters
        counters.clocks_ahead += self._core.clock.is_ahead(hlc, now=now)  # and believed (0011)
        counters.checked += 1
        is_signed = member is not None and self._core.keys.verify(
            member.entry.public, signature, self._context + data
        )
        counters.refused_forged += not is_signed
        return is_signed

    def _may_check(self, now: float, count: float = 1.0) -> bool:
        if count > self._left or not self._budgets.take(self._sender, count, now=now):
            self._core.counters.checks_deferred += 1
            return False
        self._left -= count
        return True


def _head_statement(scope: str, owner: str, stamp: Stamp, head: Head) -> bytes:
    bare = replace(head, signature=b"")
    return encode(Delta(scope, owner, stamp, head.maximum, head.maximum, head.gc, (), bare))


_HASH_BYTES = 16
_ROOT_BYTES = 32
_HLC_MAX = 2**48 - 1
"""Far beyond any real time in milliseconds."""


def root(records: Collection[Record]) -> bytes:
    """Return the hash over the sorted hashes of `records`."""
    hashes = sorted(
        hashlib.blake2b(encode_unsigned(record), digest_size=_HASH_BYTES).digest()
        for record in records
    )
    return hashlib.blake2b(b"".join(hashes), digest_size=_ROOT_BYTES).digest()


def head_of(records: Collection[Record], *, maximum: int, gc: int, hlc: int) -> Head:
    """Return the head of a log, not signed yet."""
    return Head(maximum, gc, len(records), root(records), hlc)


def head_order(head: Head) -> tuple[int, int, int, int, bytes]:
    """Return what is greater the later one owner's head is; for no two that differ it is equal.

    The mark comes first, for digests tell no more: else clocks beyond its range would be ordered in
    two ways, and two nodes would send each other what neither takes.
    """
    return (head.maximum, head.gc, head_mark(head), head.hlc, head.root)


def head_mark(head: Head) -> int:
    """Return 64 bits that tell the heads of one version apart, and are greater for the later.

    An owner that tries 65,536 logs finds two with one mark: it may keep both, at different nodes.
    """
    return min(head.hlc, _HLC_MAX) << 16 | int.from_bytes(head.root[:2], "big")


def is_proven(records: Collection[Record], head: Head) -> bool:
    """Tell whether `records` are those that a head speaks of."""
    return len(records) == head.count and root(records) == head.root
