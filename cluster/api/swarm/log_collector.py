"""Merges the logs of tasks on many nodes into one stream for one client.

The manager reads from each node over a separate connection, so a slow or dead node does not delay
the others. It tracks the timestamp of each task's last line. An interrupted read therefore resumes
without repeating or losing lines, unless the node's clock was set back.

A manager has a limited number of connections to nodes. `LogSlots` lets logs use only a small share
of them, so that some remain for `docker exec`. When that share is used up, `--follow` polls the
node for new lines instead of keeping a connection open.

Each following client has one `LogFollower`, which adds the tasks that start later. Its stream ends
once its services are deleted and the tasks have exited. A task whose node is unavailable gets a
notice on stderr, and its log resumes when the node reconnects. No task is read twice.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from weakref import WeakValueDictionary

from cluster.aio.request_shares import CLIENT
from cluster.aio.waiting import wait_for_event
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.backend.remote_nodes import TaskLogLine
from cluster.api.backend.starting import wait_while_starting
from cluster.api.swarm.node_logs import (
    LogEvent,
    NodeLogQuery,
    read_node_logs,
)
from cluster.control.history_gaps import complete_since
from cluster.formats.engine_api.values import timestamp
from cluster.model.errors import ClusterError, UnavailableError
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import NodeState, node_name
from cluster.model.task import LogOptions, LogStream, Task, TaskState, is_ended
from cluster.runtime.base import LogLine, gap_notice
from cluster.state.snapshot import Snapshot
from gossip.messages import MemberState

logger = logging.getLogger(__name__)

BATCHES_MAX = 4
"""Maximum number of batches buffered for a slow client. Reading pauses while the buffer is full."""
NODE_STREAMS_MAX, STREAMS_MAX = 3, 48
"""Maximum connections that a manager keeps open to follow logs: per node, and in total."""
NODE_READS_MAX, READS_MAX = 2, 32
"""Maximum concurrent connections with which a manager fetches past logs: per node, and in total."""
READ_TIMEOUT_S = 10.0
"""Maximum time that one request for past log lines may wait for data, and then receive data.

Without data, it fails. Otherwise, it waits for another turn and continues.
"""
SEEK_TIMEOUT_S = 60.0
"""Time that a node gets before such a later turn, because it must find the position in the log."""
POLL_PERIOD_S = 1.0
"""Delay before requesting a node's logs again, when polling for new lines or after an error."""
RECONNECT_DELAY_S = 0.2
"""Delay before a node's log stream is reopened to include a task that has just started.

Other tasks that start during the delay are included too, which saves further reconnects.
"""

WATCH_PERIOD_S = 1.0
"""Longest interval between checks of the cluster state while following a service's logs.

It limits how long the stream stays open after this node has left the cluster.
"""
REMOVAL_NOTICE_S = 7 * 86400.0
"""Time after a node's removal during which the logs of its services mention the loss."""

type ServiceSelector = Callable[[Snapshot], set[ServiceId]]
"""Returns the existing services whose logs a client has requested."""


class LogSlots:
    """Limits the number of connections to nodes that one manager uses for reading logs.

    All clients share the limits. Following logs and fetching past lines have separate limits.

    A slow client holds a connection for `READ_TIMEOUT_S`. Read-only users therefore take turns with
    one connection to each node, and only one request of each user waits for the next turn.
    """

    def __init__(self, reads_max: int = READS_MAX) -> None:
        self._streams = Counter[NodeId]()
        self._reads = asyncio.Semaphore(reads_max)
        self._turns = WeakValueDictionary[tuple[NodeId, str], asyncio.Lock]()
        self._node_reads = WeakValueDictionary[NodeId, asyncio.Semaphore]()

    @asynccontextmanager
    async def acquire(self, node: NodeId, *, follow: bool) -> AsyncGenerator[bool]:
        """Reserve one connection to `node` for reading logs, for the duration of the context.

        Yields:
            True if `follow` is set and the limit on long-lived connections allows another one.
            Otherwise False, after waiting for a short-lived connection. The caller must then fetch
            only the existing lines.
        """
        has_capacity = (
            self._streams[node] < NODE_STREAMS_MAX and self._streams.total() < STREAMS_MAX
        )
        if follow and has_capacity:
            self._streams[node] += 1
            try:
                yield True
            finally:
                self._streams -= Counter([node])
        else:
            node_reads = self._node_reads.setdefault(node, asyncio.Semaphore(NODE_READS_MAX))
            async with AsyncExitStack() as stack:
                for holder in (CLIENT.get(), "readers") if CLIENT.get() else ():
                    turn = self._turns.setdefault((node, holder), asyncio.Lock())
                    await stack.enter_async_context(turn)
                async with node_reads, self._reads:
                    yield False


