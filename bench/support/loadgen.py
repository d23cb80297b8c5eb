"""A closed-loop HTTP/1.1 load generator with keep-alive and minimal overhead.

hivewire and its peers get the same client. It shares the host with the servers, so the rates are
suitable for ratios but do not show a server's capacity.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

RequestBuilder = Callable[[int], bytes]
"""A function that returns the complete HTTP request for a sequence number."""


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The request count, rate and latency percentiles of one run."""

    count: int
    per_second: float
    p50_ms: float
    p99_ms: float

    def __str__(self) -> str:
        return f"{self.per_second:,.0f}/s, p50 {self.p50_ms:.1f} ms, p99 {self.p99_ms:.1f} ms"


def post(path: str, body: bytes) -> bytes:
    """Return the bytes of an HTTP/1.1 POST request."""
    head = f"POST {path} HTTP/1.1\r\nHost: bench\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body


async def run(
    host: str, port: int, request: RequestBuilder, *, clients: int, seconds: float
) -> LoadResult:
    """Send requests in a closed loop, and return their rate and latencies.

    Args:
        host: Server address.
        port: Server port.
        request: Function that builds each request.
        clients: Number of concurrent connections.
        seconds: Duration of the run.

    Raises:
        RuntimeError: If a response status is not 200, or the server closes a connection.
    """
    loop = asyncio.get_running_loop()
    latencies: list[float] = []
    numbers = iter(range(1 << 62))
    begin = time.perf_counter()
    running: list[_Client] = []
    for _ in range(clients):
        client = _Client(lambda: request(next(numbers)), latencies, end=begin + seconds)
        await loop.create_connection(lambda protocol=client: protocol, host, port)  # type: ignore[misc]
        running.append(client)
    for client in running:
        await client.ended
    took = time.perf_counter() - begin
    latencies.sort()
    return LoadResult(
        count=len(latencies),
        per_second=len(latencies) / took,
        p50_ms=latencies[len(latencies) // 2] * 1000,
        p99_ms=latencies[int(len(latencies) * 0.99)] * 1000,
    )


class _Client(asyncio.Protocol):
    """One connection, which sends the next request after each complete response.

    It is an `asyncio.Protocol` because streams and a task per client would double the overhead.
    """

    def __init__(self, request: Callable[[], bytes], latencies: list[float], *, end: float) -> None:
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._request = request
        self._latencies = latencies
        self._end = end
        self._received = b""
        self._sent_at = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._send()

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, found, body = self._received.partition(b"\r\n\r\n")
        if not found or len(body) < _content_length(head):
            return
        if b" 200 " not in head.partition(b"\r\n")[0] + b" ":
            self._finish(RuntimeError(f"unexpected response: {self._received[:200]!r}"))
            return
        self._received = b""
        self._latencies.append(time.perf_counter() - self._sent_at)
        self._send()

    def connection_lost(self, exc: Exception | None) -> None:
        self._finish(exc or RuntimeError("the server closed the connection"))

    def _send(self) -> None:
        self._sent_at = time.perf_counter()
        if self._sent_at < self._end:
            self._transport.write(self._request())
        else:
            self._finish(None)

    def _finish(self, error: Exception | None) -> None:
        if not self.ended.done():
            self._transport.close()
            if error is None:
                self.ended.set_result(None)
            else:
                self.ended.set_exception(error)


def _content_length(head: bytes) -> int:
    return int(head.lower().partition(b"content-length:")[2].partition(b"\r\n")[0])
