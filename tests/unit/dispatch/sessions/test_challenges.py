"""Two hosts claim to be one node: real session clients and two session servers, in virtual time."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock

import pytest

from cluster.dispatch.client import SessionClient
from cluster.dispatch.messages import Challenge, ManagerAddress, Registration
from cluster.dispatch.requests import ChallengeReply
from cluster.dispatch.sessions.server import CHALLENGE_S, SessionServer
from cluster.formats.pki.certificates import PeerIdentity
from cluster.model.errors import UnavailableError
from cluster.model.ids import NodeId
from cluster.model.node import Node, NodeDescription, NodeSpec, Role
from cluster.state.changes import PutCluster, PutNode
from tests.fakes.channel import MemoryChannel, channel_pair
from tests.unit.dispatch.control_plane import NOW, RecordingAgent, World
from tests.unit.virtual_time import virtual

NODE = NodeId("w1")
DESCRIPTION = NodeDescription("w1")
ORIGINAL, COPY = "192.0.2.1", "192.0.2.2"
either_manager = pytest.mark.parametrize("manager", [0, 1], ids=["same manager", "other manager"])


class Managers:
    """Two managers that share the cluster state."""

    def __init__(self, state: Path, group: asyncio.TaskGroup) -> None:
        loop = asyncio.get_running_loop()
        self.world = World(state, lambda: NOW + loop.time(), heartbeat_period_s=5.0)
        self.group = group
        self.tasks: list[asyncio.Task[None]] = []
        self.relayed = 0
        self.are_relays_lost = False
        self.servers = [
            SessionServer(
                replica=self.world.replica,
                propose=self.world.proposer.propose,
                forward=AsyncMock(),
                clock=self.world.clock,
                rng=self.world.rng,
                relay_challenge=partial(self._relay, 1 - number),
            )
            for number in range(2)
        ]

    @property
    def registered_address(self) -> str:
        return self.world.snapshot().nodes[NODE].address

    async def _relay(
        self, to: int, challenge: Challenge, _extra_s: float
    ) -> dict[NodeId, ChallengeReply]:
        self.relayed += 1
        if self.are_relays_lost:
            return {}
        return {NodeId(f"m{to}"): ChallengeReply(await self.servers[to].challenge(challenge))}


class Host:
    """A host that runs the node's session client against one manager."""

    def __init__(self, managers: Managers, address: str, manager: int = 0) -> None:
        self.agent = RecordingAgent()
        self.challengers: list[str] = []
        self._managers, self._address = managers, address
        self._server = managers.servers[manager]
        self._channel: MemoryChannel | None = None
        self._is_plugged_in = True
        description = replace(DESCRIPTION, host_id=address.encode().ljust(32))
        self.client = SessionClient(
            agent=self.agent,
            connect=self._connect,
            registration=lambda: Registration(description),
            managers=[ManagerAddress(NodeId("m"), "m")],
            rng=Random(address),
        )
        self.client.on_challenge = self.challengers.append
        self.task = managers.group.create_task(self.client.run())
        managers.tasks.append(self.task)

    def unplug(self) -> None:
        assert self._channel is not None
        self._channel.is_lost, self._is_plugged_in = True, False

    async def _connect(self, _: ManagerAddress, _extra_s: float) -> MemoryChannel:
        if not self._is_plugged_in:
            raise UnavailableError("unreachable")
        self._channel, theirs = channel_pair()
        identity = PeerIdentity(NODE, Role.WORKER, self._managers.world.cluster.id, NOW, 2 * NOW)
        serving = self._server.serve(theirs, identity, self._address)
        self._managers.tasks.append(self._managers.group.create_task(serving))
        return self._channel


@asynccontextmanager
async def running_original(state: Path) -> AsyncGenerator[tuple[Managers, Host]]:
    async with asyncio.TaskGroup() as group:
        managers = Managers(state, group)
        node = Node(NODE, NodeSpec(Role.WORKER), DESCRIPTION, 1)
        await managers.world.propose(PutCluster(managers.world.cluster), PutNode(node))
        managers.tasks += [group.create_task(it.run()) for it in managers.servers]
        original = Host(managers, ORIGINAL)
        await asyncio.sleep(1)
        yield managers, original
        for task in managers.tasks:
            task.cancel()


@pytest.mark.promise("clones")
@either_manager
@virtual
async def test_copy_is_refused_while_the_original_responds(tmp_path: Path, manager: int) -> None:
    async with running_original(tmp_path) as (managers, original):
        copy = Host(managers, COPY, manager)
        await asyncio.sleep(30)

        assert copy.client.refused.is_set()
        assert (copy.agent.infos, copy.agent.assignments) == ([], [])
        assert original.challengers == [COPY]
        assert original.client.stats().failures == 0
        assert managers.registered_address == ORIGINAL


@virtual
async def test_refused_copy_stays_away_when_the_original_stops(tmp_path: Path) -> None:
    async with running_original(tmp_path) as (managers, original):
        copy = Host(managers, COPY)
        await asyncio.sleep(1)
        original.task.cancel()
        await asyncio.sleep(60)

        assert copy.client.stats().sessions == 1
        assert managers.registered_address == ORIGINAL


@either_manager
@virtual
async def test_new_host_replaces_a_silent_one_at_its_first_attempt(
    tmp_path: Path, manager: int
) -> None:
    async with running_original(tmp_path) as (managers, original):
        original.unplug()
        moved = Host(managers, COPY, manager)
        await asyncio.sleep(CHALLENGE_S + 0.2)

        assert moved.agent.assignments
        assert moved.client.stats().failures == 0
        assert managers.registered_address == COPY


@virtual
async def test_silent_session_is_waited_for_only_once(tmp_path: Path) -> None:
    async with running_original(tmp_path) as (managers, original):
        original.unplug()
        assert await managers.servers[0].challenge(Challenge(NODE, bytes(32), COPY)) == ""
        moved = Host(managers, COPY)
        await asyncio.sleep(0.2)

        assert moved.agent.assignments


@either_manager
@virtual
async def test_restarted_daemon_causes_no_challenge(tmp_path: Path, manager: int) -> None:
    async with running_original(tmp_path) as (managers, original):
        original.unplug()
        restarted = Host(managers, ORIGINAL, manager)
        await asyncio.sleep(0.2)

        assert restarted.agent.assignments
        assert (original.challengers, managers.relayed) == ([], 0)


@virtual
async def test_only_one_host_keeps_a_session_after_a_lost_challenge(tmp_path: Path) -> None:
    async with running_original(tmp_path) as (managers, original):
        managers.are_relays_lost = True
        copy = Host(managers, COPY, 1)
        await asyncio.sleep(0.2)
        managers.are_relays_lost = False
        await asyncio.sleep(30)

        assert original.client.refused.is_set() != copy.client.refused.is_set()
        assert sum(it.has_session(NODE) for it in managers.servers) == 1
