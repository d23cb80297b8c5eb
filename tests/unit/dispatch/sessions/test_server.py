"""The manager's side of sessions, over in-memory channels and a single-node store."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import pytest

from cluster.dispatch.channel import ChannelClosedError, CloseCode
from cluster.dispatch.messages import (
    AssignmentDiff,
    FullAssignment,
    Heartbeat,
    HeartbeatAck,
    Hello,
    ManagerMessage,
    NodeMessage,
    Registration,
    StatusAck,
    StatusBatch,
    StatusReport,
    Welcome,
    decode_from_manager_untrusted,
    encode,
)
from cluster.dispatch.requests import LivenessEntry, LivenessReport
from cluster.dispatch.sessions.liveness import REPORT_INTERVAL_S
from cluster.dispatch.sessions.registration import DESCRIPTIONS_BURST, RegistrationSync
from cluster.dispatch.sessions.reporter import ISOLATION_TIMEOUT_S
from cluster.dispatch.sessions.server import SessionServer
from cluster.dispatch.sessions.write_budget import BURST_BYTES, BYTES_PER_S
from cluster.formats.pki.certificates import PeerIdentity
from cluster.model import protocol_level
from cluster.model.assignment import ClusterInfo
from cluster.model.errors import UnavailableError
from cluster.model.faults import FAULTS_MAX, Fault, FaultKind
from cluster.model.ids import ClusterId, NodeId, ServiceId, TaskId
from cluster.model.node import Condition, NodeDescription, Role
from cluster.model.protocol_level import LEVEL, Since
from cluster.model.service import TaskSpec
from cluster.model.task import Task, TaskState, TaskStatus
from cluster.state.changes import (
    Change,
    DeleteNode,
    DeleteTask,
    DescribeNode,
    PutCluster,
    PutNode,
    PutTask,
    ReportStatus,
    SetDesiredState,
)
from gossip.timers import TokenBuckets
from tests.fakes.channel import MemoryChannel, channel_pair
from tests.unit import polling
from tests.unit.dispatch.control_plane import LOCALHOST, REGISTRATION, World
from tests.unit.virtual_time import virtual

wait_until = partial(polling.wait_until, timeout_s=5)

DESCRIPTION = REGISTRATION.description
NOW = 1_800_000_000.0
BEAT_S = 1 / 64
"""A power of two, so that sums have no rounding error."""
NEXT_LEVEL = LEVEL + 1


@dataclass
class Clock:
    now: float = NOW

    def __call__(self) -> float:
        return self.now


class Served:
    """A running session server that records its proposals and liveness reports."""

    def __init__(self, world: World, group: asyncio.TaskGroup, clock: Clock) -> None:
        self.world = world
        self.group = group
        self.clock = clock
        self.proposed: list[list[Change]] = []
        self.reports: list[LivenessReport] = []
        self.has_quorum = True
        self.has_leader = True
        self.server = SessionServer(
            replica=world.replica,
            propose=self.propose,
            forward=self.forward,
            clock=clock,
            rng=world.rng,
        )

    async def propose(self, changes: Sequence[Change]) -> int:
        if not self.has_quorum:
            raise UnavailableError("no quorum")
        self.proposed.append(list(changes))
        return await self.world.proposer.propose(changes)

    async def forward(self, report: LivenessReport) -> None:
        if not self.has_leader:
            raise UnavailableError("no leader")
        self.reports.append(report)

    async def new_node(self) -> NodeId:
        certified = self.world.certify(Role.WORKER)
        await self.world.add_node(certified, Role.WORKER)
        return certified.node

    def connect(self, node: NodeId) -> MemoryChannel:
        ours, theirs = channel_pair()
        identity = PeerIdentity(node, Role.WORKER, ClusterId("c"), NOW - 3600, NOW + 3600)
        self.group.create_task(self.server.serve(theirs, identity, LOCALHOST))
        return ours

    async def session(self, node: NodeId, sequence: int = 0) -> NodeEnd:
        end = NodeEnd(self.connect(node))
        await end.send(Hello(REGISTRATION, sequence))
        await end.expect(Welcome)
        return end


@dataclass
class NodeEnd:
    """A node's end of a session."""

    channel: MemoryChannel

    async def send(self, message: NodeMessage) -> None:
        await self.channel.send(encode(message))

    async def receive(self) -> ManagerMessage:
        async with asyncio.timeout(5):
            return decode_from_manager_untrusted(await self.channel.receive())

    async def expect[M](self, kind: type[M]) -> M:
        """Return the next message of this kind, skipping others."""
        while True:
            message = await self.receive()
            if isinstance(message, kind):
                return message

    async def beat(self) -> None:
        while True:
            await self.send(Heartbeat(1))
            await asyncio.sleep(BEAT_S)

    async def ended(self) -> ChannelClosedError:
        try:
            while True:
                await self.receive()
        except ChannelClosedError as closed:
            return closed


