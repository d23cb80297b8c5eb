"""Passes on what a client and its replica send each other.

One buffer serves all reads. Bytes are kept only for a side that has no room, and then its peer is
not read. Request heads are edited on the way (`heads`).

TLS sockets and others are used in the same way; only the end differs: TLS ends with the replica.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Callable
from functools import partial

from dataplane.ingress.connections import IN, OUT, Connection, Connections, State
from dataplane.ingress.http1 import (
    STATUS_BYTES,
    MalformedRequestError,
    MisdirectedRequestError,
    RequestRewriter,
)
from dataplane.ingress.messages import Failure
from dataplane.ingress.responses import BAD_REQUEST, MISDIRECTED_REQUEST
from dataplane.ingress.routes import ProtocolMode
from dataplane.ingress.scheduler import Scheduler
from dataplane.ingress.tls import TlsStream

BUFFER_BYTES = 256 * 1024
HELD_BYTES_MAX = 256 * 1024 * 1024
"""Of all connections. Beyond it, the addresses that buffer most lose connections."""
_HELD_RATIO_AFTER_EVICTION = 0.9
"""Eviction scans all connections, so it frees more than is needed at once."""
HEAD_S_MAX = 15.0
"""Between the first and the last byte of a request head."""
LINGER_S_MAX = 2.0
"""For a client to read its last answer."""
AGAIN = (ssl.SSLWantReadError, ssl.SSLWantWriteError, BlockingIOError)
"""Nothing has come, or there is no room."""


class Relay:
    """The pairs of sides that are OPEN, and clients that get a last answer."""

    def __init__(
        self, sides: Connections, scheduler: Scheduler, connect: Callable[[Connection], None]
    ) -> None:
        """Work on `sides`.

        Args:
            sides: all sockets.
            scheduler: resumes clients whose input is only partly parsed.
            connect: finds a new replica for a client.
        """
        self._sides, self._scheduler, self._connect = sides, scheduler, connect
        self._buffer = memoryview(bytearray(BUFFER_BYTES))

    def join(self, client: Connection, replica: Connection) -> None:
        """Begin with a replica that has accepted the connection."""
        client.state = replica.state = State.OPEN
        client.due = replica.due = 0
        client.opened_at = self._sides.now
        if client.heads is not None:
            client.heads.reconnected()
        elif client.target.route.speech is ProtocolMode.HTTP and client.has_tls:
            ends = client.ends
            owns = partial(client.table.is_same_service, client.server_name)
            client.heads = RequestRewriter(ends.client, ends.server_port, owns)
        self._watch(replica, client)
        self._watch(client, replica)
        if client.heads is not None and client.heads.is_partial:
            self._pass_on(client, replica, self._buffer[:0])
        else:
            self._read(client, replica)  # its request is often there

    def handle(self, side: Connection, peer: Connection, events: int) -> None:
        """Handle what has happened to one side of a pair."""
        if events & OUT and side.held is not None:
            self._flush(side, peer, side.held)
            if side.peer is not peer:  # flushing has ended the connection
                return
        if events & ~OUT:
            if peer.held is None and not side.is_ended:
                self._read(side, peer)
            elif events & ~(IN | OUT):  # it hangs up
                if side.is_ended:
                    self._sides.close(side)
                else:
                    self._sides.ignore(side)  # until its peer has room

    def answer(self, client: Connection, response: bytes) -> None:
        """Send a client its last answer."""
        if client.held is not None:
            self._sides.close(client)
            return
        with contextlib.suppress(*AGAIN):
            (client.tls or client.sock).send(response)
        self._finish(client)

    def linger(self, client: Connection) -> None:
        """Drop what a client sends after its last answer, until it closes."""
        with contextlib.suppress(*AGAIN):
            if not client.sock.recv_into(self._buffer):
                self._sides.close(client)

    def _read(self, side: Connection, peer: Connection) -> None:
        size = 0
        if side.heads is None or not side.heads.has_backlog:
            try:
                size = self._receive(side)
            except AGAIN:
                return
            if not size:
                self._end(side, peer)
                return
        side.active_at = self._sides.now
        self._pass_on(side, peer, self._buffer[:size])
        if side.is_ending and side.peer is peer and peer.held is None:
            self._continue(side, peer)

    def _continue(self, side: Connection, peer: Connection) -> None:
        """Handle input that is already read from the socket, so that no event will report it."""
        if side.heads is not None and side.heads.has_backlog:
            self._scheduler.add(side, IN)
        elif side.is_ending:
            self._end(side, peer)

    def _receive(self, side: Connection) -> int:
        if side.tls is None:
            return side.sock.recv_into(self._buffer)
        size = side.tls.recv_into(self._buffer)
        side.is_ending = side.tls.is_ended  # no event will tell of it again
        return size

    def _end(self, side: Connection, peer: Connection) -> None:
        """Tell the peer that a side sends no more."""
        side.is_ending = False
        if peer.has_tls:
            self._finish(peer)
        elif peer.is_ended:
            self._sides.close(side)
        else:
            side.is_ended = True
            peer.sock.shutdown(socket.SHUT_WR)
            self._watch(side, peer)

    def _finish(self, client: Connection) -> None:
        """Send a client no more, and wait until it closes."""
        self._sides.close_peer(client)
        if client.tls is not None:
            client.tls.send_close_notify()
        client.sock.shutdown(socket.SHUT_WR)
        client.state = State.LINGERING
        self._sides.limit(client, LINGER_S_MAX)
        self._sides.watch(client, IN)

    def _pass_on(self, side: Connection, peer: Connection, data: memoryview) -> None:
        """Send what a side has sent to its peer."""
        heads = side.heads
        if heads is not None:
            try:
                data = self._edit(side, heads, data)
            except MalformedRequestError:
                side.target.failures[Failure.MALFORMED_REQUEST] += 1
                self.answer(side, BAD_REQUEST)
                return
            except MisdirectedRequestError:
                side.target.failures[Failure.MISDIRECTED_REQUEST] += 1
                self.answer(side, MISDIRECTED_REQUEST)
                return
        self._send(peer, side, data)
        if heads is not None and heads.has_backlog:
            self._scheduler.add(side, IN)
        elif heads is not None and heads.needs_connection:
            self._sides.close_peer(side)
            self._connect(side)
        elif peer.heads is not None and peer.heads.awaits_answer:
            peer.heads.read_answer(bytes(data[:STATUS_BYTES]))
            if peer.heads.is_partial:
                self._pass_on(peer, side, self._buffer[:0])

    def _edit(self, client: Connection, heads: RequestRewriter, data: memoryview) -> memoryview:
        before = heads.requests
        edited = heads.feed_untrusted(bytes(data))
        client.target.requests += heads.requests - before
        if not heads.awaits_head:
            client.due = 0
        elif not client.due:
            self._sides.limit(client, HEAD_S_MAX)
        return memoryview(edited)

    def _send(self, side: Connection, peer: Connection, data: memoryview) -> None:
        """Send a side as much as it has room for; keep the rest."""
        if side.held is None:
            data = data[_send_some(side.tls or side.sock, data) :]
            if not data:
                return
            side.held = memoryview(bytes(data))
        else:
            side.held = memoryview(bytes(side.held) + data)
        self._sides.held_bytes += len(data)
        if self._sides.held_bytes > HELD_BYTES_MAX:
            self._sides.shed_buffers(int(HELD_BYTES_MAX * _HELD_RATIO_AFTER_EVICTION))
            if side.state is State.CLOSED:
                raise ConnectionAbortedError("evicted to free buffer memory")
        self._watch(side, peer)
        self._watch(peer, side)

    def _flush(self, side: Connection, peer: Connection, held: memoryview) -> None:
        """Send a side more of what was kept."""
        sent = _send_some(side.tls or side.sock, held)
        self._sides.held_bytes -= sent
        peer.active_at = self._sides.now
        side.held = held[sent:] if sent < len(held) else None
        if side.held is None:
            self._watch(side, peer)
            self._watch(peer, side)
            self._continue(peer, side)

    def _watch(self, side: Connection, peer: Connection) -> None:
        """Wait for data if they can be passed on, and for room if some is needed."""
        can_read = peer.held is None and not side.is_ended
        self._sides.watch(side, (IN if can_read else 0) | (0 if side.held is None else OUT))


def _send_some(sock: socket.socket | TlsStream, data: memoryview) -> int:
    """Return how much of `data` there was room for."""
    sent = 0
    try:  # contextlib.suppress is measurably slower, and this runs twice per request
        while sent < len(data):
            sent += sock.send(data[sent:])
    except AGAIN:
        pass
    return sent
