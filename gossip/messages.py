"""What nodes say to each other: the values inside packets, and the room's errors (pure).

`packets` turns them into bytes and back. Packets are sealed for one receiver, so a message needs no
name of its sender. Only a `Record` and a `Head` are passed on by others, and signed by their owner.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

Address = tuple[str, int]
"""IP address as text, UDP and TCP port."""

NODES = "_nodes"
"""The scope every node takes part in: its records say which scopes their owner is attached to."""
LEFT_KEY = "_left"
"""The record of scope `NODES` by which a node says that it leaves."""

PUBLIC_KEY_BYTES = 32 + 33
"""Of a node: X25519, and a compressed point of P-256 (see `keys`)."""
NODE_ID_CHARS_MAX = 32
SCOPE_CHARS_MAX = 64
KEY_BYTES_MAX = 128
VALUE_BYTES_MAX = 1024
RECORDS_PER_LOG_MAX = 4096
"""Records, tombstones included, that one owner may hold in one scope."""
LOG_BYTES_MAX = 2 << 20
"""Their size: a snapshot of one log always fits one stream frame of 4 MiB."""
SCOPES_PER_OWNER_MAX = 256


class GossipError(Exception):
    """Any error of this room."""


class InvalidError(GossipError, ValueError):
    """The caller asked for something that is not allowed; nothing changed."""


class MalformedPacketError(GossipError):
    """Bytes from the network are not a gossip packet; they are dropped and change no state."""


class MemberState(IntEnum):
    """What this node believes of a listed node."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3
    UNSEEN = 4
    """It has not answered yet."""


class Stamp(NamedTuple):
    """Which life of a log a record belongs to: a newer stamp replaces the whole log."""

    incarnation: int
    """The owner's: a number that it draws when it starts."""
    attachment: int
    """Version of the owner's attachment to the scope; 0 in scope `NODES`."""


@dataclass(frozen=True, slots=True)
class Record:
    """One entry of an owner's log."""

    key: str
    version: int
    """Strictly +1 per log."""
    hlc: int
    value: bytes | None
    """None is a tombstone."""
    signature: bytes = b""


@dataclass(frozen=True, slots=True)
class Hello:
    """Introduces the sender, asks the receiver to answer, and answers what it asked."""

    incarnation: int
    host: str
    port: int
    data_address: str
    """Where the data plane reaches the sender."""
    challenge: int
    """64 random bits that the answer must hold; 0: none is wanted."""
    response: int
    """The receiver's question; 0: it asked nothing."""


@dataclass(frozen=True, slots=True)
class Ping:
    """Asks for an Ack with the same sequence number."""

    sequence: int
    is_suspect: bool = False
    """Whether the receiver is suspected: it may be slow itself."""


@dataclass(frozen=True, slots=True)
class Ack:
    """Answers a Ping."""

    sequence: int


@dataclass(frozen=True, slots=True)
class PingRequest:
    """Asks a helper to pass a sealed Ping on to `target`, and the answer back."""

    sequence: int
    target: str
    packet: bytes


@dataclass(frozen=True, slots=True)
class Nack:
    """Says that a helper works, and that the target has not answered it."""

    sequence: int


@dataclass(frozen=True, slots=True)
class Suspect:
    """Says that a node did not answer `reporter`; whoever hears it probes the node itself."""

    subject: str
    incarnation: int
    reporter: str


@dataclass(frozen=True, slots=True)
class Update:
    """One record on its way to the peers of its scope."""

    scope: str
    owner: str
    stamp: Stamp
    record: Record


class DigestStage(IntEnum):
    """What a digest asks of its receiver."""

    COMPARE = 0
    """Send what I lack, ask for what you lack."""
    PULL = 1
    """Send what I lack of these owners."""
    EQUAL = 2
    """Nothing differs."""


NEEDS_SNAPSHOT = 1
"""In place of a mark: the records were let go, or contradict each other; a part will not do."""


class DigestEntry(NamedTuple):
    """How far the sender knows one owner's log."""

    owner: str
    stamp: Stamp
    maximum: int = 0
    gc: int = 0
    proof_mark: int = 0
    """Mark of the head that proves just this (`signatures.head_mark`); 0: none is known."""


@dataclass(frozen=True, slots=True)
class Digest:
    """What the sender knows of a scope, as hashes or as entries."""

    scope: str
    stage: DigestStage
    mask: int = 0
    """The buckets (bit set of 64) of which `entries` are complete."""
    hashes: bytes = b""
    """One hash of all, or one of each bucket; empty when entries are given."""
    entries: tuple[DigestEntry, ...] = ()


@dataclass(frozen=True, slots=True)
class Head:
    """An owner's word on its whole log at one version; see `signatures`."""

    maximum: int
    gc: int
    count: int
    root: bytes
    hlc: int
    signature: bytes = b""


@dataclass(frozen=True, slots=True)
class Delta:
    """All records of a log with a version in (start, end]; with start 0, the whole log.

    Without a head, only the records count, each by its own signature. A delta of a head alone tells
    those who have all the records that they do.
    """

    scope: str
    owner: str
    stamp: Stamp
    start: int
    end: int
    gc: int
    """The owner has forgotten the tombstones up to here."""
    records: tuple[Record, ...]
    head: Head | None = None
    """The owner's, at version `end`."""


Message = Hello | Ping | Ack | PingRequest | Nack | Suspect | Update | Digest | Delta
