"""The decision whether a host may run its node, with scripted managers in virtual time."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest

from cluster.dispatch.messages import Challenge, ManagerAddress
from cluster.dispatch.requests import ChallengeReply
from cluster.model.errors import ConflictError
from cluster.model.faults import Fault, FaultBoard, FaultKind
from cluster.model.ids import ClusterId, NodeId
from cluster.model.node import NodeState
from cluster.node.member import clones, cluster_member
from cluster.node.member.clones import (
    ASK_INTERVAL_S,
    FORGET_COPY_S,
    SILENCE_POLL_S,
    SILENCE_S,
    CloneGuard,
    may_start,
)
from cluster.node.member.cluster_member import ClusterMember
from cluster.node.process.boot import boot_id
from cluster.node.storage import state_file
from cluster.node.storage.config import NodeConfig
from cluster.node.storage.state_file import Host, MembershipRecord
from tests.unit.virtual_time import virtual

NODE, MANAGER = NodeId("node"), NodeId("manager")
MANAGER_PORT = "192.0.2.9:2377"
KNOWN = Host("192.0.2.1", "02:00:00:00:00:01", "uuid-1")
OTHER = Host("192.0.2.2", "02:00:00:00:00:02", "uuid-2")
READDRESSED = replace(KNOWN, address=OTHER.address)
RECORD = MembershipRecord(
    ClusterId("cluster"), NODE, "0.0.0.0:2377", OTHER.address, 2377, OTHER.address, "eth0", "eth0",
    ((MANAGER, MANAGER_PORT),), host=KNOWN,
)  # fmt: skip


@pytest.mark.parametrize(
    ("found", "with_manager", "without_manager"),
    [
        (KNOWN, True, True),
        (READDRESSED, True, True),
        (replace(KNOWN, mac=OTHER.mac), True, True),
        (replace(READDRESSED, mac="", uuid=""), True, True),
        (replace(KNOWN, uuid=OTHER.uuid), True, True),  # a cloud's stop and start
        (replace(KNOWN, mac="", uuid=OTHER.uuid), True, False),
        (replace(OTHER, uuid=KNOWN.uuid), False, False),
        (replace(OTHER, uuid=""), False, False),
        (replace(OTHER, mac=KNOWN.mac), False, False),
        (replace(OTHER, address=KNOWN.address), False, False),
        (OTHER, False, False),
    ],
)
def test_host_starts_only_if_it_may_be_the_same_machine(
    found: Host, *, with_manager: bool, without_manager: bool
) -> None:
    assert may_start(KNOWN, found, has_manager=True) is with_manager
    assert may_start(KNOWN, found, has_manager=False) is without_manager
    assert not may_start(replace(KNOWN, is_copy=True), found, has_manager=True)


@pytest.mark.parametrize(
    ("macs", "expected"),
    [
        ({"eth0": OTHER.mac, "eth1": KNOWN.mac}, KNOWN.mac),
        ({"eth0": OTHER.mac}, OTHER.mac),
        ({"eth1": OTHER.mac}, ""),
    ],
)
def test_mac_address_changes_only_if_no_interface_has_the_known_one(
    macs: dict[str, str], expected: str
) -> None:
    with patch.object(clones, "device_macs", Mock(return_value=macs)):
        assert clones.read_host(RECORD).mac == expected


def test_host_behind_nat_has_the_mac_address_of_its_default_route() -> None:
    with (
        patch.object(clones, "device_macs", Mock(return_value={"eth1": OTHER.mac})),
        patch.object(clones, "default_device", Mock(return_value="eth1")),
    ):
        assert clones.read_host(replace(RECORD, device="")).mac == OTHER.mac


class Daemon:
    """A guard, the membership that it updates, and the managers' replies by address."""

    def __init__(
        self, run_root: Path, record: MembershipRecord = RECORD, *, has_booted: bool = False
    ) -> None:
        self.record = replace(record, boot="earlier" if has_booted else boot_id(run_root))
        self.state = NodeState.UNKNOWN
        self.board = FaultBoard()
        self.replies: dict[str, str] = {}
        self.challenges = 0
        self.tear_down = AsyncMock()
        self.addresses: dict[str, tuple[str, ...]] = {"eth0": (record.address,)}
        self.system = Mock(tear_down=self.tear_down, addresses=lambda: self.addresses)
        self.guard = CloneGuard(NodeConfig(run_root=run_root), self.system, self.board)

    @asynccontextmanager
    async def starting_on(self, host: Host) -> AsyncGenerator[asyncio.Task[None]]:
        peers = Mock(challenge=self._challenge)
        async with asyncio.TaskGroup() as group:
            admission = group.create_task(
                self.guard.admit(self.record, host, peers, store=self._store, on_hold=Mock())
            )
            await asyncio.sleep(0.1)
            yield admission
            admission.cancel()

    def _store(self, host: Host) -> None:
        self.record = replace(self.record, host=host)

    async def _challenge(
        self, managers: Sequence[ManagerAddress], _: Challenge
    ) -> dict[NodeId, ChallengeReply]:
        self.challenges += 1
        return {
            it.node: ChallengeReply(self.replies[it.address], self.state)
            for it in managers
            if it.address in self.replies
        }


