"""Watches the kernel's notifications for changes that other programs make to our state.

Two sockets, one for routing and one for firewalls, are in the node's namespace. They hear the
namespaces of networks and sandboxes, too, once that has a number for each (`follow`). A change of a
firewall names its author, so the kernel keeps our own from us. One of routing does not always
(links: since Linux 6.2; forwarding entries: never), so what is heard of that while a plan is
applied is taken for our own (`skip`).

Source: netlink(7), NETLINK_LISTEN_ALL_NSID; linux/net_namespace.h; linux/filter.h.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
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

_SOL_NETLINK = 270
_ADD_MEMBERSHIP, _LISTEN_ALL_NSID = 1, 8
_ROUTING_GROUPS = (1, 3, 5, 7, 8, 24)
"""RTNLGRP_LINK, _NEIGH, _IPV4_IFADDR, _IPV4_ROUTE, _IPV4_RULE and _IPV4_NETCONF."""
_FIREWALL_GROUPS = (7,)
"""NFNLGRP_NFTABLES."""
_RECEIVE_BYTES = 1 << 16
_NUMBER = struct.Struct("=i")
_OWN_PORT = 1 << 30
"""Added to the process's id: the port that equals it is left to libnftables, whose it tells."""
_SO_ATTACH_FILTER = 26
_INSTRUCTION = struct.Struct("=HBBI")
_LOAD_WORD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_SENDER_OFFSET = 12
"""Of nlmsg_pid in a message."""


@dataclass(slots=True)
class Drift:
    """What others have changed."""

    is_routing: bool = False
    tables: set[Path | None] = field(default_factory=set[Path | None])
    """Namespaces whose firewall table is not as it was written; None: the node's."""
    has_foreign_links: bool = False
    """Devices that are not ours have changed: no damage, but the underlay may carry less now."""

    def __bool__(self) -> bool:
        return self.is_routing or bool(self.tables)


class DriftWatcher:
    """Hears changes in the calling thread's namespace, and in those pinned in `directory`."""

    def __init__(self, directory: Path) -> None:
        """Begin to hear.

        Raises:
            OSError: the kernel refuses.
        """
        self._directory = directory
        self._namespaces: dict[int, Path] = {}
        """By the number that the node's namespace knows each by."""
        self._routing = _open(NETLINK_ROUTE, _ROUTING_GROUPS)
        self._firewall = _open(NETLINK_NETFILTER, _FIREWALL_GROUPS)
        _ignore_sender(self._firewall, os.getpid())

    def close(self) -> None:
        """Hear no more."""
        self._routing.close()
        self._firewall.close()

    async def wait(self) -> None:
        """Return once there is something to look at."""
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
        """Hear all namespaces that are pinned now, and none that are gone."""
        known = set(self._namespaces.values())
        found = {path for path in self._directory.iterdir() if is_namespace(path)}
        self._namespaces = {n: path for n, path in self._namespaces.items() if path in found}
        for path in found - known:
            # What cannot be entered has nothing of ours in it.
            with contextlib.suppress(OSError):
                self._namespaces[_nsid_of(path)] = path

    def skip(self, *, is_nft_in_process: bool) -> None:
        """Forget what was heard until now, for it was this driver's doing.

        has_author: of firewalls nothing was heard that this process did itself.
        """
        for listener in (self._routing,) if is_nft_in_process else (self._routing, self._firewall):
            for _ in _receive(listener):
                pass

    def read_drift(self) -> Drift:
        """Return what others have changed since the last look."""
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
    """Return the number that the node's namespace knows another by; it gets one if need be."""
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
    """Let the kernel drop the messages of one author: a large table would be thousands."""
    program = b"".join(
        _INSTRUCTION.pack(*instruction)
        for instruction in (
            (_LOAD_WORD, 0, 0, _SENDER_OFFSET),
            (_JUMP_IF_EQUAL, 0, 1, socket.htonl(port)),  # a filter loads in network byte order
            (_RETURN, 0, 0, 0),
            (_RETURN, 0, 0, 0xFFFFFFFF),
        )
    )
    text = ctypes.create_string_buffer(program, len(program))
    count = len(program) // _INSTRUCTION.size
    listener.setsockopt(
        socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", count, ctypes.addressof(text))
    )


def _receive(listener: socket.socket) -> Iterator[tuple[int | None, Received | None]]:
    """Yield what waits: the number of its namespace (None: the node's) and the message.

    No message says that some were lost.
    """
    while True:
        try:
            data, ancillary, _, _ = listener.recvmsg(_RECEIVE_BYTES, socket.CMSG_SPACE(4))
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                return  # nothing more, or it was closed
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
