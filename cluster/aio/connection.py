"""Server connections that count against a per-peer connection limit.

A server gives asyncio one `Connection` for each accepted socket. The connection occupies a slot in
a `ConnectionLimit`, and forwards all events to the protocol that is selected for it.
"""

import asyncio
import select
import socket
from collections.abc import Callable
from contextlib import suppress

from gossip.connections import ConnectionLimit

_READ_BYTES = 64 * 1024


class Connection(asyncio.Protocol):
    """An accepted connection that counts toward a limit on open connections per peer.

    It forwards all events to another asyncio protocol, which handles the data.
    """

    def __init__(
        self,
        choose: Callable[[Connection, asyncio.Transport], asyncio.Protocol | None],
        accepted: socket.socket | None = None,
    ) -> None:
        """Create a connection that does not hold a slot yet.

        Args:
            choose: Called once the connection is established. Returns the protocol that handles it,
                or None to reject it.
            accepted: The accepted socket, which lets `end` close the connection during a TLS
                handshake.
        """
        self.transport: asyncio.Transport | None = None
        """The transport, or None before the handshake completes and after the connection closes."""
        self.has_received_data = False
        self.deadline: asyncio.TimerHandle | None = None
        self.on_close: Callable[[], None] | None = None
        self._accepted = accepted
        self._choose = choose
        self._slot: tuple[ConnectionLimit[Connection], str] | None = None
        self._protocol = asyncio.Protocol()

    def acquire_slot(self, limit: ConnectionLimit[Connection], holder: str) -> None:
        """Count this connection toward `limit`, as a connection of the peer `holder`.

        The connection stops counting toward any previous limit. If there are now too many
        connections, `limit` picks one, and that connection is closed.
        """
        self.release_slot()
        self._slot = limit, holder
        surplus = limit.add(holder, self)
        if surplus is not None:
            surplus.end()

    def release_slot(self) -> None:
        """Stop counting this connection against its limit."""
        if self._slot is not None:
            limit, holder = self._slot
            limit.remove(holder, self)
            self._slot = None

    def end(self) -> None:
        """Close the connection immediately, discarding buffered data."""
        if self.transport is not None:
            self.transport.abort()
        elif self._accepted is not None:
            with suppress(OSError):  # the connection has just closed
                self._accepted.shutdown(socket.SHUT_RDWR)  # asyncio then reads EOF

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Select the protocol for the established connection, or close it if it is rejected.

        Raises:
            TypeError: If the transport is not a stream transport.
        """
        if not isinstance(transport, asyncio.Transport):
            raise TypeError("invalid transport: expected a stream transport")
        self.transport = transport
        protocol = self._choose(self, transport)
        if protocol is None:
            self.end()
        else:
            self._protocol = protocol
            protocol.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        """Record that the peer has sent data, and forward the data to the wrapped protocol."""
        self.has_received_data = True
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        """Forward the peer's EOF to the wrapped protocol."""
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        """Notify the wrapped protocol that the write buffer is full."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Notify the wrapped protocol that the write buffer has drained."""
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Clean up after the connection has closed, and notify the wrapped protocol.

        The connection stops counting toward its connection limit, and its timeout timer is
        canceled.
        """
        self.transport = None
        self.release_slot()
        if self.on_close is not None:
            self.on_close()
        if self.deadline is not None:
            self.deadline.cancel()
        self._protocol.connection_lost(exc)


def is_shut_down(unix: socket.socket) -> bool:
    """Return whether a Unix stream socket is shut down in both directions."""
    poll = select.poll()
    poll.register(unix, 0)
    return any(event & select.POLLHUP for _, event in poll.poll(0))


def discard_input(unix: socket.socket) -> None:
    """Make the peer's writes to a Unix stream socket fail, and discard the unread data.

    Unread data would keep a blocked peer waiting, and would turn a close into a reset.
    """
    with suppress(OSError), unix.dup() as connection:  # a transport's socket has no `recv`
        connection.shutdown(socket.SHUT_RD)
        while connection.recv(_READ_BYTES):
            pass


async def wait_for_shutdown(unix: socket.socket) -> None:
    """Wait until a Unix stream socket is shut down in both directions, without reading it."""
    loop, hangup = asyncio.get_running_loop(), asyncio.Event()
    with select.epoll() as poll:
        poll.register(unix, select.EPOLLHUP)
        loop.add_reader(poll, hangup.set)
        try:
            await hangup.wait()
        finally:
            loop.remove_reader(poll)
