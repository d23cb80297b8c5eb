"""An HTTP client for a single request from a manager to another node's API.

Invariants: the node is untrusted. Any data that it sends, or a closed connection, results in either
a response or `UnavailableError`. The node sees exactly one request, and never has access to the
original client's connection.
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

READ_BYTES_MAX = 256 * 1024
HEAD_BYTES_MAX = 32 * 1024


class NodeCall:
    """One HTTP request to an untrusted node, and its response.

    Call `send`, then `read_head_untrusted`, then iterate over `body_untrusted`.
    """

    def __init__(
        self, node: NodeId, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.writer = writer
        """The raw connection, for forwarding the client's input after an upgrade."""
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
        """Send the request.

        Args:
            method: The HTTP method.
            target: The percent-encoded path and query string.
            headers: The request headers. With a body, they must include `Content-Length` or
                `Transfer-Encoding`.
            body: The chunks of the request body, if any.

        Raises:
            InvalidArgumentError: If the request is not valid HTTP.
        """
        fields = [("Host", self._node), *(headers or {}).items()]
        try:
            with suppress(ConnectionError):  # reported when the response is read
                await self._write(h11.Request(method=method, target=target, headers=fields))
                while body is not None and (chunk := await anext(body, b"")):
                    await self._write(h11.Data(chunk))
                await self._write(h11.EndOfMessage())
        except (h11.LocalProtocolError, UnicodeError) as error:
            raise InvalidArgumentError(f"failed to forward the request: {error}") from error

    async def read_head_untrusted(self) -> tuple[int, dict[str, str]]:
        """Read the response's status line and headers.

        Returns:
            The status code, and the headers by lowercase name. Headers with unprintable values are
            omitted.

        Raises:
            UnavailableError: If the response is missing, truncated or malformed.
        """
        head = await self._next_event()
        if not isinstance(head, h11.Response | h11.InformationalResponse) or (
            head.status_code < HTTPStatus.OK and self._http.their_state is not h11.SWITCHED_PROTOCOL
        ):
            raise UnavailableError(f"node {self._node} did not send a valid response")
        fields = ((name.decode(), value.decode("latin-1")) for name, value in head.headers)
        return head.status_code, {name: value for name, value in fields if value.isprintable()}

    async def body_untrusted(self) -> AsyncGenerator[bytes]:
        """Yield the chunks of the response body, or of the raw stream after an upgrade.

        Raises:
            UnavailableError: If the body is truncated or malformed.
        """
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
            raise UnavailableError(
                f"node {self._node} sent a truncated or malformed response"
            ) from error
        return event


@asynccontextmanager
async def open_node_call(backend: RemoteNodes, node: NodeId) -> AsyncGenerator[NodeCall]:
    """Connect to a node's API for one request, and close the connection on exit.

    Raises:
        ClusterError: If this node is not a manager, or no manager can reach the given node.
    """
    reader, writer = await asyncio.open_unix_connection(
        sock=await backend.connect_node(node), limit=READ_BYTES_MAX
    )
    try:
        yield NodeCall(node, reader, writer)
    finally:
        writer.transport.abort()
