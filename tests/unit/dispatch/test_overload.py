"""Real session clients, a session server and the leader's loops, overloaded in virtual time."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from random import Random

import pytest

from cluster.control.liveness import LivenessInputs
from cluster.dispatch.client import SessionClient
from cluster.dispatch.messages import ManagerAddress
from cluster.dispatch.requests import LivenessReport
from cluster.dispatch.sessions.reporter import RaftStatus
from cluster.dispatch.sessions.server import ALLOWANCE_S_MAX, SessionServer
from cluster.formats.pki.certificates import PeerIdentity
from cluster.model.errors import UnavailableError
from cluster.model.ids import NodeId
from cluster.model.node import Node, NodeSpec, NodeState, Role
from cluster.node.manager.leader import Leader
from cluster.state.changes import PutCluster, PutNode
from tests.fakes.channel import MemoryChannel, channel_pair
from tests.unit.dispatch.control_plane import LOCALHOST, NOW, REGISTRATION, RecordingAgent, World
from tests.unit.virtual_time import stall, virtual

NODES = [NodeId(f"n{number}") for number in range(5)]


class Fleet:
    """A manager and its nodes. They share an event loop, so a stall affects all of them."""

    def __init__(self, state: Path, group: asyncio.TaskGroup) -> None:
        loop = asyncio.get_running_loop()
        self.world = World(state, lambda: NOW + loop.time(), heartbeat_period_s=5.0)
        self.group = group
        self.has_leader = True
        self.is_leader_silent = False
        self.raft = RaftStatus()
        self.reports = 0
        self.dead: set[NodeId] = set()
        """The nodes that gossip has declared dead."""
        self.unplugged: set[NodeId] = set()
        self.were_down: set[NodeId] = set()
        self.channels: dict[NodeId, MemoryChannel] = {}
        self.server = SessionServer(
            replica=self.world.replica,
            propose=self.world.proposer.propose,
            forward=self._forward,
            clock=self.world.clock,
            rng=self.world.rng,
            raft=lambda: self.raft,
        )

    async def run(self) -> None:
        world = self.world
        nodes = (
            Node(it, NodeSpec(Role.WORKER), REGISTRATION.description, index)
            for index, it in enumerate(NODES, 1)
        )
        await world.propose(PutCluster(world.cluster), *map(PutNode, nodes))
        leader = Leader(
            replica=world.replica,
            proposer=world.proposer,
            liveness_inputs=self._inputs,
            clock=world.clock,
            rng=world.rng,
        )
        async with asyncio.TaskGroup() as group:
            group.create_task(self.server.run())
            group.create_task(leader.run())
            for node in NODES:
                client = SessionClient(
                    agent=RecordingAgent(),
                    connect=partial(self._connect, node),
                    registration=lambda: REGISTRATION,
                    managers=[ManagerAddress(NodeId("m"), "m")],
                    rng=Random(node),
                )
                group.create_task(client.run())

    def unplug(self, node: NodeId) -> None:
        self.unplugged.add(node)
        self.channels[node].is_lost = True

    async def starve(self, lag_s: float, turns: int) -> None:
        """Make each of the next turns of the event loop take `lag_s`."""
        for _ in range(turns):
            stall(lag_s)
            await asyncio.sleep(0)

    def _inputs(self, started_at: float) -> LivenessInputs:
        nodes = self.world.snapshot().nodes.values()
        self.were_down |= {it.id for it in nodes if it.state is NodeState.DOWN}
        server = self.server
        return LivenessInputs(
            started_at, server.liveness(), self.dead, allowance_s=server.allowance_s
        )

    async def _forward(self, _: LivenessReport) -> None:
        if not self.has_leader:
            raise UnavailableError("no leader")
        if self.is_leader_silent:
            await asyncio.Event().wait()
        self.reports += 1

    async def _connect(self, node: NodeId, _: ManagerAddress, _extra_s: float) -> MemoryChannel:
        if node in self.unplugged:
            raise UnavailableError("unreachable")
        self.channels[node], theirs = channel_pair()
        identity = PeerIdentity(node, Role.WORKER, self.world.cluster.id, NOW, NOW + 86400)
        self.group.create_task(self.server.serve(theirs, identity, LOCALHOST))
        return self.channels[node]


@asynccontextmanager
async def fleet_in(state: Path) -> AsyncGenerator[Fleet]:
    async with asyncio.TaskGroup() as group:
        fleet = Fleet(state, group)
        running = group.create_task(fleet.run())
        await asyncio.sleep(7)
        yield fleet
        running.cancel()


@pytest.mark.promise("no-false-failure")
@pytest.mark.parametrize(("lag_s", "turns"), [(1, 120), (4, 30), (60, 1), (600, 1)])
@virtual
async def test_starvation_ends_no_session_and_marks_no_node_down(
    tmp_path: Path, lag_s: float, turns: int
) -> None:
    async with fleet_in(tmp_path) as fleet:
        fleet.dead = set(NODES)
        await fleet.starve(lag_s, turns)
        await asyncio.sleep(60)
        assert (fleet.were_down, fleet.server.stats().begun) == (set(), len(NODES))


@virtual
async def test_sessions_survive_starvation_without_a_leader(tmp_path: Path) -> None:
    async with fleet_in(tmp_path) as fleet:
        fleet.has_leader = False
        await fleet.starve(5, 8)
        await asyncio.sleep(5)
        assert fleet.server.stats().sessions == fleet.server.stats().begun == len(NODES)


@pytest.mark.promise("no-false-failure")
@virtual
async def test_sessions_survive_elections_but_not_isolation(tmp_path: Path) -> None:
    async with fleet_in(tmp_path) as fleet:
        fleet.has_leader = False
        for _ in range(10):
            await asyncio.sleep(3)
            fleet.raft = RaftStatus(term=fleet.raft.term + 1)
        assert fleet.server.stats().sessions == fleet.server.stats().begun == len(NODES)
        await asyncio.sleep(7)
        assert fleet.server.stats().sessions == 0


@virtual
async def test_report_to_a_dead_leader_does_not_delay_the_next(tmp_path: Path) -> None:
    """A manager takes a long gap between its reports for a loss of quorum."""
    async with fleet_in(tmp_path) as fleet:
        await fleet.starve(5, 1)
        fleet.is_leader_silent = True
        await asyncio.sleep(2)
        fleet.is_leader_silent, fleet.raft, before = False, RaftStatus(term=1), fleet.reports
        await asyncio.sleep(3)
        assert fleet.reports > before


@pytest.mark.promise("no-false-failure")
@pytest.mark.parametrize("is_own_fault", [False, True])
@virtual
async def test_sessions_stay_open_while_raft_waits_for_a_busy_leader(
    tmp_path: Path, is_own_fault: bool
) -> None:
    async with fleet_in(tmp_path) as fleet:
        fleet.is_leader_silent, fleet.has_leader = True, not is_own_fault
        for waits in range(1, 13):
            await asyncio.sleep(1)
            fleet.raft = RaftStatus(leader_waits=waits)
        assert fleet.server.stats().sessions == (0 if is_own_fault else len(NODES))
        await asyncio.sleep(10)
        assert fleet.server.stats().sessions == 0


@virtual
async def test_leader_marks_no_node_down_while_it_waits_for_a_busy_quorum(tmp_path: Path) -> None:
    async with fleet_in(tmp_path) as fleet:
        fleet.unplug(NODES[0])
        fleet.raft = RaftStatus(slack_s=40.0)
        await asyncio.sleep(45)
        assert not fleet.were_down
        await asyncio.sleep(15)
        assert fleet.were_down == {NODES[0]}


@virtual
async def test_dead_node_is_down_as_soon_as_ever_once_overload_has_ended(tmp_path: Path) -> None:
    async with fleet_in(tmp_path) as fleet:
        await fleet.starve(60, 1)
        await asyncio.sleep(40)
        fleet.unplug(NODES[0])
        await asyncio.sleep(16)
        assert fleet.were_down == {NODES[0]}


@pytest.mark.promise("no-false-failure")
@virtual
async def test_dead_node_is_down_although_overload_continues(tmp_path: Path) -> None:
    async with fleet_in(tmp_path) as fleet:
        fleet.unplug(NODES[0])
        for _ in range(int(ALLOWANCE_S_MAX / 20) + 2):
            await fleet.starve(20, 1)
            await asyncio.sleep(1)
        assert fleet.were_down == {NODES[0]}