@pytest.mark.parametrize("stored", [KNOWN, None])
@virtual
async def test_unchanged_host_starts_without_a_challenge(
    tmp_path: Path, stored: Host | None
) -> None:
    daemon = Daemon(tmp_path, replace(RECORD, host=stored), has_booted=True)
    async with daemon.starting_on(KNOWN) as admission:
        assert admission.done()
        assert daemon.challenges == 0


@pytest.mark.parametrize("replies", [{}, {MANAGER_PORT: ""}], ids=["no manager", "no original"])
@virtual
async def test_host_with_a_new_address_starts_after_one_challenge(
    tmp_path: Path, replies: dict[str, str]
) -> None:
    daemon = Daemon(tmp_path)
    daemon.replies = replies
    async with daemon.starting_on(READDRESSED) as admission:
        assert admission.done()
        assert (daemon.challenges, daemon.board.current()) == (1, ())
        daemon.tear_down.assert_not_awaited()


@pytest.mark.promise("clones")
@pytest.mark.parametrize("state", [NodeState.READY, NodeState.DISCONNECTED])
@virtual
async def test_booted_host_waits_until_its_node_is_down(tmp_path: Path, state: NodeState) -> None:
    daemon = Daemon(tmp_path, has_booted=True)
    daemon.replies, daemon.state = {MANAGER_PORT: ""}, state
    async with daemon.starting_on(READDRESSED) as admission:
        await asyncio.sleep(SILENCE_S - 1)
        assert daemon.board.current() == ()
        await asyncio.sleep(100)
        daemon.state = NodeState.UNKNOWN  # the managers briefly lose their leader
        await asyncio.sleep(2 * ASK_INTERVAL_S)
        assert not admission.done()
        assert daemon.board.current() == (Fault(FaultKind.HOST_CHANGED, KNOWN.address),)
        daemon.state = NodeState.DOWN
        await asyncio.sleep(ASK_INTERVAL_S)
        assert admission.done()


@virtual
async def test_booted_host_starts_at_once_if_its_node_is_down(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path, has_booted=True)
    daemon.replies, daemon.state = {MANAGER_PORT: ""}, NodeState.DOWN
    async with daemon.starting_on(READDRESSED) as admission:
        assert admission.done()


@pytest.mark.parametrize("does_return", [True, False])
@virtual
async def test_booted_host_seeks_its_original_for_a_session_timeout_without_a_manager(
    tmp_path: Path, *, does_return: bool
) -> None:
    daemon = Daemon(tmp_path, has_booted=True)
    async with daemon.starting_on(READDRESSED) as admission:
        await asyncio.sleep(SILENCE_S - SILENCE_POLL_S)
        assert not admission.done()
        daemon.replies = {MANAGER_PORT: KNOWN.address} if does_return else {}
        await asyncio.sleep(SILENCE_POLL_S)
        assert admission.done() is not does_return


@pytest.mark.promise("clones")
@virtual
async def test_manager_with_a_new_mac_address_needs_a_quorum_of_the_others(tmp_path: Path) -> None:
    managers = (*RECORD.managers, (NODE, f"{KNOWN.address}:2377"))
    daemon = Daemon(tmp_path, replace(RECORD, managers=managers), has_booted=True)
    daemon.replies = {MANAGER_PORT: ""}
    async with daemon.starting_on(READDRESSED) as admission:
        await asyncio.sleep(SILENCE_S)
        assert admission.done()
    async with daemon.starting_on(replace(KNOWN, mac=OTHER.mac)) as admission:
        await asyncio.sleep(600)
        assert daemon.board.current() == (Fault(FaultKind.HOST_CHANGED, KNOWN.address),)
        daemon.state = NodeState.DOWN
        await asyncio.sleep(ASK_INTERVAL_S)
        assert admission.done()


@virtual
async def test_host_with_a_new_mac_address_waits_for_its_ip_address(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path, replace(RECORD, address=KNOWN.address))
    daemon.addresses = {}  # DHCP may yet reveal it as a copy
    async with daemon.starting_on(replace(KNOWN, mac=OTHER.mac)) as admission:
        await asyncio.sleep(600)
        assert not admission.done()
        daemon.addresses = {"eth0": (KNOWN.address,)}
        await asyncio.sleep(ASK_INTERVAL_S)
        assert admission.done()
        assert daemon.board.current() == ()