@pytest.fixture
async def served(tmp_path: Path) -> AsyncGenerator[Served]:
    async with serving(tmp_path) as served:
        yield served


@asynccontextmanager
async def serving(tmp_path: Path) -> AsyncGenerator[Served]:
    clock = Clock()
    world = World(tmp_path, clock)
    await world.propose(PutCluster(world.cluster))
    async with asyncio.TaskGroup() as group:
        served = Served(world, group, clock)
        running = group.create_task(served.server.run())
        yield served
        running.cancel()


def task_on(node: NodeId, number: int = 1) -> Task:
    return Task(
        TaskId(f"t{number}"),
        ServiceId("s"),
        "web",
        TaskSpec("host", ("true",)),
        number,
        node,
        status=TaskStatus(TaskState.ASSIGNED),
    )


async def test_node_receives_its_assignment_and_updates(served: Served) -> None:
    node, other = await served.new_node(), await served.new_node()
    await served.world.propose(PutTask(task_on(node)), PutTask(task_on(other, 2)))
    end = await served.session(node)
    info = await end.expect(ClusterInfo)
    assert [n.id for n in info.nodes] == sorted([node, other])
    full = await end.expect(FullAssignment)
    assert list(full.page.tasks) == ["t1"]
    assert full.sequence == served.world.snapshot().index
    await served.world.propose(SetDesiredState(TaskId("t1"), TaskState.SHUTDOWN))
    diff = await end.expect(AssignmentDiff)
    assert diff.base == full.sequence
    assert diff.changed.tasks[TaskId("t1")].desired_state is TaskState.SHUTDOWN
    await served.world.propose(SetDesiredState(TaskId("t2"), TaskState.SHUTDOWN))
    await served.world.propose(DeleteTask(TaskId("t1")))
    gone = await end.expect(AssignmentDiff)
    assert (gone.base, gone.removed.tasks) == (diff.sequence, ("t1",))
    await end.channel.close(CloseCode.NORMAL, "")


async def test_node_description_is_proposed_once(served: Served) -> None:
    node = await served.new_node()
    registration = Registration(
        NodeDescription("new name", protocol_level=LEVEL), address="192.0.2.9"
    )
    end = NodeEnd(served.connect(node))
    await end.send(Hello(registration))
    await wait_until(lambda: served.world.snapshot().nodes[node].address == "192.0.2.9")
    described = served.world.snapshot().nodes[node]
    assert described.description.hostname == "new name"
    assert described.data_address == "192.0.2.9"
    proposals = len(served.proposed)
    again = NodeEnd(served.connect(node))
    await again.send(Hello(registration))
    await again.expect(FullAssignment)
    assert len(served.proposed) == proposals
    await again.channel.close(CloseCode.NORMAL, "")


