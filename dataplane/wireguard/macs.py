"""The two MACs at the end of handshake messages, and cookies against floods (pure).

The first MAC shows that the sender knows this speaker's public key. The second one is asked for
under load only: it shows that the sender gets what is sent to its address. The key for it, a
cookie, is sent there, sealed.

Source: the WireGuard whitepaper, 5.3, 5.4.4 and 5.4.7; draft-irtf-cfrg-xchacha, 2.2 and 2.3.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Callable
from enum import Enum, auto
from hashlib import blake2s

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20

from dataplane.wireguard.noise import MalformedMessageError

COOKIE_REPLY = 3
COOKIE_REPLY_BYTES = 64
MAC_BYTES = 16
MACS_BYTES = 2 * MAC_BYTES
COOKIE_S = 120.0
"""How long a cookie holds."""
HANDSHAKES_PER_S = 200
"""That are answered without a cookie: a node that starts is greeted by all others at once."""
HANDSHAKES_PER_S_MAX = 500
"""That are answered at all."""
COOKIES_PER_S_MAX = 1000

_NO_MAC = bytes(MAC_BYTES)
_REPLY = struct.Struct("<II24s32s")
_WORDS = struct.Struct("<8I")
_CHACHA_CONSTANTS = struct.unpack("<4I", b"expand 32-byte k")
_WORD = (1 << 32) - 1

Address = tuple[str, int]


class CookieGenerator:
    """Puts the MACs on what is sent to one peer."""

    def __init__(self, peer: bytes) -> None:
        self._mac_key = _labeled(b"mac1----", peer)
        self._cookie_key = _labeled(b"cookie--", peer)
        self._sent_mac = b""
        self._cookie, self._cookie_until = b"", 0.0

    def put_macs(self, message: bytes, now: float) -> bytes:
        """Return a handshake message with its MACs."""
        self._sent_mac = _mac(self._mac_key, message)
        stamped = message + self._sent_mac
        return stamped + (_mac(self._cookie, stamped) if now < self._cookie_until else _NO_MAC)

    def take_cookie_untrusted(self, reply: bytes, now: float) -> None:
        """Use the cookie in a reply to the message sent last.

        Raises:
            MalformedMessage: the peer did not send it.
        """
        if not self._sent_mac:
            raise MalformedMessageError("no cookie reply")
        _, _, nonce, ciphertext = _REPLY.unpack(reply)
        try:
            cookie = _cipher(self._cookie_key, nonce).decrypt(
                _rest(nonce), ciphertext, self._sent_mac
            )
        except InvalidTag as error:
            raise MalformedMessageError("cookie reply was not sealed for this message") from error
        self._cookie, self._cookie_until = cookie, now + COOKIE_S
        self._sent_mac = b""  # one reply to a message


class CookieChecker:
    """Checks the MACs of what is received, and gives cookies away."""

    def __init__(self, public: bytes, random_bytes: Callable[[int], bytes]) -> None:
        """Check what is sent to the speaker with this public key."""
        self._random_bytes = random_bytes
        self._mac_key = _labeled(b"mac1----", public)
        self._cookie_key = _labeled(b"cookie--", public)
        self._secret, self._secret_until = b"", 0.0

    def has_valid_mac1(self, message: bytes) -> bool:
        """Return whether the first MAC is right."""
        body, mac = message[:-MACS_BYTES], message[-MACS_BYTES:-MAC_BYTES]
        return hmac.compare_digest(mac, _mac(self._mac_key, body))

    def has_valid_mac2(self, message: bytes, source: Address, now: float) -> bool:
        """Return whether the sender proves that it has a cookie for its address."""
        expected = _mac(self._cookie_of(source, now), message[:-MAC_BYTES])
        return hmac.compare_digest(message[-MAC_BYTES:], expected)

    def cookie_reply(self, message: bytes, source: Address, now: float) -> bytes:
        """Return the answer to a handshake message that sends its sender a cookie."""
        nonce = self._random_bytes(24)
        (index,) = struct.unpack_from("<I", message, 4)
        mac = message[-MACS_BYTES:-MAC_BYTES]
        cookie = self._cookie_of(source, now)
        ciphertext = _cipher(self._cookie_key, nonce).encrypt(_rest(nonce), cookie, mac)
        return _REPLY.pack(COOKIE_REPLY, index, nonce, ciphertext)

    def _cookie_of(self, source: Address, now: float) -> bytes:
        if now >= self._secret_until:
            self._secret, self._secret_until = self._random_bytes(32), now + COOKIE_S
        host, port = source
        return _mac(self._secret, f"{host}:{port}".encode())


class InitiationAction(Enum):
    """What to do with an initiation."""

    ANSWER = auto()
    SEND_COOKIE = auto()
    DROP = auto()


class HandshakeLimiter:
    """Bounds the work that strangers cause in a second."""

    def __init__(self) -> None:
        self._until = 0.0
        self._answered = self._cookies = 0

    def admit(self, now: float, *, has_cookie: bool) -> InitiationAction:
        """Return what to do with an initiation, and count it."""
        if now >= self._until:
            self._until, self._answered, self._cookies = now + 1.0, 0, 0
        if self._answered < (HANDSHAKES_PER_S_MAX if has_cookie else HANDSHAKES_PER_S):
            self._answered += 1
            return InitiationAction.ANSWER
        if has_cookie or self._cookies >= COOKIES_PER_S_MAX:
            return InitiationAction.DROP
        self._cookies += 1
        return InitiationAction.SEND_COOKIE


def hchacha20(key: bytes, nonce: bytes) -> bytes:
    """Return the key that XChaCha20 derives from a key and the first 16 bytes of its nonce.

    A block of ChaCha20 is the permuted state plus the state before; here the first half of the sum
    is taken back.
    """
    block = Cipher(ChaCha20(key, nonce), None).encryptor().update(bytes(64))
    words = _WORDS.unpack(block[:16] + block[48:])
    before = _CHACHA_CONSTANTS + struct.unpack("<4I", nonce)
    return _WORDS.pack(*((a - b) & _WORD for a, b in zip(words, before, strict=True)))


def _cipher(key: bytes, nonce: bytes) -> ChaCha20Poly1305:
    """Return the cipher that XChaCha20-Poly1305 uses for a nonce, with `_rest` of it."""
    return ChaCha20Poly1305(hchacha20(key, nonce[:16]))


def _rest(nonce: bytes) -> bytes:
    return bytes(4) + nonce[16:]


def _labeled(label: bytes, key: bytes) -> bytes:
    return blake2s(label + key).digest()


def _mac(key: bytes, data: bytes) -> bytes:
    return blake2s(data, key=key, digest_size=MAC_BYTES).digest()
