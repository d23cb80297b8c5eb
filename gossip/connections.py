"""Fair accept queue and connection limits for TCP listeners, also used by `cluster`.

A TLS handshake costs far more than accepting a connection. All pending connections are therefore
accepted at once and then served round-robin by source address, so a client that opens thousands
delays only itself.

A new connection is never rejected. At the limit, the oldest connection of the holder (an address or
a node) with the most connections is closed instead.

An IPv6 client can use every address of its /64, but the nodes of a cluster often share one too.
Both policies therefore choose a /64 first, and then an address within it.

Invariants:
    An `AcceptQueue` holds at most `waiting_max` connections.
    A `ConnectionLimit` holds at most `connections_max` connections, and at most `per_holder_max` of
        one holder.
"""

import asyncio
import socket
from collections.abc import Hashable
from math import ceil

from gossip.messages import Address

BACKLOG = 512
_BATCH = 128
"""Maximum number of connections accepted before yielding to the event loop."""
_IPV4_MAPPED = bytes(10) + b"\xff\xff"


def source_network(holder: str) -> str:
    """Return a key for the /64 of an IPv6 address. Any other holder is returned unchanged."""
    try:
        packed = socket.inet_pton(socket.AF_INET6, holder.partition("%")[0])
    except OSError:
        return holder
    return holder if packed.startswith(_IPV4_MAPPED) else f"{packed[:8].hex()}/64"


class AcceptQueue:
    """A queue of accepted TCP connections, served round-robin by source address."""

    def __init__(self, listener: socket.socket, *, waiting_max: int, defer_accept_s: float) -> None:
        """Start listening on a socket.

        Args:
            listener: Bound, non-blocking TCP socket.
            waiting_max: Maximum number of queued connections.
            defer_accept_s: How long the kernel holds back a connection that has sent no data
                (`TCP_DEFER_ACCEPT`, see tcp(7)).
        """
        self._listener = listener
        self._waiting = ConnectionLimit[tuple[socket.socket, Address]](waiting_max)
        self._latest: socket.socket | None = None
        """The connection that `accept` returned last, until a task claims it."""
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, ceil(defer_accept_s))
        listener.listen(BACKLOG)

    @property
    def shed(self) -> int:
        """The number of connections closed because the queue was full."""
        return self._waiting.evictions

    async def accept(self) -> tuple[socket.socket, Address]:
        """Wait for the next connection, and return its non-blocking socket and source address.

        Always yields to the event loop first, so that a flood cannot starve other tasks.

        Raises:
            OSError: If the process is out of file descriptors, or the client has already
                disconnected.
        """
        await asyncio.sleep(0)
        self._accept_all()
        while not self._waiting:
            await self._until_readable()
            self._accept_all()
        self._latest, address = self._waiting.take()[1]
        return self._latest, address

    def claim(self, connection: socket.socket) -> None:
        """Take ownership of an accepted connection, so that `close` leaves it open.

        The task that serves the connection calls this first, and must close the connection.
        """
        if connection is self._latest:
            self._latest = None

    def close(self) -> None:
        """Close the listening socket and all unclaimed connections.

        A pending `accept` call never returns afterward, and must be canceled.
        """
        if self._listener.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
        while self._waiting:
            self._waiting.take()[1][0].close()
        if self._latest is not None:
            self._latest.close()

    async def _until_readable(self) -> None:
        """Wait until a connection is pending. Does not accept it, so cancellation is safe."""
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
                    return  # serve the queued connections first
                raise

    def _put(self, connection: socket.socket, address: tuple[str, int]) -> None:
        connection.setblocking(False)
        host, port = address[:2]  # IPv6 addresses have four fields
        surplus = self._waiting.add(host, (connection, (host, port)))
        if surplus is not None:
            surplus[0].close()


class ConnectionLimit[C: Hashable]:
    """A limit on open connections that evicts from the client with the most connections.

    Connections are grouped by holder: a source address, or a node ID after authentication.
    """

    def __init__(self, connections_max: int, per_holder_max: int | None = None) -> None:
        """Set the total limit and, optionally, a lower limit for each holder."""
        self._connections_max = connections_max
        self._per_holder_max = per_holder_max or connections_max
        self._held: dict[str, dict[str, dict[C, None]]] = {}
        """Connections by `source_network` and holder, oldest first. `take` rotates both keys."""
        self._total = 0
        self.evictions = 0
        """The number of connections that `add` has evicted."""

    def __len__(self) -> int:
        return self._total

    def add(self, holder: str, connection: C) -> C | None:
        """Register a connection, and evict an older one if a limit is exceeded.

        Returns:
            The evicted connection, which the caller must close, or None.
        """
        own = self._held.setdefault(source_network(holder), {}).setdefault(holder, {})
        own[connection] = None
        self._total += 1
        if len(own) > self._per_holder_max:
            greediest = holder
        elif self._total > self._connections_max:
            holders = max(self._held.values(), key=lambda it: sum(map(len, it.values())))
            greediest = max(holders, key=lambda it: len(holders[it]))
        else:
            return None
        self.evictions += 1
        return self._drop_oldest(greediest)

    def remove(self, holder: str, connection: C) -> None:
        """Unregister a connection. Does nothing if it was already evicted."""
        network = source_network(holder)
        own = self._held.get(network, {}).get(holder, {})
        if connection not in own:
            return  # already evicted
        del own[connection]
        self._total -= 1
        if not own:
            del self._held[network][holder]
        if not self._held[network]:
            del self._held[network]

    def take(self) -> tuple[str, C]:
        """Remove one connection, taking turns among the clients (addresses or nodes) that hold any.

        Returns:
            The client whose turn it is, and its oldest connection.

        Raises:
            StopIteration: If no connection is registered.
        """
        network = next(iter(self._held))
        self._held[network] = holders = self._held.pop(network)  # move to the end of the rotation
        holder = next(iter(holders))
        holders[holder] = holders.pop(holder)
        return holder, self._drop_oldest(holder)

    def _drop_oldest(self, holder: str) -> C:
        oldest = next(iter(self._held[source_network(holder)][holder]))
        self.remove(holder, oldest)
        return oldest
