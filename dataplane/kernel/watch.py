"""Detects changes that other programs make to hivewire's network configuration (drift).

Two netlink sockets in each namespace receive routing and nftables notifications, so a flood in one
sandbox cannot displace those of another. An nftables notification identifies its sender, so a
socket filter drops those that this process caused. Routing notifications do not always identify the
sender (links do since Linux 6.2, FDB entries never). Those that arrive while a plan is being
applied are attributed to the driver, unless they show otherwise or come from a sandbox whose
interfaces it left alone (`skip`).

Source: netlink(7).
"""

import asyncio
import contextlib
import errno
import os
import select
import socket
import sys
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from dataplane.kernel import socket_filter as bpf
from dataplane.kernel.names import TABLE, sandbox_of
from dataplane.kernel.netlink import events, port_ids
from dataplane.kernel.netlink.channel import NETLINK_NETFILTER, NETLINK_ROUTE
from dataplane.kernel.netlink.codec import MalformedNetlinkError, unpack_messages
from dataplane.kernel.netns import is_namespace, run_in_namespace

_SOL_NETLINK = 270
_ADD_MEMBERSHIP = 1
_ROUTING_GROUPS = (1, 3, 5, 7, 8, 24, 9, 11, 19, 25)
"""The netlink multicast groups RTNLGRP_LINK and _NEIGH, and then _IFADDR, _ROUTE, _RULE and
_NETCONF for IPv4 and for IPv6.
"""
_FIREWALL_GROUPS = (7,)
"""The netlink multicast group NFNLGRP_NFTABLES."""
_GROUPS = {NETLINK_ROUTE: _ROUTING_GROUPS, NETLINK_NETFILTER: _FIREWALL_GROUPS}
_RECEIVE_BYTES = 1 << 16
_BUFFER_BYTES = 1 << 17
EVENTS_MAX = 1024
"""Limit on the notifications read from one socket at a time. More than that count as drift."""
_SENDER_OFFSET = 12
"""Byte offset of `nlmsg_pid` in a netlink message header."""
_TABLE_OFFSET = 24
"""Byte offset of the table's name, which is the first attribute of an nftables notification."""
_FILTERED_MESSAGES_MAX = 80
"""More than fit a datagram of 4 KiB. The filter must fit a `net.core.optmem_max` of 20 KiB."""


