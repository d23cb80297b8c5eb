"""Encodes the `applied` gossip record, with which a node acknowledges draining tasks (pure).

The record lists the draining tasks that the node has removed from its load balancers. A node
publishes one for each gossip scope (overlay network, or ingress) that it subscribes to, even if the
list is empty. The records therefore also show which nodes subscribe to a scope. The managers do not
sign them, unlike the records that describe task endpoints.

The wire format is a msgpack array. Later versions may append fields, which this one ignores.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

import msgspec

from cluster.allocation.records import MalformedRecordError, unpack_untrusted

APPLIED_KEY = "applied"
"""The gossip key under which a node lists the draining tasks that it has stopped routing to.

All other gossip keys of a node are based on task IDs, which never equal this value.
"""
KNOWN_KEY = "known"
"""The gossip key of a record in the same format that lists starting tasks (see `start_delays`)."""
TASK_HASH_BYTES = 6
"""Length of the hash that stands for a task ID when a node acknowledges that task's drain.

Task IDs are random, so this is enough to distinguish the tasks that drain at the same time.
"""
APPLIED_TASKS_MAX = 128
"""Maximum number of draining tasks that a node can acknowledge in one gossip record.

Any further tasks get no acknowledgment, so they stop only after their drain timeout.
"""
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
            f"invalid drain acknowledgment: expected record type {_KIND} and a list of "
            f"{TASK_HASH_BYTES}-byte task hashes, got type {wire.kind} and {len(wire.hashes)} "
            "bytes"
        )
    starts = range(0, len(wire.hashes), TASK_HASH_BYTES)
    return frozenset(wire.hashes[start : start + TASK_HASH_BYTES] for start in starts)