@virtual
async def test_copy_stays_refused_without_the_original_and_after_a_restart(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path)
    daemon.replies = {MANAGER_PORT: KNOWN.address}
    async with daemon.starting_on(READDRESSED) as admission:
        daemon.replies = {MANAGER_PORT: ""}
        await asyncio.sleep(600)
        assert not admission.done()
        assert daemon.board.current() == (Fault(FaultKind.HOST_IS_COPY, KNOWN.address),)
        daemon.tear_down.assert_awaited_once()
    assert daemon.board.current() == ()
    async with Daemon(tmp_path, daemon.record).starting_on(READDRESSED) as admission:
        assert not admission.done()


@virtual
async def test_copy_of_a_manager_is_refused_by_an_original_without_sessions(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path, replace(RECORD, managers=((NODE, f"{OTHER.address}:2377"),)))
    daemon.replies = {f"{KNOWN.address}:2377": ""}
    async with daemon.starting_on(READDRESSED) as admission:
        assert not admission.done()
        assert daemon.board.current() == (Fault(FaultKind.HOST_IS_COPY, KNOWN.address),)


@virtual
async def test_other_machine_waits_with_its_tasks_while_nobody_responds(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path)
    daemon.replies = {MANAGER_PORT: ""}
    async with daemon.starting_on(OTHER) as admission:
        await asyncio.sleep(600)
        assert not admission.done()
        assert daemon.board.current() == (Fault(FaultKind.HOST_CHANGED, KNOWN.address),)
        daemon.tear_down.assert_not_awaited()


@virtual
async def test_host_is_accepted_only_once_the_original_is_gone(tmp_path: Path) -> None:
    daemon = Daemon(tmp_path)
    daemon.replies = {MANAGER_PORT: KNOWN.address}
    async with daemon.starting_on(OTHER) as admission:
        with pytest.raises(ConflictError, match=f"still runs at {KNOWN.address}"):
            await daemon.guard.accept()
        daemon.replies = {}
        await daemon.guard.accept()
        await asyncio.sleep(0.1)
        assert admission.done()
    assert (daemon.record.host, daemon.board.current()) == (OTHER, ())
    with pytest.raises(ConflictError, match="not waiting"):
        await daemon.guard.accept()
    async with daemon.starting_on(OTHER) as admission:
        assert admission.done()


@virtual
async def test_original_reports_a_copy_until_its_challenges_end(tmp_path: Path) -> None:
    daemon, client = Daemon(tmp_path), Mock(refused=asyncio.Event())
    async with asyncio.TaskGroup() as group:
        group.create_task(daemon.guard.watch(RECORD, client))
        await asyncio.sleep(0.1)
        for _ in range(10):
            client.on_challenge("192.0.2.3")
            await asyncio.sleep(ASK_INTERVAL_S)
            assert daemon.board.current() == (Fault(FaultKind.NODE_CLONED, "192.0.2.2/192.0.2.3"),)
        await asyncio.sleep(FORGET_COPY_S)
        assert daemon.board.current() == ()
        client.refused.set()


@virtual
async def test_host_that_looks_unchanged_is_held_after_a_refused_session(tmp_path: Path) -> None:
    daemon, client = Daemon(tmp_path), Mock(refused=asyncio.Event())
    client.refused.set()
    await daemon.guard.watch(RECORD, client)
    async with daemon.starting_on(KNOWN) as admission:
        assert not admission.done()
        assert daemon.record.host == replace(KNOWN, is_copy=True)
        daemon.tear_down.assert_awaited_once()


@virtual
async def test_host_that_is_admitted_while_it_leaves_starts_nothing(tmp_path: Path) -> None:
    daemon, keystore = Daemon(tmp_path), Mock()
    keystore.certificates.load_at_any_time.return_value = Mock(), Mock()
    member = ClusterMember(
        config=NodeConfig(data_root=tmp_path, run_root=tmp_path), record=RECORD, keystore=keystore,
        guard=daemon.guard, board=daemon.board, fd_budget=Mock(), system=daemon.system,
        images=Mock(), volumes=Mock(), events=Mock(), backend=Mock(), restart_member=Mock(),
        daemon_started_at=0.0, shutdown_state=Mock(),
    )  # fmt: skip

    async def tear_down(*_: object) -> None:
        await daemon.guard.accept()
        await asyncio.sleep(1)

    daemon.tear_down.side_effect = tear_down
    daemon.system.identify.return_value = OTHER
    with (
        patch.multiple(
            cluster_member,
            tls_contexts=Mock(),
            ManagerClient=Mock(return_value=Mock(challenge=AsyncMock(return_value={}))),
            Agent=Mock(side_effect=AssertionError("the agent was created")),
        ),
    ):
        async with asyncio.TaskGroup() as group:
            running = group.create_task(member.run())
            await member.started.wait()
            await member.leave()
            running.cancel()
    assert state_file.load(tmp_path) is None
