"""Reverse tunnels: tickets, limits and data integrity."""

import asyncio
import socket
from datetime import UTC, datetime
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.dispatch.channel import CloseCode
from cluster.dispatch.connections import NODE_DIAL_BACKS_MAX
from cluster.dispatch.messages import DialBack, Hello, encode
from cluster.dispatch.reverse_tunnel import TunnelBroker
from cluster.dispatch.splice import CREDIT, DATA, DATA_BYTES_MAX, END, WINDOW, splice
from cluster.model.errors import FailedPreconditionError, ForbiddenError
from cluster.model.ids import NodeId
from cluster.model.node import Role
from tests.fakes.channel import channel_pair
from tests.unit.dispatch.control_plane import REGISTRATION, Manager, World, running

NODE = NodeId("n1")
BULK = Random(1).randbytes(5 * WINDOW * DATA_BYTES_MAX)
type End = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def spliced(group: asyncio.TaskGroup) -> list[End]:
    """Return the client's and the server's end of a spliced connection."""
    ends: list[End] = []
    for channel, is_client in zip(channel_pair(), (True, False), strict=True):
        ours, theirs = socket.socketpair()
        group.create_task(splice(channel, ours, is_client=is_client))
        ends.append(await asyncio.open_unix_connection(sock=theirs))
    return ends


async def test_response_is_delivered_after_half_close() -> None:
    async with asyncio.TaskGroup() as group:
        (from_server, client), (from_client, server) = await spliced(group)
        client.write(BULK)
        client.write_eof()
        server.write(await from_client.read())
        server.close()
        assert await from_server.read() == BULK
        client.close()


async def test_sender_with_a_full_window_always_gets_credit() -> None:
    """Credits come in batches. A sender of any version has only `WINDOW` messages to spend."""
    near, far = channel_pair()
    ours, theirs = socket.socketpair()
    async with asyncio.timeout(5), asyncio.TaskGroup() as group:
        group.create_task(splice(near, ours, is_client=True))
        with theirs:
            for number in range(5 * WINDOW):
                if number >= WINDOW:
                    assert await far.receive() == CREDIT
                await far.send(DATA + b"x")


async def test_disconnect_is_detected_while_server_is_not_reading() -> None:
    async with asyncio.TaskGroup() as group:
        (_, client), (_, server) = await spliced(group)
        client.write(BULK)
        for _ in range(1000):
            await asyncio.sleep(0)
        assert client.transport.get_write_buffer_size() > len(BULK) / 4
        client.transport.abort()
    server.close()


@given(st.lists(st.sampled_from([CREDIT, END, DATA, DATA + b"x"]) | st.binary(max_size=3)))
def test_splice_closes_its_socket_after_any_messages(messages: list[bytes]) -> None:
    async def run() -> None:
        near, far = channel_pair()
        ours, theirs = socket.socketpair()
        for message in messages:
            await far.send(message)
        await far.close(CloseCode.NORMAL, "")
        with theirs:
            await splice(near, ours, is_client=True)
        assert ours.fileno() < 0

    asyncio.run(run())


async def test_ticket_is_valid_once_and_only_for_its_node() -> None:
    sent: asyncio.Queue[DialBack] = asyncio.Queue()
    tunnel_broker = TunnelBroker(lambda _, request: sent.put(request))
    thief, right, again = (channel_pair()[0] for _ in range(3))
    async with asyncio.TaskGroup() as group:
        connecting = group.create_task(tunnel_broker.connect(NODE))
        ticket = (await sent.get()).ticket
        await tunnel_broker.accept(NodeId("n2"), ticket, thief)
        group.create_task(tunnel_broker.accept(NODE, ticket, right))
        with await connecting:
            await tunnel_broker.accept(NODE, ticket, again)
            assert [it.closed_with is None for it in (thief, right, again)] == [False, True, False]


@pytest.mark.promise("daemon-shares")
async def test_tunnels_are_limited_per_node() -> None:
    async def ask(node: NodeId, request: DialBack) -> None:
        group.create_task(tunnel_broker.accept(node, request.ticket, channel_pair()[0]))

    tunnel_broker = TunnelBroker(ask)
    for _ in range(2):  # closed tunnels free their slots
        async with asyncio.TaskGroup() as group:
            held = [await tunnel_broker.connect(NODE) for _ in range(NODE_DIAL_BACKS_MAX)]
            with pytest.raises(FailedPreconditionError, match="at most"):
                await tunnel_broker.connect(NODE)
            for connection in held:
                connection.close()


async def test_worker_cannot_open_a_tunnel_to_a_node(tmp_path: Path) -> None:
    world = World(tmp_path, lambda: datetime.now(UTC).timestamp(), heartbeat_period_s=5.0)
    worker = world.certify(Role.WORKER)
    async with running(Manager(world)) as manager, worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        session = await peers.open_session(manager.at)
        await session.send(encode(Hello(REGISTRATION)))
        for _ in ("welcome", "facts", "assignment"):
            await session.receive()
        with pytest.raises(ForbiddenError, match="not a manager"):
            await peers.connect_through(manager.at, worker.node)
        await session.close(CloseCode.NORMAL, "")
