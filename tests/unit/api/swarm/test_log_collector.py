"""Service logs from remote nodes: order, backpressure, limits, resumption and hostile nodes."""

import asyncio
import contextlib
import socket
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from copy import replace
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.aio.request_shares import CLIENT
from cluster.api.backend.local_node import LocalTasks
from cluster.api.server import serve
from cluster.api.swarm import log_collector
from cluster.api.swarm.log_collector import (
    BATCHES_MAX,
    NODE_READS_MAX,
    NODE_STREAMS_MAX,
    READ_TIMEOUT_S,
    LogCollector,
    LogSlots,
)
from cluster.api.swarm.node_logs import (
    LINE_BYTES_MAX,
    LogEvent,
    LogReceiver,
    NodeLogQuery,
    decode_events_untrusted,
)
from cluster.model.assignment import Assignment
from cluster.model.errors import UnavailableError
from cluster.model.ids import NodeId, TaskId
from cluster.model.node import Role
from cluster.model.task import LogOptions, LogStream, Task, TaskState, TaskStatus
from cluster.runtime.base import LogLine
from cluster.runtime.logs import read_logs
from cluster.runtime.shim.log_format import STDOUT, LogWriter
from cluster.state.changes import PutNode
from cluster.state.tasks import tasks_of
from tests.fakes.backend import MemoryBackend, make_node
from tests.support.logs import each_line
from tests.unit.api.caller import Caller
from tests.unit.polling import wait_until

W1, W2 = NodeId("w1"), NodeId("w2")
BUFFERED_LINES = 20_000
"""More short lines than the buffer for a slow client holds."""
ALL, FOLLOW = LogOptions(), LogOptions(follow=True)


class Cluster:
    """A manager, and one API server with real log files that stands in for all its workers."""

    def __init__(self, api: Caller, manager: MemoryBackend, directory: Path) -> None:
        self.api, self.manager, self.directory = api, manager, directory
        self.slots = LogSlots()
        self.open_logs = self.lines_read = self.batches_read = 0
        self.tunnels: list[socket.socket] = []
        self.tunnels_max = 0
        self.requests: list[str] = []
        self.responses: dict[NodeId, bytes | None] = {}
        """Replaces a node's response. None makes the node unreachable."""
        self.peers: list[socket.socket] = []

    async def deploy(self, count: int) -> list[Task]:
        """Return `count` running tasks on w1, followed by one on w2."""
        task = {"ContainerSpec": {"Image": "nginx"}}
        spec = {
            "Name": "web",
            "TaskTemplate": task,
            "Mode": {"Replicated": {"Replicas": count + 1}},
        }
        await self.api.post("/services/create", spec, 201)
        for index, name in enumerate((W1, W2), 2):
            await self.manager.commit([PutNode(make_node(name, name, Role.WORKER, index))])
        *tasks, last = self.manager.snapshot().tasks.values()
        return [*(replace(task, node=W1) for task in tasks), replace(last, node=W2)]

    def write(self, task: Task, *numbers: int) -> None:
        """Append one line per number, all with the same timestamp."""
        (self.directory / task.id).mkdir(exist_ok=True)
        writer = LogWriter(str(self.directory / task.id))
        now_ns = int(self.manager.now() * 1e9)
        writer.write(STDOUT, b"".join(numbered(*numbers)), now_ns)
        writer.close(now_ns)

    async def logs(
        self,
        task_id: str,
        *,
        follow: bool,
        tail: int | None,
        since_ns: int,
        is_strict: bool = False,  # noqa: ARG002
    ) -> AsyncGenerator[list[LogLine]]:
        self.requests.append(task_id)
        log = read_logs(
            self.directory / task_id,
            is_ended=lambda: not (self.directory / task_id).exists(),
            follow=follow,
            tail=tail,
            since_ns=since_ns,
        )
        self.open_logs += 1
        try:
            async with contextlib.aclosing(log):
                async for lines in log:
                    self.lines_read += len(lines)
                    self.batches_read += 1
                    yield lines
        finally:
            self.open_logs -= 1

    async def connect_node(self, node: NodeId) -> socket.socket:
        await asyncio.sleep(0)  # an aborted transport closes its socket in the next iteration
        if node not in self.responses:
            tunnel = socket.socket(socket.AF_UNIX)
            tunnel.connect(str(self.directory / "api"))
        elif (response := self.responses[node]) is None:
            raise UnavailableError("unreachable")
        else:
            tunnel, peer = socket.socketpair()
            peer.sendall(response)
            self.peers.append(peer)
        self.tunnels = [it for it in (*self.tunnels, tunnel) if it.fileno() >= 0]
        self.tunnels_max = max(self.tunnels_max, len(self.tunnels))
        return tunnel

    @asynccontextmanager
    async def collect(
        self, tasks: list[Task], options: LogOptions, *, reads: bool = True, timeout_s: float = 30
    ) -> AsyncGenerator[Client]:
        client = Client(LogCollector(self.manager, self.slots, retries=options.follow))

        async def run() -> None:
            async with client.collector.collecting():
                client.collector.add(tasks, options)
                if options.follow:
                    await asyncio.Event().wait()

        async with asyncio.timeout(timeout_s), asyncio.TaskGroup() as group:
            running = [group.create_task(run())]
            if reads:
                running.append(group.create_task(client.read()))
            yield client
            if options.follow or not reads:
                for task in running:
                    task.cancel()


