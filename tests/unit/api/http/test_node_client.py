"""Tests that any data from a node results in a valid response or in `UnavailableError`."""

import asyncio
import socket
from contextlib import closing, suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.http.node_client import NodeCall
from cluster.model.errors import UnavailableError
from cluster.model.ids import NodeId

RESPONSE = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n"


async def read(response: bytes) -> bytes:
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_unix_connection(sock=ours)
    with theirs, closing(writer):
        theirs.sendall(response)
        theirs.shutdown(socket.SHUT_WR)
        call = NodeCall(NodeId("n1"), reader, writer)
        await call.send("GET", "/info")
        await call.read_head_untrusted()
        return b"".join([piece async for piece in call.body_untrusted()])


async def test_truncated_response_is_rejected() -> None:
    assert await read(RESPONSE) == b"hi"
    for length in range(len(RESPONSE)):
        with pytest.raises(UnavailableError):
            await read(RESPONSE[:length])


async def test_tiny_chunks_do_not_hold_the_event_loop() -> None:
    turns = 0
    async with asyncio.TaskGroup() as group:
        reading = group.create_task(read(RESPONSE.replace(b"2\r\nhi\r\n", b"1\r\nx\r\n" * 6400)))
        while not reading.done():
            await asyncio.sleep(0)
            turns += 1
    assert reading.result() == b"x" * 6400
    assert turns >= 100


async def test_unrequested_upgrade_is_rejected() -> None:
    with pytest.raises(UnavailableError):
        await read(b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")


async def test_response_of_ambiguous_length_is_rejected() -> None:
    with pytest.raises(UnavailableError):
        await read(RESPONSE.replace(b"OK", b"OK\r\nContent-Length: 1"))


@given(st.integers(0, len(RESPONSE)), st.binary(max_size=8))
def test_mutated_response_raises_only_unavailable_error(at: int, junk: bytes) -> None:
    with suppress(UnavailableError):
        asyncio.run(read(RESPONSE[:at] + junk + RESPONSE[at + 1 :]))
