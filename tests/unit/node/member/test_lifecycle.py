"""The states that a membership passes through, and races between the operations that change it."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock

import pytest

from cluster.api.backend.membership import InitRequest, JoinRequest, RestoreRequest
from cluster.api.backend.node_context import ActiveState, EngineInfo, LocalState
from cluster.api.docker_json.cluster import membership_view
from cluster.api.http.errors import NodeRoleError
from cluster.ca.unlock_keys import KEY_BYTES, format_unlock_key
from cluster.model.assignment import ClusterInfo
from cluster.model.errors import FailedPreconditionError
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.model.ids import ClusterId, NodeId
from cluster.model.node import Role
from cluster.node.linux_host import LinuxHost
from cluster.node.member.cluster_member import ClusterMember
from cluster.node.member.lifecycle import MembershipLifecycle
from cluster.node.storage import state_file
from cluster.node.storage.config import NodeConfig
from cluster.node.storage.keystore import KeyStore
from cluster.node.storage.state_file import MembershipRecord
from dataplane.kernel.host import uplink
from tests.unit.dispatch.control_plane import Manager, World, running
from tests.unit.free_port import free_port
from tests.unit.polling import wait_until


def now() -> float:
    return datetime.now(UTC).timestamp()


def fake_agent() -> SimpleNamespace:
    peer = SimpleNamespace(node_id="n1", members=lambda: [SimpleNamespace(node_id="n1", since=0.0)])
    info = ClusterInfo(ClusterId("c"))
    return SimpleNamespace(is_started=False, meet_managers=AsyncMock(), peer=peer, info=info)


@dataclass
class FakeMember:
    """A `ClusterMember` without components, whose `leave` waits for `may_leave`."""

    record: MembershipRecord
    restart: Callable[[], None]
    agent: SimpleNamespace | None = field(default_factory=fake_agent)
    manager: object = None
    is_manager: bool = False
    is_ready: bool = True
    is_starting: bool = False
    error: str = ""
    manager_error: str = ""
    address_error: str = ""
    connection_error: str = ""
    is_saved: bool = False
    started: asyncio.Event = field(default_factory=asyncio.Event)
    may_leave: asyncio.Event = field(default_factory=asyncio.Event)

    async def run(self) -> None:
        self.started.set()

    async def wait_until_ready(self) -> None:
        await self.started.wait()

    async def leave(self) -> None:
        await self.may_leave.wait()

    async def close(self) -> None:
        return

    async def set_address_error(self, reason: str) -> None:
        del reason

    def save_record(self) -> None:
        self.is_saved = True


class Daemon:
    """A lifecycle with real files and fake members."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.members: list[FakeMember] = []
        self.board = FaultBoard()
        self._running: asyncio.Task[None] | None = None
        self.lifecycle = self._new_lifecycle()

    @property
    def state(self) -> LocalState | ActiveState:
        return self.lifecycle.membership().exact_state

    def start(self) -> None:
        self.lifecycle = self._new_lifecycle()
        self._running = asyncio.create_task(self.lifecycle.run())  # noqa: TID251

    async def stop(self) -> None:
        assert self._running is not None
        self._running.cancel()
        await asyncio.wait([self._running])

    async def init(self) -> None:
        listen = f"127.0.0.1:{free_port()}"
        await self.lifecycle.init(InitRequest(listen, data_path_port=free_port()))

    def _new_lifecycle(self) -> MembershipLifecycle:
        config = NodeConfig(data_root=self.root, run_root=self.root, gossip_port=free_port())
        system = LinuxHost(config)
        system.engine = EngineInfo("engine", "n1", "1.0.0")
        return MembershipLifecycle(config, system, self._new_member, board=self.board)

    def _new_member(
        self, record: MembershipRecord, _keystore: KeyStore, restart: Callable[[], None]
    ) -> ClusterMember:
        self.members.append(FakeMember(record, restart))
        return cast("ClusterMember", self.members[-1])


