"""Compression never holds back a part of a streamed response, with any version of HAProxy."""

import asyncio
import gzip
import struct
import zlib
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest

from dataplane.haproxy.sites import RateLimit, Upstream
from tests.support.deadlines import DEADLINE_S
from tests.support.prerequisites import program, requires
from tests.unit.dataplane.haproxy.node import (
    DATA,
    Node,
    h2_request,
    request,
    running_node,
    site_of,
)
from tests.unit.dataplane.proxy.site import LOOPBACK, answering, replica

pytestmark = [pytest.mark.promise("http-routing"), requires(program("haproxy"))]
ACCEPTS = [("Accept-Encoding", "gzip")]
TEXT = b"hello world\n"


@pytest.fixture
async def node(tmp_path: Path) -> AsyncGenerator[Node]:
    async with running_node(tmp_path) as running:
        yield running


async def stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send one chunk, and never the next."""
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n")
    writer.write(b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n" % (len(TEXT), TEXT))
    await reader.read()


def decoded(data: bytes) -> bytes:
    return zlib.decompressobj(31).decompress(data) if data.startswith(b"\x1f\x8b") else data


async def test_streamed_chunk_arrives_whole_before_the_next(node: Node) -> None:
    async with replica(stream) as backend, asyncio.timeout(DEADLINE_S):
        await node.apply(site_of(Upstream("web", (backend,), compresses=True)))
        reader, writer = await node.front.connect()
        writer.write(request("/", ACCEPTS))
        assert b"hivewire" not in await reader.readuntil(b"\r\n\r\n")
        assert decoded(await reader.readexactly(int(await reader.readline(), 16))) == TEXT

        reader, writer = await node.connect_http2()
        writer.write(h2_request(1, "/", ACCEPTS))
        kind, payload = None, b""
        while kind != DATA:
            length_and_type, _, _ = struct.unpack("!IBI", await reader.readexactly(9))
            kind, payload = length_and_type & 0xFF, await reader.readexactly(length_and_type >> 8)
        assert decoded(payload) == TEXT


async def test_compressed_request_keeps_its_headers_and_counts_once(node: Node) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nConnection: close\r\n")
        writer.write(b"Content-Length: %d\r\n\r\n%b" % (len(head), head))

    async with replica(serve) as backend, replica(answering("other")) as other:
        limited = Upstream("web", (backend,), compresses=True, rate_limit=RateLimit(2, 60))
        await node.apply(site_of(limited), site_of(Upstream("other", (other,)), "other.test"))
        for _ in range(2):
            head = gzip.decompress((await node.http2(fields=ACCEPTS)).body.encode("latin-1"))
            assert f"\nx-forwarded-for: {LOOPBACK}\r".encode() in head
            assert f"\nx-forwarded-port: {node.front.port}\r".encode() in head
            assert b"\naccept-encoding: gzip\r" in head
        assert (await node.http1(fields=ACCEPTS)).status == 429
        assert (await node.http2(fields=ACCEPTS, name="other.test")).body.startswith("other\n")
