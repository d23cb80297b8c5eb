"""In-memory channels that can simulate the failure of a peer's host."""

import asyncio

from cluster.dispatch.channel import ChannelClosedError, CloseCode


class MemoryChannel:
    """One end of an in-memory channel."""

    def __init__(self) -> None:
        self.is_lost = False
        """Whether sent messages are dropped, as if the peer's host had lost power."""
        self.closed_with: tuple[CloseCode, str] | None = None
        self.incoming: asyncio.Queue[bytes | ChannelClosedError] = asyncio.Queue()
        self._is_closed = False
        self.other = self

    async def send(self, *messages: bytes) -> None:
        if self._is_closed:
            raise ChannelClosedError(None, "closed")
        if not self.is_lost:
            for message in messages:
                self.other.incoming.put_nowait(message)
        await asyncio.sleep(0)

    async def receive(self) -> bytes:
        if self._is_closed and self.incoming.empty():
            raise ChannelClosedError(None, "closed")
        data = await self.incoming.get()
        if isinstance(data, ChannelClosedError):
            self._is_closed = True
            raise data
        return data

    def read_ahead(self, size_bytes: int) -> None:
        pass

    async def close(self, code: CloseCode, reason: str) -> None:
        if self.closed_with is None:
            self.closed_with = code, reason
        if not self._is_closed:
            self._is_closed = True
            if not self.is_lost:
                self.other.incoming.put_nowait(ChannelClosedError(code, reason))
            self.incoming.put_nowait(ChannelClosedError(code, reason))


def channel_pair() -> tuple[MemoryChannel, MemoryChannel]:
    """Return the two ends of a channel."""
    left, right = MemoryChannel(), MemoryChannel()
    left.other, right.other = right, left
    return left, right
