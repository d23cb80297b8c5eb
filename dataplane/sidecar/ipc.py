"""Documents, and opened descriptors, on a unix socket (SOCK_SEQPACKET), without asyncio.

A document travels as a file in memory: a packet would be too small for thousands of peers.

Invariant: a descriptor that was received has one owner, who closes it: the caller.
"""

from __future__ import annotations

import os
import socket
import stat
import sys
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


def receive(
    connection: socket.socket, descriptors_max: int = 0, bytes_max: int = sys.maxsize
) -> tuple[bytes, list[int]]:
    """Return the next document and the descriptors that came with it.

    Raises:
        OSError: If the peer has disconnected, has sent nothing yet, or sent an invalid document.
    """
    _, descriptors, _, _ = socket.recv_fds(
        connection, len(_PACKET), 1 + descriptors_max, socket.MSG_CMSG_CLOEXEC
    )
    if not descriptors:
        raise ConnectionResetError("the other side has gone")
    file, *others = descriptors
    try:
        return _read(file, bytes_max), others
    except OSError:
        close_all(others)
        raise
    finally:
        os.close(file)


def close_all(descriptors: Sequence[int]) -> None:
    """Close received descriptors."""
    for descriptor in descriptors:
        os.close(descriptor)


def _read(file: int, bytes_max: int) -> bytes:
    status = os.fstat(file)
    if not stat.S_ISREG(status.st_mode) or status.st_size > bytes_max:
        raise ConnectionError(f"invalid document: expected a file of at most {bytes_max} bytes")
    return os.pread(file, status.st_size, 0)