class Client:
    def __init__(self, collector: LogCollector) -> None:
        self.collector = collector
        self.lines: defaultdict[TaskId, list[bytes]] = defaultdict(list)

    async def read(self) -> None:
        async for line in each_line(self.collector.lines()):
            self.lines[line.task].append(line.line.data)

    async def expect(self, task: Task, *numbers: int) -> None:
        await wait_until(lambda: len(self.lines[task.id]) >= len(numbers))
        assert self.lines[task.id] == numbered(*numbers)


def numbered(*numbers: int) -> list[bytes]:
    return [b"line %d\n" % number for number in numbers]


@pytest.fixture
async def cluster(
    api: Caller, backend: MemoryBackend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncGenerator[Cluster]:
    made, worker = Cluster(api, backend, tmp_path), MemoryBackend()
    local = backend.local_tasks()

    def local_tasks() -> LocalTasks:
        tasks = dict(backend.snapshot().tasks)
        return replace(local, assignment=Assignment(tasks=tasks), runtime=worker.runtime)

    monkeypatch.setattr(worker, "agent", lambda: worker)
    monkeypatch.setattr(worker, "local_tasks", local_tasks)
    monkeypatch.setattr(worker, "now", backend.now)
    monkeypatch.setattr(worker.runtime, "logs", made.logs)
    monkeypatch.setattr(backend, "connect_node", made.connect_node)
    monkeypatch.setattr(log_collector, "POLL_PERIOD_S", 0.05)
    async with serve(worker, tmp_path / "api"):
        yield made
    for peer in made.peers:
        peer.close()


async def test_all_lines_arrive_in_order_within_the_tunnel_limit(cluster: Cluster) -> None:
    tasks = await cluster.deploy(200)
    for task in tasks:
        cluster.write(task, *range(1000 if task is tasks[0] else 3))
    async with cluster.collect(tasks, ALL) as client:
        pass
    assert client.lines.pop(tasks[0].id) == numbered(*range(1000))
    assert client.lines == {task.id: numbered(0, 1, 2) for task in tasks[1:]}
    assert not client.collector.failed
    assert cluster.tunnels_max <= NODE_READS_MAX + 1


@pytest.mark.promise("daemon-shares")
async def test_greedy_reader_delays_no_administrator_and_other_readers_by_one_turn() -> None:
    slots, served, turns = LogSlots(), list[str](), asyncio.Semaphore(0)

    async def read(client: str) -> None:
        CLIENT.set(client)
        async with slots.acquire(W1, follow=False):
            served.append(client)
            if client:
                await turns.acquire()

    async with asyncio.TaskGroup() as group:
        for client in (*["greedy"] * 10, "modest", ""):
            group.create_task(read(client))
        await asyncio.sleep(0)
        at_once = list(served)
        for _ in range(11):
            turns.release()
    assert at_once == ["greedy", ""]
    assert served[2] == "modest"


@pytest.mark.promise("daemon-shares")
async def test_followers_beyond_the_limit_poll_and_get_each_line_once(cluster: Cluster) -> None:
    task, _ = await cluster.deploy(1)
    cluster.write(task, 0, 1, 2)
    async with contextlib.AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(cluster.collect([task], replace(FOLLOW, tail=1)))
            for _ in range(3 * NODE_STREAMS_MAX)
        ]
        for last in (2, 4, 6):
            for client in clients:
                await client.expect(task, *range(2, last + 1))
            cluster.write(task, last + 1, last + 2)
    assert cluster.tunnels_max <= NODE_STREAMS_MAX + NODE_READS_MAX