@dataclass(slots=True)
class Drift:
    """A summary of the changes that other programs made to the node's network configuration."""

    is_routing: bool = False
    sandboxes: dict[str, bool] = field(default_factory=dict)
    """The changed sandboxes, with True if a table was modified. The other fields exclude them."""
    tables: set[Path | None] = field(default_factory=set)
    """Paths of the namespaces whose nftables table was modified. None is the node's own namespace.
    """
    deleted_ports: set[str] = field(default_factory=set)
    """Names of the deleted outer ends of sandboxes' veth pairs. The other fields exclude them."""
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
        self._poller = select.epoll()
        self._sockets: dict[int, tuple[Path | None, socket.socket]] = {}
        """Each socket with its namespace, by file descriptor."""
        self._inodes: dict[str, int] = {}
        """The inode of each watched namespace, by file name."""
        self._has_missed = False
        """Whether `skip` has consumed an external routing change that is not yet reported."""
        self._wake: Callable[[], object] = lambda: None
        """Ends the current `wait`, from any thread."""
        self._subscribe(None)

    def close(self) -> None:
        """Close the netlink sockets and stop watching."""
        self._poller.close()
        for _, listener in list(self._sockets.values()):
            listener.close()

    async def wait(self) -> None:
        """Wait until a notification is available for `read_drift`."""
        loop = asyncio.get_running_loop()
        is_readable = asyncio.Event()
        loop.add_reader(self._poller, is_readable.set)
        self._wake = lambda: loop.call_soon_threadsafe(is_readable.set)
        try:
            if not self._has_missed:
                await is_readable.wait()
        finally:
            self._wake = lambda: None
            loop.remove_reader(self._poller)

    def follow(self, *, may_be_replaced: bool = True) -> None:
        """Watch new namespaces, and close the sockets that would keep deleted ones alive.

        Unless `may_be_replaced`, a file name that is already watched is not examined again.
        """
        files = set(os.listdir(self._directory))  # noqa: PTH208 - paths are much slower
        found = {} if may_be_replaced else {it: n for it, n in self._inodes.items() if it in files}
        for path in map(self._directory.joinpath, files - found.keys()):
            if is_namespace(path):
                found[path.name] = path.stat().st_ino
        if found == self._inodes:
            return
        self._inodes = dict(self._inodes.items() & found.items())
        for descriptor, (place, listener) in list(self._sockets.items()):
            if place is not None and place.name not in self._inodes:
                self._poller.unregister(listener)
                del self._sockets[descriptor]
                listener.close()
        for name in () if self._poller.closed else found.keys() - self._inodes.keys():
            # A namespace that cannot be entered contains no hivewire objects.
            with contextlib.suppress(OSError):
                self._subscribe(self._directory / name)
                self._inodes[name] = found[name]

    def skip(
        self, rewired: Container[str], written: Container[Path | None], *, is_nft_in_process: bool
    ) -> None:
        """Discard pending netlink notifications, so that the driver's own changes are not reported.

        Args:
            rewired: The sandboxes whose interfaces or routes the driver has changed.
            written: The namespaces in which the driver has run nftables commands in a helper.
            is_nft_in_process: Whether it runs the other commands in this process. If so, a socket
                filter already drops the notifications that they cause. Any pending nftables
                notifications then come from other programs, and are kept.
        """
        for path, listener in self._readable():
            if listener.proto == NETLINK_NETFILTER:
                if path in written or not is_nft_in_process:
                    _receive(listener)
            elif (sandbox := sandbox_of(path)) is not None:
                if sandbox in rewired:
                    _receive(listener)
            elif _has_external_change(listener, path):
                self._has_missed = True
                self._wake()

    def read_drift(self) -> Drift:
        """Consume the pending notifications, and return a summary of the external changes."""
        drift = Drift(is_routing=self._has_missed)
        self._has_missed = False
        for path, listener in self._readable():
            is_firewall = listener.proto == NETLINK_NETFILTER
            if not _has_change(listener, drift, path):
                continue
            if (sandbox := sandbox_of(path)) is not None:
                drift.sandboxes[sandbox] = is_firewall or drift.sandboxes.get(sandbox, False)
            elif is_firewall:
                drift.tables.add(path)
            else:
                drift.is_routing = True
        return drift

    def _readable(self) -> list[tuple[Path | None, socket.socket]]:
        ready = [] if self._poller.closed else self._poller.poll(0, len(self._sockets))
        return [self._sockets[descriptor] for descriptor, _ in ready]

    def _subscribe(self, path: Path | None) -> None:
        def subscribe() -> None:
            for family, groups in _GROUPS.items():
                listener = _open(family, groups)
                if path is None and family == NETLINK_NETFILTER:
                    _ignore_foreign_tables(listener)
                self._sockets[listener.fileno()] = path, listener
                self._poller.register(listener, select.EPOLLIN)

        run_in_namespace(path, subscribe)


def _has_change(listener: socket.socket, drift: Drift, path: Path | None) -> bool:
    """Return whether a socket reports a change, or may have. Also note the links in `drift`."""
    if (datagrams := _receive(listener)) is None:
        return True
    messages = (received for data in datagrams for received in unpack_messages(data))
    names = _device_name if path is None else None
    try:
        batch = list(islice(messages, EVENTS_MAX))
        if sandbox_of(path) is None:
            batch, ports = events.without_deleted_ports(batch)
            drift.deleted_ports |= ports
        for received in batch:
            if events.is_firewall_change(received) or events.is_routing_change(received, names):
                return True
            drift.has_foreign_links |= names is not None and events.is_foreign_link(received, names)
        return next(messages, None) is not None
    except MalformedNetlinkError:
        return True


