"""A connection to one of our servers, counted for its peer, who may hold only so many.

Servers give asyncio a `Connection` for each that comes; it takes a place (see
`gossip.connection_limit`) and passes on all that happens to the protocol that is chosen for it.
"""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import Callable
from contextlib import suppress

from gossip.connections import ConnectionLimit


class Connection(asyncio.Protocol):
    """One connection, from before its handshake to its end: it passes on what it hears."""

    def __init__(
        self,
        choose: Callable[[Connection, asyncio.Transport], asyncio.Protocol | None],
        accepted: socket.socket | None = None,
    ) -> None:
        """choose: returns the protocol that goes on with the connection; None: it is refused.

        accepted: the socket, to be able to end the connection while a handshake is under way.
        """
        self.transport: asyncio.Transport | None = None
        """None before the handshake, and after the end."""
        self.has_received_data = False
        self.deadline: asyncio.TimerHandle | None = None
        self._accepted = accepted
        self._choose = choose
        self._slot: tuple[ConnectionLimit[Connection], str] | None = None
        self._protocol = asyncio.Protocol()

    def acquire_slot(self, limit: ConnectionLimit[Connection], holder: str) -> None:
        """Count this connection there and nowhere else; another one may have to end for it."""
        self.release_slot()
        self._slot = limit, holder
        surplus = limit.add(holder, self)
        if surplus is not None:
            surplus.end()

    def release_slot(self) -> None:
        """Count it no more."""
        if self._slot is not None:
            limit, holder = self._slot
            limit.remove(holder, self)
            self._slot = None

    def end(self) -> None:
        """Close it at once."""
        # One that is closing may have let go of its TLS; CPython 3.11.2 then fails to abort.
        if self.transport is not None and not self.transport.is_closing():
            self.transport.abort()
        elif self.transport is None and self._accepted is not None:
            with suppress(OSError):  # it has just ended
                self._accepted.shutdown(socket.SHUT_RDWR)  # asyncio reads its end

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Give the word to the protocol that was chosen."""
        if not isinstance(transport, asyncio.Transport):
            raise TypeError("the server is not a stream server")
        self.transport = transport
        protocol = self._choose(self, transport)
        if protocol is None:
            self.end()
        else:
            self._protocol = protocol
            protocol.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        """See `asyncio.Protocol`."""
        self.has_received_data = True
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        """See `asyncio.Protocol`."""
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        """See `asyncio.Protocol`."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """See `asyncio.Protocol`."""
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """See `asyncio.Protocol`."""
        self.transport = None
        self.release_slot()
        if self.deadline is not None:
            self.deadline.cancel()
        self._protocol.connection_lost(exc)


async def wait_for_shutdown(unix: socket.socket) -> None:
    """Return when a unix stream socket is shut down in both directions; reads nothing of it."""
    loop, is_shut_down = asyncio.get_running_loop(), asyncio.Event()
    with select.epoll() as poll:
        poll.register(unix, select.EPOLLHUP)
        loop.add_reader(poll, is_shut_down.set)
        try:
            await is_shut_down.wait()
        finally:
            loop.remove_reader(poll)
