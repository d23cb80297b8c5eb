"""Requests to the kernel's WireGuard by generic netlink, and its answers (pure).

The device itself is made by `rtnetlink`. Messages are sent in the namespace that it is in.

Source: linux/wireguard.h, linux/genetlink.h.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator

from dataplane.addressing import wireguard_address
from dataplane.driver import Tunnel
from dataplane.kernel.netlink.codec import (
    Message,
    Received,
    attribute,
    attribute_text,
    attribute_u32,
    nested,
    number,
    text,
    unpack_attributes,
    unpack_list,
)
from dataplane.plan import EncryptedPeer

_GENL_ID_CTRL, _CTRL_CMD_GETFAMILY = 0x10, 3
_CTRL_ATTR_FAMILY_ID, _CTRL_ATTR_FAMILY_NAME = 1, 2
_WG_CMD_GET_DEVICE, _WG_CMD_SET_DEVICE = 0, 1
_DEVICE_IFNAME, _DEVICE_PRIVATE_KEY, _DEVICE_PUBLIC_KEY, _DEVICE_FLAGS = 2, 3, 4, 5
_DEVICE_LISTEN_PORT, _DEVICE_PEERS = 6, 8
_PEER_PUBLIC_KEY, _PEER_FLAGS, _PEER_ENDPOINT, _PEER_KEEPALIVE = 1, 3, 4, 5
_PEER_HANDSHAKE, _PEER_RECEIVED, _PEER_SENT, _PEER_ALLOWED = 6, 7, 8, 9
_DEVICE_F_REPLACE_PEERS = 1
_PEER_F_REMOVE, _PEER_F_REPLACE_ALLOWED = 1, 2
_ALLOWED_FAMILY, _ALLOWED_ADDRESS, _ALLOWED_MASK = 1, 2, 3
_AF_INET = 2
_HEADER = struct.Struct("=BBxx")
_TIME = struct.Struct("=qq")
"""Seconds and nanoseconds (`__kernel_timespec`)."""
PEERS_MAX = 100
"""Of one message: a longer one may not fit."""


def list_families() -> Message:
    """List the families of generic netlink (a dump)."""
    return Message(_GENL_ID_CTRL, 0, _HEADER.pack(_CTRL_CMD_GETFAMILY, 1))


def read_family(dump: Iterable[Received]) -> int | None:
    """Return WireGuard's number, the type of all other messages; None: it is not loaded.

    Making the first device of its kind loads it.
    """
    for received in dump:
        found = unpack_attributes(received.body[_HEADER.size :])
        if text(found[_CTRL_ATTR_FAMILY_NAME]) == "wireguard":
            return number(found[_CTRL_ATTR_FAMILY_ID])
    return None


def set_key(family: int, name: str, private_key: bytes) -> Message:
    """Give a device its key."""
    return _set_device(family, name, attribute(_DEVICE_PRIVATE_KEY, private_key))


def set_port(family: int, name: str, port: int) -> Message:
    """Give a device its UDP port."""
    return _set_device(family, name, attribute(_DEVICE_LISTEN_PORT, struct.pack("=H", port)))


def remove_all_peers(family: int, name: str) -> Message:
    """Forget all peers and their sessions."""
    return _set_device(family, name, attribute_u32(_DEVICE_FLAGS, _DEVICE_F_REPLACE_PEERS))


def set_peers(
    family: int, name: str, peers: Iterable[EncryptedPeer], port: int, keepalive_s: int = 0
) -> Message:
    """Add peers, or change those that are there, whose sessions go on.

    keepalive_s: how often something is sent to each, where there is nothing to say; 0: never.
    Each is greeted at once: a keepalive that is switched on is sent.
    """
    packed = (_peer(peer, port, period_s) for peer in peers for period_s in (1, keepalive_s))
    return _set_device(family, name, nested(_DEVICE_PEERS, *packed))


def remove_peers(family: int, name: str, keys: Iterable[bytes]) -> Message:
    """Forget peers and their sessions."""
    flag = attribute_u32(_PEER_FLAGS, _PEER_F_REMOVE)
    packed = (nested(0, attribute(_PEER_PUBLIC_KEY, key), flag) for key in keys)
    return _set_device(family, name, nested(_DEVICE_PEERS, *packed))


def get_device(family: int, name: str) -> Message:
    """Ask for a device with its peers (a dump)."""
    return Message(family, 0, _HEADER.pack(_WG_CMD_GET_DEVICE, 1) + _named(name))


def read_public_key(dump: Iterable[Received]) -> bytes:
    """Return a device's public key, which the kernel makes of the private one."""
    first = next(iter(dump))
    return unpack_attributes(first.body[_HEADER.size :]).get(_DEVICE_PUBLIC_KEY, b"")


def read_tunnels(dump: Iterable[Received]) -> Iterator[Tunnel]:
    """Yield how the tunnel to each peer of a device is."""
    for received in dump:
        peers = unpack_attributes(received.body[_HEADER.size :]).get(_DEVICE_PEERS, b"")
        for packed in unpack_list(peers):
            peer = unpack_attributes(packed)
            if _PEER_HANDSHAKE not in peer:
                continue  # the rest of a peer that did not fit the message before
            seconds, nanoseconds = _TIME.unpack(peer[_PEER_HANDSHAKE])
            yield Tunnel(
                key=peer[_PEER_PUBLIC_KEY],
                handshake_at=seconds + nanoseconds / 1e9 if seconds else None,
                received_bytes=number(peer[_PEER_RECEIVED]),
                sent_bytes=number(peer[_PEER_SENT]),
            )


def _set_device(family: int, name: str, attributes: bytes) -> Message:
    return Message(family, 0, _HEADER.pack(_WG_CMD_SET_DEVICE, 1) + _named(name) + attributes)


def _named(name: str) -> bytes:
    return attribute_text(_DEVICE_IFNAME, name)


def _peer(peer: EncryptedPeer, port: int, keepalive_s: int) -> bytes:
    endpoint = struct.pack("=H", _AF_INET) + struct.pack("!H4s8x", port, peer.address.packed)
    return nested(
        0,
        attribute(_PEER_PUBLIC_KEY, peer.key),
        attribute_u32(_PEER_FLAGS, _PEER_F_REPLACE_ALLOWED),
        attribute(_PEER_KEEPALIVE, struct.pack("=H", keepalive_s)),
        attribute(_PEER_ENDPOINT, endpoint),
        nested(
            _PEER_ALLOWED,
            nested(
                0,
                attribute(_ALLOWED_FAMILY, struct.pack("=H", _AF_INET)),
                attribute(_ALLOWED_ADDRESS, wireguard_address(peer.index).packed),
                attribute(_ALLOWED_MASK, b"\x20"),
            ),
        ),
    )
