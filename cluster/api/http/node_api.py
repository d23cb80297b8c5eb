"""A manager's client for the JSON routes of another node's API.

Nodes are untrusted, so their responses are bounded and decoded with type checks.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import TypeVar

import msgspec

from cluster.aio.task_group import TaskGroup
from cluster.api.backend.remote_nodes import RemoteNodes
from cluster.api.http.node_client import NodeCall, open_node_call
from cluster.model.errors import ConflictError, UnavailableError
from cluster.model.node import Node, node_name
from cluster.model.text import loggable

RESPONSE_BYTES_MAX = 8 * 1024 * 1024
_T = TypeVar("_T")


class _ErrorBody(msgspec.Struct):
    message: str


class NodeApi:
    """A client for one node's API.

    Methods raise `ClusterError`, possibly inside an exception group.
    """

    def __init__(
        self, backend: RemoteNodes, node: Node, bytes_max: int = RESPONSE_BYTES_MAX
    ) -> None:
        self.id = node.id
        self.name = node_name(node)
        self._backend = backend
        self._bytes_max = bytes_max

    async def get(self, path: str, kind: type[_T]) -> _T:
        """Send a GET request, and return the JSON response decoded as `kind`."""
        async with self.request("GET", path) as body:
            return await self.decode_untrusted(body, kind)

    async def post(self, path: str, value: object) -> None:
        """Send a POST request with `value` as its JSON body."""
        async with self.request("POST", path, _json_body(value), "application/json"):
            pass

    async def call(self, path: str, value: object, kind: type[_T]) -> _T:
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
        async with open_node_call(self._backend, self.id) as call:
            async with TaskGroup() as group:  # a node whose disk is full responds during the upload
                sending = group.create_task(call.send(method, path, headers, body))
                try:
                    status, _ = await call.read_head_untrusted()
                except UnavailableError as error:
                    raise self._disconnected() from error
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

    async def decode_untrusted(self, body: AsyncIterator[bytes], kind: type[_T]) -> _T:
        """Read a JSON response body and decode it as `kind`.

        Raises:
            UnavailableError: If the body is invalid or exceeds the client's `bytes_max`.
        """
        data = await self.read_untrusted(body)
        try:
            return msgspec.json.decode(data, type=kind)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise UnavailableError(f"node {self.name} sent an invalid response") from error

    async def _body(self, call: NodeCall) -> AsyncIterator[bytes]:
        try:
            async for chunk in call.body_untrusted():
                yield chunk
        except UnavailableError as error:
            raise self._disconnected() from error

    def _disconnected(self) -> UnavailableError:
        return UnavailableError(
            f"lost the connection to node {self.name}: see that node's daemon log for the cause"
        )


async def _json_body(value: object) -> AsyncIterator[bytes]:
    yield msgspec.json.encode(value)
