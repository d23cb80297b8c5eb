"""Packets with file descriptors on a unix socket (SOCK_SEQPACKET), for asyncio.

asyncio's own calls drop the descriptors that come with the data.

Invariant: a descriptor that was received has one owner, who closes it: the caller.
Source: unix(7), SCM_RIGHTS.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence

DESCRIPTORS_MAX = 2
"""Of one packet: the two sockets of a sandbox."""
PACKET_BYTES_MAX = 64 * 1024
"""A list of 250 sandboxes takes 8 KiB; what may be large travels as a descriptor."""


async def receive(connection: socket.socket) -> tuple[bytes, list[int]]:
    """Return the next packet and its descriptors; no bytes: the other side has gone.

    Raises:
        OSError: the connection broke.
    """
    while True:
        try:
            data, descriptors, _, _ = socket.recv_fds(
                connection, PACKET_BYTES_MAX, DESCRIPTORS_MAX, socket.MSG_CMSG_CLOEXEC
            )
        except BlockingIOError:
            await _wait_until_readable(connection)
        else:
            return data, descriptors


def send(connection: socket.socket, data: bytes, descriptors: Sequence[int] = ()) -> None:
    """Send one packet; the descriptors stay the caller's.

    Never waits: each side has at most one packet under way.

    Raises:
        OSError: the other side has gone, or does not read.
    """
    socket.send_fds(connection, [data], descriptors, socket.MSG_NOSIGNAL)


async def accept(listening: socket.socket) -> socket.socket:
    """Return the next connection.

    `loop.sock_accept` logs a traceback when it is cancelled just as one arrives.
    """
    while True:
        try:
            connection, _ = listening.accept()
        except BlockingIOError:
            await _wait_until_readable(listening)
        else:
            connection.setblocking(False)
            return connection


async def _wait_until_readable(waited_for: socket.socket) -> None:
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(waited_for, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(waited_for)
