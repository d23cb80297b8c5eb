"""Encodes the `applied` gossip record, with which a node acknowledges draining tasks (pure).

The record lists the draining tasks to which the node's applied plan sends no new connections. Every
attached node publishes one per scope, even if empty, so the records also show which nodes are
attached. Unlike endpoint records, it is not signed by the managers.

The wire format is a msgpack array. Later versions may append fields, which this one ignores.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

import msgspec

from cluster.allocation.records import MalformedRecordError, unpack_untrusted

APPLIED_KEY = "applied"
"""The gossip key of a node's `applied` record. It cannot collide with a task ID."""
TASK_HASH_BYTES = 6
"""Long enough to distinguish the tasks that drain at the same time, because task IDs are random."""
APPLIED_TASKS_MAX = 128
"""Maximum tasks per `applied` record. Omitted tasks wait for their drain timeout."""
_KIND = 2


class _Wire(msgspec.Struct, array_like=True):
    kind: int
    hashes: bytes


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Wire)


def task_hash(task: str) -> bytes:
    """Return the short hash that identifies a task in drain acknowledgment records."""
    return blake2b(task.encode(), digest_size=TASK_HASH_BYTES).digest()


def encode_applied(tasks: Iterable[str]) -> bytes:
    """Encode a gossip record that acknowledges up to `APPLIED_TASKS_MAX` draining tasks."""
    hashes = sorted(task_hash(task) for task in tasks)[:APPLIED_TASKS_MAX]
    return _encoder.encode(_Wire(_KIND, b"".join(hashes)))


def decode_applied_untrusted(data: bytes) -> frozenset[bytes]:
    """Decode a drain acknowledgment record, and return its task hashes.

    Raises:
        MalformedRecordError: If the data is not a valid `applied` record.
    """
    wire = unpack_untrusted(data, _decoder)
    if wire.kind != _KIND or len(wire.hashes) % TASK_HASH_BYTES:
        raise MalformedRecordError(
            f"invalid drain acknowledgment: kind {wire.kind}, {len(wire.hashes)} bytes of hashes"
        )
    starts = range(0, len(wire.hashes), TASK_HASH_BYTES)
    return frozenset(wire.hashes[start : start + TASK_HASH_BYTES] for start in starts)
