"""Seals packets between two nodes, opens them, and signs records (pure).

The managers' list has every node's public key. Two nodes derive one key for their packets from it
(X25519, RFC 7748) when they first speak: nobody else can seal, open or alter them. No key has more
than two owners, so none is rotated, and a node that is no longer listed is out.

Packet: magic 2 | sender 8 | receiver 8 | salt 8 | counter 4 | AES-256-GCM(body), tag 16.
The nonce is salt and counter. A process draws its salt at random when it starts, so no nonce comes
twice however often a node restarts, with or without its disk, whatever its clock says.

Invariant: a pair and a salt never seal two bodies with one counter.
"""

from __future__ import annotations

import hashlib
import struct
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from gossip.messages import MalformedPacketError

ENCRYPTION_OVERHEAD_BYTES = 30 + 16
"""What sealing adds to a body: header and tag."""
_HEADER = struct.Struct(">2s8s8s8sI")
_MAGIC = b"hW"
_COUNTER_MAX = 2**32 - 1
_X25519_BYTES = 32
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""Of P-256."""
_TAGS_MAX = 8192


class Cipher(Protocol):
    """What one pair of nodes seals with; `AESGCM` is one."""

    def encrypt(self, nonce: bytes, data: bytes, associated_data: bytes, /) -> bytes:
        """Return `data`, sealed."""
        ...

    def decrypt(self, nonce: bytes, data: bytes, associated_data: bytes, /) -> bytes:
        """Return what was sealed, or raise InvalidTag."""
        ...


class NodeKeys(Protocol):
    """A node's secret keys; simulated nodes have some that cost less."""

    @property
    def public(self) -> bytes:
        """What the managers' list has of them."""
        ...

    def pair(self, public: bytes) -> Cipher:
        """Return what seals between this node and another."""
        ...

    def sign(self, data: bytes) -> bytes:
        """Return a signature of 64 bytes."""
        ...

    def verify(self, public: bytes, signature: bytes, data: bytes) -> bool:
        """Tell whether the owner of `public` signed `data`, whatever `signature` is."""
        ...


class SecretKeys:
    """X25519 for pairs and ECDSA on P-256 for records, both made of one secret of 32 bytes."""

    def __init__(self, secret: bytes) -> None:
        self._exchange = X25519PrivateKey.from_private_bytes(_derived(secret, b"exchange"))
        number = int.from_bytes(_derived(secret, b"signature") + _derived(secret, b"more"), "big")
        self._signer = ec.derive_private_key(number % (_ORDER - 1) + 1, ec.SECP256R1())
        point = self._signer.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
        self.public = self._exchange.public_key().public_bytes_raw() + point

    def pair(self, public: bytes) -> Cipher:
        """See `NodeKeys`. With a key that is none, whoever registered it, nobody shares it."""
        try:
            other = X25519PublicKey.from_public_bytes(public[:_X25519_BYTES])
            shared = self._exchange.exchange(other)
        except ValueError:  # too short, or of low order (RFC 7748, section 6.1)
            shared = self._exchange.private_bytes_raw()
        both = b"".join(sorted((self.public, public)))
        return AESGCM(hashlib.blake2b(both, key=shared, digest_size=32, person=b"pair").digest())

    def sign(self, data: bytes) -> bytes:
        """See `NodeKeys`."""
        r, s = utils.decode_dss_signature(self._signer.sign(data, ec.ECDSA(SHA256())))
        return r.to_bytes(32, "big") + s.to_bytes(32, "big")

    def verify(self, public: bytes, signature: bytes, data: bytes) -> bool:
        """See `NodeKeys`."""
        r, s = int.from_bytes(signature[:32], "big"), int.from_bytes(signature[32:], "big")
        try:
            der = utils.encode_dss_signature(r, s)
            _verifier(public[_X25519_BYTES:]).verify(der, data, ec.ECDSA(SHA256()))
        except (InvalidSignature, ValueError):
            return False
        return True


@lru_cache(_TAGS_MAX)
def _verifier(point: bytes) -> ec.EllipticCurvePublicKey:
    return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)


def _derived(secret: bytes, purpose: bytes) -> bytes:
    return hashlib.blake2b(purpose, key=secret, digest_size=32, person=b"hivewire gossip").digest()


@lru_cache(_TAGS_MAX)
def node_tag(node_id: str) -> bytes:
    """Return the 8 bytes that stand for a node id in packet headers."""
    return hashlib.blake2b(node_id.encode(), digest_size=8).digest()


@dataclass(frozen=True, slots=True)
class PacketHeader:
    """What a packet's header says."""

    sender: bytes
    receiver: bytes
    salt: bytes
    counter: int


def parse_header_untrusted(packet: bytes) -> PacketHeader:
    """Return what is written on a packet, or raise MalformedPacketError."""
    if len(packet) < ENCRYPTION_OVERHEAD_BYTES or packet[:2] != _MAGIC:
        raise MalformedPacketError("no gossip packet")
    _, *fields = _HEADER.unpack_from(packet)
    return PacketHeader(*fields)


class PacketCipher:
    """Seals as one node, in one life."""

    def __init__(self, node_id: str, cluster_id: str, salt: bytes) -> None:
        self.tag = node_tag(node_id)
        self._cluster = cluster_id.encode()
        self.salt = salt
        self._counter = 0

    def encrypt(self, body: bytes, cipher: Cipher, receiver: bytes) -> bytes:
        """Return the packet of `body` for the node with tag `receiver`."""
        if self._counter == _COUNTER_MAX:
            self._counter, self.salt = 0, hashlib.blake2b(self.salt, digest_size=8).digest()
        self._counter += 1
        header = _HEADER.pack(_MAGIC, self.tag, receiver, self.salt, self._counter)
        return header + cipher.encrypt(header[-12:], body, header + self._cluster)

    def decrypt_untrusted(self, packet: bytes, cipher: Cipher) -> bytes:
        """Return what a packet holds, or raise InvalidTag."""
        header = packet[: _HEADER.size]
        return cipher.decrypt(header[-12:], packet[_HEADER.size :], header + self._cluster)


__all__ = ["Cipher", "InvalidTag", "NodeKeys", "PacketCipher", "PacketHeader", "SecretKeys"]
