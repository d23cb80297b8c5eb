"""Accepts connections by turns, and shares out how many there may be. `cluster` uses both, too.

A TLS handshake costs a hundred times what it costs to accept a connection. So all that wait in the
kernel are accepted at once and handed out by turns: one of each address, then the next of each.
Whoever opens thousands waits for himself.

A newcomer is never refused. When there is no place left, the oldest connection of whoever holds
most is closed for it.

Invariants:
    at most `waiting_max` connections wait in an `AcceptQueue`;
    a `ConnectionLimit` never holds more than `connections_max`, nor `per_holder_max` of one holder.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Hashable
from math import ceil
from typing import Generic, TypeVar

from gossip.messages import Address

BACKLOG = 512
_BATCH = 128
"""Connections accepted before others have their turn on the event loop."""


class AcceptQueue:
    """The connections that come to one listening socket."""

    def __init__(self, listener: socket.socket, *, waiting_max: int, defer_accept_s: float) -> None:
        """Begin to listen on a bound, non-blocking TCP socket.

        silent_s: who connects and says nothing stays in the kernel for so long.
        """
        self._listener = listener
        self._waiting = ConnectionLimit[tuple[socket.socket, Address]](waiting_max)
        self._latest: socket.socket | None = None
        """Handed out, but perhaps nobody's yet."""
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, ceil(defer_accept_s))
        listener.listen(BACKLOG)

    @property
    def shed(self) -> int:
        """Connections closed because too many waited."""
        return self._waiting.evictions

    async def accept(self) -> tuple[socket.socket, Address]:
        """Return the next connection, non-blocking, and where it is from.

        Others have had their turn on the event loop since the last one.

        Raises:
            OSError: out of descriptors, or the peer has gone already.
        """
        await asyncio.sleep(0)
        self._accept_all()
        while not self._waiting:
            await self._until_readable()
            self._accept_all()
        self._latest, address = self._waiting.take()[1]
        return self._latest, address

    def claim(self, connection: socket.socket) -> None:
        """Note that the task which is to serve a connection has begun: it closes that, too."""
        if connection is self._latest:
            self._latest = None

    def close(self) -> None:
        """Close the socket, and what nobody serves; `accept` then never returns."""
        if self._listener.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
        while self._waiting:
            self._waiting.take()[1][0].close()
        if self._latest is not None:
            self._latest.close()

    async def _until_readable(self) -> None:
        """Wait for a connection, without accepting it: this may be cancelled at any moment."""
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        loop.add_reader(self._listener, readable.set)
        try:
            await readable.wait()
        finally:
            if self._listener.fileno() >= 0:
                loop.remove_reader(self._listener)

    def _accept_all(self) -> None:
        for _ in range(_BATCH):
            try:
                self._put(*self._listener.accept())
            except BlockingIOError:
                return
            except OSError:
                if self._waiting:
                    return  # serve these first
                raise

    def _put(self, connection: socket.socket, address: tuple[str, int]) -> None:
        connection.setblocking(False)
        host, port = address[:2]  # of IPv6 there is more
        surplus = self._waiting.add(host, (connection, (host, port)))
        if surplus is not None:
            surplus[0].close()


_C = TypeVar("_C", bound=Hashable)


class ConnectionLimit(Generic[_C]):
    """Connections by their holders: addresses, or nodes where a certificate says which."""

    def __init__(self, connections_max: int, per_holder_max: int | None = None) -> None:
        """per_holder_max: how many one holder may have even while there are places left."""
        self._connections_max = connections_max
        self._per_holder_max = per_holder_max or connections_max
        self._held: dict[str, dict[_C, None]] = {}
        """Connections oldest first; holders likewise, or by turns."""
        self._total = 0
        self.evictions = 0
        """How many `add` has returned."""

    def __len__(self) -> int:
        return self._total

    def add(self, holder: str, connection: _C) -> _C | None:
        """Count a connection; return the one that the caller must close for it, if any."""
        own = self._held.setdefault(holder, {})
        own[connection] = None
        self._total += 1
        if len(own) > self._per_holder_max:
            greediest = holder
        elif self._total > self._connections_max:
            greediest = max(self._held, key=lambda held: len(self._held[held]))
        else:
            return None
        self.evictions += 1
        return self._drop_oldest(greediest)

    def remove(self, holder: str, connection: _C) -> None:
        """Forget a connection that has ended, or is counted elsewhere now."""
        own = self._held.get(holder, {})
        if connection not in own:
            return  # it gave way
        del own[connection]
        self._total -= 1
        if not own:
            del self._held[holder]

    def take(self) -> tuple[str, _C]:
        """Return a holder and its oldest connection, and forget that; holders take turns.

        Raises StopIteration if there is none.
        """
        holder = next(iter(self._held))
        oldest = self._drop_oldest(holder)
        if holder in self._held:
            self._held[holder] = self._held.pop(holder)  # its next turn is after all others'
        return holder, oldest

    def _drop_oldest(self, holder: str) -> _C:
        oldest = next(iter(self._held[holder]))
        self.remove(holder, oldest)
        return oldest
