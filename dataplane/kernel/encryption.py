"""Performing the operations on this node's end of the encrypted tunnels: the sealed namespace.

In it are a WireGuard device and nothing else, so what encrypted networks send has no other way out,
nor has anything else a way in: no firewall rule, key or running program has to be right for that.
The device's own UDP socket is in the node's namespace, where the device was made; those of the
networks' VXLAN devices are in here (`networks`).

Where the kernel has no WireGuard, a process speaks it (`dataplane.wireguard`), and the device is a
TUN. The private key is made here, or there, and kept nowhere: a node that boots has a new one.

Source: wg(8), linux/if_tun.h.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import secrets
import socket
import struct
import tempfile
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

from dataplane.addressing import wireguard_address
from dataplane.diff import SetEncryption
from dataplane.driver import Tunnel, TunnelStats
from dataplane.kernel.names import SEALED_DEVICE, sealed_path
from dataplane.kernel.netlink import dumps, wireguard
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import NETLINK_GENERIC, Channel, NetlinkError
from dataplane.kernel.netlink.codec import Received
from dataplane.kernel.netns import (
    create_namespace,
    delete_namespace,
    furnish_namespace,
    is_namespace,
    open_namespace,
    open_socket_in,
    run_in_namespace,
)
from dataplane.kernel.rules import encryption_rules
from dataplane.kernel.rules.nftables import Nft
from dataplane.plan import OVERLAY_MTU, EncryptedPeer
from dataplane.state import EncryptionState
from dataplane.wireguard.client import WireGuardClient
from dataplane.wireguard.messages import PeerState, WireGuardPeer

OpenWire = Callable[[int], socket.socket]


@dataclass(frozen=True, slots=True)
class UnderlayConfig:
    """How this node's tunnels reach the others'."""

    open_wire: OpenWire | None = None
    """`open_wire`, from where other nodes are reached; None: the node's own namespace is there."""
    keepalive_s: int = 0
    """How often each tunnel says something: address translation lets answers in; 0: never."""


USUAL = UnderlayConfig()
SYSCTLS = (("net/ipv6/conf/default/disable_ipv6", "1"),)
_EVERYWHERE = IPv4Network("0.0.0.0/0")
_KEY_BYTES = 32
_TUN = Path("/dev/net/tun")
_TUNSETIFF = 0x400454CA
_IFF_TUN, _IFF_NO_PI = 0x0001, 0x1000
_REQUEST = struct.Struct("16sH22x")
_QUEUE_LENGTH = 2000
"""Packets that wait for the speaker at most: with the usual 500, TCP loses thousands a second."""
_DISCARD_PORT = 9
"""Nobody listens there (RFC 863), and the other's firewall drops it."""
_UNKNOWN_KIND = (errno.EOPNOTSUPP, errno.ENODEV)
"""What kernels say that have no such device."""


def can_seal() -> bool:
    """Return whether this machine can be made an end of encrypted tunnels."""
    return _passes(lambda: _can_make_wireguard() or _can_make_tun())


def has_wireguard() -> bool:
    """Return whether the kernel encrypts; elsewhere the speaker does, if `can_seal`."""
    return _passes(_can_make_wireguard)


def _passes(check: Callable[[], bool]) -> bool:
    """Return the result of a check in a namespace that ends with it."""
    with tempfile.TemporaryDirectory(prefix="hivewire-seal-") as directory:
        path = Path(directory, "namespace")
        try:
            create_namespace(path)
        except OSError:
            return False
        try:
            return run_in_namespace(path, check)
        finally:
            delete_namespace(path)


def _can_make_wireguard() -> bool:
    try:
        with Channel() as channel:
            channel.request(rt.make_wireguard(SEALED_DEVICE, mtu=OVERLAY_MTU))
    except OSError:
        return False
    return True


def _can_make_tun() -> bool:
    try:
        os.close(_open_tun())
    except OSError:
        return False
    return True


def open_wire(port: int) -> socket.socket:
    """Return the socket that a speaker reaches the others by."""
    wire = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        wire.bind(("0.0.0.0", port))  # noqa: S104  (as the kernel's: identity is the key)
    except OSError:
        wire.close()
        raise
    return wire


