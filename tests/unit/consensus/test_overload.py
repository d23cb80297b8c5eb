"""Real managers over loopback TLS tell a busy peer from a dead host, and wait for the busy one."""

import asyncio
import math
import socket
import threading
from collections.abc import AsyncGenerator
from concurrent.futures import Future
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cluster.consensus.bootstrap import Bootstrap, Join
from cluster.consensus.config import COMMAND_BYTES_MAX, RaftConfig
from cluster.consensus.messages import ForwardedResponse, PeerMessage
from tests.unit.consensus.managers import Cluster, running
from tests.unit.polling import wait_until
from tests.unit.steady_time import SteadyLoop

_IP_MINTTL = 21
"""Drops packets with a lower TTL. Unlike a socket filter, it needs no privilege on any kernel."""


@asynccontextmanager
async def leader_in_thread(cluster: Cluster) -> AsyncGenerator[asyncio.AbstractEventLoop]:
    """Run three managers, and yield the event loop that the leader `n0` has to itself."""
    started: Future[asyncio.AbstractEventLoop] = Future()
    ended: Future[None] = Future()

    async def lead() -> None:
        async with asyncio.TaskGroup() as group:
            await cluster.start(group, "n0", Bootstrap())
            started.set_result(asyncio.get_running_loop())
            await asyncio.wrap_future(ended)
            await cluster.stop("n0")

    def run() -> None:
        with asyncio.Runner(loop_factory=SteadyLoop) as runner:
            runner.run(lead())

    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(run))
        try:
            loop = await asyncio.wrap_future(started)
            for name in ("n1", "n2"):
                joiner = await cluster.start(group, name, Join(dict(cluster.addresses)))
                adding = cluster.running["n0"].node.add_member(name, joiner.address)
                await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(adding, loop))
                await joiner.node.read_barrier()
            yield loop
        finally:
            ended.set_result(None)
            for name in cluster.running.keys() - {"n0"}:
                await cluster.stop(name)


def private(value: object, *names: str) -> Any:
    for name in names:
        value = getattr(value, name)
    return value


def drop_packets(cluster: Cluster, node_id: str) -> None:
    """Make the kernel ignore all packets on a manager's incoming connections, like a dead host."""
    for connection in private(cluster.running[node_id].node, "_mesh", "_in").values():
        sock = private(connection, "_transport").get_extra_info("socket")
        sock.setsockopt(socket.IPPROTO_IP, _IP_MINTTL, 255)


@pytest.mark.promise("stable-leader")
@pytest.mark.parametrize(
    ("blocked_s", "size_bytes"),
    [
        pytest.param(3.0, 1, id="small"),
        pytest.param(6.0, COMMAND_BYTES_MAX, id="closed-window"),
    ],
)
async def test_leader_stays_and_write_waits_while_its_event_loop_is_blocked(
    tmp_path: Path, blocked_s: float, size_bytes: int
) -> None:
    cluster = Cluster(tmp_path, config=RaftConfig())
    async with leader_in_thread(cluster) as loop:
        follower = cluster.running["n1"].node
        await follower.propose(b"before")
        before = follower.stats().core
        is_blocked, may_continue = threading.Event(), threading.Event()

        def block() -> None:
            is_blocked.set()
            may_continue.wait(60)

        loop.call_soon_threadsafe(block)
        await wait_until(is_blocked.is_set)
        asyncio.get_running_loop().call_later(blocked_s, may_continue.set)
        try:
            assert await follower.propose(bytes(size_bytes), timeout_s=1.0) == b"2"
        finally:
            may_continue.set()

        after = follower.stats().core
        assert (follower.leader_id, after.term) == ("n0", before.term)
        assert follower.leader_waits > 0
        assert after.prevotes_started == before.prevotes_started
        assert after.commit_index == before.commit_index + 1, "the write must be sent only once"


async def test_dead_host_is_noticed_before_its_connection_times_out(tmp_path: Path) -> None:
    async with running(tmp_path, 2) as (cluster, _):
        await cluster.running["n1"].node.propose(b"x")
        mesh = private(cluster.running["n0"].node, "_mesh")
        await wait_until(lambda: mesh.unacknowledged_s("n1") == 0.0)

        drop_packets(cluster, "n1")

        await wait_until(lambda: RaftConfig().heartbeat_s < mesh.unacknowledged_s("n1") < math.inf)


async def test_request_is_resent_when_the_connection_with_its_response_breaks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, 2, config=RaftConfig()) as (cluster, _):
        follower = cluster.running["n1"].node
        await follower.propose(b"before")
        term, receive = follower.term, follower.message_received

        def lose_response(node_id: str, message: PeerMessage) -> None:
            if isinstance(message, ForwardedResponse):
                monkeypatch.setattr(follower, "message_received", receive)
                private(follower, "_mesh", "_in")[node_id].abort()
            else:
                receive(node_id, message)

        monkeypatch.setattr(follower, "message_received", lose_response)
        monkeypatch.setattr("cluster.consensus.node.SLOW_S_MAX", 0.0)

        assert await follower.propose(b"once") == b"2"
        assert follower.term == term
