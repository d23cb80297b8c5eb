"""Signs this node's records and their checksums, and verifies those of other nodes (pure).

A signature covers the cluster ID and the encoded message. The encoding starts with the message
type, so a signature for one type is invalid for any other. Public keys come from the member list.

A head is a signed checksum of all records that one node has published in one scope. It states that
at version `maximum`, with the deletion markers up to version `gc` removed, those records hash to
`root`. Unlike per-record signatures, it proves that no record is missing, and it is much faster to
verify.

A faulty node might sign two heads for one version. All nodes then prefer the later one by
`head_order`, and a node that has the records of the other one requests a full copy.

Invariant: the number of verifications is limited per packet, and per second for each sender.
"""

import hashlib
from collections.abc import Collection
from dataclasses import replace

from gossip.core import Core
from gossip.messages import Delta, Head, Record, Stamp, Update
from gossip.packets import encode, encode_unsigned
from gossip.timers import TokenBuckets

_CHECKS_PER_S = 1000.0
"""Maximum rate of signature verifications for each sending member."""
_HASHES_PER_CHECK = 50.0
"""Number of record hashes that cost as much as one signature verification."""
_SCANS_PER_CHECK = 500.0
"""Number of records scanned to reconstruct a log that cost as much as one signature verification.
"""
_CHECKS_BURST = 8000.0
"""Burst size of signature verifications per sender, large enough for joining a large cluster."""
_CHECKS_PER_PACKET = 1000.0
"""Maximum number of verifications per packet, so that one packet cannot block the event loop.

Anti-entropy delivers the skipped records again later.
"""


class Signatures:
    """Signs this node's gossip records, and verifies those of other nodes within a rate limit."""

    def __init__(self, core: Core, cluster_id: str) -> None:
        self._core = core
        self._context = b"hivewire gossip\0" + cluster_id.encode() + b"\0"
        self._budgets = TokenBuckets(rate=_CHECKS_PER_S, burst=_CHECKS_BURST)
        self._sender = ""
        self._left = _CHECKS_PER_PACKET

    def begin_packet(self, node_id: str) -> None:
        """Start counting signature checks for a new packet, received from node `node_id`.

        Checks are limited per packet and per sender. This resets the first limit, and selects the
        sender for the second.
        """
        self._sender = node_id
        self._left = _CHECKS_PER_PACKET

    def sign_update(self, update: Update) -> Update:
        """Return a copy of `update` whose record is signed with this node's key."""
        unsigned = replace(update, record=replace(update.record, signature=b""))
        return replace(
            update, record=replace(update.record, signature=self._sign(encode(unsigned)))
        )

    def sign_head(self, scope: str, stamp: Stamp, head: Head) -> Head:
        """Return a copy of `head`, a checksum of this node's records, signed with this node's key.

        The signature also covers the records' `scope` and their generation, `stamp`.
        """
        statement = _head_statement(scope, self._core.node_id, stamp, head)
        return replace(head, signature=self._sign(statement))

    def is_update_signed(self, update: Update, *, now: float) -> bool:
        """Return whether a record has a valid signature from the node that published it.

        Also returns False if the sender has exceeded its rate limit for signature checks. `now` is
        the current monotonic time, in seconds.
        """
        unsigned = replace(update, record=replace(update.record, signature=b""))
        hlc, signature = update.record.hlc, update.record.signature
        return self._may_check(now) and self._is_signed(
            update.owner, signature, encode(unsigned), hlc, now=now
        )

    def is_head_signed(self, delta: Delta, head: Head, *, held: int, now: float) -> bool:
        """Return whether a checksum of one node's records has a valid signature from that node.

        Also returns False if the sender has exceeded its rate limit for signature checks. The work
        of hashing the records afterward counts toward that limit too.

        Args:
            delta: The received batch of records, which identifies the scope and the publishing
                node.
            head: The signed checksum in that batch.
            held: Number of locally stored records that must be scanned to recompute the checksum.
            now: Current monotonic time, in seconds.
        """
        scans = (held + len(delta.records)) / _SCANS_PER_CHECK
        if not self._may_check(now, 1 + head.count / _HASHES_PER_CHECK + scans):
            return False
        statement = _head_statement(delta.scope, delta.owner, delta.stamp, head)
        return self._is_signed(delta.owner, head.signature, statement, head.hlc, now=now)

    def age_s(self, hlc: int, *, now: float) -> float:
        """Return the age in seconds of a record, including any clock skew between the nodes.

        Args:
            hlc: The record's timestamp, in Unix milliseconds on its owner's clock.
            now: Current monotonic time, in seconds.
        """
        return self._core.clock.unix_s(now) - hlc / 1000

    def _sign(self, data: bytes) -> bytes:
        self._core.counters.signed += 1
        return self._core.keys.sign(self._context + data)

    def _is_signed(
        self, owner: str, signature: bytes, data: bytes, hlc: int, *, now: float
    ) -> bool:
        member, counters = self._core.members.get(owner), self._core.counters
        # Future timestamps are counted but accepted (`docs/design/gossip.md`).
        counters.clocks_ahead += self._core.clock.is_ahead(hlc, now=now)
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
"""Largest timestamp that fits in a head mark, in Unix milliseconds. Far beyond any real date."""


def root(records: Collection[Record]) -> bytes:
    """Return the order-independent hash of a set of records: the hash of their sorted hashes."""
    hashes = sorted(
        hashlib.blake2b(encode_unsigned(record), digest_size=_HASH_BYTES).digest()
        for record in records
    )
    return hashlib.blake2b(b"".join(hashes), digest_size=_ROOT_BYTES).digest()


def head_of(records: Collection[Record], *, maximum: int, gc: int, hlc: int) -> Head:
    """Return an unsigned checksum (`Head`) of all records that one node published in one scope.

    Args:
        records: The records, including deletion markers (tombstones).
        maximum: Version of the latest write.
        gc: Version up to which deletion markers were purged.
        hlc: Timestamp from the hybrid logical clock, in Unix milliseconds.
    """
    return Head(maximum, gc, len(records), root(records), hlc)


def head_order(head: Head) -> tuple[int, int, int, int, bytes]:
    """Return a key that sorts the signed checksums of one node's records from oldest to newest.

    Different checksums have different keys. The fingerprint from `head_mark` is compared before the
    full timestamp, because peers exchange only the fingerprint to decide whose copy is newer. For a
    timestamp too large for the fingerprint, the two comparisons could otherwise disagree. Two nodes
    would then keep sending each other records that neither accepts.
    """
    return (head.maximum, head.gc, head_mark(head), head.hlc, head.root)


def head_mark(head: Head) -> int:
    """Return a 64-bit fingerprint of a signed checksum of one node's records.

    The upper 48 bits are the timestamp, so a later checksum has a larger fingerprint. The lower 16
    bits come from the hash of the records. A malicious node can therefore find two sets of its own
    records with the same fingerprint in about 65,536 attempts, and other nodes would not notice
    that their copies differ.
    """
    return min(head.hlc, _HLC_MAX) << 16 | int.from_bytes(head.root[:2], "big")


def is_proven(records: Collection[Record], head: Head) -> bool:
    """Return whether `records` have the count and the hash stated in the signed checksum `head`."""
    return len(records) == head.count and root(records) == head.root
