"""Carries the bytes of a unix stream socket over a channel, in both directions.

A message is a type byte and its payload: DATA, END (the sender's half is shut down), or CREDIT
(one DATA was delivered). Each side may have `WINDOW` undelivered DATA messages, as in SSH
(RFC 4254, section 5.2). TCP's own window would not do: a side that stops reading does not notice
that its peer has gone, and the kernel ends such connections (`channel.USER_TIMEOUT_MS`).

Invariant: the client's side closes the channel, so the end of an answer is never cut off.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from contextlib import suppress

from cluster.aio.connection import wait_for_shutdown
from cluster.aio.task_group import TaskGroup
from cluster.dispatch.channel import Channel, ChannelClosedError, CloseCode, first_of
from cluster.dispatch.messages import MalformedMessageError

logger = logging.getLogger(__name__)

DATA, END, CREDIT = b"d", b"e", b"c"
DATA_BYTES_MAX = 64 * 1024
MESSAGE_BYTES_MAX = 2 * DATA_BYTES_MAX
WINDOW = 8


async def splice(channel: Channel, local: socket.socket, *, is_client: bool) -> None:
    """Copy both ways until the client hangs up or the channel breaks; then close both.

    is_client: the other end of `local` is the client; else it is the server.
    """
    local.setblocking(False)
    copier = _Copier(channel, local)
    try:
        async with TaskGroup() as group:
            copying = (copier.send(), copier.receive_untrusted(), copier.deliver())
            tasks = [group.create_task(work) for work in copying]
            if is_client:
                await wait_for_shutdown(local)
                for task in tasks:
                    task.cancel()
    except* (ChannelClosedError, MalformedMessageError, OSError) as errors:
        logger.debug("spliced connection ended: reason=%s", first_of(errors))
    finally:
        local.close()
        await channel.close(CloseCode.NORMAL, "")


class _Copier:
    def __init__(self, channel: Channel, local: socket.socket) -> None:
        self._channel = channel
        self._local = local
        self._loop = asyncio.get_running_loop()
        self._credit = asyncio.BoundedSemaphore(WINDOW)
        self._received: asyncio.Queue[bytes] = asyncio.Queue(WINDOW + 1)
        """Empty bytes: END."""

    async def send(self) -> None:
        with suppress(ConnectionResetError):  # closed with input unread; all output came before
            while data := await self._loop.sock_recv(self._local, DATA_BYTES_MAX):
                await self._credit.acquire()
                await self._channel.send(DATA + data)
        await self._channel.send(END)

    async def receive_untrusted(self) -> None:
        while True:
            message = await self._channel.receive()
            try:
                if message == CREDIT:
                    self._credit.release()
                elif message == END or (message.startswith(DATA) and message != DATA):
                    self._received.put_nowait(message[1:])
                else:
                    raise MalformedMessageError(f"no message begins with {message[:1]!r}")
            except (ValueError, asyncio.QueueFull):
                raise MalformedMessageError("the peer does not keep to its window") from None

    async def deliver(self) -> None:
        while data := await self._received.get():
            with suppress(ConnectionError):  # it reads no more, but its answer may be under way
                await self._loop.sock_sendall(self._local, data)
            await self._channel.send(CREDIT)
        self._local.shutdown(socket.SHUT_WR)
