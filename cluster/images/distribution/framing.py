"""Sends and receives `messages` on a stream."""

import asyncio
from typing import Any

import msgspec

MESSAGE_BYTES_MAX = 8 * 1024 * 1024
"""Size limit of a message, which is above that of the largest manifest."""
_LENGTH_BYTES = 4


def encode(message: msgspec.Struct) -> bytes:
    """Return a message in MessagePack format, preceded by its length."""
    encoded = msgspec.msgpack.encode(message)
    return len(encoded).to_bytes(_LENGTH_BYTES) + encoded


async def receive_untrusted(reader: asyncio.StreamReader, kind: Any) -> Any:  # noqa: ANN401
    """Read a message of the type or union `kind`.

    Raises:
        EOFError: If the stream ends.
        ValueError: If the message is invalid or too large.
    """
    size_bytes = int.from_bytes(await reader.readexactly(_LENGTH_BYTES))
    if size_bytes > MESSAGE_BYTES_MAX:
        raise ValueError(f"expected at most {MESSAGE_BYTES_MAX} bytes")
    try:
        return msgspec.msgpack.decode(await reader.readexactly(size_bytes), type=kind)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None
