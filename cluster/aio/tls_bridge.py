"""Bridges a TLS connection to a plain unix socket, keeping half-closed connections open.

`echo x | docker exec -i ...` ends its input with close_notify and still expects output, as TLS 1.3
allows (RFC 8446, section 6.1). asyncio's TLS closes both directions then, so both the API's TCP
port and our own client use this instead.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import suppress

from cluster.aio.connection import wait_for_shutdown
from cluster.aio.task_group import TaskGroup

READ_BYTES_MAX = 64 * 1024
LINGER_S = 5.0
"""How long the peer may take to close: closing first resets what it has not read yet."""


class TlsBridge:
    """One connection: `handshake`, then `bridge`. The caller closes both sockets."""

    def __init__(self, tcp: socket.socket, context: ssl.SSLContext, host: str | None) -> None:
        """host: the name that the server must prove; None: this side is the server."""
        tcp.setblocking(False)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._tcp = tcp
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, host is None, host)

    async def handshake(self) -> bytes:
        """Return the peer's certificate (DER). Raises OSError."""
        while True:
            try:
                self._tls.do_handshake()
                return self._tls.getpeercert(binary_form=True) or b""
            except ssl.SSLWantReadError:
                pass
            finally:
                await self._flush()  # also the alert that tells the peer why not
            self._incoming.write(await self._receive())

    async def bridge(self, plain: socket.socket) -> None:
        """Copy both ways until either side has gone."""
        plain.setblocking(False)
        try:
            async with TaskGroup() as group:
                decrypting = group.create_task(self._decrypt(plain))
                await asyncio.sleep(0)  # lets it take what came with the handshake, see `_read_all`
                await self._encrypt(plain)
                await wait_for_shutdown(plain)
                self._tcp.shutdown(socket.SHUT_WR)
                await asyncio.wait_for(decrypting, LINGER_S)
        except* OSError:
            pass

    async def _encrypt(self, plain: socket.socket) -> None:
        while data := await _receive_plain(plain):
            self._tls.write(data)
            await self._flush()
        with suppress(ssl.SSLWantReadError):  # the peer's close_notify need not have come
            self._tls.unwrap()
        await self._flush()

    async def _decrypt(self, plain: socket.socket) -> None:
        while True:
            data, is_last = self._read_all()
            with suppress(ConnectionError):  # it reads no more, but its answer may be under way
                await asyncio.get_running_loop().sock_sendall(plain, data)
            if is_last:
                break
            self._incoming.write(await self._receive())
        plain.shutdown(socket.SHUT_WR)
        while True:
            await self._receive()

    def _read_all(self) -> tuple[bytes, bool]:
        """Return what can be decrypted, and whether close_notify has come.

        All of it: OpenSSL fails a connection that has unread records when it sends close_notify.
        """
        data = b""
        try:
            with suppress(ssl.SSLZeroReturnError):
                while record := self._tls.read(READ_BYTES_MAX):
                    data += record
        except ssl.SSLWantReadError:
            return data, False
        return data, True

    async def _receive(self) -> bytes:
        await asyncio.sleep(0)  # a socket that is always ready would keep the event loop to itself
        data = await asyncio.get_running_loop().sock_recv(self._tcp, READ_BYTES_MAX)
        if not data:
            raise ConnectionResetError("the peer closed the connection")
        return data

    async def _flush(self) -> None:
        await asyncio.get_running_loop().sock_sendall(self._tcp, self._outgoing.read())


async def _receive_plain(plain: socket.socket) -> bytes:
    try:
        return await asyncio.get_running_loop().sock_recv(plain, READ_BYTES_MAX)
    except ConnectionResetError:  # closed with input unread; all output came before
        return b""
