"""A manager's HTTP client for another node's API.

`NodeCall` is a single request. `NodeApi` uses it for JSON routes, whose responses it bounds and
decodes with type checks.

Invariants: the node is untrusted. Any data that it sends, or a closed connection, results in either
a response or `UnavailableError`. The node sees exactly one request, and never has access to the
original client's connection.
"""

import asyncio
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus

import h11
import msgspec

from cluster.aio.task_group import ungrouped
from cluster.api.backend.remote_nodes import RemoteNodes
from cluster.model.errors import ConflictError, InvalidArgumentError, UnavailableError
from cluster.model.ids import NodeId
from cluster.model.node import Node, node_name
from cluster.model.syntax.text import loggable

READ_BYTES_MAX = 256 * 1024
CHUNKS_PER_TURN_MAX = 64
"""Limit on the chunks of a response in one turn of the event loop. One read can hold 40,000."""
HEAD_BYTES_MAX = 32 * 1024

RESPONSE_BYTES_MAX = 8 * 1024 * 1024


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
        headers = {name: value for name, value in fields if value.isprintable()}
        # RFC 9112, section 6.3. A client's next request would wait for the rest of this response.
        if "content-length" in headers and "transfer-encoding" in headers:
            raise UnavailableError(f"node {self._node} sent a response of ambiguous length")
        return head.status_code, headers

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
        chunks = 0
        while isinstance(event := await self._next_event(), h11.Data):
            yield bytes(event.data)
            chunks += 1
            if chunks % CHUNKS_PER_TURN_MAX == 0:
                await asyncio.sleep(0)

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
    async with _call_over(await backend.connect_node(node), node) as call:
        yield call


@asynccontextmanager
async def _call_over(connection: socket.socket, node: NodeId) -> AsyncGenerator[NodeCall]:
    reader, writer = await asyncio.open_unix_connection(sock=connection, limit=READ_BYTES_MAX)
    try:
        yield NodeCall(node, reader, writer)
    finally:
        writer.transport.abort()


class _ErrorBody(msgspec.Struct):
    message: str


class NodeApi:
    """A client for one node's API.

    Methods raise `ClusterError`, never an exception group.
    """

    def __init__(
        self, backend: RemoteNodes, node: Node, bytes_max: int = RESPONSE_BYTES_MAX
    ) -> None:
        self.id = node.id
        self.name = node_name(node)
        self._backend = backend
        self._bytes_max = bytes_max

    async def get[T](self, path: str, kind: type[T]) -> T:
        """Send a GET request, and return the JSON response decoded as `kind`."""
        async with self.request("GET", path) as body:
            return await self.decode_untrusted(body, kind)

    async def post(self, path: str, value: object) -> None:
        """Send a POST request with `value` as its JSON body."""
        async with self.request("POST", path, _json_body(value), "application/json"):
            pass

    async def call[T](self, path: str, value: object, kind: type[T]) -> T:
        """Send a POST request with a JSON body, and return the JSON response.

        Args:
            path: The percent-encoded path and query string.
            value: The request body.
            kind: The type as which the response is decoded.
        """
        async with self.request("POST", path, _json_body(value), "application/json") as body:
            return await self.decode_untrusted(body, kind)

    @asynccontextmanager
    async def request(
        self,
        method: str,
        path: str,
        body: AsyncIterator[bytes] | None = None,
        content_type: str = "application/octet-stream",
    ) -> AsyncGenerator[AsyncIterator[bytes]]:
        """Send a request to the node, and yield an iterator over the response body.

        Args:
            method: The HTTP method.
            path: The percent-encoded path and query string.
            body: The chunks of the request body, if any.
            content_type: The content type of `body`.

        Raises:
            ConflictError: If the node responds with a status other than 200.
            UnavailableError: If the connection fails or the response is invalid.
        """
        headers = {"Transfer-Encoding": "chunked", "Content-Type": content_type} if body else {}
        async with _call_over(await self._connect(), self.id) as call:
            with ungrouped():
                # A node whose disk is full responds during the upload.
                async with asyncio.TaskGroup() as group:
                    sending = group.create_task(call.send(method, path, headers, body))
                    status = await self._status(call)
                    sending.cancel()
            if status != HTTPStatus.OK:
                error_body = await self.decode_untrusted(self._body(call), _ErrorBody)
                raise ConflictError(f"node {self.name}: {loggable(error_body.message)}")
            yield self._body(call)

    async def read_untrusted(self, body: AsyncIterator[bytes]) -> bytes:
        """Read a whole response body.

        Raises:
            UnavailableError: If the body is truncated or exceeds the client's `bytes_max`.
        """
        data = bytearray()
        async for chunk in body:
            data += chunk
            if len(data) > self._bytes_max:
                raise UnavailableError(f"node {self.name} sent an oversized response")
        return bytes(data)

    async def decode_untrusted[T](self, body: AsyncIterator[bytes], kind: type[T]) -> T:
        """Read a JSON response body and decode it as `kind`.

        Raises:
            UnavailableError: If the body is invalid or exceeds the client's `bytes_max`.
        """
        data = await self.read_untrusted(body)
        try:
            return msgspec.json.decode(data, type=kind)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise UnavailableError(f"node {self.name} sent an invalid response") from error

    async def _connect(self) -> socket.socket:
        """Connect to the node. A tunnel to this very node would double the cost of a transfer.

        `open_node_call` needs the tunnel even then, because its callers go on writing after the
        response has begun. If the node stops reading, asyncio would discard the unread output.
        """
        if self.id == self._backend.membership().node:
            return await self._backend.connect_own_api()
        return await self._backend.connect_node(self.id)

    async def _status(self, call: NodeCall) -> int:
        try:
            status, _ = await call.read_head_untrusted()
        except UnavailableError as error:
            raise self._disconnected() from error
        return status

    async def _body(self, call: NodeCall) -> AsyncIterator[bytes]:
        try:
            async for chunk in call.body_untrusted():
                yield chunk
        except UnavailableError as error:
            raise self._disconnected() from error

    def _disconnected(self) -> UnavailableError:
        return UnavailableError(
            f"lost the connection to node {self.name}: its daemon or this manager's has stopped, "
            "or their link has failed. See both daemons' logs"
        )


async def _json_body(value: object) -> AsyncIterator[bytes]:
    yield msgspec.json.encode(value)
