"""Connects a manager to the API of any node, without requiring an open port on the node.

    client ─► manager A ─► manager B ── session: DialBack(ticket) ──► node
                           manager B ◄─ new connection, with ticket ── node ─► its API socket

`TunnelBroker` runs on the manager that holds the node's session (B). `NodeConnector` finds that
manager from A, which may be B itself. Bulk data never shares a connection with heartbeats.

Invariant: a ticket is valid once, and only with the certificate of the node that it was sent to.
"""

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
"""How long a manager waits for a node to open the reverse tunnel that it requested.

Another manager may be waiting for this tunnel in `http_client.connect`, so this must be shorter
than that function's timeout.
"""
SEARCH_S, SEARCH_AGAIN_S = 3.0, 0.25
"""Timeout and retry interval for finding the manager that a node is connected to.

The search is retried because the node may be switching from one manager to another.
"""


class TunnelBroker:
    """Opens reverse tunnels to the nodes that have a session with this manager."""

    def __init__(self, request_tunnel: Callable[[NodeId, DialBack], Awaitable[None]]) -> None:
        """Create a broker that sends requests with `SessionServer.request_tunnel`."""
        self._request_tunnel = request_tunnel
        self._pending: dict[tuple[NodeId, str], asyncio.Future[socket.socket]] = {}
        self._open = Counter[NodeId]()

    async def connect(self, node: NodeId) -> socket.socket:
        """Return a socket connected to the node's API. The caller must close it.

        Raises:
            NotFoundError: If the node has no session with this manager.
            FailedPreconditionError: If the tunnel limit is reached.
            UnavailableError: If the node does not open the tunnel in time.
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
        except TimeoutError, ChannelClosedError:
            raise UnavailableError(f"node {node} did not open a reverse tunnel in time") from None
        finally:
            self._pending.pop((node, ticket), None)

    async def accept(self, node: NodeId, ticket: str, channel: Channel) -> None:
        """Serve a tunnel that a node has opened, until it closes.

        Args:
            node: The authenticated node.
            ticket: The ticket that the node presented. The channel is closed if it is invalid.
            channel: The node's WebSocket.
        """
        pending = self._pending.pop((node, ticket), None)
        if pending is None or pending.done():
            await channel.close(CloseCode.REFUSED, "unknown or expired tunnel ticket")
            return
        ours, theirs = socket.socketpair()
        pending.set_result(theirs)
        self._open[node] += 1
        try:
            await splice(channel, ours, is_client=True)
        finally:
            self._open -= Counter([node])


class NodeConnector:
    """Connects to any node's API, through whichever manager holds the node's session."""

    def __init__(
        self,
        own: TunnelBroker,
        others: Callable[[], Sequence[ManagerAddress]],
        connect_through: Callable[[ManagerAddress, NodeId], Awaitable[Channel]],
    ) -> None:
        """Create the connector. Connections through other managers require `run`.

        Args:
            own: This manager's broker.
            others: Returns the other managers that are reachable.
            connect_through: Opens a channel to a node through another manager.
        """
        self._own = own
        self._others = others
        self._connect_through = connect_through
        self._group = TaskGroup()
        self._splices: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Forward the data of tunnels that go through other managers, until canceled."""
        async with TaskGroup() as group:
            self._group = group
            await asyncio.get_running_loop().create_future()

    async def connect(self, node: NodeId, name: str) -> socket.socket:
        """Return a socket connected to the node's API. The caller must close it.

        Args:
            node: The node's ID.
            name: Its name, for the error.

        Raises:
            FailedPreconditionError: If the tunnel limit is reached.
            UnavailableError: If no manager can reach the node.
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
            f"no manager can reach node {name}: check its state with `hivewire node ls`, and run "
            "`sudo hivewire doctor` on that host"
        )

    async def _through(self, manager: ManagerAddress, node: NodeId) -> socket.socket:
        if len(self._splices) >= DIAL_BACKS_MAX:
            raise _too_many()
        channel = await self._connect_through(manager, node)
        if not self._group.is_open:
            await channel.close(CloseCode.GOING_AWAY, "")
            raise UnavailableError("this manager is stopping")
        ours, theirs = socket.socketpair()
        task = self._group.create_task(splice(channel, ours, is_client=True))
        self._splices.add(task)
        task.add_done_callback(self._splices.discard)
        return theirs


def _too_many() -> FailedPreconditionError:
    return FailedPreconditionError(
        f"too many connections to nodes: a manager allows at most {NODE_DIAL_BACKS_MAX} per "
        f"node and {DIAL_BACKS_MAX} in total. Close some exec sessions or port forwards"
    )
