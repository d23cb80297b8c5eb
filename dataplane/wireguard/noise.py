"""The handshake: Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s, both sides (pure).

The initiator makes an `Initiation` and sends its `message`. The responder reads it with
`read_initiation_untrusted`, looks the sender's key up, and answers with `respond`. The initiator
gives the answer to `Initiation.finish_untrusted`. Both then have the same `TransportKeys`.

Messages are without their two MACs here: `macs` puts them on.

Invariant: a message that is refused changes nothing; the right one may still come.
Source: the WireGuard whitepaper, 5.4.2 to 5.4.5.
"""

from __future__ import annotations

import hmac
import struct
from dataclasses import dataclass
from hashlib import blake2s

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

INITIATION, RESPONSE = 1, 2
"""Types of messages; `macs` and `session` have the other two."""
KEY_BYTES = 32
INITIATION_BYTES, RESPONSE_BYTES = 116, 60
"""Of the messages without their MACs."""

_NO_PRESHARED_KEY = bytes(KEY_BYTES)
_NONCE = bytes(12)
"""Every key of a handshake seals one text."""
_INITIATION = struct.Struct("<II32s48s28s")
_RESPONSE = struct.Struct("<III32s16s")
_STAMP = struct.Struct("!QI")
_TAI64_EPOCH = 1 << 62


class MalformedMessageError(Exception):
    """A datagram that no honest peer sends to this one: drop it."""


class ReplayError(MalformedMessageError):
    """It was valid once: somebody repeats it."""


class Identity:
    """The private key of this speaker, and what follows from it."""

    def __init__(self, private: bytes) -> None:
        """Take 32 random bytes as the key."""
        self._private = X25519PrivateKey.from_private_bytes(private)
        self.public = self._private.public_key().public_bytes_raw()

    def shared_secret(self, key: bytes) -> bytes:
        """Return the secret that this key and another's private one have in common.

        Raises:
            MalformedMessage: `key` is not a point that has one.
        """
        try:
            return self._private.exchange(X25519PublicKey.from_public_bytes(key))
        except ValueError as error:
            raise MalformedMessageError("degenerate key") from error


@dataclass(frozen=True, slots=True)
class TransportKeys:
    """What both sides have after a handshake."""

    send: bytes
    receive: bytes
    remote_index: int
    """How the other side names this session."""


@dataclass(frozen=True, slots=True)
class ReceivedInitiation:
    """The first message of a handshake, opened: the sender has the private key of `key`."""

    key: bytes
    stamp: bytes
    """Grows with each handshake of the sender; otherwise somebody repeats an old message."""
    index: int
    ephemeral: bytes
    state: _State


class _State:
    """The chaining key and the hash of all that was sent."""

    __slots__ = ("_chain", "_hash")

    def __init__(self, chain: bytes, transcript: bytes) -> None:
        self._chain, self._hash = chain, transcript

    @classmethod
    def start(cls, responder: bytes) -> _State:
        chain = _hash(b"Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s")
        identified = _hash(chain + b"WireGuard v1 zx2c4 Jason@zx2c4.com")
        return cls(chain, _hash(identified + responder))

    def copy(self) -> _State:
        return _State(self._chain, self._hash)

    def mix_ephemeral(self, key: bytes) -> None:
        self._hash = _hash(self._hash + key)
        self.mix(key)

    def mix(self, secret: bytes) -> None:
        (self._chain,) = _derive(self._chain, secret, 1)

    def mix_preshared(self, key: bytes) -> bytes:
        """Return the key that seals the end of the response."""
        self._chain, mixed, encryption_key = _derive(self._chain, key, 3)
        self._hash = _hash(self._hash + mixed)
        return encryption_key

    def mix_and_encrypt(self, secret: bytes, text: bytes) -> bytes:
        self._chain, key = _derive(self._chain, secret, 2)
        return self.encrypt(key, text)

    def mix_and_decrypt(self, secret: bytes, ciphertext: bytes) -> bytes:
        self._chain, key = _derive(self._chain, secret, 2)
        return self.decrypt(key, ciphertext)

    def encrypt(self, key: bytes, text: bytes) -> bytes:
        ciphertext = ChaCha20Poly1305(key).encrypt(_NONCE, text, self._hash)
        self._hash = _hash(self._hash + ciphertext)
        return ciphertext

    def decrypt(self, key: bytes, ciphertext: bytes) -> bytes:
        try:
            text = ChaCha20Poly1305(key).decrypt(_NONCE, ciphertext, self._hash)
        except InvalidTag as error:
            raise MalformedMessageError("handshake was not sealed for this key") from error
        self._hash = _hash(self._hash + ciphertext)
        return text

    def transport_keys(self) -> list[bytes]:
        """Return the initiator's sending key and the responder's."""
        return _derive(self._chain, b"", 2)