@pytest.mark.promise("daemon-shares")
async def test_description_updates_are_rate_limited(served: Served) -> None:
    node = await served.new_node()
    proposals = len(served.proposed)
    for number in range(3 * DESCRIPTIONS_BURST):
        end = NodeEnd(served.connect(node))
        await end.send(Hello(Registration(NodeDescription(f"name {number}", protocol_level=LEVEL))))
        await end.expect(FullAssignment)
        await end.channel.close(CloseCode.NORMAL, "")
    assert proposals < len(served.proposed) <= proposals + DESCRIPTIONS_BURST


async def test_conditions_are_stored_once_and_keep_the_node_version(served: Served) -> None:
    node = await served.new_node()
    end = await served.session(node)
    await wait_until(lambda: served.world.snapshot().nodes[node].description == DESCRIPTION)
    before, full = served.world.snapshot().nodes[node], frozenset({Condition.DISK_PRESSURE})
    served.proposed.clear()

    async def report_until_stored() -> None:
        for number in range(10):
            await end.send(Heartbeat(number, conditions=full))
            await end.expect(HeartbeatAck)
        await wait_until(lambda: served.world.snapshot().nodes[node].description.conditions == full)

    await report_until_stored()
    assert len(served.proposed) == 1
    assert served.world.snapshot().nodes[node].meta == before.meta
    await served.world.propose(PutNode(before))  # a `node update` that read the node earlier
    await report_until_stored()
    await end.channel.close(CloseCode.NORMAL, "")


@pytest.mark.parametrize("flag", ["is_shutting_down", "has_just_rebooted"])
async def test_reboot_state_keeps_the_node_version_and_is_restored(
    served: Served, flag: str
) -> None:
    node = await served.new_node()
    end = await served.session(node)
    await wait_until(lambda: served.world.snapshot().nodes[node].description == DESCRIPTION)
    before = served.world.snapshot().nodes[node]
    outdated = replace(DESCRIPTION, **dict[str, Any]({flag: True}))
    addresses = (before.address, before.gossip_port, before.data_address, before.manager_address)
    await served.world.propose(DescribeNode(node, outdated, *addresses))
    assert served.world.snapshot().nodes[node] == replace(before, description=outdated)
    await end.send(Heartbeat(1))
    await wait_until(lambda: served.world.snapshot().nodes[node] == before)
    await end.channel.close(CloseCode.NORMAL, "")


async def test_faults_are_stored_in_a_safe_form_and_at_a_limited_rate(served: Served) -> None:
    node = await served.new_node()
    end = await served.session(node)
    await end.send(Heartbeat(0, faults=(Fault(FaultKind.PORT_TAKEN, "$(a)\x1b"),)))
    await end.expect(HeartbeatAck)
    safe = (Fault(FaultKind.PORT_TAKEN, "__a__"),)
    await wait_until(lambda: served.world.snapshot().nodes[node].description.faults == safe)
    for number in range(50):
        await end.send(Heartbeat(number, faults=(Fault(FaultKind.PORT_TAKEN, str(number)),)))
        await end.expect(HeartbeatAck)
    assert len(served.proposed) <= DESCRIPTIONS_BURST
    await end.send(Heartbeat(0, faults=safe * (FAULTS_MAX + 1)))
    assert (await end.ended()).code == CloseCode.MALFORMED


@pytest.mark.promise("node-conditions")
async def test_flapping_conditions_cause_few_writes(served: Served) -> None:
    end = await served.session(await served.new_node())
    for number in range(200):
        await end.send(Heartbeat(number, conditions=frozenset(Condition if number % 2 else ())))
        await end.expect(HeartbeatAck)
    assert len(served.proposed) <= DESCRIPTIONS_BURST
    await end.channel.close(CloseCode.NORMAL, "")


@pytest.mark.parametrize("allowance_s", [-1.0, 31.0, float("nan")])
async def test_invalid_allowance_ends_the_session(served: Served, allowance_s: float) -> None:
    end = await served.session(await served.new_node())
    await end.send(Heartbeat(1, allowance_s=allowance_s))
    assert (await end.ended()).code == CloseCode.MALFORMED


