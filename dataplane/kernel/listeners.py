"""Lists the listening ports in a network namespace.

This uses sock_diag, which can filter sockets by state. Reading /proc/net/tcp would make the kernel
walk all connections on the host, regardless of the namespace.

Source: sock_diag(7), linux/inet_diag.h.
"""

import contextlib
import os
import re
import struct
from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from ipaddress import ip_address
from itertools import islice
from pathlib import Path
from socket import AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP

from dataplane.access import IPV4, IPV6
from dataplane.driver import Listener
from dataplane.kernel.netlink.channel import NETLINK_SOCK_DIAG, Channel, NetlinkError
from dataplane.kernel.netlink.codec import MalformedNetlinkError, Message, Received, attribute
from dataplane.kernel.netns import run_in_namespace
from dataplane.port_ranges import runs

type Sockets = Collection[tuple[str, int, int]]
"""Values of `Listener.socket`."""
TASK_SOCKETS_MAX = 2048
"""The most sockets of one protocol and family to read from a task, which can open millions."""
_SOCK_DIAG_BY_FAMILY = 20
_REQUEST = struct.Struct("=BBBxI48x")
"""Layout of `inet_diag_req_v2`: family, protocol, extensions and states. The socket ID is unused.
"""
_LOOKUP = struct.Struct("=BB6x2s2s16s16s4x8s")
"""The same request for one socket: family, protocol, two ports, two addresses and a cookie."""
_ANY_COOKIE = b"\xff" * 8
_RESPONSE = struct.Struct("=BBBB2s2x16s44xI")
"""Layout of `inet_diag_msg`: family, state, timer, retransmissions, port (big-endian), address and
inode.
"""
_REQ_BYTECODE = 1
_JUMP, _PORT_AT_LEAST, _PORT_AT_MOST = 1, 2, 3
_OPERATION = struct.Struct("=BBH")
"""Layout of `inet_diag_bc_op`: the code, and the bytes to skip if it is true and if it is false."""
_RANGE_FILTER_BYTES = 5 * _OPERATION.size
_TCP_CLOSE, _TCP_LISTEN = 7, 10
_CONNECTION_STATES = sum(1 << state for state in (1, 2, 3, 4, 5, 8, 9, 11))
"""A mask of all TCP states except TIME_WAIT, CLOSE and LISTEN. In these, data may still flow."""
_KINDS = (("tcp", IPPROTO_TCP, _TCP_LISTEN), ("udp", IPPROTO_UDP, _TCP_CLOSE))
"""The (protocol name, protocol number, socket state) triples to query. The kernel reports
unconnected UDP sockets as closed.
"""
_NUMBERS = {name: number for name, number, _ in _KINDS}
_SOCKET_LINK = re.compile(r"socket:\[(\d+)]")
_SCTP_CHARS_MAX = 1 << 20
_SCTP_ENDPOINTS = Path("/proc/thread-self/net/sctp/eps")
"""Lists SCTP sockets if the module is loaded. sock_diag would load it, even where it is unused."""


def open_ports(namespace: Path | None) -> set[tuple[str, int]]:
    """Return the (protocol, port) pairs of a task's listening and unconnected UDP sockets.

    Sockets on loopback are omitted, because no client reaches them.

    Args:
        namespace: Path of the network namespace, or None for the caller's own.

    Raises:
        OSError: If the namespace does not exist, or the kernel lacks tcp_diag or udp_diag.
    """
    found = run_in_namespace(namespace, task_listeners)
    return {(it.protocol, it.port) for it in found if not it.address.is_loopback}


def has_tcp_connection() -> bool:
    """Return whether the current namespace has a TCP connection, even one that is not accepted yet.

    Raises:
        OSError: If the kernel lacks the tcp_diag module.
    """
    for family in (AF_INET, AF_INET6):
        request = _REQUEST.pack(family, IPPROTO_TCP, 0, _CONNECTION_STATES)
        with Channel(NETLINK_SOCK_DIAG) as channel:
            if channel.dump(
                Message(_SOCK_DIAG_BY_FAMILY, 0, request), must_exist=True, count_max=1
            ):
                return True
    return False


def has_sctp() -> bool:
    """Return whether the kernel has SCTP, or can load it. This does not load the module."""
    modules = Path("/lib/modules", os.uname().release, "modules.dep")
    with contextlib.suppress(OSError):
        return _SCTP_ENDPOINTS.exists() or b"/sctp.ko" in modules.read_bytes()
    return False


def listening_programs(
    ignored: Sockets = (), is_wanted: Callable[[Listener], bool] = bool
) -> dict[Listener, str]:
    """Return the name of the program that listens on each of the node's ports.

    The current process's ports are omitted. If the sockets have changed since the previous call,
    this scans all processes in /proc.

    Args:
        ignored: The protocol, port and IP version of further sockets to omit.
        is_wanted: Selects among the remaining sockets.

    Returns:
        Program names by socket. A name is empty if the socket belongs to the kernel (as for a
        tunnel) or to a process that the caller may not inspect.

    Raises:
        OSError: If the kernel lacks the tcp_diag or udp_diag module.
    """
    found = own_listeners(ignored=ignored)
    own = _sockets_of(Path("/proc/self"))  # never cached: the daemon and its proxy trade sockets
    ports = {it: inode for it, inode in found.items() if is_wanted(it) and inode not in own}
    programs = _programs(frozenset(ports.values()))
    return {port: programs.get(inode, "") for port, inode in ports.items()}


