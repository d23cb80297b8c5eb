"""A replica cannot answer the other requests on a connection that a front end shares."""

import asyncio
import random
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from dataplane.proxy.checked_responses import CheckedResponses
from dataplane.proxy.client import ProxyClient
from dataplane.proxy.routes import ProtocolMode, ProxyRoute
from tests.unit.dataplane.haproxy.node import request
from tests.unit.dataplane.proxy.front_end_site import PAIR, Ports, ask
from tests.unit.dataplane.proxy.site import Streams, answering, replica

OK = b"HTTP/1.1 200 OK\r\n"
FORGED = OK + b"Content-Length: 6\r\n\r\nforged"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
VALID = (
    OK + b"Content-Length: 2\r\n\r\nhi",
    OK + b"Content-Length: 2\r\nX: \xff\t\r\ncontent-length:2 \r\n\r\nhi",
    b"HTTP/1.0 200\nContent-Length: 2\n\nhi",
    b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Hints\r\nLink: </>\r\n\r\nHTTP/1.1 204 \r\n\r\n",
    b"HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n",
    CHUNKED + b'2;a="b;"\r\nhi\r\nA \r\n0123456789\r\n0\r\nSum: 1\r\n\r\n',
)
AMBIGUOUS_HEADS = (
    OK + b"Content-Length: 0, 0\r\n\r\n",
    OK + b"Content-Length : 0\r\n\r\n",
    OK + b"Content-Length: +0\r\n\r\n",
    OK + b"Content-Length:\r\n 0\r\n\r\n",
    OK + b"Content-Length: 999\r\nContent-Length: 0\r\n\r\n",
    OK + b"X: a\rContent-Length: 0\r\n\r\n",
    OK + b"Content-Length: 0\r\nTransfer-Encoding: identity\r\n\r\n",
    OK + b"Content-Length: 0\r\nTransfer-Encoding: chunked\r\n\r\n",
    b"HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n",
    b"HTTP/1.1 101 Switching Protocols\r\n\r\n",
    b"\r\n" + OK + b"Content-Length: 0\r\n\r\n",
)
AMBIGUOUS_BODIES = (b"0\n\n", b"0\r\n\r\r\n\r\n", b'1;a="\r\nx\r\n', b"1\r\nx\n10\r\n\r\n")


@pytest.fixture
async def site(tmp_path: Path) -> AsyncGenerator[Ports]:
    running = Ports(ProxyClient.start(tmp_path))
    yield running
    await running.close()
    running.proxy.stop()


@asynccontextmanager
async def shared_link(site: Ports, response: bytes) -> AsyncGenerator[Streams]:
    """Yield a front end's connection. `app.test` sends `response`, and `other.test` is correct."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(response)

    async with replica(serve) as first, replica(answering("other")) as second:
        app = ProxyRoute("app.test", (first,), ProtocolMode.HTTP, PAIR.digest)
        site.apply(app, replace(app, name="other.test", backends=(second,)))
        yield await site.link("port 80")


@pytest.mark.promise("forwarded-headers")
@pytest.mark.parametrize(
    ("method", "response"), [(b"HEAD", VALID[0][:-2]), *((b"GET", it) for it in VALID)]
)
async def test_data_after_a_response_does_not_answer_the_next_request(
    site: Ports, method: bytes, response: bytes
) -> None:
    async with shared_link(site, response + FORGED) as client:
        for _ in range(2):
            client[1].write(method + request()[3:])
            assert await client[0].readexactly(len(response)) == response
        assert (await ask(client, "192.0.2.1", "other.test")).body.startswith("other\n")


@pytest.mark.promise("forwarded-headers")
@pytest.mark.parametrize("head", AMBIGUOUS_HEADS)
async def test_ambiguous_head_is_replaced_with_502(site: Ports, head: bytes) -> None:
    async with shared_link(site, head + FORGED) as (reader, writer):
        writer.write(request())
        assert (await reader.readline()).startswith(b"HTTP/1.1 502 ")
        assert b"forged" not in await reader.read()


@pytest.mark.promise("forwarded-headers")
@pytest.mark.parametrize("body", AMBIGUOUS_BODIES)
async def test_ambiguous_chunk_ends_the_connection(site: Ports, body: bytes) -> None:
    async with shared_link(site, CHUNKED + body + FORGED) as (reader, writer):
        writer.write(request())
        assert await asyncio.wait_for(reader.read(), 5) in (CHUNKED, CHUNKED + b"1\r\nx")


@pytest.mark.parametrize("seed", range(20))
def test_checked_data_does_not_depend_on_fragmentation(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(50):
        valid = rng.choices(VALID, k=3)
        invalid = rng.choice([*AMBIGUOUS_HEADS, *(CHUNKED + it for it in AMBIGUOUS_BODIES)])
        is_asked = rng.random() < 0.5
        stream = b"".join(valid) + invalid + FORGED
        reader, passed, at = CheckedResponses(), b"", 0
        for _ in range(len(valid) + is_asked):
            reader.expect(is_head=False)
        while at < len(stream):
            size = rng.choice((1, 2, 7, 100))
            reader.feed_untrusted(memoryview(stream[at : at + size]))
            passed += reader.checked
            at += size
        rest = passed.removeprefix(b"".join(valid))
        assert rest in ((b"", CHUNKED, CHUNKED + b"1\r\nx") if is_asked else (b"",))
        assert passed.startswith(b"".join(valid))
        assert (reader.is_lost, reader.has_surplus) == (is_asked, not is_asked)
