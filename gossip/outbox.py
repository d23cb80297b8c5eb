"""Packs what is to be said to each member into sealed datagrams (pure).

Everything said to one member between two drains shares its packets, and the room left in the last
one is filled with queued updates.

Invariant: no datagram is longer than `packet_bytes_max`, whatever is queued.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from gossip.core import Core
from gossip.keys import ENCRYPTION_OVERHEAD_BYTES, PacketCipher
from gossip.members import Member
from gossip.messages import Address, Message
from gossip.packets import PACK_OVERHEAD_BYTES, encode, pack
from gossip.queues import Queues
from gossip.scopes import Scopes
from gossip.timers import TokenBuckets

_RESPONSES_PER_S = 200.0
_RESPONSES_BURST = 1000.0
"""What one member is told because it asked. A unit is about half a millisecond's work or one
kilobyte."""


@dataclass(slots=True)
class _Batch:
    member: Member
    messages: list[bytes]
    is_filled: bool = False
    """Queued updates are in it already."""


@dataclass(frozen=True, slots=True)
class StreamPush:
    """Frames for the shell to send over one stream; it reports back to `Machine.stream_done`."""

    node_id: str
    address: Address
    frames: tuple[bytes, ...]


class Outbox:
    """One node's outgoing packets."""

    def __init__(
        self, core: Core, packet_cipher: PacketCipher, scopes: Scopes, queues: Queues
    ) -> None:
        self.capacity_bytes = (
            core.config.packet_bytes_max - ENCRYPTION_OVERHEAD_BYTES - PACK_OVERHEAD_BYTES
        )
        """Bytes of messages that one datagram holds."""
        self._core, self._packet_cipher, self._scopes, self._queues = (
            core,
            packet_cipher,
            scopes,
            queues,
        )
        self._response_budgets = TokenBuckets(rate=_RESPONSES_PER_S, burst=_RESPONSES_BURST)
        self.batches: dict[tuple[str, Address], _Batch] = {}
        self.forwarded: list[tuple[bytes, Address]] = []
        """Sealed packets of others."""
        self.pushes: list[StreamPush] = []

    def may_respond(self, member: Member, units: float = 1.0, *, now: float) -> bool:
        """Tell whether a member is to be told more because it asked; counted if not."""
        may = self._response_budgets.take(member.node_id, units, now=now)
        self._core.counters.responses_deferred += not may
        return may

    def send(self, member: Member, *messages: Message, to: Address | None = None) -> None:
        """Say something to a member; `to`: where its question came from, if not from its home."""
        fit = self._batch(member, to or member.reached_at).messages
        for message in messages:
            data = encode(message)
            if len(data) <= self.capacity_bytes:
                fit.append(data)
            else:
                self._core.counters.oversized += 1

    def send_encoded(self, member: Member, messages: Iterable[bytes]) -> None:
        """As `send`, for messages that are encoded already, and fit a datagram."""
        self._batch(member, member.reached_at).messages.extend(messages)

    def send_updates(self, member: Member) -> int:
        """Send a packet of queued updates, now rather than with something else.

        Returns how many there are in it.
        """
        updates = self._queues.take(self.capacity_bytes, self._scopes.shared_with(member.node_id))
        if updates:
            batch = self._batch(member, member.reached_at)
            batch.messages.extend(updates)
            batch.is_filled = True
        return len(updates)

    def encrypt_for_relay(self, member: Member, message: Message) -> bytes:
        """Return a packet for a member that somebody else is to pass on."""
        return self._encrypt(member, [encode(message)])

    def push(self, member: Member, bodies: Iterable[list[bytes]]) -> None:
        """Send whole bodies over a stream, whose TLS seals them."""
        self.pushes.append(StreamPush(member.node_id, member.address, tuple(map(pack, bodies))))

    def drain(self) -> list[tuple[bytes, Address]]:
        """Return and forget the datagrams to send."""
        out, self.forwarded = self.forwarded, []
        for (_, address), batch in self.batches.items():
            for body in self._bodies(batch, address):
                if body:
                    out.append((self._encrypt(batch.member, body), address))
        self.batches.clear()
        counters = self._core.counters
        counters.datagrams_out += len(out)
        counters.bytes_out += sum(len(data) for data, _ in out)
        return out

    def _encrypt(self, member: Member, messages: list[bytes]) -> bytes:
        return self._packet_cipher.encrypt(pack(messages), self._core.cipher(member), member.tag)

    def _batch(self, member: Member, address: Address) -> _Batch:
        batch = self.batches.get((member.node_id, address))
        if batch is None:
            batch = self.batches[member.node_id, address] = _Batch(member, [])
        return batch

    def _bodies(self, batch: _Batch, address: Address) -> Iterable[list[bytes]]:
        body: list[bytes] = []
        capacity_bytes = self.capacity_bytes
        for data in batch.messages:
            if len(data) > capacity_bytes:
                yield body
                body, capacity_bytes = [], self.capacity_bytes
            body.append(data)
            capacity_bytes -= len(data)
        member = batch.member
        can_piggyback = not (batch.is_filled or self._queues.is_empty)
        if can_piggyback and member.is_live and member.reached_at == address:
            body += self._queues.take(capacity_bytes, self._scopes.shared_with(member.node_id))
        yield body