def set_seal(
    directory: Path, operation: SetEncryption, nft: Nft, surroundings: UnderlayConfig = USUAL
) -> None:
    """Perform `SetEncryption`.

    Raises:
        OSError: this machine has neither WireGuard nor TUN devices, or the port is taken.
    """
    path, after = sealed_path(directory), operation.after
    furnish_namespace(path, SYSCTLS, lambda: nft.run(encryption_rules.full(after)))
    kind = _kind(path)
    if not kind:
        kind = _make_device(directory, after, surroundings)
    if kind == "wireguard":
        _tell_kernel(path, operation, surroundings.keepalive_s)
    else:
        _tell_speaker(directory, after, surroundings.keepalive_s)
    run_in_namespace(path, lambda: _open_way(after))


def remove_seal(directory: Path) -> None:
    """Perform `RemoveSeal`."""
    path = sealed_path(directory)
    stop_speaker(directory)
    if is_namespace(path):
        run_in_namespace(path, _remove_device)
    delete_namespace(path)


def stop_speaker(directory: Path) -> None:
    """Stop the WireGuard process, if one runs. Its device and private key are lost."""
    if (speaker := WireGuardClient.find(directory.parent)) is not None:
        speaker.stop()


def public_key(directory: Path) -> bytes:
    """Return the public key of this node's end; empty: it has none."""
    path = sealed_path(directory)
    if not is_namespace(path):
        return b""
    if _kind(path) == "wireguard":
        return run_in_namespace(path, _read_public_key)
    if (speaker := WireGuardClient.find(directory.parent)) is None:
        return b""
    try:
        return speaker.public_key()
    finally:
        speaker.close()


def read_tunnels(directory: Path, now: float) -> TunnelStats | None:
    """Return how the tunnels are; None: this node has none. `now`: Unix time.

    Raises:
        OSError: whoever encrypts does not answer.
    """
    path = sealed_path(directory)
    if not is_namespace(path):
        return None
    if _kind(path) == "wireguard":
        return TunnelStats(is_kernel=True, tunnels=run_in_namespace(path, _read_peers))
    if (speaker := WireGuardClient.find(directory.parent)) is None:
        return None
    try:
        status = speaker.status()
    finally:
        speaker.close()
    tunnels = tuple(_tunnel(peer, now) for peer in status.peers)
    return TunnelStats(is_kernel=False, tunnels=tunnels, dropped=status.dropped)


def greet(directory: Path, peers: Iterable[EncryptedPeer]) -> None:
    """Send an empty datagram to each peer: without fresh keys, that begins a handshake."""
    path = sealed_path(directory)
    if not is_namespace(path):
        return
    with open_socket_in(path, socket.AF_INET, socket.SOCK_DGRAM) as sender:
        for peer in peers:
            with contextlib.suppress(OSError):
                sender.sendto(b"", (str(wireguard_address(peer.index)), _DISCARD_PORT))


def _tunnel(peer: PeerState, now: float) -> Tunnel:
    ago_s = peer.last_handshake_s_ago
    handshake_at = None if ago_s is None else now - ago_s
    return Tunnel(peer.key, handshake_at, peer.received_bytes, peer.sent_bytes)


def _kind(path: Path) -> str:
    """Return what the device is; empty: there is none."""

    def read() -> str:
        with Channel() as channel:
            links = dumps.read_links(channel.dump(rt.list_links()))
        return next((link.kind for link in links if link.name == SEALED_DEVICE), "")

    return run_in_namespace(path, read)


def _make_device(directory: Path, seal: EncryptionState, surroundings: UnderlayConfig) -> str:
    """Make the device, with a new key, and return its kind."""
    if surroundings.open_wire is not None:  # the kernel's would have its socket in here
        _start_speaker(directory, seal, surroundings.open_wire)
        return "tun"
    path = sealed_path(directory)
    namespace = open_namespace(path)
    try:
        with Channel() as channel:
            request = rt.make_wireguard(SEALED_DEVICE, mtu=seal.mtu, namespace=namespace)
            channel.request(request)
    except NetlinkError as error:
        if error.errno not in _UNKNOWN_KIND:
            raise
        _start_speaker(directory, seal, open_wire)
        return "tun"
    finally:
        os.close(namespace)
    run_in_namespace(path, _give_key)
    return "wireguard"


