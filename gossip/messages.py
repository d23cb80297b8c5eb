"""Message types, limits and errors of the gossip protocol (pure).

`packets` defines the wire encoding. Each packet is encrypted for one receiver, which authenticates
the sender, so messages have no sender field. `Record` and `Head` are forwarded by other nodes, and
therefore carry their owner's signature.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

Address = tuple[str, int]
"""An IP address, and a port number that is used for both UDP and TCP."""

NODES = "_nodes"
"""The built-in scope that all nodes share. Its records list the scopes that each node is attached
to.
"""
LEFT_KEY = "_left"
"""Key of the record in scope `NODES` that announces that its owner is leaving the cluster."""

PUBLIC_KEY_BYTES = 32 + 33
"""Size of a node's public keys: an X25519 key and a compressed P-256 point (see `keys`)."""
NODE_ID_CHARS_MAX = 32
SCOPE_CHARS_MAX = 64
KEY_BYTES_MAX = 128
VALUE_BYTES_MAX = 1024
RECORDS_PER_LOG_MAX = 4096
"""Maximum number of records, including tombstones, per owner and scope."""
LOG_BYTES_MAX = 2 << 20
"""Maximum size of one log. Ensures that its snapshot fits in one 4 MiB stream frame."""
SCOPES_PER_OWNER_MAX = 256


class GossipError(Exception):
    """Base class of the errors that the gossip package raises."""


class InvalidError(GossipError, ValueError):
    """An argument is invalid or a limit would be exceeded. No state was changed."""


class MalformedPacketError(GossipError):
    """Received bytes are not a valid gossip packet. The packet is dropped without effect."""


class MemberState(IntEnum):
    """The liveness state of a member in this node's local view."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3
    UNSEEN = 4
    """The member has not completed a handshake with this process yet."""


class Stamp(NamedTuple):
    """The generation of a record log. A log with a newer stamp replaces the older log entirely."""

    incarnation: int
    """The owner's incarnation, a random number generated when its daemon starts."""
    attachment: int
    """Version of the owner's attachment to the scope; 0 in scope `NODES`."""


@dataclass(frozen=True, slots=True)
class Record:
    """One versioned key-value entry in a node's log."""

    key: str
    version: int
    """Position in the log. Increases by exactly one with each write to the log."""
    hlc: int
    """Time of the write on the owner's hybrid logical clock, in Unix milliseconds."""
    value: bytes | None
    """The value, or None if the record is a tombstone for a deleted key."""
    signature: bytes = b""


@dataclass(frozen=True, slots=True)
class Hello:
    """A handshake message with the sender's incarnation, addresses, challenge and response."""

    incarnation: int
    host: str
    port: int
    data_address: str
    """IP address of the sender for data-plane traffic."""
    challenge: int
    """Random 64-bit number that the receiver must echo, or 0 if no response is required."""
    response: int
    """The receiver's challenge, echoed back, or 0 if there was none."""


@dataclass(frozen=True, slots=True)
class Ping:
    """A SWIM probe, which the receiver answers with an Ack that has the same sequence number."""

    sequence: int
    is_suspect: bool = False
    """Whether the sender suspects the receiver, which then worsens its own local health score."""


@dataclass(frozen=True, slots=True)
class Ack:
    """The acknowledgment of a Ping."""

    sequence: int


@dataclass(frozen=True, slots=True)
class PingRequest:
    """A request to relay an encrypted packet to `target` and the reply back (SWIM's ping-req)."""

    sequence: int
    target: str
    packet: bytes


@dataclass(frozen=True, slots=True)
class Nack:
    """A relay's report that the target of an indirect probe has not replied (Lifeguard)."""

    sequence: int


@dataclass(frozen=True, slots=True)
class Suspect:
    """A report that `subject` failed a probe by `reporter`. Each receiver probes it again."""

    subject: str
    incarnation: int
    reporter: str


@dataclass(frozen=True, slots=True)
class Update:
    """A broadcast of one record to the members that are attached to its scope."""

    scope: str
    owner: str
    stamp: Stamp
    record: Record


class DigestStage(IntEnum):
    """The step of an anti-entropy exchange that a digest represents."""

    COMPARE = 0
    """The receiver sends the records that the sender lacks, and requests the ones it lacks itself.
    """
    PULL = 1
    """The receiver sends the records that the sender lacks from the listed owners."""
    EQUAL = 2
    """The comparison found no differences."""


NEEDS_SNAPSHOT = 1
"""Special value of `DigestEntry.proof_mark` that requests a complete log.

Used when the local records were evicted, or conflict with the owner's signed head.
"""


class DigestEntry(NamedTuple):
    """The position up to which a node has replicated one owner's log."""

    owner: str
    stamp: Stamp
    maximum: int = 0
    """Version up to which the log is complete."""
    gc: int = 0
    """Version up to which the owner has garbage-collected its tombstones."""
    proof_mark: int = 0
    """`signatures.head_mark` of the signed head for exactly this position, or 0 if there is none.
    """


@dataclass(frozen=True, slots=True)
class Digest:
    """An anti-entropy summary of the sender's logs in one scope, as hashes or as entries."""

    scope: str
    stage: DigestStage
    mask: int = 0
    """Bitmask of the 64 hash buckets for which `entries` is complete."""
    hashes: bytes = b""
    """One hash of the whole scope, or one hash per bucket. Empty if the digest has entries."""
    entries: tuple[DigestEntry, ...] = ()


@dataclass(frozen=True, slots=True)
class Head:
    """An owner's signed summary of its complete log at one version (see `signatures`)."""

    maximum: int
    gc: int
    count: int
    root: bytes
    hlc: int
    signature: bytes = b""


@dataclass(frozen=True, slots=True)
class Delta:
    """The records of one log with versions in (start, end]. If `start` is 0, it is a snapshot.

    Without a head, each record is verified by its own signature. A delta with a head and no records
    lets a receiver confirm that its copy of the log is complete.
    """

    scope: str
    owner: str
    stamp: Stamp
    start: int
    end: int
    gc: int
    """Version up to which the owner has garbage-collected its tombstones."""
    records: tuple[Record, ...]
    head: Head | None = None
    """The owner's signed head at version `end`, if available."""


Message = Hello | Ping | Ack | PingRequest | Nack | Suspect | Update | Digest | Delta
