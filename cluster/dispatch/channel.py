"""A bidirectional message stream, and its WebSocket implementation.

Sessions depend only on `Channel`, so they do not import aiohttp and can be tested without sockets.
"""

import asyncio
import socket
import struct
from asyncio import trsock
from enum import IntEnum
from typing import Protocol

import aiohttp
from aiohttp import web
from aiohttp.http import StreamWriter

CLOSE_S = 1.0
"""Timeout for the peer's response to a WebSocket close frame."""
_REASON_BYTES_MAX = 120
"""The reason in a close frame is limited to 123 bytes (RFC 6455, section 5.5)."""
_FINAL_BINARY, _LENGTH_16, _LENGTH_64 = 0x82, 126, 127
"""A frame's first byte, and the lengths that announce a longer field (RFC 6455, section 5.2)."""


USER_TIMEOUT_MS = 10_000
"""Time after which the kernel closes a connection with unacknowledged data (TCP_USER_TIMEOUT).

It detects dead peers on connections that have no application-level heartbeats. TCP keepalive probes
extend it to idle connections. The value is well above a retransmission timeout.
"""
KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S, KEEPALIVE_COUNT = 5, 2, 3


class CloseCode(IntEnum):
    """WebSocket close codes. Those from 4000 are application-defined (RFC 6455, section 7.4.2)."""

    NORMAL = 1000
    GOING_AWAY = 1001
    MALFORMED = 1002
    SUPERSEDED = 4001
    """The node has opened a newer session."""
    REFUSED = 4003
    """The manager rejected the node's connection.

    The node's certificate has expired, its version is unsupported, or it presented an invalid
    one-time ticket for a reverse tunnel.
    """
    REMOVED = 4004
    """The node was removed from the cluster."""
    SILENT = 4008
    """The node missed too many heartbeats."""
    BEHIND = 4009
    """The manager's copy of the cluster state is older than the state the node already received."""
    DUPLICATE = 4010
    """Another host has a session for the same node, and has responded to a challenge."""


class ChannelClosedError(Exception):
    """The channel was closed by the peer or by a network failure."""

    def __init__(self, code: int | None, reason: str) -> None:
        super().__init__(reason or f"closed with code {code}")
        self.code = code


class Channel(Protocol):
    """A bidirectional stream of binary messages that cannot be reopened once closed."""

    async def send(self, *messages: bytes) -> None:
        """Send messages in one write, waiting if the peer reads slowly.

        Raises:
            ChannelClosedError: If the channel is closed.
        """
        ...

    async def receive(self) -> bytes:
        """Wait for the next message and return it.

        Raises:
            ChannelClosedError: If the channel is closed.
        """
        ...

    def read_ahead(self, size_bytes: int) -> None:
        """Read up to `size_bytes` from the network at once, and keep a buffer of that size."""
        ...

    async def close(self, code: CloseCode, reason: str) -> None:
        """Close the channel, and send the code and reason to the peer."""
        ...


class WebSocketChannel:
    """A `Channel` over the client or server side of an aiohttp WebSocket."""

    def __init__(self, websocket: web.WebSocketResponse | aiohttp.ClientWebSocketResponse) -> None:
        self._websocket = websocket
        writer = vars(websocket)["_writer"]
        self._transport: asyncio.Transport = writer.transport
        self._stream = StreamWriter(writer.protocol, asyncio.get_running_loop())

    def read_ahead(self, size_bytes: int) -> None:
        """Enlarge the receive buffer of the TLS connection, for which asyncio has no option."""
        if tls := vars(self._transport)["_ssl_protocol"]:  # None once it is closed
            tls.max_size = size_bytes

    async def send(self, *messages: bytes) -> None:
        """Send binary WebSocket messages.

        aiohttp would write each frame and each large frame's header separately, and mask them.

        Raises:
            ChannelClosedError: If the WebSocket is closed.
        """
        if self._websocket.closed or self._transport.is_closing():
            raise ChannelClosedError(self._websocket.close_code, "the connection is closed")
        frames = b"".join([part for it in messages for part in (_frame_header(len(it)), it)])
        try:
            self._transport.write(frames)
            await self._stream.drain()
        except (OSError, aiohttp.ClientError, RuntimeError) as error:
            raise ChannelClosedError(self._websocket.close_code, str(error)) from error

    async def receive(self) -> bytes:
        """Wait for the next binary WebSocket message and return it.

        Raises:
            ChannelClosedError: If the WebSocket is closed, or the peer sends a text message.
        """
        message = await self._websocket.receive()
        if message.type is aiohttp.WSMsgType.BINARY and isinstance(message.data, bytes):
            return message.data
        reason = message.extra if isinstance(message.extra, str) else ""
        if message.type is aiohttp.WSMsgType.TEXT:
            reason = "unexpected WebSocket text message"
        elif message.type is aiohttp.WSMsgType.ERROR:
            reason = str(self._websocket.exception())
        raise ChannelClosedError(self._websocket.close_code, reason)

    async def close(self, code: CloseCode, reason: str) -> None:
        """Close the WebSocket, truncating the reason to fit and ignoring network errors."""
        try:
            async with asyncio.timeout(2 * CLOSE_S):
                cut = reason.encode()[:_REASON_BYTES_MAX].decode(errors="ignore").encode()
                await self._websocket.close(code=code, message=cut)
        except OSError, aiohttp.ClientError:
            pass


def _frame_header(size_bytes: int) -> bytes:
    """Return the header of a whole binary message without a mask.

    A mask protects proxies that see the plain frames (RFC 6455, section 10.3), and mutual TLS
    admits none. It costs more than the encryption.
    """
    if size_bytes < _LENGTH_16:
        return struct.pack("!BB", _FINAL_BINARY, size_bytes)
    if size_bytes < 2**16:
        return struct.pack("!BBH", _FINAL_BINARY, _LENGTH_16, size_bytes)
    return struct.pack("!BBQ", _FINAL_BINARY, _LENGTH_64, size_bytes)


def notice_dead_peer(tcp: object) -> None:
    """Enable TCP keepalive and a user timeout, so that the kernel detects an unreachable peer.

    Args:
        tcp: The `socket` extra info of an asyncio transport, or a socket. Anything but an IP socket
            is ignored.
    """
    if not isinstance(tcp, trsock.TransportSocket | socket.socket):
        return
    if tcp.family not in {socket.AF_INET, socket.AF_INET6}:
        return
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, USER_TIMEOUT_MS)
    tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_COUNT)