@pytest.mark.parametrize("tail", [None, 0])
async def test_following_resumes_after_the_node_reconnects(
    cluster: Cluster, tail: int | None
) -> None:
    task, _ = await cluster.deploy(1)
    cluster.write(task, 0, 1)
    async with cluster.collect([task], replace(FOLLOW, tail=tail)) as client:
        await wait_until(lambda: cluster.open_logs == 1)
        await asyncio.sleep(0.05)  # the response header is in flight
        cluster.responses[W1] = None
        cluster.tunnels[0].shutdown(socket.SHUT_RDWR)
        await wait_until(lambda: cluster.open_logs == 0)
        cluster.write(task, 2, 3)
        del cluster.responses[W1]
        await client.expect(task, *range(2 if tail == 0 else 0, 4))


@pytest.mark.parametrize("others", [0, 1])
async def test_task_is_followed_although_its_process_has_not_started(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, others: int
) -> None:
    """Until then, the task's node reports the end of its log."""
    late, *running, _ = await cluster.deploy(1 + others)
    snapshot = cluster.manager.snapshot()
    tasks = tasks_of([replace(late, status=TaskStatus(TaskState.STARTING)), *running])
    monkeypatch.setattr(cluster.manager, "snapshot", lambda: replace(snapshot, tasks=tasks))
    for task in running:
        cluster.write(task, 5)
    async with cluster.collect([late, *running], FOLLOW) as client:
        await wait_until(lambda: cluster.requests.count(late.id) > 1)
        cluster.write(late, 0, 1)
        await client.expect(late, 0, 1)
        for task in running:
            await client.expect(task, 5)


async def test_new_task_shares_the_tunnel_to_its_node(cluster: Cluster) -> None:
    first, second, _ = await cluster.deploy(2)
    cluster.write(first, 0, 1)
    cluster.write(second, 5)
    async with cluster.collect([first], FOLLOW) as client:
        await client.expect(first, 0, 1)
        client.collector.add([second], FOLLOW)
        await client.expect(second, 5)
        cluster.write(first, 2)
        await client.expect(first, 0, 1, 2)
        assert len(cluster.tunnels) == 1
    await wait_until(lambda: cluster.open_logs == 0)