@dataclass(slots=True)
class _Cursor:
    """The position in one task's log. Lines that were written together share a timestamp."""

    task: Task
    options: LogOptions
    """The client's options."""
    tail: int | None
    since_ns: int
    """With `tail`, selects the unread lines, and the `seen` lines before them."""
    seen: int = 0
    """Number of delivered lines whose timestamp is `since_ns`."""
    last_data: bytes = b""
    """The last of those lines."""
    skipped: int | None = None
    """Number of lines that the current response has repeated, or None once its lines are new."""

    def start_at(self, time_ns: int) -> None:
        self.tail = None
        self.since_ns = max(time_ns, self.since_ns)

    def advance(self, line: LogLine) -> bool:
        """Move past a received line, and return whether it is new."""
        if self.tail is not None or line.written_at_ns > self.since_ns:
            self.start_at(line.written_at_ns)
            self.seen = 0
            self.skipped = None
        if line.written_at_ns != self.since_ns:
            return True
        if self.skipped is None:
            self.seen = self.seen + 1
            self.last_data = line.data
            return True
        self.skipped += 1
        # A tail can start among lines with equal timestamps, so the count is only a lower bound.
        if self.skipped >= self.seen and line.data == self.last_data:
            self.seen, self.skipped = self.skipped, None
        return False


class LogCollector:
    """Merges the logs of several tasks into one stream for one client.

    Enter the `collecting()` context, select tasks with `add()`, and read the output from `lines()`.

    Attributes:
        failed: The tasks whose logs are incomplete because their node could not be read.
        snapshot: Returns the cluster state.
    """

    def __init__(
        self,
        backend: StoreLocalAndRemote,
        slots: LogSlots,
        *,
        retries: bool,
        snapshot: Callable[[], Snapshot] | None = None,
    ) -> None:
        """Create a collector without tasks.

        Args:
            backend: Provides the cluster state and the tunnels.
            slots: The limits shared by all collectors of this manager.
            retries: Whether to reconnect after errors for as long as a task's service exists.
            snapshot: Replaces the backend's cluster state, which is empty on a worker.
        """
        self.failed: list[Task] = []
        self.snapshot = snapshot or backend.snapshot
        self._backend = backend
        self._slots = slots
        self._retries = retries
        self._lines: asyncio.Queue[list[TaskLogLine] | None] = asyncio.Queue(BATCHES_MAX)
        self._readers: dict[NodeId, _NodeReader] = {}
        self._group = asyncio.TaskGroup()

    @asynccontextmanager
    async def collecting(self) -> AsyncGenerator[None]:
        """Return a context in which the logs of tasks passed to `add` are read in the background.

        Leaving the context waits until all these logs have ended, and then ends the `lines`
        iterator.
        """
        async with self._group:
            yield
        await self._lines.put(None)

    def add(self, tasks: Iterable[Task], options: LogOptions) -> None:
        """Start reading the logs of `tasks`. Each task must be added only once."""
        for task in tasks:
            if task.node is None:
                continue
            reader = self._readers.get(task.node)
            if reader is None or not reader.cursors:
                reader = _NodeReader(self._backend, self.snapshot, task.node, self._lines)
                self._readers[task.node] = reader
                self._group.create_task(self._run(reader))
            reader.add(task, options)

    async def insert(self, line: TaskLogLine) -> None:
        """Add a line generated by the manager, such as a node-down notice, to the output."""
        await self._lines.put([line])

    async def lines(self, first: Sequence[TaskLogLine] = ()) -> AsyncIterator[list[TaskLogLine]]:
        """Yield `first`, then batches of lines as they arrive, in order within each task."""
        if first:
            yield list(first)
        while (lines := await self._lines.get()) is not None:
            yield lines

    async def _run(self, reader: _NodeReader) -> None:
        last_error = ""
        while reader.cursors:
            try:
                must_wait = await reader.read(self._slots)
            except (ClusterError, OSError) as error:
                if str(error) != last_error:
                    logger.warning("failed to read task logs: node=%s error=%s", reader.node, error)
                last_error, must_wait = str(error), True
                for cursor in list(reader.cursors.values()):
                    if not self._should_retry(cursor.task):
                        reader.fail(cursor.task.id)
            if must_wait and reader.cursors:
                await asyncio.sleep(POLL_PERIOD_S)
        self.failed += reader.failed

    def _should_retry(self, task: Task) -> bool:
        snapshot = self.snapshot()
        return self._retries and task.service in snapshot.services and task.id in snapshot.tasks