def _has_external_change(listener: socket.socket, path: Path | None) -> bool:
    """Consume routing notifications, and return whether one is evidently not the driver's."""
    names = _device_name if path is None else None
    try:
        # A large plan overflows the socket by itself, so lost notifications prove nothing.
        batch = [it for data in _receive(listener) or () for it in unpack_messages(data)]
        batch, _ = events.without_deleted_ports(batch)
        external = (it for it in batch if events.is_external(it, port_ids.is_own))
        return any(events.is_routing_change(it, names) for it in external)
    except MalformedNetlinkError:
        return True


def _open(family: int, groups: tuple[int, ...]) -> socket.socket:
    kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    sock = socket.socket(socket.AF_NETLINK, kind, family)
    try:
        port_ids.bind(sock)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_BYTES)
        if family == NETLINK_NETFILTER:
            _ignore_own_changes(sock)
        for group in groups:
            sock.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
    except OSError:
        sock.close()
        raise
    return sock


def _ignore_own_changes(listener: socket.socket, rest: Sequence[bpf.Instruction] = ()) -> None:
    """Attach a BPF filter that drops the notifications caused by this process.

    Writing a large nftables table would otherwise produce thousands of notifications. The
    instructions in `rest` can drop further ones.
    """
    mask = socket.htonl(port_ids.PID_MASK)
    load_pid = [(bpf.LOAD_WORD, 0, 0, _SENDER_OFFSET), (bpf.AND, 0, 0, mask)]
    is_own = (bpf.JUMP_IF_EQUAL, 0, 1, socket.htonl(os.getpid()))
    bpf.attach_filter(listener, [*load_pid, is_own, bpf.DROP, *rest, bpf.ACCEPT])


def _ignore_foreign_tables(listener: socket.socket) -> None:
    """Also drop the datagrams that name none of our tables, such as those of a blocklist.

    BPF has no loops, so the check is repeated for each message, whose offset is in the register X.
    A load beyond the last message drops the datagram.
    """
    swap_bytes = [
        (bpf.MULTIPLY, 0, 0, 0x10001),
        (bpf.SHIFT_RIGHT, 0, 0, 8),
        (bpf.AND, 0, 0, 0xFFFF),
    ]
    check_message = [
        (bpf.LOAD_WORD_AT_X, 0, 0, _TABLE_OFFSET),
        (bpf.JUMP_IF_EQUAL, 0, 1, int.from_bytes(TABLE.encode()[:4])),
        bpf.ACCEPT,
        (bpf.LOAD_HALF_AT_X, 0, 0, 0),  # the low half of `nlmsg_len`
        *swap_bytes,
        (bpf.ADD_X, 0, 0, 0),
        (bpf.COPY_TO_X, 0, 0, 0),
    ]
    if sys.byteorder == "little":
        with contextlib.suppress(OSError):  # too large for this host, so the short filter stays
            _ignore_own_changes(listener, check_message * _FILTERED_MESSAGES_MAX)


def _receive(listener: socket.socket) -> list[bytes] | None:
    """Consume the pending datagrams, and return those of the kernel, or None if some were lost."""
    found, is_lost = list[bytes](), False
    for _ in range(EVENTS_MAX):
        try:
            data, (sender, _) = listener.recvfrom(_RECEIVE_BYTES)
        except OSError as error:
            if error.errno != errno.ENOBUFS:  # no more messages, or the socket was closed
                return None if is_lost else found
            is_lost = True
        else:
            if sender == 0:  # a task with NET_ADMIN can send anything
                found.append(data)
    return None


def _device_name(index: int) -> str:
    try:
        return socket.if_indextoname(index)
    except OSError:
        return ""
