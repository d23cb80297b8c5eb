"""What the daemon and its speaker say to each other: JSON documents (pure).

A speaker outlives upgrades of the daemon. So fields may be added here, with a default for the side
that does not send them; none may change or go.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from ipaddress import IPv4Address
from typing import Any

from dataplane.sidecar import replies

_KEY_BYTES = 32
Endpoint = tuple[IPv4Address, int]
"""An address and UDP port."""


@dataclass(frozen=True, slots=True)
class WireGuardPeer:
    """A peer as the daemon wants it."""

    key: bytes
    """Its public key, 32 bytes."""
    inside: IPv4Address
    """The one address that it may send from and that is sent to it."""
    endpoint: Endpoint | None = None
    """None: wait until it is heard."""
    keepalive_s: int = 0


@dataclass(frozen=True, slots=True)
class PeerState:
    """A peer as it is."""

    key: bytes
    endpoint: Endpoint | None
    """Where the last valid datagram came from."""
    last_handshake_s_ago: float | None
    """None: there was none."""
    received_bytes: int
    sent_bytes: int


class Command(StrEnum):
    """What is asked for."""

    STATUS = "status"
    SET_PEERS = "set_peers"
    STOP = "stop"


@dataclass(frozen=True, slots=True)
class WireGuardRequest:
    """One request; each is answered by a `WireGuardStatus`."""

    command: Command
    peers: tuple[WireGuardPeer, ...] = ()
    """Of SET_PEERS: all there should be."""


@dataclass(frozen=True, slots=True)
class WireGuardStatus:
    """How a speaker is."""

    key: bytes
    """Its public key."""
    peers: tuple[PeerState, ...] = ()
    dropped: Mapping[str, int] = field(default_factory=dict[str, int])
    """Packets and datagrams that were dropped, by reason."""


def encode_request(request: WireGuardRequest) -> bytes:
    """Return a request as a document."""
    peers = [
        [peer.key.hex(), str(peer.inside), _plain(peer.endpoint), peer.keepalive_s]
        for peer in request.peers
    ]
    return json.dumps({"do": request.command, "peers": peers}).encode()


def decode_request(document: bytes) -> WireGuardRequest:
    """Return the request in a document. Raises ValueError: there is none."""
    try:
        read = json.loads(document)
        peers = tuple(
            WireGuardPeer(bytes.fromhex(key), IPv4Address(inside), _endpoint(endpoint), keepalive_s)
            for key, inside, endpoint, keepalive_s in read["peers"]
        )
        return WireGuardRequest(Command(read["do"]), peers)
    except replies.DECODE_ERRORS as error:
        raise ValueError(f"no request: {error!r}") from error


def encode_status(status: WireGuardStatus) -> bytes:
    """Return a status as a document."""
    peers: Iterable[dict[str, object]] = (
        {
            "key": peer.key.hex(),
            "endpoint": _plain(peer.endpoint),
            "last_handshake_s_ago": peer.last_handshake_s_ago,
            "received_bytes": peer.received_bytes,
            "sent_bytes": peer.sent_bytes,
        }
        for peer in status.peers
    )
    return json.dumps(
        {
            "key": status.key.hex(),
            "peers": list(peers),
            "dropped": dict(status.dropped),
            "confined": True,  # without this key, a 0.2.0 daemon asks for a reboot
        }
    ).encode()


def decode_status(document: bytes) -> WireGuardStatus:
    """Return the status in a document. Raises ValueError: there is none."""
    try:
        read = json.loads(document)
        peers = tuple(
            PeerState(
                _key(peer["key"]),
                _endpoint(peer["endpoint"]),
                None if (age_s := peer["last_handshake_s_ago"]) is None else replies.seconds(age_s),
                replies.integer(peer["received_bytes"]),
                replies.integer(peer["sent_bytes"]),
            )
            for peer in read["peers"]
        )
        return WireGuardStatus(_key(read["key"]), peers, replies.counters(read["dropped"]))
    except replies.DECODE_ERRORS as error:
        raise ValueError(f"no status: {error!r:.200}") from error


def _key(digits: str) -> bytes:
    key = bytes.fromhex(digits)
    if len(key) != _KEY_BYTES:
        raise ValueError(f"expected a key of {_KEY_BYTES} bytes")
    return key


def _plain(endpoint: Endpoint | None) -> tuple[str, int] | None:
    return None if endpoint is None else (str(endpoint[0]), endpoint[1])


def _endpoint(plain: Any) -> Endpoint | None:  # noqa: ANN401  (of json; written by `_plain`)
    return None if plain is None else (IPv4Address(plain[0]), replies.integer(plain[1]))
