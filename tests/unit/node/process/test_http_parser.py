"""A chunked body arrives completely, however its reader delays it. Messages arrive whole."""

import asyncio
from itertools import pairwise

import pytest
from aiohttp import WebSocketError, http_parser
from aiohttp._websocket.reader_py import WebSocketDataQueue, WebSocketReader
from aiohttp.base_protocol import BaseProtocol

from cluster.node.process.http_parser import patch_parsers

HEAD = b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
BODY = b"8\r\n12345678\r\n" * 2 + b"0\r\n\r\n"


class Connection(BaseProtocol):
    """A server's connection whose buffer is smaller than one chunk."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(loop)
        self.parser = http_parser.HttpRequestParserPy(self, loop, 2)
        self._parser = self.parser
        messages, _, _ = self.parser.feed_data(HEAD)
        self.body = messages[0][1]

    def data_received(self, data: bytes) -> None:
        self.parser.feed_data(data)


@pytest.fixture(autouse=True)
def patched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_parser, "HttpPayloadParser", http_parser.HttpPayloadParser)
    monkeypatch.setattr(WebSocketReader, "_handle_frame", vars(WebSocketReader)["_handle_frame"])
    patch_parsers()


async def test_body_ends_wherever_it_is_split() -> None:
    for split in range(len(BODY)):
        connection, received = Connection(), b""
        for start, end in pairwise((0, split, len(BODY))):
            connection.data_received(BODY[start:end])
            received += b"".join(iter(connection.body.read_nowait, b""))
        assert received == b"12345678" * 2, split
        assert connection.body.at_eof()


async def test_full_buffer_still_pauses_the_parser() -> None:
    connection = Connection()
    connection.data_received(BODY)
    assert connection.body.total_bytes == 8


async def test_fragmented_websocket_message_is_rejected() -> None:
    queue = WebSocketDataQueue(Connection(), 1000, loop=asyncio.get_running_loop())
    reader = WebSocketReader(queue, 1000, compress=False, decode_text=False)
    reader.feed_data(b"\x82\x01a" + b"\x02\x00" + b"\x00\x00" * 100 + b"\x80\x01b")
    assert (await queue.read()).data == b"a"
    with pytest.raises(WebSocketError, match="fragmented"):
        await queue.read()