@lru_cache(maxsize=1)
def _programs(inodes: frozenset[int]) -> dict[int, str]:
    """Return the command name of the process that owns each socket, by socket inode."""
    found: dict[int, str] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process exited or belongs to another user
            if owned := inodes & _sockets_of(process):
                found |= dict.fromkeys(owned, (process / "comm").read_text().strip())
    return found


def _sockets_of(process: Path) -> set[int]:
    """Return the inodes of the sockets that a process has open, given its directory in /proc."""
    inodes: set[int] = set()
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # it was closed after the listing
            if link := _SOCKET_LINK.fullmatch(str(descriptor.readlink())):
                inodes.add(int(link[1]))
    return inodes


def task_listeners() -> dict[Listener, int]:
    """Return `own_listeners` for a task's namespace, up to `TASK_SOCKETS_MAX` of each kind."""
    return own_listeners(TASK_SOCKETS_MAX)


def changed_listeners(expected: Collection[Listener]) -> set[Listener] | None:
    """Return `task_listeners`, or None if all of `expected` exist or there are too many to list.

    Looking up a socket is much cheaper than a dump, which scans the tables of the whole host. If
    `expected` is empty, the sockets are always listed.
    """
    with Channel(NETLINK_SOCK_DIAG) as channel:
        if expected and all(_exists(channel, it) for it in expected):
            return None
    found = set(task_listeners())
    return found if len(found) < TASK_SOCKETS_MAX else None


def _exists(channel: Channel, listener: Listener) -> bool:
    if (protocol := _NUMBERS.get(listener.protocol)) is None:
        return False
    family = AF_INET if listener.address.version == IPV4 else AF_INET6
    port, address = listener.port.to_bytes(2), listener.address.packed
    # Both ends are set, because the kernel takes the first for TCP and the second for UDP.
    request = _LOOKUP.pack(family, protocol, port, port, address, address, _ANY_COOKIE)
    try:
        channel.query(Message(_SOCK_DIAG_BY_FAMILY, 0, request))
    except NetlinkError:
        return False
    return True


def own_listeners(count_max: int | None = None, ignored: Sockets = ()) -> dict[Listener, int]:
    """Return the listening sockets of the current namespace, each with its inode.

    Args:
        count_max: The most sockets to read for each protocol and address family.
        ignored: TCP and UDP sockets to skip, which is much cheaper than returning them.

    Raises:
        OSError: If the kernel lacks the tcp_diag or udp_diag module.
    """
    found: dict[Listener, int] = {}
    for protocol, number, state in _KINDS:
        for family, version in ((AF_INET, IPV4), (AF_INET6, IPV6)):
            body = _REQUEST.pack(family, number, 0, 1 << state)
            if ignored:
                body += _range_filter(frozenset(ignored), protocol, version)
            request = Message(_SOCK_DIAG_BY_FAMILY, 0, body)
            with Channel(NETLINK_SOCK_DIAG) as channel:
                dump = channel.dump(request, must_exist=True, count_max=count_max)
            found |= read_listeners(dump, protocol, ignored)
    with contextlib.suppress(FileNotFoundError), _SCTP_ENDPOINTS.open() as lines:
        found |= read_sctp_listeners("".join(islice(lines.readlines(_SCTP_CHARS_MAX), count_max)))
    return found


@lru_cache(maxsize=8)
def _range_filter(ignored: frozenset[tuple[str, int, int]], protocol: str, version: int) -> bytes:
    """Return an attribute that makes the kernel omit the long ranges among the ignored sockets.

    Reading thousands of the proxy's sockets every second would block the daemon. The kernel
    reports a socket if the program reaches its end, and omits it if it jumps 4 bytes beyond.
    """
    ports = (port for name, port, family in ignored if (name, family) == (protocol, version))
    ranges = [run for run in runs(ports, lambda port: (None, port)) if len(run) > 1]
    program = b""
    for position, run in enumerate(ranges):
        remaining = (len(ranges) - position - 1) * _RANGE_FILTER_BYTES
        program += _OPERATION.pack(_PORT_AT_LEAST, 8, 20) + _OPERATION.pack(0, 0, run[0])
        program += _OPERATION.pack(_PORT_AT_MOST, 8, 12) + _OPERATION.pack(0, 0, run[-1])
        program += _OPERATION.pack(_JUMP, 4, remaining + 8)
    return attribute(_REQ_BYTECODE, program) if program else b""


def read_listeners(
    dump: Iterable[Received], protocol: str = "tcp", ignored: Sockets = ()
) -> dict[Listener, int]:
    """Parse a sock_diag dump into the sockets of `protocol`, each with its inode.

    Raises:
        MalformedNetlinkError: If a message is truncated.
    """
    found: dict[Listener, int] = {}
    for received in dump:
        if len(received.body) < _RESPONSE.size:
            raise MalformedNetlinkError("truncated sock_diag message")
        family, *_, port, packed, inode = _RESPONSE.unpack_from(received.body)
        number, is_ipv6 = int.from_bytes(port, "big"), family == AF_INET6
        if (protocol, number, IPV6 if is_ipv6 else IPV4) not in ignored:
            found[Listener(protocol, number, ip_address(packed if is_ipv6 else packed[:4]))] = inode
    return found


def read_sctp_listeners(text: str) -> dict[Listener, int]:
    """Parse /proc/net/sctp/eps (net/sctp/proc.c) into listening sockets, each with its inode."""
    found: dict[Listener, int] = {}
    for line in text.splitlines()[1:]:
        _, _, _, state, _, port, _, inode, *addresses = line.split()
        for address in addresses if int(state) == _TCP_LISTEN else ():
            found[Listener("sctp", int(port), ip_address(address.lstrip("*")))] = int(inode)
    return found