async def test_slow_client_loses_no_local_line_when_a_task_is_added(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    local = cluster.manager.local_tasks()
    monkeypatch.setattr(local.runtime, "logs", cluster.logs)
    node = cluster.manager.membership().node
    *tasks, added = [replace(task, node=node) for task in await cluster.deploy(2)]
    numbers = range(BUFFERED_LINES)
    for task in tasks:
        cluster.write(task, *numbers)
    cluster.write(added, 0)
    async with cluster.collect(tasks, FOLLOW, reads=False) as client:
        await wait_until(lambda: cluster.batches_read > BATCHES_MAX)
        client.collector.add([added], FOLLOW)
        await wait_until(lambda: cluster.open_logs == 0)
        last = numbered(numbers[-1])
        async for line in each_line(client.collector.lines()):
            client.lines[line.task].append(line.line.data)
            if client.lines[added.id] and all(client.lines[it.id][-1:] == last for it in tasks):
                break
    assert [client.lines[task.id] for task in tasks] == [numbered(*numbers)] * len(tasks)


async def test_slow_client_pauses_the_node_and_releases_its_slot(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_collector, "READ_TIMEOUT_S", 1.5)
    (task,) = await cluster.deploy(0)
    count = 5 * BUFFERED_LINES
    cluster.write(task, -1, *range(count))
    async with cluster.collect([task], LogOptions(tail=count), reads=False, timeout_s=90) as client:
        await wait_until(lambda: cluster.open_logs == 1)
        await wait_until(lambda: cluster.open_logs == 0)
        assert cluster.lines_read < count
        assert cluster.tunnels[0].fileno() < 0
        # The resumed read skips thousands of repeated lines, which needs the default timeout.
        monkeypatch.setattr(log_collector, "READ_TIMEOUT_S", READ_TIMEOUT_S)
        await client.read()
    assert client.lines[task.id] == numbered(*range(count))


async def test_resumed_read_has_time_to_find_its_place_in_a_large_log(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    (task,) = await cluster.deploy(0)

    async def read(_backend: object, _node: str, query: NodeLogQuery, out: LogReceiver) -> None:
        out.opened(0)
        if position := query.tasks[task.id].since_ns:
            await out.receive([LogEvent(task.id, replace(LINE, written_at_ns=position))])
            await asyncio.sleep(0.01)
        line = replace(LINE, written_at_ns=position + 1) if position < 2 else None
        await out.receive([LogEvent(task.id, line)])
        await asyncio.Event().wait()  # each turn must still end

    monkeypatch.setattr(log_collector, "READ_TIMEOUT_S", 0)
    monkeypatch.setattr(log_collector, "read_node_logs", read)
    async with cluster.collect([task], ALL) as client:
        pass
    assert (client.lines[task.id], client.collector.failed) == ([LINE.data] * 2, [])


def response(*events: LogEvent) -> bytes:
    body = b"".join(msgspec.json.encode(event) + b"\n" for event in events)
    return b"HTTP/1.1 200 OK\r\nHivewire-Time: 1\r\nContent-Length: %d\r\n\r\n%s" % (
        len(body),
        body,
    )


LINE = LogLine(LogStream.STDOUT, 1, b"forged\n")
BAD_RESPONSES: dict[str, Callable[[TaskId, TaskId], bytes | None]] = {
    "unreachable": lambda _own, _other: None,
    "silent": lambda _own, _other: b"",
    "not HTTP": lambda _own, _other: b"junk\r\n\r\n",
    "truncated": lambda _own, _other: response(),
    "unreadable": lambda own, _other: response(LogEvent(own, has_failed=True)),
    "another task": lambda own, other: response(LogEvent(other, LINE), LogEvent(own)),
    "bad time": lambda own, _other: response(LogEvent(own, replace(LINE, written_at_ns=2**63))),
}


@pytest.mark.parametrize("kind", BAD_RESPONSES)
async def test_faulty_node_fails_only_its_own_tasks(
    cluster: Cluster, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if kind == "silent":  # the healthy node must respond within this time too
        monkeypatch.setattr(log_collector, "READ_TIMEOUT_S", 5.0)
    bad, good = await cluster.deploy(1)
    cluster.write(good, 0, 1, 2)
    cluster.responses[W1] = BAD_RESPONSES[kind](bad.id, good.id)
    async with cluster.collect([bad, good], ALL) as client:
        pass
    assert client.lines == {good.id: numbered(0, 1, 2)}
    assert client.collector.failed == [bad]


async def test_stream_without_tasks_ends_at_once(cluster: Cluster) -> None:
    async with cluster.collect([], ALL) as client:
        pass
    assert not client.lines


def test_long_line_is_truncated() -> None:
    event = LogEvent(TaskId("t"), replace(LINE, data=b"x" * 2 * LINE_BYTES_MAX))
    line = decode_events_untrusted(msgspec.json.encode(event))[0].line
    assert line == replace(LINE, data=b"x" * LINE_BYTES_MAX)


@given(st.binary(max_size=100))
def test_any_event_is_decoded_or_rejected(data: bytes) -> None:
    with contextlib.suppress(UnavailableError):
        decode_events_untrusted(data)
