"""The managers' side of sessions, on any manager, leading or not.

Every session is told what the local snapshot says: the cluster's facts and the node's assignment,
first whole, then differences, each with the Raft index it was taken at. A node that has already
seen a later index than this manager is sent away: its assignment must not go back in time.

Driven by `run` (watches the replica, proposes statuses) and by `serve`, once per connection.

Invariants: a node has at most one session here, the newest; a session outlives neither its node's
membership nor its certificate.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from random import Random
from typing import assert_never

from cluster.aio.fault_barrier import FaultBarrier
from cluster.aio.task_group import TaskGroup
from cluster.allocation.issue import Issuer
from cluster.ca.certificates import PeerIdentity
from cluster.control.liveness import LivenessSample
from cluster.dispatch.admission import described
from cluster.dispatch.assignments import (
    HEARTBEATS_MISSED_MAX,
    Sources,
    View,
    assignment_of,
    concerned,
    diff_pages,
    difference,
    full_pages,
    is_same,
    sources_of,
    view_of,
)
from cluster.dispatch.channel import Channel, ChannelClosedError, CloseCode, first_of
from cluster.dispatch.cluster_info import difference as difference_of_facts
from cluster.dispatch.messages import (
    AssignmentDiff,
    ClusterInfoDiff,
    DialBack,
    FullAssignment,
    Heartbeat,
    HeartbeatAck,
    Hello,
    LogData,
    LogEnd,
    MalformedMessageError,
    ManagerMessage,
    NodeMessage,
    StatusAck,
    StatusBatch,
    Welcome,
    decode_from_node_untrusted,
    encode,
)
from cluster.dispatch.requests import LivenessReport
from cluster.dispatch.sessions.liveness import REPORT_AFTER_S, LivenessTable
from cluster.dispatch.sessions.statuses import RETRY_S, Propose, StatusBatcher, StatusStats
from cluster.dispatch.sessions.write_budget import WriteBudget
from cluster.model.assignment import Assignment, ClusterInfo
from cluster.model.conditions import Condition
from cluster.model.errors import ClusterError, FailedPreconditionError, NotFoundError
from cluster.model.ids import NodeId, new_id
from cluster.model.node import check_release, with_status
from cluster.model.text import loggable
from cluster.state.tasks import NO_TASKS
from cluster.store.replica import Replica
from gossip.timers import TokenBuckets

logger = logging.getLogger(__name__)

HELLO_S = 5.0
"""How long a node may take to say hello."""
CATCH_UP_S = 2.0
"""How long a session waits for this manager to have seen what its node has seen."""
CHANGES_S = 0.1
"""Least time between two differences of one assignment (swarmkit manager/dispatcher)."""
OUT_OF_TOUCH_S = 5.0
"""A manager that the leader has not heard for so long tells nodes nothing new, and nobody of them:
they need another manager. Well above an election; with the search for that manager, well below the
three heartbeat periods after which the leader takes a node for DOWN."""
SESSIONS_MAX = 6_000
"""More than a cluster has nodes."""
DESCRIPTIONS, DESCRIPTIONS_S = 3, 0.1
"""How often a node may describe itself anew at once, and for each second that passes: each time is
an entry in every manager's log."""

Forward = Callable[[LivenessReport], Awaitable[None]]
"""Brings a report to the leader; does nothing on the leader itself. Raises ClusterError where there
is no leader, or this manager learns nothing of what it decides."""


class SessionClosedError(Exception):
    """This manager ends the session."""

    def __init__(self, code: CloseCode, reason: str) -> None:
        super().__init__(reason)
        self.code = code


@dataclass(frozen=True, slots=True)
class ServerStats:
    """Counters since start, and the sessions now."""

    sessions: int
    begun: int
    malformed: int
    silent: int
    assignments_sent: int
    statuses: StatusStats


@dataclass(eq=False, slots=True)
class _Session:
    identity: PeerIdentity
    channel: Channel
    hello: Hello
    id: str
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    told_info: ClusterInfo | None = None
    told: Assignment | None = None
    sequence: int = 0
    """Of what it was told last."""
    sources: Sources = ()
    """What the assignment that it was told follows from."""
    status_batch: asyncio.Task[None] | None = None
    is_restarting: bool = False
    must_describe: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def node(self) -> NodeId:
        return self.identity.node

    async def send(self, message: ManagerMessage) -> None:
        await self.channel.send(encode(message))


