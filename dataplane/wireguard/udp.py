"""The UDP socket to the other nodes: many datagrams in one call, both ways.

The kernel cuts what is sent into datagrams (`UDP_SEGMENT`), and joins what arrives from one address
(`UDP_GRO`); all but the last one of a bundle have the same length.

Source: udp(7), linux/udp.h.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from dataplane.wireguard.macs import Address

SEGMENTS_MAX, BATCH_BYTES_MAX = 64, 65507
"""Of one bundle."""
BUFFER_BYTES = 4 * 1024 * 1024
"""Of the socket: what arrives while the process waits for a processor."""

_SOL_UDP, _UDP_SEGMENT, _UDP_GRO = 17, 103, 104
_IP_MTU_DISCOVER, _IP_PMTUDISC_DONT = 10, 0
"""linux/in.h."""
_BUFFERS = ((socket.SO_SNDBUF, 32), (socket.SO_RCVBUF, 33))
"""Options that obey the system's limits, and those that do not but need a privilege."""
_SENT_SIZE, _RECEIVED_SIZE = struct.Struct("=H"), struct.Struct("=i")


@dataclass(frozen=True, slots=True)
class ReceivedBatch:
    """Datagrams from one address."""

    data: memoryview
    """Good until the next call."""
    size: int
    """Of each; the last one may be shorter."""
    source: Address


class UdpSocket:
    """The socket."""

    def __init__(self, bound: socket.socket) -> None:
        """Take over a bound UDP socket."""
        self._socket = bound
        self._buffer = memoryview(bytearray(1 << 16))
        self._has_segmentation = True
        self.failed = 0
        """Datagrams that could not be sent."""
        bound.setblocking(True)  # sending waits for the network card; receiving never waits
        bound.setsockopt(_SOL_UDP, _UDP_GRO, 1)
        # Datagrams that are too long for a path go in fragments, as the kernel's WireGuard does.
        bound.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_DONT)
        for option, forced in _BUFFERS:
            bound.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)
            with contextlib.suppress(PermissionError):
                bound.setsockopt(socket.SOL_SOCKET, forced, BUFFER_BYTES)

    def fileno(self) -> int:
        """Return the descriptor."""
        return self._socket.fileno()

    def close(self) -> None:
        """Free the port."""
        self._socket.close()

    def receive(self) -> ReceivedBatch | None:
        """Return what has arrived from one address; None: nothing."""
        try:
            size, ancillary, _, source = self._socket.recvmsg_into(
                [self._buffer], socket.CMSG_SPACE(_RECEIVED_SIZE.size), socket.MSG_DONTWAIT
            )
        except OSError:  # nothing, or a wrong checksum
            return None
        (each,) = _RECEIVED_SIZE.unpack(ancillary[0][2]) if ancillary else (size,)
        return ReceivedBatch(self._buffer[:size], each, source) if size else None

    def send(self, datagrams: Sequence[bytes], address: Address) -> None:
        """Send datagrams, in order; what cannot be sent is lost, as on the way."""
        for batch in batches(datagrams):
            if len(batch) == 1 or not self._send_batch(batch, address):
                for datagram in batch:
                    try:
                        self._socket.sendto(datagram, address)
                    except OSError:
                        self.failed += 1

    def _send_batch(self, batch: Sequence[bytes], address: Address) -> bool:
        """Send a bundle at once; return whether that was possible."""
        if not self._has_segmentation:
            return False
        ancillary = [(_SOL_UDP, _UDP_SEGMENT, _SENT_SIZE.pack(len(batch[0])))]
        try:
            self._socket.sendmsg(batch, ancillary, 0, address)
        except OSError as error:  # also: a path that takes less than one datagram
            if error.errno == errno.EIO:  # the network card computes no checksums
                self._has_segmentation = False
            return False
        return True


def batches(datagrams: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """Split datagrams into bundles: equally long, but for a shorter last one."""
    start = 0
    while start < len(datagrams):
        size = len(datagrams[start])
        limit = min(len(datagrams), start + min(SEGMENTS_MAX, BATCH_BYTES_MAX // size))
        end = start + 1
        while end < limit and len(datagrams[end]) == size:
            end += 1
        if end < limit and len(datagrams[end]) < size:
            end += 1
        yield datagrams[start:end]
        start = end
