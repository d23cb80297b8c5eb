"""Forwards the bytes of a Unix stream socket over a channel, in both directions.

A message is a type byte followed by its payload: DATA, END (the sender has shut down its
direction), or CREDIT (one DATA message was delivered).

Each side may have `WINDOW` undelivered DATA messages, as in SSH (RFC 4254, section 5.2). Relying on
TCP flow control instead would require a slow receiver to stop reading the channel. It would then
miss a disconnect, and the kernel would close the stalled connection (`channel.USER_TIMEOUT_MS`).

Invariant: the client's side closes the channel, so a response is never truncated.
"""

import asyncio
import logging
import socket
from contextlib import suppress

from cluster.aio.connection import is_shut_down, wait_for_shutdown
from cluster.aio.task_group import causes
from cluster.dispatch.channel import Channel, ChannelClosedError, CloseCode
from cluster.dispatch.messages import MalformedMessageError

logger = logging.getLogger(__name__)

DATA, END, CREDIT = b"d", b"e", b"c"
DATA_BYTES_MAX = 127 * 1024
MESSAGE_BYTES_MAX = 128 * 1024
"""Maximum size of a tunnel message. Large messages reduce the CPU time of bulk transfers."""
WINDOW = 8
BATCH_MESSAGES = WINDOW // 2
"""The DATA or CREDIT messages that are sent together, which wakes the peer less often.

A receiver holds back fewer credits than this, so the sender can always collect them for a batch.
"""
BATCH_BYTES_MAX = BATCH_MESSAGES * DATA_BYTES_MAX
BUFFER_BYTES = BATCH_MESSAGES * MESSAGE_BYTES_MAX
"""Size of the buffers on either side. It bounds a tunnel's work in one turn of the event loop.

The channel gets its buffer with the first full message, so an idle tunnel does not pay for it.
"""


async def splice(channel: Channel, local: socket.socket, *, is_client: bool) -> None:
    """Copy data both ways until the client disconnects or the channel fails, then close both.

    Args:
        channel: The channel to the remote `splice` call.
        local: The local socket.
        is_client: Whether the peer of `local` is the client, as opposed to the server.
    """
    local.setblocking(False)
    local.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
    copier = _Copier(channel, local)
    try:
        async with asyncio.TaskGroup() as group:
            copying = (
                copier.send(is_client=is_client),
                copier.receive_untrusted(),
                copier.deliver(),
            )
            tasks = [group.create_task(work) for work in copying]
            if is_client:
                await wait_for_shutdown(local)
                for task in tasks:
                    task.cancel()
    except* (ChannelClosedError, MalformedMessageError, OSError) as errors:
        logger.debug("tunnel closed: reason=%s", causes(errors)[0])
    finally:
        local.close()
        await channel.close(CloseCode.NORMAL, "")


class _Copier:
    def __init__(self, channel: Channel, local: socket.socket) -> None:
        self._channel = channel
        self._local = local
        self._loop = asyncio.get_running_loop()
        self._credit = asyncio.BoundedSemaphore(WINDOW)
        self._received: asyncio.Queue[memoryview] = asyncio.Queue(WINDOW + 1)
        """An empty item represents END."""

    async def send(self, *, is_client: bool) -> None:
        with suppress(ConnectionResetError):  # the peer left input unread; no output is lost
            while data := memoryview(await self._loop.sock_recv(self._local, BATCH_BYTES_MAX)):
                starts = range(0, len(data), DATA_BYTES_MAX)
                for _ in starts:
                    await self._credit.acquire()
                await self._channel.send(*(DATA + data[at : at + DATA_BYTES_MAX] for at in starts))
        if not (is_client and is_shut_down(self._local)):  # a disconnect is not the end of input
            await self._channel.send(END)

    async def receive_untrusted(self) -> None:
        while True:
            message = await self._channel.receive()
            try:
                if message == CREDIT:
                    self._credit.release()
                elif message == END or (message.startswith(DATA) and message != DATA):
                    self._received.put_nowait(memoryview(message)[1:])
                    if len(message) > DATA_BYTES_MAX:
                        self._channel.read_ahead(BUFFER_BYTES)
                else:
                    raise MalformedMessageError(f"invalid tunnel message of type {message[:1]!r}")
            except ValueError, asyncio.QueueFull:
                raise MalformedMessageError(
                    "the other end of the tunnel sent more data than the flow control window allows"
                ) from None

    async def deliver(self) -> None:
        delivered = 0
        while data := await self._received.get():
            with suppress(ConnectionError):  # the peer stopped reading, but may still respond
                await self._loop.sock_sendall(self._local, data)
            delivered += 1
            if delivered % BATCH_MESSAGES == 0:
                await self._channel.send(*[CREDIT] * BATCH_MESSAGES)
        self._local.shutdown(socket.SHUT_WR)