def _give_key() -> None:
    with Channel(NETLINK_GENERIC) as channel:
        key = secrets.token_bytes(_KEY_BYTES)
        channel.request(wireguard.set_key(_family(channel), SEALED_DEVICE, key))


def _start_speaker(directory: Path, seal: EncryptionState, open_socket: OpenWire) -> None:
    stop_speaker(directory)  # its device is gone
    tunnel = run_in_namespace(sealed_path(directory), _open_tun)
    try:
        with open_socket(seal.port) as wire:
            WireGuardClient.start(directory.parent, tunnel, wire.fileno()).close()
    finally:
        os.close(tunnel)


def _open_tun() -> int:
    descriptor = os.open(_TUN, os.O_RDWR | os.O_CLOEXEC)
    request = _REQUEST.pack(SEALED_DEVICE.encode(), _IFF_TUN | _IFF_NO_PI)
    try:
        fcntl.ioctl(descriptor, _TUNSETIFF, request)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _tell_kernel(path: Path, operation: SetEncryption, keepalive_s: int) -> None:
    before, after = operation.before, operation.after
    known = frozenset[EncryptedPeer]() if before is None else before.peers
    gone = {peer.key for peer in known} - {peer.key for peer in after.peers}
    new = sorted(after.peers - known, key=lambda peer: peer.index)

    def tell() -> None:
        with Channel(NETLINK_GENERIC) as channel:
            family = _family(channel)
            messages = [wireguard.set_port(family, SEALED_DEVICE, after.port)]
            if before is None:
                messages.append(wireguard.remove_all_peers(family, SEALED_DEVICE))
            if gone:
                messages.append(wireguard.remove_peers(family, SEALED_DEVICE, sorted(gone)))
            for start in range(0, len(new), wireguard.PEERS_MAX):
                some = new[start : start + wireguard.PEERS_MAX]
                messages.append(
                    wireguard.set_peers(family, SEALED_DEVICE, some, after.port, keepalive_s)
                )
            channel.request(*messages)

    run_in_namespace(path, tell)


def _tell_speaker(directory: Path, seal: EncryptionState, keepalive_s: int) -> None:
    speaker = WireGuardClient.find(directory.parent)
    if speaker is None:
        raise OSError(errno.ECONNREFUSED, "the process that encrypts has ended")
    try:
        speaker.set_peers(
            [
                WireGuardPeer(
                    peer.key, wireguard_address(peer.index), (peer.address, seal.port), keepalive_s
                )
                for peer in sorted(seal.peers, key=lambda peer: peer.index)
                if isinstance(peer.address, IPv4Address)
            ]
        )
    finally:
        speaker.close()


def _open_way(seal: EncryptionState) -> None:
    """Let the namespace's packets go to the device, and nowhere else."""
    device = socket.if_nametoindex(SEALED_DEVICE)
    with Channel() as channel:
        channel.request(
            rt.set_link(device, mtu=seal.mtu, queue_length=_QUEUE_LENGTH),
            rt.set_address(device, seal.address, 32),
            rt.set_route(_EVERYWHERE, index=device),
        )


def _remove_device() -> None:
    with Channel() as channel:
        channel.request(rt.remove_link(SEALED_DEVICE), ignore=(errno.ENODEV,))


def _read_public_key() -> bytes:
    return wireguard.read_public_key(_read_device())


def _read_peers() -> tuple[Tunnel, ...]:
    return tuple(wireguard.read_tunnels(_read_device()))


def _read_device() -> Sequence[Received]:
    with Channel(NETLINK_GENERIC) as channel:
        return channel.dump(wireguard.get_device(_family(channel), SEALED_DEVICE))


def _family(channel: Channel) -> int:
    family = wireguard.read_family(channel.dump(wireguard.list_families()))
    if family is None:
        raise NetlinkError(errno.ENODEV, "the kernel has no WireGuard")
    return family