@pytest.fixture
async def daemon(tmp_path: Path) -> AsyncGenerator[Daemon]:
    made = Daemon(tmp_path)
    made.start()
    yield made
    await made.stop()


async def test_state_follows_the_member(daemon: Daemon) -> None:
    await daemon.init()
    (member,) = daemon.members
    steps: list[tuple[dict[str, object], LocalState | ActiveState]] = [
        ({}, ActiveState.WORKER),
        ({"connection_error": "the certificate expired"}, ActiveState.DISCONNECTED),
        ({"is_manager": True, "manager": object(), "is_ready": False}, LocalState.PENDING),
        ({"is_ready": True}, ActiveState.NO_QUORUM),
        ({"connection_error": ""}, ActiveState.MANAGER),
        ({"manager": None, "manager_error": "the disk is full"}, ActiveState.MANAGER_STOPPED),
        ({"error": "removed"}, LocalState.ERROR),
        ({"agent": None}, LocalState.HELD),
    ]
    for changes, expected in steps:
        vars(member).update(changes)
        assert daemon.state is expected
        cause = member.error or member.manager_error or member.connection_error
        cause = "" if expected is LocalState.PENDING else cause  # every start lacks a leader
        assert membership_view(daemon.lifecycle.membership())["Error"] == cause


async def test_member_is_pending_before_its_file_is_read(daemon: Daemon) -> None:
    await daemon.init()
    await daemon.stop()
    daemon.start()
    assert daemon.state is LocalState.PENDING
    with pytest.raises(FailedPreconditionError, match="already part of a swarm"):
        await daemon.init()


async def test_locked_manager_is_a_fault_and_keeps_its_membership(daemon: Daemon) -> None:
    await daemon.init()
    await daemon.stop()
    key = b"k" * KEY_BYTES
    KeyStore(daemon.root).lock_with(key)
    daemon.start()
    await wait_until(lambda: daemon.state is LocalState.LOCKED)
    assert daemon.board.current() == (Fault(FaultKind.MANAGER_LOCKED),)
    with pytest.raises(FailedPreconditionError, match="already part of a swarm"):
        await daemon.init()
    await daemon.lifecycle.unlock(format_unlock_key(key))
    assert daemon.board.current() == ()


async def test_join_in_progress_excludes_other_changes(daemon: Daemon, tmp_path: Path) -> None:
    token = World(tmp_path / "world", now).cluster.join_tokens.worker
    connections: list[asyncio.StreamWriter] = []
    silent = await asyncio.start_server(lambda _, it: connections.append(it), "127.0.0.1", 0)
    request = JoinRequest((f"127.0.0.1:{silent.sockets[0].getsockname()[1]}",), token)
    joining = asyncio.create_task(daemon.lifecycle.join(request))  # noqa: TID251
    await wait_until(lambda: connections)
    assert daemon.state is LocalState.JOINING
    restore = daemon.lifecycle.restore(RestoreRequest(b"", ""))
    for other in (daemon.init(), daemon.lifecycle.join(request), restore):
        with pytest.raises(FailedPreconditionError, match="already part of a swarm"):
            await other
    with pytest.raises(NodeRoleError, match="Try again"):
        await daemon.lifecycle.leave()
    joining.cancel()
    await asyncio.wait([joining])
    connections[0].close()
    silent.close()
    assert daemon.lifecycle.membership().state is LocalState.INACTIVE


async def test_leaving_member_is_neither_restarted_nor_recovered(daemon: Daemon) -> None:
    await daemon.init()
    (member,) = daemon.members
    member.is_manager = True
    leaving = asyncio.create_task(daemon.lifecycle.leave())  # noqa: TID251
    await wait_until(lambda: daemon.state is LocalState.LEAVING)
    member.restart()
    for other in (daemon.lifecycle.leave(), daemon.lifecycle.init(InitRequest(is_forced=True))):
        with pytest.raises(NodeRoleError, match="Try again"):
            await other
    for _ in range(20):  # a restart takes a few iterations of the event loop
        await asyncio.sleep(0)
    member.may_leave.set()
    await leaving
    assert (daemon.state, len(daemon.members)) == (LocalState.INACTIVE, 1)
    assert state_file.load(daemon.root) is None