@virtual
async def test_overloaded_node_keeps_its_session_for_its_allowance(tmp_path: Path) -> None:
    async with serving(tmp_path) as served:
        node = await served.new_node()
        end = await served.session(node)
        await end.send(Heartbeat(1, allowance_s=10.0))
        await asyncio.sleep(10)
        sample = served.server.liveness()[node]
        assert (sample.has_session, sample.allowance_s) == (True, 10.0)
        assert (await end.ended()).code == CloseCode.SILENT


async def test_unknown_condition_ends_the_session(served: Served) -> None:
    end = await served.session(await served.new_node())
    known = encode(Heartbeat(1, conditions=frozenset({Condition.DISK_PRESSURE})))
    await end.channel.send(known.replace(b"Disk", b"\x1b[2J"))
    assert (await end.ended()).code == CloseCode.MALFORMED


async def test_statuses_are_proposed_together_and_acknowledged(served: Served) -> None:
    nodes = [await served.new_node() for _ in range(3)]
    for number, node in enumerate(nodes):
        await served.world.propose(PutTask(task_on(node, number)))
    ends = [await served.session(node) for node in nodes]
    status = TaskStatus(TaskState.RUNNING, NOW)
    served.proposed.clear()
    for number, end in enumerate(ends):
        await end.send(StatusBatch(7, (StatusReport(TaskId(f"t{number}"), status),)))
    for end in ends:
        assert await end.expect(StatusAck) == StatusAck(7)
    tasks = served.world.snapshot().tasks.values()
    assert {t.status.state for t in tasks} == {TaskState.RUNNING}
    reports = [c for p in served.proposed for c in p if isinstance(c, ReportStatus)]
    assert {r.node for r in reports} == set(nodes)
    assert len([p for p in served.proposed if isinstance(p[0], ReportStatus)]) <= 2
    for end in ends:
        await end.channel.close(CloseCode.NORMAL, "")


async def test_node_reports_statuses_only_for_its_own_tasks(served: Served) -> None:
    node, other = await served.new_node(), await served.new_node()
    await served.world.propose(PutTask(task_on(other)))
    end = await served.session(node)
    lie = StatusReport(TaskId("t1"), TaskStatus(TaskState.FAILED, NOW))
    await end.send(StatusBatch(1, (lie,)))
    await end.expect(StatusAck)
    assert served.world.snapshot().tasks[TaskId("t1")].status.state is TaskState.ASSIGNED
    await end.channel.close(CloseCode.NORMAL, "")


async def test_statuses_wait_for_quorum(served: Served) -> None:
    node = await served.new_node()
    await served.world.propose(PutTask(task_on(node)))
    end = await served.session(node)
    await end.expect(FullAssignment)
    served.has_quorum = False
    report = StatusReport(TaskId("t1"), TaskStatus(TaskState.RUNNING, NOW))
    await end.send(StatusBatch(1, (report,)))
    await wait_until(lambda: served.server.stats().statuses.retries == 1)
    served.has_quorum = True
    assert await end.expect(StatusAck) == StatusAck(1)
    await end.channel.close(CloseCode.NORMAL, "")


async def test_heartbeats_are_acknowledged_and_recorded(served: Served) -> None:
    node = await served.new_node()
    end = await served.session(node)
    await end.send(Heartbeat(5))
    assert await end.expect(HeartbeatAck) == HeartbeatAck(5)
    sample = served.server.liveness()[node]
    assert sample.has_session
    assert sample.last_heartbeat_at == pytest.approx(NOW, abs=5)
    await wait_until(lambda: bool(served.reports and served.reports[-1].entries))
    assert served.reports[-1].entries[0].node == node
    await end.channel.close(CloseCode.NORMAL, "")
    await wait_until(lambda: not served.server.liveness()[node].has_session)
    await wait_until(lambda: not served.reports[-1].entries[0].is_connected)


