"""A stream that is cut at any byte is never mistaken for a complete one."""

import asyncio
import os
import socket
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.engine import hijack
from cluster.client.errors import CliError
from cluster.client.terminal.streams import receive_output, send_input
from cluster.model.confirmed_stream import END, STDIN, STDOUT, frame

pytestmark = pytest.mark.promise("cut-input")


def output_of(sent: bytes) -> bytes:
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(sent)
    with ours:
        chunks = receive_output(ours)
        return b"".join(data for _, data in chunks)


async def input_of(sent: bytes) -> bytes | None:
    """Return the input that a node decodes, or None if it gives the process no EOF."""
    reader = asyncio.StreamReader()
    reader.feed_data(sent)
    reader.feed_eof()
    try:
        return b"".join([it async for it in hijack._read_confirmed_untrusted(reader)])
    except hijack._SessionClosedError:
        return None


def test_output_that_is_cut_at_any_byte_fails() -> None:
    sent = frame(STDOUT, b"ab") * 2 + END
    assert output_of(sent) == b"abab"
    for length in range(len(sent)):
        with pytest.raises(CliError):
            output_of(sent[:length])


async def test_input_that_is_cut_at_any_byte_has_no_eof() -> None:
    sent = frame(STDIN, b"ab") * 2 + END
    assert await input_of(sent) == b"abab"
    for length in range(len(sent)):
        assert await input_of(sent[:length]) is None


@given(st.lists(st.binary(max_size=9) | st.just(bytes(7))).map(b"".join))
async def test_any_input_is_decoded_or_rejected(sent: bytes) -> None:
    assert len(await input_of(sent) or b"") <= len(sent)


async def test_unreadable_input_has_no_eof(tmp_path: Path) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        send_input(ours, lambda _: tmp_path.read_bytes())
        assert await input_of(theirs.recv(100)) is None


def test_input_that_nohup_has_disabled_is_empty() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs, Path(os.devnull).open("wb") as stdin:
        send_input(ours, partial(os.read, stdin.fileno()))
        assert theirs.recv(100) == END
