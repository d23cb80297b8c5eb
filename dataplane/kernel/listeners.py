"""Lists the listening ports in a network namespace.

This uses sock_diag, which can filter sockets by state. Reading /proc/net/tcp would make the kernel
walk all connections on the host, regardless of the namespace.

Source: sock_diag(7), linux/inet_diag.h.
"""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Iterable
from pathlib import Path
from socket import AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP

from dataplane.kernel.netlink.channel import NETLINK_SOCK_DIAG, Channel
from dataplane.kernel.netlink.codec import MalformedNetlinkError, Message, Received
from dataplane.kernel.netns import run_in_namespace

_SOCK_DIAG_BY_FAMILY = 20
_REQUEST = struct.Struct("=BBBxI48x")
"""Layout of `inet_diag_req_v2`: family, protocol, extensions and states. The socket ID is unused.
"""
_RESPONSE = struct.Struct("=BBBB2s62xI")
"""Layout of `inet_diag_msg`: family, state, timer, retransmissions, port (big-endian) and inode."""
_TCP_CLOSE, _TCP_LISTEN = 7, 10
_KINDS = (("tcp", IPPROTO_TCP, _TCP_LISTEN), ("udp", IPPROTO_UDP, _TCP_CLOSE))
"""The (protocol name, protocol number, socket state) triples to query. The kernel reports
unconnected UDP sockets as closed.
"""


def open_ports(namespace: Path | None) -> set[tuple[str, int]]:
    """Return the (protocol, port) pairs of all listening TCP and unconnected UDP sockets.

    Args:
        namespace: Path of the network namespace, or None for the caller's own.

    Raises:
        OSError: If the namespace does not exist, or the kernel lacks tcp_diag or udp_diag.
    """
    return set(run_in_namespace(namespace, _own_open_ports))


def listening_programs() -> dict[tuple[str, int], str]:
    """Return the name of the program that listens on each of the node's ports.

    This scans all processes in /proc. The current process's ports are omitted.

    Returns:
        Program names by (protocol, port). A name is empty if the socket belongs to the kernel (as
        for a tunnel) or to a process that the caller may not inspect.

    Raises:
        OSError: If the kernel lacks the tcp_diag or udp_diag module.
    """
    ports = run_in_namespace(None, _own_open_ports)
    programs = _programs(set(ports.values()))
    own = str(os.getpid())
    return {
        port: programs.get(inode, ("", ""))[1]
        for port, inode in ports.items()
        if programs.get(inode, ("", ""))[0] != own
    }


def _programs(inodes: set[int]) -> dict[int, tuple[str, str]]:
    """Return the PID and the command name of the process that owns each socket, by socket inode."""
    links = {f"socket:[{inode}]": inode for inode in inodes}
    found: dict[int, tuple[str, str]] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process exited or belongs to another user
            for descriptor in (process / "fd").iterdir():
                inode = links.get(str(descriptor.readlink()))
                if inode is not None:
                    found[inode] = (process.name, (process / "comm").read_text().strip())
    return found


def _own_open_ports() -> dict[tuple[str, int], int]:
    """Return the socket inode for each listening (protocol, port) in the current namespace."""
    found: dict[tuple[str, int], int] = {}
    with Channel(NETLINK_SOCK_DIAG) as channel:
        for protocol, number, state in _KINDS:
            for family in (AF_INET, AF_INET6):
                body = _REQUEST.pack(family, number, 0, 1 << state)
                dump = channel.dump(Message(_SOCK_DIAG_BY_FAMILY, 0, body), must_exist=True)
                found |= {(protocol, port): inode for port, inode in read_ports(dump).items()}
    return found


def read_ports(dump: Iterable[Received]) -> dict[int, int]:
    """Parse a sock_diag dump into a mapping from local port to socket inode.

    Raises:
        MalformedNetlinkError: If a message is truncated.
    """
    ports: dict[int, int] = {}
    for received in dump:
        if len(received.body) < _RESPONSE.size:
            raise MalformedNetlinkError("truncated sock_diag message")
        *_, port, inode = _RESPONSE.unpack_from(received.body)
        ports[int.from_bytes(port, "big")] = inode
    return ports
