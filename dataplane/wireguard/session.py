"""One session: the transport keys of a handshake, counters and the replay guard (pure).

Invariants: no counter is used twice with a key; no datagram is accepted twice; a session that is
too old or has sent too much neither seals nor opens.
Source: the WireGuard whitepaper, 5.4.6 and 6.1 to 6.2.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from dataplane.wireguard.noise import MalformedMessageError, ReplayError, TransportKeys

TRANSPORT = 4
HEADER = struct.Struct("<IIQ")
"""Of a transport message: type, receiver's index, counter."""
RECEIVED_HEADER = struct.Struct("<II8s")
"""The same, with the counter as it is in the nonce."""
TRANSPORT_BYTES_MIN = HEADER.size + 16
"""A keepalive: header and tag."""
REKEY_AFTER_S = 120.0
REKEY_AFTER_MESSAGES = 1 << 60
REJECT_AFTER_S = 180.0
REJECT_AFTER_MESSAGES = (1 << 64) - (1 << 13) - 1
REPLAY_WINDOW = 2048
"""How far a datagram may be behind the newest one."""
_PADDED_TO = 16

EncryptedPacket = tuple[bytes, memoryview]
"""Counter and content of a transport message."""


class Session:
    """A pair of keys with one peer."""

    __slots__ = (
        "_accept", "_decrypt", "_encrypt", "_remote", "created_at", "index", "is_initiator", "sent",
    )  # fmt: skip

    def __init__(self, keys: TransportKeys, index: int, now: float, *, is_initiator: bool) -> None:
        """Take the keys of a handshake that ended at `now`.

        Args:
            keys: of the handshake.
            index: how this side names the session.
            now: monotonic seconds.
            is_initiator: whether this side began the handshake; it begins the next one as well.
        """
        self.index, self._remote = index, keys.remote_index
        self.created_at, self.is_initiator = now, is_initiator
        self.sent = 0
        self._accept = ReplayGuard().accept
        self._encrypt = ChaCha20Poly1305(keys.send).encrypt
        self._decrypt = ChaCha20Poly1305(keys.receive).decrypt

    def is_usable(self, now: float) -> bool:
        """Return whether it may still seal and open."""
        return now - self.created_at < REJECT_AFTER_S and self.sent < REJECT_AFTER_MESSAGES

    def needs_rekey(self, now: float) -> bool:
        """Return whether what is sent now should be followed by a new handshake."""
        return self.sent > REKEY_AFTER_MESSAGES or (
            self.is_initiator and now - self.created_at > REKEY_AFTER_S
        )

    def encrypt(self, packets: Sequence[bytes], longest: int) -> list[bytes]:
        """Return the datagrams that carry packets; an empty packet keeps the session alive.

        Args:
            packets: IP packets, or empty ones. Together with those before they are far fewer than
                2^13, the room above `REJECT_AFTER_MESSAGES`.
            longest: no packet is padded beyond this: the path may not take more.
        """
        encrypt, remote, pack = self._encrypt, self._remote, HEADER.pack
        datagrams: list[bytes] = []
        for counter, packet in enumerate(packets, start=self.sent):
            size = len(packet)
            if size % _PADDED_TO:
                packet = packet.ljust(min(size + -size % _PADDED_TO, longest), b"\0")  # noqa: PLW2901
            header = pack(TRANSPORT, remote, counter)
            datagrams.append(header + encrypt(b"\0\0\0\0" + header[8:], packet, None))
        self.sent += len(packets)
        return datagrams

    def decrypt_untrusted(self, counter: bytes, ciphertext: memoryview) -> bytes:
        """Return the packet in a transport message for this session, still padded.

        Raises:
            MalformedMessage: the peer did not send it.
            Replayed: it has come before, or comes far too late.
        """
        try:
            packet = self._decrypt(b"\0\0\0\0" + counter, ciphertext, None)
        except InvalidTag as error:
            raise MalformedMessageError("datagram was not sealed for this session") from error
        if not self._accept(int.from_bytes(counter, "little")):
            raise ReplayError("counter was used before")
        return packet


class ReplayGuard:
    """Which counters have come, of the last `REPLAY_WINDOW`.

    Datagrams mostly come in order; so it keeps the few that have not come instead of all that have.
    """

    __slots__ = ("_missing", "_next")

    def __init__(self) -> None:
        self._next = 0
        self._missing: set[int] = set()

    def accept(self, counter: int) -> bool:
        """Return whether a counter comes for the first time, and remember it."""
        if counter == self._next:
            self._next += 1
            return True
        if counter > self._next:
            self._missing.update(range(max(self._next, counter - REPLAY_WINDOW), counter))
            self._next = counter + 1
            if len(self._missing) > REPLAY_WINDOW:
                oldest = self._next - REPLAY_WINDOW
                self._missing = {missing for missing in self._missing if missing >= oldest}
            return True
        if counter < self._next - REPLAY_WINDOW or counter not in self._missing:
            return False
        self._missing.remove(counter)
        return True
