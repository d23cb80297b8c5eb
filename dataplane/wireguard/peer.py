"""One peer: its sessions, the handshake under way, and packets that wait for it (pure).

There are up to three sessions: `current` seals; `previous` still opens what is late; `next` was
answered by this side and takes over once the peer has used it.

Source: the WireGuard whitepaper, 6; Linux, drivers/net/wireguard/noise.c (`add_new_keypair`).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from ipaddress import IPv4Address
from math import inf

from dataplane.wireguard.macs import Address, CookieGenerator
from dataplane.wireguard.messages import PeerState, WireGuardPeer
from dataplane.wireguard.noise import (
    Identity,
    Initiation,
    MalformedMessageError,
    ReceivedInitiation,
    ReplayError,
    TransportKeys,
    respond,
    tai64n,
)
from dataplane.wireguard.session import REJECT_AFTER_S, Session
from dataplane.wireguard.timers import (
    ATTEMPTS_MAX,
    JITTER_S_MAX,
    KEEPALIVE_TIMEOUT_S,
    REKEY_TIMEOUT_S,
    Timer,
    Timers,
)

QUEUED_MAX = 128
"""Packets that wait for a handshake; newer ones push out the oldest."""
REKEY_DELAY_S = 1.0
"""How much later one of two sides begins the next handshake, where both have begun the last one;
else both would go on doing so."""
INITIATION_S_MIN = 0.02
"""Between two initiations that are taken from a peer."""
_KEEPALIVE = (b"",)


class DropReason(StrEnum):
    """Why a packet or datagram was dropped."""

    MALFORMED = "malformed"
    MAC = "mac"
    """Of a handshake message: the sender does not know this speaker."""
    LOAD = "load"
    """Of a handshake message: too many, and this one came without a cookie."""
    UNKNOWN_KEY = "unknown_key"
    UNKNOWN_SESSION = "unknown_session"
    REPLAYED = "replayed"
    FOREIGN_SOURCE = "foreign_source"
    """Inside, a peer used an address that is not its own."""
    NO_PEER = "no_peer"
    """Nobody has the address that a packet is for."""
    NO_ENDPOINT = "no_endpoint"
    """The peer has not been heard yet."""
    QUEUE = "queue"
    """Packets that waited for a handshake too long, or were too many."""


@dataclass(frozen=True, slots=True)
class Burst:
    """Datagrams to send to one address, in order."""

    address: Address
    datagrams: list[bytes]


@dataclass(slots=True)
class DeviceState:
    """What the peers of one device share."""

    identity: Identity
    random_bytes: Callable[[int], bytes]
    sessions: dict[int, tuple[Peer, Session]] = field(
        default_factory=dict[int, "tuple[Peer, Session]"]
    )
    handshakes: dict[int, Peer] = field(default_factory=dict[int, "Peer"])
    """Those that this side has begun. No index is in both tables."""
    outgoing: list[Burst] = field(default_factory=list[Burst])
    dropped: Counter[DropReason] = field(default_factory=Counter[DropReason])
    longest: int = 0
    """Of the packets that the tunnel sent."""

    def new_index(self) -> int:
        """Return an index that names nothing yet."""
        while True:
            index = int.from_bytes(self.random_bytes(4), "little")
            if index not in self.sessions and index not in self.handshakes:
                return index

    def jitter_s(self) -> float:
        """Return a random delay for a timer."""
        return JITTER_S_MAX * self.random_bytes(1)[0] / 256


class Peer:
    """A peer as this side sees it."""

    def __init__(self, desired: WireGuardPeer, shared: DeviceState) -> None:
        """Know the peer; nothing is sent before `configure`.

        Raises:
            MalformedMessage: its key is none.
        """
        shared.identity.shared_secret(desired.key)
        self.key = desired.key
        self.inside = b""
        self.timers = Timers(shared.jitter_s)
        self._desired: WireGuardPeer | None = None
        self._shared = shared
        self._address: Address | None = None
        self._cookies = CookieGenerator(desired.key)
        self._previous: Session | None = None
        self._current: Session | None = None
        self._next: Session | None = None
        self._initiation: Initiation | None = None
        self._initiated_at = -inf
        self._queue: deque[bytes] = deque(maxlen=QUEUED_MAX)
        self._rekey_delay_s = REKEY_DELAY_S if shared.identity.public < desired.key else 0.0
        self._latest_stamp = b""
        self._stamp_taken_at = -inf
        self._handshake_at: float | None = None
        self._received_bytes, self._sent_bytes = 0, 0

    def configure(self, desired: WireGuardPeer, now: float) -> None:
        """Be as wanted; a change is followed by a handshake, if it is known where to."""
        if desired == self._desired:
            return
        self._desired = desired
        self.inside = desired.inside.packed
        self.timers.keepalive_s = desired.keepalive_s
        if desired.endpoint is not None:
            self._address = (str(desired.endpoint[0]), desired.endpoint[1])
            self._initiated_at = -inf
            self._initiate(now)
        elif desired.keepalive_s:
            self._keep_alive(now)  # from which the next one follows

    def close(self) -> None:
        """Forget all keys."""
        self._end_initiation()
        for session in (self._previous, self._current, self._next):
            self._delete_session(session)
        self._previous = self._current = self._next = None
        self._drop_queue()

    def state(self, now: float) -> PeerState:
        """Return how the peer is."""
        return PeerState(
            self.key,
            None if self._address is None else (IPv4Address(self._address[0]), self._address[1]),
            None if self._handshake_at is None else now - self._handshake_at,
            self._received_bytes,
            self._sent_bytes,
        )

    def send(self, packets: Sequence[bytes], now: float) -> None:
        """Send packets to the peer, now or after a handshake."""
        session = self._current
        if self._address is None:
            self._shared.dropped[DropReason.NO_ENDPOINT] += len(packets)
        elif session is None or not session.is_usable(now):
            overflow = len(self._queue) + len(packets) - QUEUED_MAX
            self._shared.dropped[DropReason.QUEUE] += max(0, overflow)
            self._queue.extend(packets)
            self._initiate(now)
        else:
            self._send_encrypted(session, packets, now)
            self.timers.data_sent(now)
            if session.needs_rekey(now - self._rekey_delay_s):
                self._initiate(now)

    def received(
        self, session: Session, source: Address, size: int, now: float, *, has_data: bool
    ) -> None:
        """Note that valid datagrams of a session came, from `source`."""
        self._address = source
        self._received_bytes += size
        self.timers.received(now)
        if has_data:
            self.timers.data_received(now)
        if session is self._next:
            self._delete_session(self._previous)
            self._previous, self._current, self._next = self._current, session, None
            self._handshake_at = now
            self._send_queued(now)
        last_minute = REJECT_AFTER_S - KEEPALIVE_TIMEOUT_S - REKEY_TIMEOUT_S
        if session.is_initiator and now - session.created_at > last_minute:
            self._initiate(now)

    def respond(self, received: ReceivedInitiation, source: Address, now: float) -> None:
        """Answer a handshake that the peer has begun.

        Raises:
            Replayed: somebody repeats an old message, or the peer sends too many.
        """
        if received.stamp <= self._latest_stamp:
            raise ReplayError("initiation is not newer than the last one")
        if now - self._stamp_taken_at < INITIATION_S_MIN:
            raise ReplayError("too many initiations")
        index = self._shared.new_index()
        message, keys = respond(received, index=index, ephemeral=self._shared.random_bytes(32))
        self._latest_stamp, self._stamp_taken_at = received.stamp, now
        self._address = source
        self.timers.received(now)
        self._delete_session(self._next)
        self._delete_session(self._previous)
        self._previous = None
        self._next = self._begin_session(keys, index, now, is_initiator=False)
        self._send_message(message, now)

    def finish_untrusted(self, response: bytes, source: Address, now: float) -> None:
        """Take the answer to the handshake that this side has begun.

        Raises:
            MalformedMessage: the peer did not send it.
        """
        if self._initiation is None:
            raise MalformedMessageError("no handshake is under way")
        keys = self._initiation.finish_untrusted(response)
        index = self._initiation.index
        self._end_initiation()
        self._address = source
        self.timers.received(now)
        if self._next is None:
            self._delete_session(self._previous)
            self._previous = self._current
        else:
            self._delete_session(self._previous)
            self._delete_session(self._current)
            self._previous, self._next = self._next, None
        self._current = self._begin_session(keys, index, now, is_initiator=True)
        self._handshake_at = now
        self.timers.handshake_ended()
        if not self._send_queued(now):
            self._send_encrypted(
                self._current, _KEEPALIVE, now
            )  # the peer may use the session from now on

    def take_cookie_untrusted(self, reply: bytes, now: float) -> None:
        """Use a cookie for the next message. Raises MalformedMessage: the peer did not send it."""
        self._cookies.take_cookie_untrusted(reply, now)

    def tick(self, now: float) -> None:
        """Do what is due."""
        for timer in self.timers.expired(now):
            match timer:
                case Timer.RETRY:
                    self._retry(now)
                case Timer.NEW_HANDSHAKE:
                    self._initiate(now)
                case Timer.KEEPALIVE | Timer.PERSISTENT_KEEPALIVE:
                    self._keep_alive(now)
                case Timer.ERASE_KEYS:
                    self.close()

    def _keep_alive(self, now: float) -> None:
        if self._current is not None and self._current.is_usable(now):
            self._send_encrypted(self._current, _KEEPALIVE, now)
        else:
            self._initiate(now)

    def _retry(self, now: float) -> None:
        if self.timers.attempts < ATTEMPTS_MAX:
            self._initiate(now, is_retry=True)
        else:
            self._end_initiation()
            self.timers.handshake_ended()
            self._drop_queue()

    def _initiate(self, now: float, *, is_retry: bool = False) -> None:
        """Begin a handshake, unless one was begun just now."""
        if self._address is None or now - self._initiated_at < REKEY_TIMEOUT_S:
            return
        self.timers.attempts = self.timers.attempts + 1 if is_retry else 0
        self._end_initiation()
        shared = self._shared
        self._initiation = Initiation(
            shared.identity,
            self.key,
            index=shared.new_index(),
            ephemeral=shared.random_bytes(32),
            stamp=tai64n(now),
        )
        shared.handshakes[self._initiation.index] = self
        self._initiated_at = now
        self.timers.initiation_sent(now)
        self._send_message(self._initiation.message, now)

    def _end_initiation(self) -> None:
        if self._initiation is not None:
            del self._shared.handshakes[self._initiation.index]
            self._initiation = None

    def _begin_session(
        self, keys: TransportKeys, index: int, now: float, *, is_initiator: bool
    ) -> Session:
        session = Session(keys, index, now, is_initiator=is_initiator)
        self._shared.sessions[index] = (self, session)
        self.timers.session_derived(now)
        return session

    def _delete_session(self, session: Session | None) -> None:
        if session is not None:
            del self._shared.sessions[session.index]

    def _send_queued(self, now: float) -> bool:
        """Send what has waited; return whether there was anything."""
        packets = list(self._queue)
        self._queue.clear()
        if packets:
            self.send(packets, now)
        return bool(packets)

    def _drop_queue(self) -> None:
        self._shared.dropped[DropReason.QUEUE] += len(self._queue)
        self._queue.clear()

    def _send_message(self, message: bytes, now: float) -> None:
        self._emit([self._cookies.put_macs(message, now)], now)

    def _send_encrypted(self, session: Session, packets: Sequence[bytes], now: float) -> None:
        self._emit(session.encrypt(packets, self._shared.longest), now)

    def _emit(self, datagrams: list[bytes], now: float) -> None:
        if self._address is None:
            raise AssertionError("nothing is sealed before it is known where to")
        self._sent_bytes += sum(map(len, datagrams))
        self._shared.outgoing.append(Burst(self._address, datagrams))
        self.timers.sent(now)
