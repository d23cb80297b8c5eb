"""Whatever a node answers a manager with, it is an answer or Unavailable."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing, suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.http.node_client import NodeCall
from cluster.model.errors import UnavailableError
from cluster.model.ids import NodeId

ANSWER = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n"


async def read(answer: bytes) -> bytes:
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_unix_connection(sock=ours)
    with theirs, closing(writer):
        theirs.sendall(answer)
        theirs.shutdown(socket.SHUT_WR)
        call = NodeCall(NodeId("n1"), reader, writer)
        await call.send("GET", "/info")
        await call.read_head_untrusted()
        return b"".join([piece async for piece in call.body_untrusted()])


async def test_half_an_answer_is_none() -> None:
    assert await read(ANSWER) == b"hi"
    for length in range(len(ANSWER)):
        with pytest.raises(UnavailableError):
            await read(ANSWER[:length])


async def test_a_node_cannot_take_over_the_connection_of_a_client() -> None:
    with pytest.raises(UnavailableError):
        await read(b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")


@given(st.integers(0, len(ANSWER)), st.binary(max_size=8))
def test_mutated_answers(at: int, junk: bytes) -> None:
    with suppress(UnavailableError):
        asyncio.run(read(ANSWER[:at] + junk + ANSWER[at + 1 :]))
