"""`WebSocketChannel` against aiohttp and asyncio, whose private attributes it uses."""

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from random import Random

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cluster.dispatch.channel import ChannelClosedError, CloseCode, WebSocketChannel
from cluster.model.node import Role
from tests.unit.dispatch.control_plane import World

MESSAGES = [Random(size).randbytes(size) for size in (0, 1, 125, 126, 127, 65535, 65536, 200_000)]


@asynccontextmanager
async def connected(tmp_path):
    """Yield both ends of a WebSocket over TLS, and the server's transport."""
    world = World(tmp_path, lambda: datetime.now(UTC).timestamp(), heartbeat_period_s=5.0)
    node = world.certify(Role.MANAGER)
    contexts, accepted, ended = node.contexts(), asyncio.Future(), asyncio.Event()

    async def accept(request):
        websocket = web.WebSocketResponse()
        await websocket.prepare(request)
        accepted.set_result((websocket, request.transport))
        await ended.wait()
        return websocket

    server = RawTestServer(accept)
    await server.start_server(ssl=contexts.server)
    async with server, aiohttp.ClientSession() as session:
        url = server.make_url("/")
        client = await session.ws_connect(url, ssl=contexts.http, server_hostname=node.node)
        websocket, transport = await accepted
        try:
            yield client, websocket, transport
        finally:
            transport.abort()
            ended.set()


async def test_aiohttp_reads_a_batch_of_any_lengths_in_both_directions(tmp_path) -> None:
    async with connected(tmp_path) as (client, server, _):
        for sender, receiver in ((client, server), (server, client)):
            await WebSocketChannel(sender).send(*MESSAGES)
            assert [await receiver.receive_bytes() for _ in MESSAGES] == MESSAGES


async def test_send_waits_while_the_peer_does_not_read(tmp_path) -> None:
    async with connected(tmp_path) as (_, server, transport), asyncio.TaskGroup() as group:
        channel = WebSocketChannel(server)
        for _ in range(200):
            sending = group.create_task(channel.send(MESSAGES[-1]))
            await asyncio.sleep(0)
            if not sending.done():
                break
        assert sending.cancel()
        assert transport.get_write_buffer_size() < 1 << 20


async def test_send_fails_after_close(tmp_path) -> None:
    async with connected(tmp_path) as (client, server, _), asyncio.TaskGroup() as group:
        near, far = WebSocketChannel(client), WebSocketChannel(server)
        closing = group.create_task(near.close(CloseCode.REMOVED, "gone"))
        with pytest.raises(ChannelClosedError, match="gone"):
            await far.receive()
        await closing
        for channel in (near, far):
            with pytest.raises(ChannelClosedError):
                await channel.send(b"late")
            channel.read_ahead(1 << 20)


async def test_read_ahead_enlarges_the_buffer_that_asyncio_reads_into(tmp_path) -> None:
    async with connected(tmp_path) as (_, server, transport):
        WebSocketChannel(server).read_ahead(1 << 20)
        assert len(transport._ssl_protocol.get_buffer(-1)) == 1 << 20
