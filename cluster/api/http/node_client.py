"""One HTTP exchange with the API of another node, over a connection that the managers made.

Invariant: the node is not trusted. Whatever it sends, or fails to send, is an answer or
Unavailable; it sees one request, and never the connection of the client.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus

import h11

from cluster.api.backend.remote_nodes import RemoteNodes
from cluster.model.errors import InvalidArgumentError, UnavailableError
from cluster.model.ids import NodeId

READ_BYTES_MAX = 64 * 1024
HEAD_BYTES_MAX = 32 * 1024


class NodeCall:
    """`send` a request, `read_head_untrusted`, then read the `body_untrusted`."""

    def __init__(
        self, node: NodeId, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.writer = writer
        """For the client's bytes after an upgrade."""
        self._node = node
        self._reader = reader
        self._http = h11.Connection(h11.CLIENT, HEAD_BYTES_MAX)

    async def send(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str] | None = None,
        body: AsyncIterator[bytes] | None = None,
    ) -> None:
        """Send the request. target: path and query, encoded. headers: frame the body, if any.

        Raises:
            Invalid: it cannot be written as HTTP.
        """
        fields = [("Host", self._node), *(headers or {}).items()]
        try:
            with suppress(ConnectionError):  # its answer says why, or the lack of one
                await self._write(h11.Request(method=method, target=target, headers=fields))
                while body is not None and (chunk := await anext(body, b"")):
                    await self._write(h11.Data(chunk))
                await self._write(h11.EndOfMessage())
        except (h11.LocalProtocolError, UnicodeError) as error:
            raise InvalidArgumentError(f"the request cannot be passed on: {error}") from error

    async def read_head_untrusted(self) -> tuple[int, dict[str, str]]:
        """Return the answer's status, and its printable headers by lower-case name."""
        head = await self._next_event()
        if not isinstance(head, h11.Response | h11.InformationalResponse) or (
            head.status_code < HTTPStatus.OK and self._http.their_state is not h11.SWITCHED_PROTOCOL
        ):
            raise UnavailableError(f"node {self._node} did not answer")
        fields = ((name.decode(), value.decode("latin-1")) for name, value in head.headers)
        return head.status_code, {name: value for name, value in fields if value.isprintable()}

    async def body_untrusted(self) -> AsyncGenerator[bytes]:
        """Yield the answer's body; after an upgrade, all that the node sends."""
        if self._http.their_state is h11.SWITCHED_PROTOCOL:
            yield self._http.trailing_data[0]
            while data := await self._read():
                yield data
            return
        while isinstance(event := await self._next_event(), h11.Data):
            yield bytes(event.data)

    async def _write(self, event: h11.Request | h11.Data | h11.EndOfMessage) -> None:
        self.writer.write(self._http.send(event))
        await self.writer.drain()

    async def _read(self) -> bytes:
        try:
            return await self._reader.read(READ_BYTES_MAX)
        except ConnectionError:
            return b""

    async def _next_event(self) -> object:
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                self._http.receive_data(await self._read())
        except h11.RemoteProtocolError as error:
            raise UnavailableError(f"node {self._node} broke off its answer") from error
        return event


@asynccontextmanager
async def open_node_call(backend: RemoteNodes, node: NodeId) -> AsyncGenerator[NodeCall]:
    """Lend an exchange with a node. Raises ClusterError, see `RemoteNodes.connect_node`."""
    reader, writer = await asyncio.open_unix_connection(sock=await backend.connect_node(node))
    try:
        yield NodeCall(node, reader, writer)
    finally:
        writer.transport.abort()