class SessionServer:
    """One manager's sessions."""

    def __init__(
        self,
        *,
        replica: Replica,
        propose: Propose,
        forward: Forward,
        clock: Callable[[], float],
        rng: Random,
        sessions_max: int = SESSIONS_MAX,
    ) -> None:
        """clock: unix time, seconds."""
        self.write_budget = WriteBudget()
        self._barrier = FaultBarrier("sessions")
        self._replica = replica
        self._propose = propose
        self._forward = forward
        self._clock = clock
        self._rng = rng
        self._sessions_max = sessions_max
        self._loop = asyncio.get_running_loop()
        self._view = view_of(replica.snapshot())
        self._issuer = Issuer()
        self._latest: tuple[ClusterInfo, ClusterInfo, ClusterInfoDiff] | None = None
        """The last difference that was told, and of what."""
        self._sessions: dict[NodeId, _Session] = {}
        self._sightings = LivenessTable()
        self._sighted = asyncio.Event()
        self._is_out_of_touch = False
        self._statuses = StatusBatcher(propose)
        self._descriptions = TokenBuckets(rate=DESCRIPTIONS_S, most=DESCRIPTIONS)
        """By node."""
        self._begun = self._malformed = self._silent = self._sent = 0

    async def run(self) -> None:
        """Keep all sessions up to date until cancelled; then end them."""
        try:
            async with TaskGroup() as group:
                group.create_task(self._watch())
                group.create_task(self._statuses.run())
                group.create_task(self._report())
        finally:
            await self._end_all()

    async def serve(self, channel: Channel, identity: PeerIdentity, address: str) -> None:
        """Hold one session until it ends.

        identity: as the handshake has proved it. address: the IP address that the node came from.
        """
        try:
            hello = await self._hello(channel)
            await self._serve(channel, identity, hello, address)
        except* ChannelClosedError as errors:
            logger.info(
                "session over: node=%s reason=%s", identity.node, loggable(first_of(errors))
            )
        except* (SessionClosedError, MalformedMessageError, TimeoutError) as errors:
            await self._end(channel, identity.node, first_of(errors))

    async def send_away_removed(self, channel: Channel, identity: PeerIdentity) -> None:
        """Tell a node that it was removed: with the words of a session that ends for that."""
        await self._end(channel, identity.node, _removed())

    def receive_sightings(self, manager: NodeId, report: LivenessReport) -> None:
        """Take what another manager sees."""
        self._sightings.receive(manager, report.sightings, self._loop.time())

    def reporting(self, within_s: float) -> set[NodeId]:
        """Return the other managers that have reported here within so many seconds."""
        return self._sightings.reporters(self._loop.time() - within_s)

    def sightings(self) -> Mapping[NodeId, LivenessSample]:
        """Return what all managers that reported see of each node: for the leader."""
        behind = self._clock() - self._loop.time()
        seen = self._sightings.joined(self._loop.time(), self._replica.snapshot().nodes)
        return {
            n: LivenessSample(n, s.at + behind, s.is_connected, s.is_restarting)
            for n, s in seen.items()
        }

    def has_session(self, node: NodeId) -> bool:
        """Return whether the node has its session here."""
        return node in self._sessions

    async def ask_to_dial_back(self, node: NodeId, request: DialBack) -> None:
        """Send the request down the node's session.

        Raises:
            NotFound, ChannelClosed: it has no session here.
        """
        session = self._sessions.get(node)
        if session is None or session.told_info is None:  # its first message must be the welcome
            raise NotFoundError(f"node {node} has no session with this manager")
        await session.send(request)

    def stats(self) -> ServerStats:
        """Return counters."""
        return ServerStats(
            sessions=len(self._sessions),
            begun=self._begun,
            malformed=self._malformed,
            silent=self._silent,
            assignments_sent=self._sent,
            statuses=self._statuses.stats(),
        )

    # All sessions.

    async def _watch(self) -> None:
        with self._replica.watch() as changed:
            while True:
                changed.clear()
                self._current_view()
                await asyncio.sleep(CHANGES_S)
                await changed.wait()

    def _current_view(self) -> View:
        """Return the view of the latest snapshot, made once for all sessions.

        A new one wakes the sessions that it concerns: what they know is what the last one said.
        """
        snapshot = self._replica.snapshot()
        if snapshot is not self._view.snapshot:
            before, self._view = self._view, view_of(snapshot, self._view)
            for node in concerned(self._view, before):
                if node in self._sessions:
                    self._sessions[node].changed.set()
        return self._view

    async def _end_all(self) -> None:
        async with TaskGroup() as group:
            for session in self._sessions.values():
                reason = "this manager is stopping"
                group.create_task(session.channel.close(CloseCode.GOING_AWAY, reason))

    async def _report(self) -> None:
        reported_at = self._loop.time()
        while True:
            self._sighted.clear()
            report = LivenessReport(self._sightings.report(self._loop.time()))
            try:
                await self._forward(report)
            except ClusterError as error:
                logger.debug("sightings not reported: error=%s", error)
                if self._loop.time() - reported_at >= OUT_OF_TOUCH_S:
                    self._lose_touch(error)
            else:
                if self._is_out_of_touch:
                    logger.info("in touch with the leader again")
                reported_at, self._is_out_of_touch = self._loop.time(), False
            await asyncio.sleep(CHANGES_S)
            try:
                async with asyncio.timeout(REPORT_AFTER_S):
                    await self._sighted.wait()
            except TimeoutError:
                pass

    def _lose_touch(self, error: ClusterError) -> None:
        if not self._is_out_of_touch:
            logger.warning("out of touch with the leader, sessions end: error=%s", error)
        self._is_out_of_touch = True
        for session in self._sessions.values():
            session.changed.set()

    # One session.

    async def _hello(self, channel: Channel) -> Hello:
        self._check_touch()
        if len(self._sessions) >= self._sessions_max:
            raise SessionClosedError(CloseCode.GOING_AWAY, "this manager has too many sessions")
        async with asyncio.timeout(HELLO_S):
            hello = self._decode(await channel.receive())
        if not isinstance(hello, Hello):
            raise MalformedMessageError("the first message is no hello")
        try:
            check_release(hello.registration.description)
        except FailedPreconditionError as error:
            raise SessionClosedError(CloseCode.REFUSED, str(error)) from error
        return hello

    async def _serve(
        self, channel: Channel, identity: PeerIdentity, hello: Hello, address: str
    ) -> None:
        node = identity.node
        session = _Session(identity, channel, hello, new_id(self._rng))
        older = self._sessions.get(node)
        self._sessions[node] = session
        if older is not None:
            older.changed.set()
        self._begun += 1
        self._sightings.saw(node, self._loop.time())
        self._sighted.set()
        logger.info("session begun: node=%s address=%s", node, address)
        try:
            async with TaskGroup() as group:
                group.create_task(self._tell(session))
                group.create_task(self._keep_described(session, address))
                group.create_task(self._listen(session, group))
        finally:
            if self._sessions.get(node) is session:
                del self._sessions[node]
                self._sightings.lost(node, self._loop.time())
                self._sighted.set()

    async def _tell(self, session: _Session) -> None:
        """Tell the node all that concerns it, again whenever that changes."""
        period_s = self._current_view().info.heartbeat_period_s
        await session.send(Welcome(session.id, period_s))
        await self._catch_up(session)
        while True:
            session.changed.clear()
            self._check_touch()
            if self._sessions.get(session.node) is not session:
                raise SessionClosedError(CloseCode.SUPERSEDED, "the node has begun another session")
            view = self._current_view()
            if session.node not in view.snapshot.nodes:
                raise _removed()
            if view.info is not session.told_info:
                await session.send(self._facts(session.told_info, view.info))
                session.told_info = view.info
            await self._tell_assignment(session, view)
            await session.changed.wait()

    def _facts(self, told: ClusterInfo | None, info: ClusterInfo) -> ManagerMessage:
        """Return what brings a node up to date; most were told the same before."""
        if told is None:
            return info
        if self._latest is None or self._latest[0] is not told or self._latest[1] is not info:
            self._latest = (told, info, difference_of_facts(told, info))
        return self._latest[2]

    async def _tell_assignment(self, session: _Session, view: View) -> None:
        sources = sources_of(view, session.node)
        if is_same(sources, session.sources):
            return
        assignment = assignment_of(view, session.node, self._issuer, self._barrier)
        sequence = view.snapshot.index
        session.sources = sources
        pages: Iterator[FullAssignment | AssignmentDiff]
        if session.told is None:
            pages = full_pages(sequence, assignment)
        else:
            changes = difference(session.told, assignment)
            if changes is None:
                return
            pages = diff_pages(session.sequence, sequence, changes)
        for page in pages:
            await session.send(page)
        self._sent += 1
        session.told, session.sequence = assignment, sequence

    async def _catch_up(self, session: _Session) -> None:
        try:
            with self._replica.watch() as changed:
                async with asyncio.timeout(CATCH_UP_S):
                    while self._replica.snapshot().index < session.hello.sequence:
                        changed.clear()
                        await changed.wait()
        except TimeoutError:
            raise SessionClosedError(
                CloseCode.BEHIND,
                f"this manager knows state {self._replica.snapshot().index}, "
                f"the node has already seen {session.hello.sequence}",
            ) from None

    async def _keep_described(self, session: _Session, address: str) -> None:
        while True:
            await self._describe(session, address)
            await session.must_describe.wait()
            session.must_describe.clear()

    def _take_conditions(self, session: _Session, conditions: frozenset[Condition]) -> None:
        """Also restore the stored status, which a concurrent `node update` may have reset."""
        registration = session.hello.registration
        has_changed = conditions != registration.description.conditions
        if has_changed:
            description = replace(registration.description, conditions=conditions)
            registration = replace(registration, description=description)
            session.hello = replace(session.hello, registration=registration)
        node = self._replica.snapshot().nodes.get(session.node)
        stored = registration.description if node is None else node.description
        if has_changed or stored != with_status(stored, registration.description):
            session.must_describe.set()

    async def _describe(self, session: _Session, address: str) -> None:
        """See to it that the replicated state knows what the node says of itself."""
        while True:
            node = self._replica.snapshot().nodes.get(session.node)
            change = None if node is None else described(node, session.hello.registration, address)
            if change is None:
                return
            if not self._descriptions.take(session.node, now=self._loop.time()):
                await asyncio.sleep(RETRY_S)
                continue
            try:
                await self._propose([change])
            except ClusterError as error:
                logger.warning("node not described, will retry: error=%s", error)
                await asyncio.sleep(RETRY_S)
            else:
                return

    async def _listen(self, session: _Session, group: TaskGroup) -> None:
        while True:
            grace_s = HEARTBEATS_MISSED_MAX * self._view.info.heartbeat_period_s
            try:
                async with asyncio.timeout(grace_s):  # a node that does not read is silent, too
                    data = await session.channel.receive()
                    self._check_still_welcome(session)
                    await self._receive(session, self._decode(data), group)
            except TimeoutError:
                self._silent += 1
                raise SessionClosedError(
                    CloseCode.SILENT, f"no heartbeat for {grace_s:g} seconds"
                ) from None

    def _check_touch(self) -> None:
        if self._is_out_of_touch:
            raise SessionClosedError(
                CloseCode.GOING_AWAY, "this manager is out of touch with the leader"
            )

    def _check_still_welcome(self, session: _Session) -> None:
        if self._clock() > session.identity.not_after:
            raise SessionClosedError(CloseCode.REFUSED, "the node's certificate has expired")
        if self._sessions.get(session.node) is session:
            self._sightings.saw(
                session.node, self._loop.time(), is_restarting=session.is_restarting
            )

    async def _receive(self, session: _Session, message: NodeMessage, group: TaskGroup) -> None:
        match message:
            case Heartbeat(number=number):
                if message.is_restarting and not session.is_restarting:
                    session.is_restarting = True
                    self._check_still_welcome(session)
                    self._sighted.set()
                self._take_conditions(session, message.conditions)
                await session.send(HeartbeatAck(number))
            case StatusBatch():
                if session.status_batch is not None and not session.status_batch.done():
                    raise MalformedMessageError("a batch of statuses before the last was answered")
                session.status_batch = group.create_task(self._commit(session, message))
            case LogData() | LogEnd():
                pass  # only managers of 0.2.0 request these
            case Hello():
                raise MalformedMessageError("a second hello")
            case _:
                assert_never(message)

    async def _commit(self, session: _Session, batch: StatusBatch) -> None:
        await self.write_budget.spend(session.node, len(encode(batch)))
        await self._catch_up(session)
        tasks = self._replica.snapshot().tasks
        assigned = tasks.by_node.get(session.node, NO_TASKS)
        # A status for a pending task would bypass the scheduler. An unknown task may be newer than
        # this manager's state; if it is not, applying its status changes nothing.
        if reports := [r for r in batch.statuses if r.task in assigned or r.task not in tasks]:
            await self._statuses.submit(session.node, reports)
        await session.send(StatusAck(batch.number))

    def _decode(self, data: bytes) -> NodeMessage:
        try:
            return decode_from_node_untrusted(data)
        except MalformedMessageError:
            self._malformed += 1
            raise

    async def _end(self, channel: Channel, node: NodeId, error: BaseException) -> None:
        match error:
            case SessionClosedError(code=code):
                reason = str(error)
            case MalformedMessageError():
                code, reason = CloseCode.MALFORMED, str(error)
            case _:
                code, reason = CloseCode.SILENT, "no hello in time"
        logger.info("session ended: node=%s code=%s reason=%s", node, code.name, loggable(reason))
        await channel.close(code, reason)


def _removed() -> SessionClosedError:
    return SessionClosedError(CloseCode.REMOVED, "the node was removed from the cluster")
