"""Detects changes that other programs make to hivewire's network configuration (drift).

Two netlink sockets in the node's namespace receive routing and nftables notifications. They also
cover each network and sandbox namespace once it has a namespace ID (`follow`). An nftables
notification identifies its sender, so a socket filter drops those that this process caused. Routing
notifications do not always identify the sender (links do since Linux 6.2, FDB entries never), so
all that arrive while a plan is being applied are attributed to the driver (`skip`).

Source: netlink(7), NETLINK_LISTEN_ALL_NSID; linux/net_namespace.h.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from dataplane.kernel.netlink import events
from dataplane.kernel.netlink import rtnetlink as rt
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, NETLINK_ROUTE, Channel
from dataplane.kernel.netlink.codec import Received, unpack_messages
from dataplane.kernel.netns import is_namespace, open_namespace
from dataplane.kernel.socket_filter import ACCEPT, DROP, JUMP_IF_EQUAL, LOAD_WORD, attach_filter

_SOL_NETLINK = 270
_ADD_MEMBERSHIP, _LISTEN_ALL_NSID = 1, 8
_ROUTING_GROUPS = (1, 3, 5, 7, 8, 24, 9, 11, 19, 25)
"""The netlink multicast groups RTNLGRP_LINK and _NEIGH, and then _IFADDR, _ROUTE, _RULE and
_NETCONF for IPv4 and for IPv6.
"""
_FIREWALL_GROUPS = (7,)
"""The netlink multicast group NFNLGRP_NFTABLES."""
_RECEIVE_BYTES = 1 << 16
_NUMBER = struct.Struct("=i")
_OWN_PORT = 1 << 30
"""Offset added to the PID to form the watcher's netlink port ID. The plain PID is left to
libnftables, so that it identifies this process's own changes.
"""
_SENDER_OFFSET = 12
"""Byte offset of `nlmsg_pid` in a netlink message header."""


@dataclass(slots=True)
class Drift:
    """A summary of the changes that other programs made to the node's network configuration."""

    is_routing: bool = False
    tables: set[Path | None] = field(default_factory=set[Path | None])
    """Paths of the namespaces whose nftables table was modified. None is the node's own namespace.
    """
    has_foreign_links: bool = False
    """Whether a network interface that hivewire does not own has changed.

    Nothing needs to be repaired in that case, but the MTU of the host's network may have changed.
    """

    def __bool__(self) -> bool:
        return self.is_routing or bool(self.tables)


class DriftWatcher:
    """Watches for network configuration changes that other programs make.

    It covers the calling thread's network namespace, and the namespaces that are bind-mounted in
    `directory`.
    """

    def __init__(self, directory: Path) -> None:
        """Subscribe to routing and nftables notifications.

        Raises:
            OSError: If the netlink sockets cannot be opened.
        """
        self._directory = directory
        self._namespaces: dict[int, Path] = {}
        """Paths of the watched namespaces, by their namespace ID (nsid) in the node's namespace."""
        self._routing = _open(NETLINK_ROUTE, _ROUTING_GROUPS)
        self._firewall = _open(NETLINK_NETFILTER, _FIREWALL_GROUPS)
        _ignore_sender(self._firewall, os.getpid())

    def close(self) -> None:
        """Close the netlink sockets and stop watching."""
        self._routing.close()
        self._firewall.close()

    async def wait(self) -> None:
        """Wait until a notification is available for `read_drift`."""
        loop = asyncio.get_running_loop()
        is_readable = asyncio.Event()
        for listener in (self._routing, self._firewall):
            loop.add_reader(listener, is_readable.set)
        try:
            await is_readable.wait()
        finally:
            for listener in (self._routing, self._firewall):
                loop.remove_reader(listener)

    def follow(self) -> None:
        """Start watching newly created network namespaces, and stop watching deleted ones."""
        known = set(self._namespaces.values())
        found = {path for path in self._directory.iterdir() if is_namespace(path)}
        self._namespaces = {n: path for n, path in self._namespaces.items() if path in found}
        for path in found - known:
            # A namespace that cannot be entered contains no hivewire objects.
            with contextlib.suppress(OSError):
                self._namespaces[_nsid_of(path)] = path

    def skip(self, *, is_nft_in_process: bool) -> None:
        """Discard pending netlink notifications, so that the driver's own changes are not reported.

        Args:
            is_nft_in_process: Whether the driver runs nftables commands in this process. If so, a
                socket filter already drops the notifications that they cause. Any pending nftables
                notifications then come from other programs, and are kept.
        """
        for listener in (self._routing,) if is_nft_in_process else (self._routing, self._firewall):
            for _ in _receive(listener):
                pass

    def read_drift(self) -> Drift:
        """Consume the pending notifications, and return a summary of the external changes."""
        drift = Drift()
        for number, received in _receive(self._routing):
            if received is None:
                drift.is_routing = True
            elif number is None or number in self._namespaces:
                names = _device_name if number is None else None
                drift.is_routing |= events.is_routing_change(received, names)
                if names is not None:
                    drift.has_foreign_links |= events.is_foreign_link(received, names)
        for number, received in _receive(self._firewall):
            if received is None:
                drift.tables |= {None, *self._namespaces.values()}
            elif events.is_firewall_change(received) and (
                number is None or number in self._namespaces
            ):
                drift.tables.add(None if number is None else self._namespaces[number])
        return drift


def _nsid_of(path: Path) -> int:
    """Return the namespace ID (nsid) for `path`, assigning one first if necessary."""
    descriptor = open_namespace(path)
    try:
        with Channel() as channel:
            channel.request(rt.assign_nsid(descriptor), ignore=(errno.EEXIST,))
            return rt.read_nsid(channel.query(rt.get_nsid(descriptor)))
    finally:
        os.close(descriptor)


def _open(family: int, groups: tuple[int, ...]) -> socket.socket:
    kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    sock = socket.socket(socket.AF_NETLINK, kind, family)
    try:
        sock.bind((_OWN_PORT + os.getpid(), 0))
        sock.setsockopt(_SOL_NETLINK, _LISTEN_ALL_NSID, 1)
        for group in groups:
            sock.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
    except OSError:
        sock.close()
        raise
    return sock


def _ignore_sender(listener: socket.socket, port: int) -> None:
    """Attach a BPF filter that drops the notifications caused by one netlink port ID.

    Writing a large nftables table would otherwise produce thousands of notifications.
    """
    is_sender = (JUMP_IF_EQUAL, 0, 1, socket.htonl(port))
    attach_filter(listener, [(LOAD_WORD, 0, 0, _SENDER_OFFSET), is_sender, DROP, ACCEPT])


def _receive(listener: socket.socket) -> Iterator[tuple[int | None, Received | None]]:
    """Yield a (namespace ID, message) pair for each pending notification.

    The ID is None for the node's own namespace. A message of None means that notifications were
    lost.
    """
    while True:
        try:
            data, ancillary, _, _ = listener.recvmsg(_RECEIVE_BYTES, socket.CMSG_SPACE(4))
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                return  # no more messages, or the socket was closed
            yield None, None
            continue
        numbers = [
            _NUMBER.unpack(value)[0]
            for level, kind, value in ancillary
            if (level, kind) == (_SOL_NETLINK, _LISTEN_ALL_NSID)
        ]
        for received in unpack_messages(data):
            yield (numbers[0] if numbers else None), received


def _device_name(index: int) -> str:
    try:
        return socket.if_indextoname(index)
    except OSError:
        return ""
