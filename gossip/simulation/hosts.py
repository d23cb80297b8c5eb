"""What simulated networks are made of: time, hosts, faults of links, cheap keys (pure)."""

from __future__ import annotations

import hashlib
import heapq
import hmac
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

from gossip.keys import Cipher, InvalidTag
from gossip.members import MemberEntry
from gossip.messages import Address
from gossip.protocol import GossipProtocol

NEVER = float("inf")
_TAG_BYTES = 16


class Clock:
    """Virtual time: one heap of events, served in order."""

    __slots__ = ("_heap", "_order", "now")

    def __init__(self) -> None:
        self.now = 0.0
        """Seconds since the simulation began."""
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = 0

    @property
    def served(self) -> int:
        """Events so far."""
        return self._order - len(self._heap)

    def at(self, when: float, call: Callable[..., None], *arguments: object) -> None:
        """Call `call(*arguments)` at `when`; equal times are served in the order they were set."""
        self._order += 1
        heapq.heappush(self._heap, (when, self._order, call, arguments))

    def run(
        self, seconds: float, until: Callable[[], bool] | None = None, *, every_s: float = 0.005
    ) -> bool:
        """Advance time; tell whether `until`, asked every so often, held before `seconds` passed.

        Without it, time advances by all of `seconds`, and the answer is False.
        """
        end = self.now + seconds
        heap, pop = self._heap, heapq.heappop
        ask_at = self.now
        while heap and heap[0][0] <= end:
            self.now, _, call, arguments = pop(heap)
            call(*arguments)
            if until is not None and self.now >= ask_at:
                ask_at = self.now + every_s
                if until():
                    return True
        self.now = end
        return until is not None and until()


@dataclass(slots=True, eq=False)
class Node:
    """One simulated host."""

    name: str
    number: int
    address: Address
    protocol: GossipProtocol
    service_s: float
    """How long it is busy with one packet: an inbox is never processed in zero time."""
    source: Address
    """Where others see its packets come from: another address if its port is translated."""
    listed: list[MemberEntry] = field(default_factory=list[MemberEntry])
    """The managers' list, as it is on its disk."""
    is_list_due: bool = False
    """Whether a newer list is on its way."""
    is_up: bool = True
    is_paused: bool = False
    is_blocked: bool = False
    """Its timers go on, but it neither sends nor takes anything."""
    side: int = 0
    """Of a partition: nodes of different sides do not hear each other."""
    scopes: set[str] = field(default_factory=set[str])
    alarm_at: float = NEVER
    busy_until: float = 0.0
    is_serving: bool = False
    """Whether an event is set that takes the next packet of the inbox."""
    last_sender: str = ""
    """Who sent the packet that it took last."""
    inbox: deque[tuple[bytes, Node]] = field(default_factory=deque["tuple[bytes, Node]"])
    """Packets and who sent them."""
    outbox: list[tuple[bytes, Address]] = field(default_factory=list[tuple[bytes, Address]])
    """What waits while it is blocked."""

    def begin(self, protocol: GossipProtocol) -> None:
        """Begin a new life."""
        self.protocol = protocol
        self.is_up, self.is_paused, self.is_blocked, self.is_serving = True, False, False, False
        self.alarm_at, self.busy_until = NEVER, 0.0
        self.inbox.clear()
        self.outbox.clear()
        self.scopes.clear()


@dataclass(slots=True)
class Faults:
    """What is wrong with all links. Change it while the simulation runs as you like."""

    latency_s: tuple[float, float] = (0.0003, 0.002)
    loss: float = 0.0
    """Share of packets lost."""
    duplicates: float = 0.0
    """Share of packets that arrive twice."""
    reorder: float = 0.0
    """Share of packets that arrive late by up to `reorder_s`."""
    reorder_s: float = 0.05
    streams: bool = True
    """Whether streams can be opened."""

    def waits(self, rng: Random) -> list[float]:
        """Return how long each copy of a packet that arrives is on its way."""
        if self.loss and rng.random() < self.loss:
            return []
        copies = 2 if self.duplicates and rng.random() < self.duplicates else 1
        return [self._wait(rng) for _ in range(copies)]

    def _wait(self, rng: Random) -> float:
        shortest, longest = self.latency_s
        wait = shortest + (longest - shortest) * rng.random()
        if self.reorder and rng.random() < self.reorder:
            wait += self.reorder_s * rng.random()
        return wait


class MemoryKeys:
    """One node's keys; see `keys.NodeKeys`."""

    __slots__ = ("public",)

    def __init__(self, name: str) -> None:
        self.public = hashlib.blake2b(name.encode(), digest_size=64).digest()

    def pair(self, public: bytes) -> Cipher:
        """Return what seals between two nodes."""
        return _Cipher(min(self.public, public)[:32] + max(self.public, public)[:32])

    def sign(self, data: bytes) -> bytes:
        """Return a signature."""
        return hashlib.blake2b(data, key=self.public, digest_size=64).digest()

    def verify(self, public: bytes, signature: bytes, data: bytes) -> bool:
        """Tell whether the owner of `public` signed `data`."""
        return hmac.compare_digest(
            signature, hashlib.blake2b(data, key=public, digest_size=64).digest()
        )


class _Cipher:
    __slots__ = ("_key",)

    def __init__(self, key: bytes) -> None:
        self._key = key

    def encrypt(self, nonce: bytes, data: bytes, associated_data: bytes, /) -> bytes:
        return data + self._tag(nonce, data, associated_data)

    def decrypt(self, nonce: bytes, data: bytes, associated_data: bytes, /) -> bytes:
        body = data[:-_TAG_BYTES]
        if data[-_TAG_BYTES:] != self._tag(nonce, body, associated_data):
            raise InvalidTag
        return body

    def _tag(self, nonce: bytes, data: bytes, associated_data: bytes) -> bytes:
        return hashlib.blake2b(
            nonce + associated_data + data, key=self._key, digest_size=_TAG_BYTES
        ).digest()
