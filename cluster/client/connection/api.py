"""Blocking HTTP client for the Engine API.

It uses the standard library's `http.client`, because importing aiohttp would take longer than most
CLI commands take to run.

Invariant: only a GET request is ever sent twice. Source: `docs/design/on-disk-layout.md`.
"""

import copy
import http.client
import io
import json
import socket
import ssl
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import cast
from urllib.parse import quote, urlencode

from cluster.client.connection.concurrency import map_concurrently
from cluster.client.connection.endpoint import Endpoint
from cluster.client.connection.pool import ConnectionPool
from cluster.client.connection.ssh_address import LOGIN_TIMEOUT_S
from cluster.client.errors import ApiError, CliError, DaemonUnreachableError
from cluster.formats.engine_api.json_object import JsonObject, decode
from cluster.model.confirmed_stream import CONFIRM, CONTENT_TYPE
from cluster.model.version import VERSION

API_PREFIX = "/v1.51"
RESPONSE_BYTES_MAX = 256 * 1024 * 1024
"""Limit on a response that is not streamed, because it may come from a worker."""
_OK_MAX = 299

type Query = Mapping[str, str | Mapping[str, list[str]]]
"""Query parameters. A value that is a mapping is encoded as Docker's JSON filters."""


class Client:
    """Engine API client that reuses its connections. Thread-safe.

    The request methods share these arguments:

    - `path`: URL path without the API version prefix.
    - `query`: Query parameters.
    - `body`: Bytes, an iterator over the chunks of a tar stream, or a value to send as JSON.
    - `headers`: Additional request headers.

    They raise `ApiError` if the response has an error status, and `DaemonUnreachableError` if the
    connection fails or is interrupted.
    """

    def __init__(
        self,
        host: str,
        certificates: Path | None = None,
        *,
        timeout_s: float | None = None,
        prefix: str = API_PREFIX,
        ssh_options: tuple[str, ...] = (),
        login_timeout_s: int = LOGIN_TIMEOUT_S,
    ) -> None:
        """Configure the client without connecting.

        Args:
            host: URL of the daemon, in one of the forms that `Endpoint` accepts.
            certificates: Directory with the TLS client files. See `Endpoint`.
            timeout_s: Timeout of each socket operation, or None to wait indefinitely.
            prefix: API version prefix of every path.
            ssh_options: See `Endpoint`.
            login_timeout_s: See `Endpoint`.

        Raises:
            CliError: If the URL is invalid or the TLS files cannot be loaded.
        """
        self.host = host
        """URL of the daemon."""
        self._prefix = prefix
        self._endpoint = Endpoint(host, certificates, ssh_options, login_timeout_s)
        self._timeout_s = timeout_s
        self._headers: Callable[[], Mapping[str, str]] = dict
        self._pool = ConnectionPool()

    def connect(self) -> None:
        """Open a connection for the next request, unless one is idle. ssh may ask for a password.

        Raises:
            DaemonUnreachableError: If the connection, the SSH login or the TLS handshake fails.
        """
        self._pool.put(self._pool.take() or self._connect())

    def close(self) -> None:
        """Stop keeping connections open, also in the copies of this client."""
        self._pool.close()

    def with_headers(self, headers: Callable[[], Mapping[str, str]]) -> Client:
        """Return a client that calls `headers` before each request, and sends the result too."""
        other = copy.copy(self)
        other._headers = headers  # noqa: SLF001
        return other

    def with_timeout(self, timeout_s: float) -> Client:
        """Return a client for the same daemon with another timeout for each socket operation."""
        other = copy.copy(self)
        other._timeout_s = timeout_s  # noqa: SLF001
        return other

    def get(
        self, path: str, query: Query | None = None, headers: Mapping[str, str] | None = None
    ) -> JsonObject:
        """Send a GET request and return the JSON response. See `Client` for the arguments."""
        return self._call("GET", path, query, headers=headers)

    def get_all(self, *requests: tuple[str, Query | None]) -> list[JsonObject]:
        """Send a GET request for each path and query concurrently, and return the responses."""
        return self.read_each(lambda request: self.get(*request), requests)

    def read_each[Item, Result](
        self, read: Callable[[Item], Result], items: Iterable[Item]
    ) -> list[Result]:
        """Call a function that reads from this daemon for each item, concurrently if possible."""
        self.connect()  # only this thread can log in
        if self._endpoint.uses_ssh_sessions():  # beyond sshd's `MaxSessions`, each needs a login
            return [read(item) for item in items]
        return map_concurrently(read, items)

    def find(self, path: str) -> JsonObject | None:
        """Like `get`, but return None if the object does not exist."""
        try:
            return self.get(path)
        except ApiError as error:
            if error.status != http.client.NOT_FOUND:
                raise
            return None

    def post(
        self,
        path: str,
        query: Query | None = None,
        body: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> JsonObject:
        """Send a POST request and return the JSON response. See `Client` for the arguments."""
        return self._call("POST", path, query, body, headers)

    def delete(self, path: str, query: Query | None = None) -> JsonObject:
        """Send a DELETE request and return the JSON response."""
        return self._call("DELETE", path, query)

    @contextmanager
    def stream(
        self,
        path: str,
        query: Query | None = None,
        *,
        method: str = "GET",
        body: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> Generator[http.client.HTTPResponse]:
        """Send a request and yield the open response, so that its body can be read incrementally.

        See `Client` for the arguments.

        Raises:
            ApiError: If the response has an error status.
            DaemonUnreachableError: If the connection fails or is interrupted.
        """
        connection = self._pool.take()
        may_repeat = connection is not None and method == "GET"
        connection = connection or self._connect()
        response: http.client.HTTPResponse | None = None
        try:
            try:
                response = self._send(connection, method, path, query, body=body, headers=headers)
            except DaemonUnreachableError as error:
                if not may_repeat or isinstance(error.__cause__, TimeoutError):
                    raise
            if response is None:  # not in the handler, which would hide Ctrl-C from `SshTunnel`
                connection.close()  # the daemon closed it while the request was on its way
                connection = self._connect()
                response = self._send(connection, method, path, query, body=body, headers=headers)
            yield _successful(response)
        except (
            http.client.HTTPException,
            ConnectionResetError,
            TimeoutError,
            ssl.SSLError,
        ) as error:
            raise self._connection_lost(error) from error
        finally:
            if response is not None and _is_complete(response, body):
                self._pool.put(connection)
            else:
                connection.close()

    def request(
        self,
        method: str,
        path: str,
        query: Query | None = None,
        body: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> bytes:
        """Send a request and return the undecoded response body. See `Client` for the arguments."""
        with self.stream(path, query, method=method, body=body, headers=headers) as response:
            content = response.read(RESPONSE_BYTES_MAX)
            if len(content) == RESPONSE_BYTES_MAX:
                response.close()
                raise CliError(f"invalid response to {method} {path}: it is too large")
            return content + response.read()  # only this call notices a truncated body

    def upgrade(self, path: str, query: Query | None = None, body: object = None) -> socket.socket:
        """Send a POST request with `Upgrade: tcp` and return the hijacked connection.

        The caller must close the socket. See `Client` for the arguments.
        """
        query = {**(query or {}), CONFIRM: "1"}
        return self._detach("POST", path, query, body, {"Connection": "Upgrade", "Upgrade": "tcp"})

    def subscribe(self, path: str, query: Query | None = None) -> socket.socket:
        """Send a GET request and return its connection, positioned at the response body.

        This lets an event loop wait for activity on an endless response such as `/events`. The
        chunked encoding is not removed. The caller must close the socket.
        """
        return self._detach("GET", path, query, None, {})

    def _detach(
        self, method: str, path: str, query: Query | None, body: object, headers: Mapping[str, str]
    ) -> socket.socket:
        """Send a request, read the response headers, and return the blocking socket."""
        connection = http.client.HTTPConnection("localhost")
        connection.response_class = _UnbufferedResponse
        with self._endpoint.connect(can_half_close=True) as detached:
            connection.sock = detached.dup()
            try:
                with self._send(
                    connection, method, path, query, body=body, headers=headers
                ) as head:
                    kind = _successful(head).getheader("Content-Type")
            except (http.client.HTTPException, OSError) as error:
                raise self._connection_lost(error) from error
            finally:
                connection.close()
            if "Upgrade" in headers and kind != CONTENT_TYPE:
                raise CliError("failed to open a stream: the daemon does not mark its end")
            return detached.dup()  # `dup` also restores blocking mode

    def _call(
        self,
        method: str,
        path: str,
        query: Query | None = None,
        body: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> JsonObject:
        content = self.request(method, path, query, body, headers)
        try:
            return decode(content) if content else JsonObject(None)
        except ValueError as error:  # a manager forwards the responses of workers unchanged
            raise CliError(f"invalid response to {method} {path}: expected JSON") from error

    def _connection_lost(self, error: Exception) -> DaemonUnreachableError:
        is_cut = isinstance(error, http.client.IncompleteRead)
        why = "the response is incomplete; check the node's log" if is_cut else error
        return DaemonUnreachableError(f"lost the connection to the daemon at {self.host}: {why}")

    def _connect(self) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("localhost")
        connection.response_class = _StrictResponse
        connection.sock = self._endpoint.connect()
        return connection

    def _send(
        self,
        connection: http.client.HTTPConnection,
        method: str,
        path: str,
        query: Query | None,
        *,
        body: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> http.client.HTTPResponse:
        sent = {"User-Agent": f"hivewire/{VERSION}", **self._headers(), **(headers or {})}
        payload: bytes | Iterator[bytes] | None = None
        if isinstance(body, bytes):
            payload, sent["Content-Type"] = body, "application/octet-stream"
        elif isinstance(body, Iterator):
            payload, sent["Content-Type"] = cast("Iterator[bytes]", body), "application/x-tar"
        elif body is not None:
            payload = json.dumps(body).encode()
            sent["Content-Type"] = "application/json"
        connection.sock.settimeout(self._timeout_s)
        try:
            with suppress(BrokenPipeError):  # rejected early: the response contains the error
                connection.request(method, self._prefix + path + _encode(query), payload, sent)
            return connection.getresponse()
        except OSError as error:
            raise self._connection_lost(error) from error


def _successful(response: http.client.HTTPResponse) -> http.client.HTTPResponse:
    if response.status > _OK_MAX:
        raise ApiError(response.status, _message(response))
    return response


def _is_complete(response: http.client.HTTPResponse, request_body: object) -> bool:
    """Return whether no part of a request or its response can be left in the connection."""
    is_request_read = request_body is None or response.status <= _OK_MAX
    return is_request_read and response.isclosed() and response.length == 0


class _StrictResponse(http.client.HTTPResponse):
    """Response whose `readline` fails, as `read` does, if the body is cut between two chunks."""

    def peek(self, n: int = -1) -> bytes:
        self.read1(0)  # raises the error that `peek` would ignore
        return super().peek(n)


class _UnbufferedResponse(http.client.HTTPResponse):
    """Response that reads no further than its headers, leaving the rest in the socket."""

    def begin(self) -> None:
        self.fp = io.BufferedReader(self.fp.detach(), buffer_size=1)
        super().begin()


def segment(name: str) -> str:
    """Percent-encode a name for use as one segment of a URL path."""
    return quote(name, safe="")


def _encode(query: Query | None) -> str:
    if not query:
        return ""
    values = {
        key: value if isinstance(value, str) else json.dumps(_filters(value))
        for key, value in query.items()
    }
    return "?" + urlencode(values)


def _filters(values: Mapping[str, list[str]]) -> dict[str, dict[str, bool]]:
    return {key: dict.fromkeys(names, True) for key, names in values.items()}


def _message(response: http.client.HTTPResponse) -> str:
    with response:  # a bounded read does not close it
        body = response.read(RESPONSE_BYTES_MAX)
    try:
        return decode(body).text("message") or response.reason
    except ValueError:
        return body.decode("utf-8", "replace").strip() or response.reason