class Initiation:
    """A handshake that this side has begun."""

    def __init__(
        self, identity: Identity, responder: bytes, *, index: int, ephemeral: bytes, stamp: bytes
    ) -> None:
        """Compose the first message.

        Args:
            identity: of this side.
            responder: the other side's public key. Raises MalformedMessage: it is none.
            index: names the handshake, and the session that comes of it.
            ephemeral: 32 random bytes, for this handshake only.
            stamp: see `tai64n`.
        """
        self.index = index
        self._identity, self._ephemeral = identity, Identity(ephemeral)
        state = _State.start(responder)
        state.mix_ephemeral(self._ephemeral.public)
        key = state.mix_and_encrypt(self._ephemeral.shared_secret(responder), identity.public)
        encrypted_stamp = state.mix_and_encrypt(identity.shared_secret(responder), stamp)
        self._state = state
        self.message = _INITIATION.pack(
            INITIATION, index, self._ephemeral.public, key, encrypted_stamp
        )

    def finish_untrusted(self, response: bytes) -> TransportKeys:
        """Return the keys of the session from the peer's answer.

        Raises:
            MalformedMessage: nobody with the peer's private key answered this handshake.
        """
        if len(response) != RESPONSE_BYTES:
            raise MalformedMessageError("response has a wrong length")
        kind, remote_index, index, ephemeral, empty = _RESPONSE.unpack(response)
        if kind != RESPONSE or index != self.index:
            raise MalformedMessageError("no response to this handshake")
        state = self._state.copy()
        state.mix_ephemeral(ephemeral)
        state.mix(self._ephemeral.shared_secret(ephemeral))
        state.mix(self._identity.shared_secret(ephemeral))
        state.decrypt(state.mix_preshared(_NO_PRESHARED_KEY), empty)
        send, receive = state.transport_keys()
        return TransportKeys(send, receive, remote_index)


def read_initiation_untrusted(identity: Identity, message: bytes) -> ReceivedInitiation:
    """Return what the first message of a handshake says.

    Raises:
        MalformedMessage: it is none, or not for this key.
    """
    if len(message) != INITIATION_BYTES:
        raise MalformedMessageError("initiation has a wrong length")
    kind, index, ephemeral, encrypted_key, encrypted_stamp = _INITIATION.unpack(message)
    if kind != INITIATION:
        raise MalformedMessageError("no initiation")
    state = _State.start(identity.public)
    state.mix_ephemeral(ephemeral)
    key = state.mix_and_decrypt(identity.shared_secret(ephemeral), encrypted_key)
    stamp = state.mix_and_decrypt(identity.shared_secret(key), encrypted_stamp)
    return ReceivedInitiation(key, stamp, index, ephemeral, state)


def respond(
    received: ReceivedInitiation, *, index: int, ephemeral: bytes
) -> tuple[bytes, TransportKeys]:
    """Return the answer to an initiation, and the keys of the session.

    Args:
        received: from a peer that is known, with a stamp that has grown.
        index: names the session.
        ephemeral: 32 random bytes, for this handshake only.

    Raises:
        MalformedMessage: the sender has the private key, but sent nonsense for a point.
    """
    state, own = received.state.copy(), Identity(ephemeral)
    state.mix_ephemeral(own.public)
    state.mix(own.shared_secret(received.ephemeral))
    state.mix(own.shared_secret(received.key))
    empty = state.encrypt(state.mix_preshared(_NO_PRESHARED_KEY), b"")
    receive, send = state.transport_keys()
    message = _RESPONSE.pack(RESPONSE, index, received.index, own.public, empty)
    return message, TransportKeys(send, receive, received.index)


def tai64n(seconds: float) -> bytes:
    """Return a moment as TAI64N: stamps compare as bytes."""
    whole = int(seconds)
    return _STAMP.pack(_TAI64_EPOCH + whole, int((seconds - whole) * 1e9))


def _hash(data: bytes) -> bytes:
    return blake2s(data).digest()


def _derive(key: bytes, data: bytes, count: int) -> list[bytes]:
    """Return `count` keys of 32 bytes (HKDF, RFC 5869)."""
    secret = hmac.digest(key, data, "blake2s")
    keys: list[bytes] = []
    last = b""
    for number in range(1, count + 1):
        last = hmac.digest(secret, last + bytes([number]), "blake2s")
        keys.append(last)
    return keys
