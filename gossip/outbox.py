"""Packs what is to be said to each member into sealed datagrams (pure).

Everything said to one member between two drains shares its packets, and the room left in the last
one is filled with queued updates.

Invariant: no datagram is longer than `packet_bytes_max`, whatever is queued.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from gossip.core import Core
from gossip.keys import SEAL_OVERHEAD_BYTES, PacketCipher
from gossip.members import Member
from gossip.messages import Address, Message
from gossip.packets import PACK_OVERHEAD_BYTES, encode, pack
from gossip.queues import Queues
from gossip.scopes import Scopes
from gossip.timers import TokenBuckets

_ANSWERS_PER_S = 200.0
_ANSWERS_BURST = 1000.0
"""What one member is told because it asked. A unit is about half a millisecond's work or one
kilobyte."""


@dataclass(slots=True)
class _Parcel:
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

    def __init__(self, core: Core, sealer: PacketCipher, scopes: Scopes, queues: Queues) -> None:
        self.room = core.config.packet_bytes_max - SEAL_OVERHEAD_BYTES - PACK_OVERHEAD_BYTES
        """Bytes of messages that one datagram holds."""
        self._core, self._sealer, self._scopes, self._queues = core, sealer, scopes, queues
        self._answers = TokenBuckets(rate=_ANSWERS_PER_S, most=_ANSWERS_BURST)
        self.parcels: dict[tuple[str, Address], _Parcel] = {}
        self.passed_on: list[tuple[bytes, Address]] = []
        """Sealed packets of others."""
        self.pushes: list[StreamPush] = []

    def may_answer(self, member: Member, units: float = 1.0, *, now: float) -> bool:
        """Tell whether a member is to be told more because it asked; counted if not."""
        may = self._answers.take(member.node_id, units, now=now)
        self._core.counters.answers_put_off += not may
        return may

    def send(self, member: Member, *messages: Message, to: Address | None = None) -> None:
        """Say something to a member; `to`: where its question came from, if not from its home."""
        fit = self._parcel(member, to or member.reached_at).messages
        for message in messages:
            data = encode(message)
            if len(data) <= self.room:
                fit.append(data)
            else:
                self._core.counters.oversized += 1

    def send_encoded(self, member: Member, messages: Iterable[bytes]) -> None:
        """As `send`, for messages that are encoded already, and fit a datagram."""
        self._parcel(member, member.reached_at).messages.extend(messages)

    def send_updates(self, member: Member) -> int:
        """Send a packet of queued updates, now rather than with something else.

        Returns how many there are in it.
        """
        updates = self._queues.take(self.room, self._scopes.shared_with(member.node_id))
        if updates:
            parcel = self._parcel(member, member.reached_at)
            parcel.messages.extend(updates)
            parcel.is_filled = True
        return len(updates)

    def sealed(self, member: Member, message: Message) -> bytes:
        """Return a packet for a member that somebody else is to pass on."""
        return self._seal(member, [encode(message)])

    def push(self, member: Member, bodies: Iterable[list[bytes]]) -> None:
        """Send whole bodies over a stream, whose TLS seals them."""
        self.pushes.append(StreamPush(member.node_id, member.address, tuple(map(pack, bodies))))

    def drain(self) -> list[tuple[bytes, Address]]:
        """Return and forget the datagrams to send."""
        out, self.passed_on = self.passed_on, []
        for (_, address), parcel in self.parcels.items():
            for body in self._bodies(parcel, address):
                if body:
                    out.append((self._seal(parcel.member, body), address))
        self.parcels.clear()
        counters = self._core.counters
        counters.datagrams_out += len(out)
        counters.bytes_out += sum(len(data) for data, _ in out)
        return out

    def _seal(self, member: Member, messages: list[bytes]) -> bytes:
        return self._sealer.seal(pack(messages), self._core.cipher(member), member.tag)

    def _parcel(self, member: Member, address: Address) -> _Parcel:
        parcel = self.parcels.get((member.node_id, address))
        if parcel is None:
            parcel = self.parcels[member.node_id, address] = _Parcel(member, [])
        return parcel

    def _bodies(self, parcel: _Parcel, address: Address) -> Iterable[list[bytes]]:
        batch: list[bytes] = []
        room = self.room
        for data in parcel.messages:
            if len(data) > room:
                yield batch
                batch, room = [], self.room
            batch.append(data)
            room -= len(data)
        member = parcel.member
        has_room = not (parcel.is_filled or self._queues.is_empty)
        if has_room and member.is_live and member.reached_at == address:
            batch += self._queues.take(room, self._scopes.shared_with(member.node_id))
        yield batch