@virtual
async def test_isolated_manager_closes_its_sessions(
    tmp_path: Path,
) -> None:
    async with serving(tmp_path) as served:
        node = await served.new_node()
        end = await served.session(node)
        beating = served.group.create_task(end.beat())
        await asyncio.sleep(2 * ISOLATION_TIMEOUT_S)
        served.has_leader = False
        await asyncio.sleep(ISOLATION_TIMEOUT_S - REPORT_INTERVAL_S)
        assert served.server.has_session(node), "an election takes a while"

        assert (await end.ended()).code == CloseCode.GOING_AWAY
        beating.cancel()
        closed = await NodeEnd(served.connect(node)).ended()
        assert (closed.code, str(closed)) == (
            CloseCode.GOING_AWAY, "this manager has lost contact with the leader"
        )  # fmt: skip

        served.has_leader = True
        await asyncio.sleep(2 * REPORT_INTERVAL_S)
        end = await served.session(node)
        await end.channel.close(CloseCode.NORMAL, "")


async def test_leader_merges_liveness_reports(served: Served) -> None:
    node = await served.new_node()
    report = LivenessReport((LivenessEntry(node, 2.0, is_connected=True),))
    served.server.receive_liveness(NodeId("m2"), report)
    sample = served.server.liveness()[node]
    assert sample.has_session
    assert sample.last_heartbeat_at == pytest.approx(NOW - 2.0, abs=0.5)


async def test_session_closes_after_missed_heartbeats(served: Served) -> None:
    node = await served.new_node()
    end = await served.session(node)
    closed = await end.ended()
    assert closed.code == CloseCode.SILENT
    assert "no heartbeat for 0.6 seconds" in str(closed)
    assert not served.server.has_session(node)
    assert served.server.stats().silent == 1


async def test_newer_session_supersedes_the_older_one(served: Served) -> None:
    node = await served.new_node()
    first = await served.session(node)
    await first.expect(FullAssignment)
    second = await served.session(node)
    assert (await first.ended()).code == CloseCode.SUPERSEDED
    await second.send(Heartbeat(1))
    await second.expect(HeartbeatAck)
    assert served.server.liveness()[node].has_session
    await second.channel.close(CloseCode.NORMAL, "")


async def test_session_closes_when_its_node_is_removed(served: Served) -> None:
    node = await served.new_node()
    end = await served.session(node)
    await end.expect(FullAssignment)
    await served.world.propose(DeleteNode(node))
    closed = await end.ended()
    assert closed.code == CloseCode.REMOVED
    assert str(closed) == "the node was removed from the cluster"


async def test_session_closes_when_its_certificate_expires(served: Served) -> None:
    node = await served.new_node()
    end = await served.session(node)
    await end.expect(FullAssignment)
    served.clock.now += 2 * 3600
    await end.send(Heartbeat(1))
    assert (await end.ended()).code == CloseCode.REFUSED


async def test_session_waits_for_a_stale_manager_to_catch_up(served: Served) -> None:
    node = await served.new_node()
    index = served.world.snapshot().index + 1  # the node's description is a change, too
    end = await served.session(node, sequence=index + 1)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await end.channel.receive()
    await served.world.propose(PutTask(task_on(node)))
    assert (await end.expect(FullAssignment)).sequence == index + 1
    await end.channel.close(CloseCode.NORMAL, "")


async def test_malformed_message_closes_the_session(served: Served) -> None:
    node = await served.new_node()
    status = StatusReport(TaskId("t1"), TaskStatus(TaskState.RUNNING, NOW))
    cases: list[list[bytes]] = [
        [b"junk"],
        [encode(Heartbeat(1))],
        [encode(Hello(REGISTRATION)), b"junk"],
        [encode(Hello(REGISTRATION)), encode(Hello(REGISTRATION))],
        [encode(Hello(REGISTRATION)), *[encode(StatusBatch(1, (status,)))] * 2],
    ]
    served.has_quorum = False
    for messages in cases:
        channel = served.connect(node)
        for data in messages:
            await channel.send(data)
        assert (await NodeEnd(channel).ended()).code == CloseCode.MALFORMED
    assert served.server.stats().malformed == 2


