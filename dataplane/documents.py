"""Documents, and opened descriptors, on a unix socket (SOCK_SEQPACKET), without asyncio.

A document travels as a file in memory: a packet would be too small for thousands of peers.

Invariant: a descriptor that was received has one owner, who closes it: the caller.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence

from dataplane.memfd import memfd_create

DESCRIPTORS_MAX = 250
"""That go with one document; the kernel takes 253 in all (SCM_MAX_FD)."""
_PACKET = b"\0"
"""A descriptor needs some data to go with."""


def send(connection: socket.socket, document: bytes, descriptors: Sequence[int] = ()) -> None:
    """Send a document; the descriptors stay the caller's.

    Raises:
        OSError: the other side has gone, or does not read.
    """
    with os.fdopen(memfd_create("document"), "wb") as file:
        file.write(document)
        file.flush()
        sent = [file.fileno(), *descriptors]
        socket.send_fds(connection, [_PACKET], sent, socket.MSG_NOSIGNAL)


def receive(connection: socket.socket) -> bytes:
    """Return the next document. Raises OSError: the other side has gone, or there is none yet."""
    document, _ = receive_with(connection, 0)
    return document


def receive_with(connection: socket.socket, descriptors_max: int) -> tuple[bytes, list[int]]:
    """Return the next document and the descriptors that came with it; see `receive`."""
    _, descriptors, _, _ = socket.recv_fds(
        connection, len(_PACKET), 1 + descriptors_max, socket.MSG_CMSG_CLOEXEC
    )
    if not descriptors:
        raise ConnectionResetError("the other side has gone")
    with os.fdopen(descriptors[0], "rb") as file:
        file.seek(0)
        return file.read(), descriptors[1:]