async def test_member_is_built_with_the_current_address(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    await daemon.init()
    await daemon.stop()
    old = replace(daemon.members[0].record, address="192.0.2.1", device="eth0")
    state_file.save(daemon.root, old)
    monkeypatch.setattr(uplink, "node_addresses", lambda: {"eth0": ("192.0.2.2",)})
    daemon.start()
    await wait_until(lambda: len(daemon.members) == 2)
    assert (daemon.members[1].record.address, daemon.members[1].is_saved) == ("192.0.2.2", True)


@pytest.mark.promise("changed-address")
async def test_join_on_a_member_accepts_only_a_manager_of_its_cluster(
    daemon: Daemon, tmp_path: Path
) -> None:
    world = World(tmp_path / "world", now)
    world.cluster = replace(world.cluster, data_path_port=free_port())
    async with running(Manager(world)) as first:
        await daemon.lifecycle.join(JoinRequest((first.address,), world.cluster.join_tokens.worker))
    before = daemon.members[0].record

    foreign = World(tmp_path / "foreign", now, seed=1)
    same_ca = World(tmp_path / "same-ca", now, seed=2)
    same_ca.cluster = replace(world.cluster, id=same_ca.cluster.id)
    worker = Manager(world)
    worker.contexts = world.certify(Role.WORKER).contexts()
    for impostor in (Manager(foreign), Manager(same_ca), worker):
        async with running(impostor):
            request = JoinRequest((impostor.address,), impostor.world.cluster.join_tokens.worker)
            with pytest.raises(FailedPreconditionError, match="already part of a swarm"):
                await daemon.lifecycle.join(request)
    assert state_file.load(daemon.root) == before

    async with running(Manager(world)) as moved:
        await daemon.lifecycle.join(JoinRequest((f"127.0.0.1:{free_port()}", moved.address), ""))
    managers = (*before.managers, (moved.node, moved.address))
    expected = replace(before, managers=managers, names=(moved.address,))
    assert state_file.load(daemon.root) == daemon.members[-1].record == expected


@pytest.mark.promise("changed-address")
async def test_join_on_a_member_rejects_a_former_manager(daemon: Daemon, tmp_path: Path) -> None:
    world = World(tmp_path / "world", now)
    world.cluster = replace(world.cluster, data_path_port=free_port())
    async with running(Manager(world)) as first:
        await daemon.lifecycle.join(JoinRequest((first.address,), world.cluster.join_tokens.worker))
    (member,) = daemon.members
    member.record = replace(member.record, managers_at=now() - 60)

    async def join(node: NodeId | None, age_s: float) -> str:
        server = Manager(world)
        server.contexts = world.certify(Role.MANAGER, node=node, now=now() - age_s).contexts()
        async with running(server):
            try:
                await daemon.lifecycle.join(JoinRequest((server.address,), ""))
            except FailedPreconditionError as error:
                return str(error)
        return ""

    assert "was demoted or removed" in await join(None, age_s=61)
    assert daemon.members == [member]
    assert await join(first.node, age_s=61) == ""
    assert await join(None, age_s=0) == ""  # promoted while this node was away
    assert len(daemon.members[-1].record.managers) == 2


async def test_join_on_a_held_host_fails(
    daemon: Daemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hold(member: FakeMember) -> None:
        member.agent, member.error = None, "this host may be a clone"
        member.started.set()

    world = World(tmp_path / "world", now)
    world.cluster = replace(world.cluster, data_path_port=free_port())
    async with running(Manager(world)) as manager:
        request = JoinRequest((manager.address,), world.cluster.join_tokens.worker)
        await daemon.lifecycle.join(request)
        monkeypatch.setattr(FakeMember, "run", hold)
        with pytest.raises(FailedPreconditionError, match="may be a clone"):
            await daemon.lifecycle.join(request)