async def test_sessions_close_with_going_away_on_shutdown(tmp_path: Path) -> None:
    async with serving(tmp_path) as served:
        end = await served.session(await served.new_node())
    assert (await end.ended()).code == CloseCode.GOING_AWAY


async def test_rapid_changes_are_batched_into_few_updates(served: Served) -> None:
    node = await served.new_node()
    end = await served.session(node)
    await end.expect(FullAssignment)
    for number in range(300):
        await served.world.propose(PutTask(task_on(node, number)))
    tasks: set[TaskId] = set()
    messages = 0
    while len(tasks) < 300:
        diff = await end.expect(AssignmentDiff)
        tasks |= diff.changed.tasks.keys()
        messages += 1
    assert messages <= 10
    assert served.server.stats().sessions == 1
    await end.channel.close(CloseCode.NORMAL, "")


async def test_status_is_dropped_unless_the_task_is_assigned_to_the_node(served: Served) -> None:
    node, other = await served.new_node(), await served.new_node()
    tasks = (replace(task_on(node), status=TaskStatus(TaskState.PENDING)), task_on(other, 2))
    await served.world.propose(*map(PutTask, tasks))
    end = await served.session(node)
    running = TaskStatus(TaskState.RUNNING, NOW)
    await end.send(StatusBatch(1, tuple(StatusReport(task.id, running) for task in tasks)))
    await end.expect(StatusAck)
    assert not [c for changes in served.proposed for c in changes if isinstance(c, ReportStatus)]


@pytest.mark.promise("daemon-shares")
@virtual
async def test_status_flood_is_throttled(tmp_path: Path) -> None:
    async with serving(tmp_path) as served:
        end = await served.session(await served.new_node())
        beating = served.group.create_task(end.beat())
        status = TaskStatus(TaskState.RUNNING, NOW, "m" * 1024, "e" * 1024)
        batch = StatusBatch(1, (StatusReport(TaskId("t1"), status),) * 100)
        began = asyncio.get_running_loop().time()
        for _ in range(12):
            await end.send(batch)
            await end.expect(StatusAck)
            await asyncio.sleep(BEAT_S)
        beating.cancel()
        elapsed_s = asyncio.get_running_loop().time() - began
    assert 12 * len(encode(batch)) <= BURST_BYTES + BYTES_PER_S * elapsed_s


@pytest.mark.promise("daemon-shares")
@virtual
async def test_heartbeat_flood_closes_only_its_own_session(tmp_path: Path) -> None:
    async def flood(end: NodeEnd) -> None:
        for number in range(3000):
            await end.send(Heartbeat(number))
            await end.expect(HeartbeatAck)

    async with serving(tmp_path) as served:
        greedy, modest = [await served.session(await served.new_node()) for _ in range(2)]
        with pytest.raises(ChannelClosedError, match="too many messages"):
            await flood(greedy)
        await modest.send(Heartbeat(1))
        await modest.expect(HeartbeatAck)


@pytest.mark.promise("daemon-shares")
@virtual
async def test_sessions_are_rate_limited_per_node(tmp_path: Path) -> None:
    async def reconnect(served: Served, node: NodeId, pause_s: float) -> None:
        for _ in range(40):
            await (await served.session(node)).channel.close(CloseCode.NORMAL, "")
            await asyncio.sleep(pause_s)

    async with serving(tmp_path) as served:
        greedy, modest = await served.new_node(), await served.new_node()
        with pytest.raises(ChannelClosedError, match="too many messages"):
            await reconnect(served, greedy, 0)
        await reconnect(served, modest, 1)


async def set_level(served: Served, node: NodeId, level: int) -> None:
    stored = served.world.snapshot().nodes[node]
    description = replace(stored.description, protocol_level=level)
    await served.world.propose(PutNode(replace(stored, description=description)))


