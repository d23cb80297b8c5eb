"""Lists the ports that processes listen on in a network namespace.

The kernel's socket diagnostics list the sockets of one state only. (/proc/net/tcp costs the kernel
a walk through all connections of the machine, in whatever namespace it is read.)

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
"""Family, protocol, extensions, states; the address is of no interest."""
_RESPONSE = struct.Struct("=BBBB2s62xI")
"""Family, state, timer, retransmissions, port (network byte order); the socket's inode."""
_TCP_CLOSE, _TCP_LISTEN = 7, 10
_KINDS = (("tcp", IPPROTO_TCP, _TCP_LISTEN), ("udp", IPPROTO_UDP, _TCP_CLOSE))
"""(protocol, number, state); a datagram socket that is not connected counts as closed."""


def open_ports(namespace: Path | None) -> set[tuple[str, int]]:
    """Return (protocol, port) of every listening TCP and unconnected UDP socket.

    namespace: None is the node's own.

    Raises:
        OSError: the namespace is gone, or the kernel cannot tell (modules tcp_diag, udp_diag).
    """
    return set(run_in_namespace(namespace, _own_open_ports))


def listening_programs() -> dict[tuple[str, int], str]:
    """Return who listens on the node's own ports (protocol, number), but for this process.

    Empty: this process may not know, or it is the kernel (a tunnel). Looks at all processes.

    Raises:
        OSError: the kernel cannot tell (modules tcp_diag, udp_diag).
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
    """Return the process and the name of the program that has each socket."""
    links = {f"socket:[{inode}]": inode for inode in inodes}
    found: dict[int, tuple[str, str]] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended, or is another user's
            for descriptor in (process / "fd").iterdir():
                inode = links.get(str(descriptor.readlink()))
                if inode is not None:
                    found[inode] = (process.name, (process / "comm").read_text().strip())
    return found


def _own_open_ports() -> dict[tuple[str, int], int]:
    """Return the ports with the inodes of their sockets."""
    found: dict[tuple[str, int], int] = {}
    with Channel(NETLINK_SOCK_DIAG) as channel:
        for protocol, number, state in _KINDS:
            for family in (AF_INET, AF_INET6):
                body = _REQUEST.pack(family, number, 0, 1 << state)
                dump = channel.dump(Message(_SOCK_DIAG_BY_FAMILY, 0, body), must_exist=True)
                found |= {(protocol, port): inode for port, inode in read_ports(dump).items()}
    return found


def read_ports(dump: Iterable[Received]) -> dict[int, int]:
    """Return the local ports of the sockets in a dump, with a socket's inode."""
    ports: dict[int, int] = {}
    for received in dump:
        if len(received.body) < _RESPONSE.size:
            raise MalformedNetlinkError("socket shorter than its header")
        *_, port, inode = _RESPONSE.unpack_from(received.body)
        ports[int.from_bytes(port, "big")] = inode
    return ports