class _NodeReader:
    """Reads the logs of tasks on one node, over one tunnel at a time."""

    def __init__(
        self,
        backend: StoreLocalAndRemote,
        snapshot: Callable[[], Snapshot],
        node: NodeId,
        lines: asyncio.Queue[list[TaskLogLine] | None],
    ) -> None:
        self.node = node
        self.cursors: dict[TaskId, _Cursor] = {}
        """The tasks whose logs have not ended."""
        self.failed: list[Task] = []
        self._backend = backend
        self._snapshot = snapshot
        self._lines = lines
        self._pending: list[TaskLogLine] = []
        """The lines that are past their cursors but not yet in the client's buffer."""
        # The remaining fields describe the current request.
        self._requested: set[TaskId] = set()
        self._final: set[TaskId] = set()
        """The tasks whose logs are complete when they end in this response."""
        self._timeout: asyncio.Timeout | None = None
        self._is_streaming = False
        self._has_progress = False

    def add(self, task: Task, options: LogOptions) -> None:
        self.cursors[task.id] = _Cursor(task, options, options.tail, options.since_ns)
        self._reconnect_for_new_tasks()

    def fail(self, task: TaskId) -> None:
        self.failed.append(self.cursors.pop(task).task)

    async def read(self, slots: LogSlots) -> bool:
        """Make one request, and return whether to wait before the next.

        Raises:
            ClusterError: If the node is down, is unreachable, or sends an invalid response.
        """
        node = self._snapshot().nodes.get(self.node)
        if node is None or node.state is NodeState.DOWN:
            raise UnavailableError(f"node {self.node} is down or was removed from the cluster")
        follow = any(map(self._may_grow, self.cursors.values()))
        try:
            async with slots.acquire(self.node, follow=follow) as self._is_streaming:
                self._has_progress = False
                async with asyncio.timeout(READ_TIMEOUT_S) as self._timeout:
                    await self._request()
        except TimeoutError:
            if not self._has_progress:
                raise UnavailableError(
                    f"node {self.node} sent no logs within {READ_TIMEOUT_S:g} seconds"
                ) from None
            self._timeout = None
            await self._deliver()  # waits for a slow client without holding a slot
            return False
        finally:
            self._timeout = None
        return not self._is_streaming or bool(self.cursors)

    def opened(self, node_time_ns: int) -> None:
        for cursor in (self.cursors[task] for task in self._requested):
            if cursor.tail == 0:
                cursor.start_at(node_time_ns)
        if self._is_streaming and self._timeout is not None and not self._timeout.expired():
            self._has_progress = True
            self._timeout.reschedule(None)
            self._reconnect_for_new_tasks()
        elif any(it.seen and not it.options.follow for it in self.cursors.values()):
            self._allow(SEEK_TIMEOUT_S)

    def _allow(self, duration_s: float) -> None:
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(asyncio.get_running_loop().time() + duration_s)

    def _note_progress(self) -> None:
        if not self._has_progress:
            self._allow(READ_TIMEOUT_S)
        self._has_progress = True

    async def receive(self, events: Sequence[LogEvent]) -> None:
        for event in events:
            if event.line is None:
                self._end(event)
            else:
                self._add_line(self.cursors[event.task], event.line)
        await self._deliver()

    async def _deliver(self) -> None:
        if self._pending:
            await self._lines.put(self._pending)
            self._pending = []

    def _add_line(self, cursor: _Cursor, line: LogLine) -> None:
        if cursor.advance(line) or line.is_gap:
            self._note_progress()
            self._pending.append(TaskLogLine(cursor.task.id, self.node, line, cursor.task.service))

    def _end(self, event: LogEvent) -> None:
        cursor = self.cursors[event.task]
        self._note_progress()
        if event.has_failed:
            self.fail(event.task)
        elif event.task in self._final:
            if cursor.skipped == 0 and not cursor.options.follow:  # the log has been deleted
                self._add_line(cursor, gap_notice(cursor.since_ns + 1))
            del self.cursors[event.task]
        else:
            cursor.start_at(0)  # the tail applies only to the first poll
            if self._is_streaming:
                self._requested.discard(event.task)
                self._reconnect_for_new_tasks()

    async def _request(self) -> None:
        cursors = self.cursors
        self._requested = set(cursors)
        self._final = {task for task in cursors if self._is_final(cursors[task])}
        options: dict[TaskId, LogOptions] = {}
        for task, cursor in cursors.items():
            cursor.skipped = 0 if cursor.seen else None
            is_strict = cursor.options.is_strict or cursor.seen > 0
            options[task] = replace(
                cursor.options,
                follow=self._is_streaming,
                tail=cursor.tail,
                since_ns=cursor.since_ns,
                is_strict=is_strict,
            )
        await read_node_logs(self._backend, self.node, NodeLogQuery(options), self)

    def _is_final(self, cursor: _Cursor) -> bool:
        """Return whether the end of a log in the next response is its real end.

        A node also reports the end of a log whose process has not started yet.
        """
        task = self._snapshot().tasks.get(cursor.task.id)
        is_starting = task is not None and task.status.state is TaskState.STARTING
        return (self._is_streaming and not is_starting) or not self._may_grow(cursor)

    def _may_grow(self, cursor: _Cursor) -> bool:
        """Return whether the log is followed and its task may still write to it."""
        task = self._snapshot().tasks.get(cursor.task.id)
        return cursor.options.follow and task is not None and not is_ended(task.status.state)

    def _reconnect_for_new_tasks(self) -> None:
        timeout = self._timeout
        is_open_ended = timeout is not None and timeout.when() is None
        if timeout is not None and is_open_ended and self.cursors.keys() - self._requested:
            timeout.reschedule(asyncio.get_running_loop().time() + RECONNECT_DELAY_S)