@pytest.mark.parametrize("is_connected", [False, True])
async def test_session_is_refused_below_the_protocol_level(
    served: Served, monkeypatch: pytest.MonkeyPatch, *, is_connected: bool
) -> None:
    monkeypatch.setattr(protocol_level, "LEVEL", NEXT_LEVEL)
    node = await served.new_node()
    if is_connected:  # a downgraded node, whose description is not stored in time
        served.has_quorum = False
        end = await served.session(node)
        await set_level(served, node, NEXT_LEVEL)
    else:
        await set_level(served, node, NEXT_LEVEL)
        end = NodeEnd(served.connect(node))
        await end.send(Hello(REGISTRATION))
    closed = await end.ended()
    assert closed.code == CloseCode.REFUSED
    assert "upgrade the node" in str(closed)


async def test_status_above_the_protocol_level_does_not_affect_other_nodes(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol_level, "LEVEL", NEXT_LEVEL)
    monkeypatch.setattr(TaskState.FAILED, "since", Since(NEXT_LEVEL, "a new state"), raising=False)
    nodes = [await served.new_node() for _ in range(2)]
    await served.world.propose(*(PutTask(task_on(it, n)) for n, it in enumerate(nodes)))
    liar, honest = [await served.session(node) for node in nodes]
    for end, task, state in ((liar, "t0", TaskState.FAILED), (honest, "t1", TaskState.RUNNING)):
        await end.send(StatusBatch(1, (StatusReport(TaskId(task), TaskStatus(state, NOW)),)))
    await honest.expect(StatusAck)
    assert served.world.snapshot().tasks[TaskId("t1")].status.state is TaskState.RUNNING
    assert (await liar.ended()).code == CloseCode.MALFORMED
    await honest.channel.close(CloseCode.NORMAL, "")


@dataclass(frozen=True, slots=True)
class NewDescription(NodeDescription):
    is_new: Annotated[bool, Since(NEXT_LEVEL, "a new field")] = False


async def test_description_is_repaired_after_a_late_write_of_an_earlier_session(
    served: Served,
) -> None:
    node = await served.new_node()
    sync = RegistrationSync(
        node=node,
        registration=Registration(NodeDescription("n", trusted=b"new", protocol_level=LEVEL)),
        address=LOCALHOST,
        replica=served.world.replica,
        propose=served.propose,
        rate_limit=TokenBuckets(rate=1, burst=2),
    )

    def is_current() -> bool:
        return served.world.snapshot().nodes[node].description.trusted == b"new"

    running = served.group.create_task(sync.run())
    await wait_until(is_current)
    (written,) = served.proposed[-1]
    assert isinstance(written, DescribeNode)
    await served.propose(
        [replace(written, description=NodeDescription("n", trusted=b"old", protocol_level=LEVEL))]
    )
    assert not is_current()
    sync.repair_description()
    await wait_until(is_current)
    running.cancel()


async def test_new_description_field_is_stored_once_the_level_rises(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol_level, "LEVEL", NEXT_LEVEL)
    node, other = await served.new_node(), await served.new_node()
    reported = NewDescription("new", protocol_level=NEXT_LEVEL, is_new=True)
    sync = RegistrationSync(
        node=node,
        registration=Registration(reported),
        address=LOCALHOST,
        replica=served.world.replica,
        propose=served.propose,
        rate_limit=TokenBuckets(rate=1, burst=2),
    )
    running = served.group.create_task(sync.run())
    await wait_until(
        lambda: served.world.snapshot().nodes[node].description.protocol_level == NEXT_LEVEL
    )
    await set_level(served, other, NEXT_LEVEL)
    sync.repair_description()
    await wait_until(lambda: len(served.proposed) == 2)
    running.cancel()
    stored = [it.description for (it,) in served.proposed if isinstance(it, DescribeNode)]
    assert stored == [replace(reported, is_new=False), reported]
