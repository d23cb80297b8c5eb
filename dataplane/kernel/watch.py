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
_AUTHOR_OFFSET = 12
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


class Watch:
    """Hears changes in the calling thread's namespace, and in those pinned in `directory`."""

    def __init__(self, directory: Path) -> None:
        """Begin to hear.

        Raises:
            OSError: the kernel refuses.
        """
        self._directory = directory
        self._places: dict[int, Path] = {}
        """By the number that the node's namespace knows each by."""
        self._routing = _open(NETLINK_ROUTE, _ROUTING_GROUPS)
        self._firewall = _open(NETLINK_NETFILTER, _FIREWALL_GROUPS)
        _ignore_author(self._firewall, os.getpid())

    def close(self) -> None:
        """Hear no more."""
        self._routing.close()
        self._firewall.close()

    async def wait(self) -> None:
        """Return once there is something to look at."""
        loop = asyncio.get_running_loop()
        is_heard = asyncio.Event()
        for hearing in (self._routing, self._firewall):
            loop.add_reader(hearing, is_heard.set)
        try:
            await is_heard.wait()
        finally:
            for hearing in (self._routing, self._firewall):
                loop.remove_reader(hearing)

    def follow(self) -> None:
        """Hear all namespaces that are pinned now, and none that are gone."""
        known = set(self._places.values())
        found = {path for path in self._directory.iterdir() if is_namespace(path)}
        self._places = {n: path for n, path in self._places.items() if path in found}
        for path in found - known:
            # What cannot be entered has nothing of ours in it.
            with contextlib.suppress(OSError):
                self._places[_number_of(path)] = path

    def skip(self, *, has_author: bool) -> None:
        """Forget what was heard until now, for it was this driver's doing.

        has_author: of firewalls nothing was heard that this process did itself.
        """
        for hearing in (self._routing,) if has_author else (self._routing, self._firewall):
            for _ in _receive(hearing):
                pass

    def look(self) -> Drift:
        """Return what others have changed since the last look."""
        damage = Drift()
        for number, received in _receive(self._routing):
            if received is None:
                damage.is_routing = True
            elif number is None or number in self._places:
                names = _device_name if number is None else None
                damage.is_routing |= events.is_routing_change(received, names)
                if names is not None:
                    damage.has_foreign_links |= events.is_foreign_link(received, names)
        for number, received in _receive(self._firewall):
            if received is None:
                damage.tables |= {None, *self._places.values()}
            elif events.is_firewall_change(received) and (number is None or number in self._places):
                damage.tables.add(None if number is None else self._places[number])
        return damage


def _number_of(path: Path) -> int:
    """Return the number that the node's namespace knows another by; it gets one if need be."""
    descriptor = open_namespace(path)
    try:
        with Channel() as channel:
            channel.request(rt.number_namespace(descriptor), ignore=(errno.EEXIST,))
            return rt.read_namespace_number(channel.ask(rt.get_namespace_number(descriptor)))
    finally:
        os.close(descriptor)


def _open(family: int, groups: tuple[int, ...]) -> socket.socket:
    kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    made = socket.socket(socket.AF_NETLINK, kind, family)
    try:
        made.bind((_OWN_PORT + os.getpid(), 0))
        made.setsockopt(_SOL_NETLINK, _LISTEN_ALL_NSID, 1)
        for group in groups:
            made.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
    except OSError:
        made.close()
        raise
    return made


def _ignore_author(hearing: socket.socket, port: int) -> None:
    """Let the kernel drop the messages of one author: a large table would be thousands."""
    program = b"".join(
        _INSTRUCTION.pack(*instruction)
        for instruction in (
            (_LOAD_WORD, 0, 0, _AUTHOR_OFFSET),
            (_JUMP_IF_EQUAL, 0, 1, socket.htonl(port)),  # a filter loads in network byte order
            (_RETURN, 0, 0, 0),
            (_RETURN, 0, 0, 0xFFFFFFFF),
        )
    )
    text = ctypes.create_string_buffer(program, len(program))
    count = len(program) // _INSTRUCTION.size
    hearing.setsockopt(
        socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", count, ctypes.addressof(text))
    )


def _receive(hearing: socket.socket) -> Iterator[tuple[int | None, Received | None]]:
    """Yield what waits: the number of its namespace (None: the node's) and the message.

    No message says that some were lost.
    """
    while True:
        try:
            data, ancillary, _, _ = hearing.recvmsg(_RECEIVE_BYTES, socket.CMSG_SPACE(4))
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