def has_output(task: Task) -> bool:
    """Return whether a task may have logs, because it has been started on a node."""
    return task.node is not None and task.status.state >= TaskState.STARTING


def unavailable_nodes(backend: StoreLocalAndRemote) -> dict[NodeId, str]:
    """Return the nodes whose logs cannot be fetched, each with a reason such as `w1 is down`."""
    agent = backend.agent()
    members = () if agent is None else agent.gossip().peer.members()
    dead = {member.node_id for member in members if member.state is MemberState.DEAD}
    found: dict[NodeId, str] = {}
    for node in backend.snapshot().nodes.values():
        if node.state in (NodeState.DOWN, NodeState.DISCONNECTED):
            found[node.id] = f"{node_name(node)} is {node.state}"
        elif node.id in dead:
            found[node.id] = f"{node_name(node)} is unreachable"
    return found


def readable_tasks(snapshot: Snapshot, services: set[ServiceId]) -> list[Task]:
    """Return the tasks of `services` that may have logs on a member of the cluster."""
    tasks = (task for task in snapshot.tasks.values() if task.service in services)
    return [task for task in tasks if has_output(task) and task.node in snapshot.nodes]


def gap_notices(
    snapshot: Snapshot, services: set[ServiceId], options: LogOptions, now: float
) -> list[TaskLogLine]:
    """Return a line for each service whose requested logs went with a task or a removed node.

    The Docker CLI looks up the task of every line, so a notice names one that still exists. If the
    service has none, the ID is empty. `now` is the Unix time in seconds.
    """
    if not options.stderr or options.tail == 0:
        return []
    since = options.since_ns / 1e9
    newest = {task.service: task for task in snapshot.tasks.values()}
    notices: list[TaskLogLine] = []
    for service in sorted(services):
        texts = [
            f"logs are missing from the removed node {node.name}"
            for node in snapshot.removed.values()
            if node.removed_at >= max(since, now - REMOVAL_NOTICE_S) and service in node.services
        ]
        start = complete_since(snapshot, snapshot.services[service])
        if start is not None and since < start:
            moment = timestamp(start)[:19]
            texts.append(f"logs from before {moment}Z may have been deleted with their tasks")
        notices += (_notice(service, newest.get(service), text, now) for text in texts)
    return notices


def _notice(service: ServiceId, task: Task | None, text: str, now: float) -> TaskLogLine:
    line = LogLine(LogStream.STDERR, int(now * 1e9), f"hivewire: {text}\n".encode())
    if task is None:
        return TaskLogLine(TaskId(""), NodeId(""), line, service)
    return TaskLogLine(task.id, task.node or NodeId(""), line, service)


class LogFollower:
    """Adds the current and future tasks of some services to one client's log stream."""

    def __init__(
        self,
        backend: StoreLocalAndRemote,
        collector: LogCollector,
        select: ServiceSelector,
        options: LogOptions,
    ) -> None:
        self._backend = backend
        self._collector = collector
        self._select = select
        self._options = options
        self._reported: set[TaskId] = set()

    async def run(self) -> None:
        """Add each task to the collector when it starts, until the services are deleted."""
        known: set[TaskId] = set()
        options = self._options
        async with self._collector.collecting():
            while True:
                await wait_while_starting(self._backend)
                with self._backend.watch() as changed:
                    snapshot = self._collector.snapshot()
                    if not (services := self._select(snapshot)):
                        break
                    started = readable_tasks(snapshot, services)
                    self._collector.add((t for t in started if t.id not in known), options)
                    known = {task.id for task in started}
                    await self._report_unavailable(started)
                    # All output of a task that starts later is new to the client.
                    options = replace(self._options, tail=None)
                    await wait_for_event(changed, WATCH_PERIOD_S)

    async def _report_unavailable(self, tasks: Iterable[Task]) -> None:
        nodes = unavailable_nodes(self._backend) if self._options.stderr else {}
        before, self._reported = self._reported, set()
        for task in tasks:
            if task.node is None or task.node not in nodes:
                continue
            self._reported.add(task.id)
            if task.id not in before:
                text = f"this task's logs may be incomplete: node {nodes[task.node]}"
                await self._collector.insert(_notice(task.service, task, text, self._backend.now()))
