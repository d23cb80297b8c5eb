"""Connects a manager to the API of any node, although nodes open no port for that.

    client ─► manager A ─► manager B ── session: DialBack(ticket) ──► node
                           manager B ◄─ new connection, with ticket ── node ─► its API's socket

`TunnelBroker` is the part of the manager that has the node's session (B); `NodeConnector` finds that
manager (A, which may be B itself). Bulk data never shares a connection with heartbeats.

Invariant: a ticket is good once, and only with the certificate of the node that it was sent to.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from cluster.aio.task_group import TaskGroup
from cluster.dispatch.channel import Channel, ChannelClosedError, CloseCode
from cluster.dispatch.connections import DIAL_BACKS_MAX, NODE_DIAL_BACKS_MAX
from cluster.dispatch.messages import DialBack, ManagerAddress
from cluster.dispatch.splice import splice
from cluster.model.errors import FailedPreconditionError, NotFoundError, UnavailableError
from cluster.model.ids import NodeId

DIAL_S = 3.0
"""How long a node may take to dial back; below what `calls.connect` waits for a manager."""
SEARCH_S, SEARCH_AGAIN_S = 3.0, 0.25
"""How long, and how often, a node is looked for that may be between two sessions."""


class TunnelBroker:
    """Connections to the nodes that have their session with this manager."""

    def __init__(self, request_tunnel: Callable[[NodeId, DialBack], Awaitable[None]]) -> None:
        """ask: see `SessionServer.request_tunnel`."""
        self._request_tunnel = request_tunnel
        self._pending: dict[tuple[NodeId, str], asyncio.Future[socket.socket]] = {}
        self._open = Counter[NodeId]()

    async def connect(self, node: NodeId) -> socket.socket:
        """Return a socket that leads to the node's API; the caller closes it.

        Raises:
            NotFound: the node has no session here.
            FailedPrecondition: its release is too old, or there are too many connections.
            Unavailable: it did not dial back.
        """
        counts = self._open + Counter(asked for asked, _ in self._pending)
        if counts[node] >= NODE_DIAL_BACKS_MAX or counts.total() >= DIAL_BACKS_MAX:
            raise _too_many()
        ticket = secrets.token_hex()
        pending = self._pending[node, ticket] = asyncio.Future[socket.socket]()
        try:
            async with asyncio.timeout(DIAL_S):
                await self._request_tunnel(node, DialBack(ticket))
                return await pending
        except (TimeoutError, ChannelClosedError):
            raise UnavailableError(f"node {node} did not dial back") from None
        finally:
            self._pending.pop((node, ticket), None)

    async def accept(self, node: NodeId, ticket: str, channel: Channel) -> None:
        """Serve the connection of a node that has dialled back, until it ends."""
        pending = self._pending.pop((node, ticket), None)
        if pending is None or pending.done():
            await channel.close(CloseCode.REFUSED, "nobody waits for this connection")
            return
        ours, theirs = socket.socketpair()
        pending.set_result(theirs)
        self._open[node] += 1
        try:
            await splice(channel, ours, is_client=True)
        finally:
            self._open -= Counter([node])


class NodeConnector:
    """Connections to all nodes, through whichever manager has their session. `run` it."""

    def __init__(
        self,
        own: TunnelBroker,
        others: Callable[[], Sequence[ManagerAddress]],
        connect_through: Callable[[ManagerAddress, NodeId], Awaitable[Channel]],
    ) -> None:
        """others: the other managers that are reachable. connect_through: see `Peers`."""
        self._own = own
        self._others = others
        self._connect_through = connect_through
        self._group: TaskGroup | None = None
        self._splices: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Own the connections through other managers, until cancelled."""
        async with TaskGroup() as group:
            self._group = group
            try:
                await asyncio.get_running_loop().create_future()
            finally:
                self._group = None

    async def connect(self, node: NodeId) -> socket.socket:
        """Return a socket that leads to the node's API; the caller closes it.

        Raises:
            ClusterError: no manager reaches the node; or see `TunnelBroker.connect`.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + SEARCH_S
        while loop.time() < deadline:
            with suppress(NotFoundError, UnavailableError):
                return await self._own.connect(node)
            for manager in self._others():
                with suppress(NotFoundError, UnavailableError):
                    return await self._through(manager, node)
            await asyncio.sleep(SEARCH_AGAIN_S)
        raise UnavailableError(
            f"no manager reaches node {node}: `hivewire node ls` shows its state, "
            "`hivewire doctor` on that machine the reason"
        )

    async def _through(self, manager: ManagerAddress, node: NodeId) -> socket.socket:
        if len(self._splices) >= DIAL_BACKS_MAX:
            raise _too_many()
        channel = await self._connect_through(manager, node)
        if self._group is None:
            await channel.close(CloseCode.GOING_AWAY, "")
            raise UnavailableError("this manager is stopping")
        ours, theirs = socket.socketpair()
        task = self._group.create_task(splice(channel, ours, is_client=True))
        self._splices.add(task)
        task.add_done_callback(self._splices.discard)
        return theirs


def _too_many() -> FailedPreconditionError:
    return FailedPreconditionError(
        f"a manager holds at most {NODE_DIAL_BACKS_MAX} connections to one node, and "
        f"{DIAL_BACKS_MAX} to all: end some commands or forwarded connections"
    )
