"""Nodes and managers together, over real TLS on loopback."""

import asyncio
import gc
import logging
from asyncio.sslproto import SSLProtocol
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing, nullcontext
from dataclasses import fields, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from socket import socketpair
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from aiohttp import WSMsgType, web
from aiohttp.test_utils import make_mocked_request

from cluster.aio import request_shares
from cluster.ca.files import CertificateDirectory
from cluster.ca.tls import pinning_context
from cluster.control.standalone import containers as standalone
from cluster.control.standalone.containers import (
    CreateContainer,
    RemoveContainer,
    RunContainer,
    StartContainer,
)
from cluster.control.standalone.guests import decide
from cluster.control.volumes.removal import VolumeRemoval
from cluster.dispatch.channel import CloseCode
from cluster.dispatch.connections import WORKER_CONNECTIONS_MAX, PortLimits
from cluster.dispatch.handlers import Handlers, remote_address
from cluster.dispatch.http_client import call, http_session
from cluster.dispatch.join import join
from cluster.dispatch.messages import Challenge
from cluster.dispatch.requests import (
    API_PATH,
    CA_PATH,
    JOIN_PATH,
    RENEW_PATH,
    SESSION_PATH,
    RenewRequest,
    encode_body,
    original_of,
)
from cluster.dispatch.sessions import write_budget
from cluster.dispatch.sessions.server import SessionServer
from cluster.dispatch.splice import splice
from cluster.formats.pki.certificates import new_request, read_identity_untrusted
from cluster.model.container import ENGINE_SOCKETS, Mount, MountKind
from cluster.model.errors import (
    ClusterError,
    ConflictError,
    ForbiddenError,
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
)
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.local_image import ImageCopies
from cluster.model.node import NodeState, Role
from cluster.model.service import Service, ServiceSpec, TaskSpec
from cluster.model.standalone import ContainerSettings, PortRequest
from cluster.model.syntax.host_port import split_host_port
from cluster.model.task import Task, TaskState, TaskStatus
from cluster.model.volume import VolumeBinding
from cluster.state.changes import (
    Change,
    DeleteNode,
    DeleteTask,
    PutNode,
    PutService,
    PutTask,
    PutVolumeBinding,
    SetImageCopies,
    SetNodeState,
)
from tests.unit.dispatch.control_plane import (
    REGISTRATION,
    Certified,
    Manager,
    World,
    join_with,
    running,
    running_managers,
    session_of,
)
from tests.unit.polling import wait_until
from tests.unit.untrusted_clients import FIVE_HOSTS, half_open_connections

T1 = TaskId("t1")


@pytest.fixture
def world(tmp_path: Path) -> World:
    # A loaded host can delay a worker's heartbeat by a second.
    return World(tmp_path, lambda: datetime.now(UTC).timestamp(), heartbeat_period_s=1.0)


async def joined_worker(world: World, manager: Manager) -> Certified:
    joined = await join_with(world, [manager.address], world.cluster.join_tokens.worker)
    directory = CertificateDirectory(world.state / "joined")
    directory.save(joined.credentials)
    return Certified(world, joined.identity.node, directory)


def task_on(node: NodeId) -> Task:
    status = TaskStatus(TaskState.ASSIGNED)
    return Task(T1, ServiceId("s"), "web", TaskSpec("host", ("true",)), 1, node, status=status)


async def test_joined_node_receives_and_reports_a_task(world: World) -> None:
    async with running(Manager(world)) as manager:
        worker = await joined_worker(world, manager)
        async with session_of(worker, [manager.at]) as (client, agent):
            await wait_until(lambda: bool(agent.assignments))
            await world.propose(PutTask(task_on(worker.node)))
            await wait_until(lambda: T1 in agent.assignments[-1].tasks)
            client.report({T1: TaskStatus(TaskState.RUNNING, 1.0, pid=42)})
            await wait_until(lambda: world.snapshot().tasks[T1].status.pid == 42)
            await wait_until(lambda: client.stats().statuses_waiting == 0)
            assert manager.sessions.liveness()[worker.node].has_session
        await wait_until(lambda: not manager.sessions.has_session(worker.node))
        assert not manager.sessions.liveness()[worker.node].has_session


async def test_only_its_hosts_and_managers_can_challenge_a_node(world: World) -> None:
    worker, stranger = world.certify(Role.WORKER), world.certify(Role.WORKER)
    own, relayed = (Challenge(worker.node, bytes(32), it) for it in ("", "192.0.2.1"))
    async with running(Manager(world)) as manager:
        for certified in (worker, stranger):
            await world.add_node(certified, Role.WORKER)

        async def ask(caller: Certified, challenge: Challenge) -> str | None:
            async with caller.peers() as peers:
                replies = await peers.challenge([manager.at], challenge)
            return original_of(replies) if replies else None

        async with session_of(worker, [manager.at]) as (_, agent):
            await wait_until(lambda: bool(agent.assignments))
            assert await ask(worker, own) == await ask(manager.certified, relayed) == "127.0.0.1"
            assert await ask(stranger, own) == ""
            assert await ask(stranger, relayed) is await ask(worker, relayed) is None


async def test_challenge_returns_the_node_state_only_if_it_is_current(world: World) -> None:
    worker = world.certify(Role.WORKER)
    async with running(Manager(world)) as manager, worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        await world.propose(SetNodeState(worker.node, NodeState.DOWN, ""))

        async def state() -> NodeState:
            replies = await peers.challenge([manager.at], Challenge(worker.node, bytes(32)))
            return replies[manager.node].state

        assert await state() is NodeState.DOWN
        with patch.object(SessionServer, "is_isolated", new=True):
            assert await state() is NodeState.UNKNOWN
        manager.has_caught_up = False
        assert await state() is NodeState.UNKNOWN


async def test_session_fails_over_when_its_manager_stops(world: World) -> None:
    worker = world.certify(Role.WORKER)
    async with running_managers(world, 2) as (first, second):
        await world.add_node(worker, Role.WORKER)
        async with session_of(worker, [first.at]) as (client, agent):
            await wait_until(lambda: len(client.managers) == 2)
            await wait_until(lambda: bool(agent.assignments))
            assert client.stats().manager == first.node
            await first.port.close()
            await wait_until(lambda: client.stats().manager == second.node)
            await world.propose(PutTask(task_on(worker.node)))
            await wait_until(lambda: T1 in agent.assignments[-1].tasks)


async def test_node_is_notified_of_its_removal(world: World) -> None:
    async with running(Manager(world)) as manager:
        worker = world.certify(Role.WORKER)
        node = await world.add_node(worker, Role.WORKER)
        async with session_of(worker, [manager.at]) as (client, agent):
            await wait_until(lambda: bool(agent.assignments))
            await world.propose(DeleteNode(node.id))
            await wait_until(client.removed.is_set)
            await wait_until(lambda: client.stats().manager is None)
            assert "was removed from the cluster" in client.stats().last_error


async def test_node_is_notified_of_removal_while_it_was_offline(world: World) -> None:
    async with running(Manager(world)) as manager:
        worker = world.certify(Role.WORKER)
        node = await world.add_node(worker, Role.WORKER)
        await world.propose(DeleteNode(node.id))
        async with session_of(worker, [manager.at]) as (client, agent):
            await wait_until(client.removed.is_set)
            assert "was removed from the cluster" in client.stats().last_error
            assert agent.assignments == []
            assert manager.barriers > 0


async def test_stale_manager_does_not_report_a_node_as_removed(world: World) -> None:
    async with running(Manager(world)) as manager:
        worker = world.certify(Role.WORKER)
        node = await world.add_node(worker, Role.WORKER)
        await world.propose(DeleteNode(node.id))  # simulates a join that is not yet replicated
        manager.committed_elsewhere = (PutNode(node),)
        async with session_of(worker, [manager.at]) as (client, agent):
            await wait_until(lambda: bool(agent.assignments))
            assert not client.removed.is_set()
            assert manager.barriers == 1


async def test_stale_manager_rejects_renewal_for_a_removed_node(world: World) -> None:
    async with running(Manager(world)) as manager:
        worker = world.certify(Role.WORKER)
        node = await world.add_node(worker, Role.WORKER)
        manager.committed_elsewhere = (DeleteNode(node.id, timestamp=world.clock()),)
        async with worker.peers() as peers:
            with pytest.raises(ForbiddenError, match="was removed from this cluster"):
                await peers.renew([manager.at], new_request().csr)


async def test_stale_manager_rejects_a_repeated_join_of_a_removed_node(world: World) -> None:
    async with running(Manager(world)) as manager:
        arguments = (
            [manager.address],
            world.cluster.join_tokens.manager,
            new_request(),
            REGISTRATION,
        )
        before = world.snapshot().nodes.keys()
        await join(*arguments, clock=world.clock)
        (node,) = world.snapshot().nodes.keys() - before
        manager.committed_elsewhere = (DeleteNode(node, timestamp=world.clock()),)
        with pytest.raises(ClusterError, match="was removed from this cluster"):
            await join(*arguments, clock=world.clock)


@pytest.mark.promise("membership")
async def test_stale_manager_renews_a_demoted_node_as_a_worker(world: World) -> None:
    async with running(Manager(world)) as manager:
        demoted = world.certify(Role.MANAGER)
        node = await world.add_node(demoted, Role.MANAGER)
        spec = replace(node.spec, role=Role.WORKER)
        manager.committed_elsewhere = (PutNode(replace(node, spec=spec)),)
        async with demoted.peers() as peers:
            renewed = read_identity_untrusted(await peers.renew([manager.at], new_request().csr))
        assert (renewed.node, renewed.role) == (node.id, Role.WORKER)


async def test_manager_rejects_sessions_until_it_has_caught_up(world: World) -> None:
    async with running(Manager(world)) as manager:
        manager.has_caught_up = False
        worker = world.certify(Role.WORKER)
        async with session_of(worker, [manager.at]) as (client, agent):
            await wait_until(lambda: "has not caught up" in client.stats().last_error)
            assert not client.removed.is_set()
            await world.add_node(worker, Role.WORKER)
            manager.has_caught_up = True
            await wait_until(lambda: bool(agent.assignments))


def where(manager: Manager) -> tuple[str, int]:
    host, _, port = manager.address.rpartition(":")
    return host, int(port)


async def speak_raft(certified: Certified, manager: Manager) -> None:
    """Open a Raft connection to the manager, as another manager would."""
    context = certified.contexts().raft
    reader, writer = await asyncio.open_connection(
        *where(manager), ssl=context, server_hostname=manager.node
    )
    assert await reader.read() == b"raft"
    writer.close()


@pytest.mark.promise("daemon-shares")
@pytest.mark.parametrize("hosts", [FIVE_HOSTS[:1], FIVE_HOSTS])
async def test_half_open_connections_do_not_lock_out_peers(
    world: World, hosts: Sequence[str]
) -> None:
    """This holds for a node that this manager does not know yet, and for another manager."""
    manager = Manager(world, limits=PortLimits(handshakes=64))
    other = world.certify(Role.MANAGER)
    flood = half_open_connections
    async with running(manager), flood(where(manager), hosts, per_host=160 // len(hosts)):
        await wait_until(lambda: manager.port.stats().shed > 0)
        for _ in range(10):
            await speak_raft(other, manager)
        await join_with(world, [manager.address], world.cluster.join_tokens.worker)


async def test_half_open_connections_leave_no_memory_behind(world: World) -> None:
    """The memory must be freed without garbage collection: 1,000 connections hold 60 MB."""

    def protocols() -> set[SSLProtocol]:
        return {it for it in gc.get_objects() if type(it) is SSLProtocol}

    of_earlier_tests = protocols()
    manager = Manager(world, limits=PortLimits(handshakes=16))
    async with running(manager):
        gc.disable()
        try:
            async with half_open_connections(where(manager), FIVE_HOSTS, per_host=10):
                await wait_until(lambda: manager.port.stats().handshakes == 16)
            await wait_until(lambda: manager.port.stats().handshakes == 0)
            await wait_until(lambda: protocols() <= of_earlier_tests)
        finally:
            gc.enable()


@pytest.mark.promise("daemon-shares")
async def test_unauthenticated_connections_do_not_lock_out_peers(world: World) -> None:
    """The clients complete the TLS handshake and fill the pool for unauthenticated peers."""
    manager = Manager(world, limits=PortLimits(unauthenticated=8))
    async with running(manager), AsyncExitStack() as stack:
        for number in range(20):
            _, writer = await asyncio.open_connection(
                *where(manager), ssl=pinning_context(), local_addr=(FIVE_HOSTS[number % 5], 0)
            )
            stack.callback(writer.close)
        await wait_until(lambda: manager.port.stats().refused == 12)
        assert manager.port.stats().connections == 8
        await join_with(world, [manager.address], world.cluster.join_tokens.worker)


@pytest.mark.promise("daemon-shares")
async def test_connections_are_limited_per_worker(world: World) -> None:
    manager = Manager(world)
    greedy, modest = world.certify(Role.WORKER), world.certify(Role.WORKER)
    async with running(manager), AsyncExitStack() as stack:
        for certified in (greedy, modest):
            await world.add_node(certified, Role.WORKER)
        async with session_of(modest, [manager.at]) as (client, agent):
            await wait_until(lambda: bool(agent.assignments))
            for _ in range(WORKER_CONNECTIONS_MAX + 6):
                _, writer = await open_idle(greedy, manager)
                stack.callback(writer.close)
            await wait_until(lambda: manager.port.stats().refused == 6)
            assert manager.port.stats().connections == 1 + WORKER_CONNECTIONS_MAX
            assert client.stats().manager == manager.node


async def test_worker_reads_the_api_only_if_a_task_mounts_the_socket(world: World) -> None:
    manager, worker = Manager(world), world.certify(Role.WORKER)
    socket = Mount(MountKind.BIND, "/s", ENGINE_SOCKETS[0])
    spec = TaskSpec("host", mounts=(socket,))
    task = Task(TaskId("t"), ServiceId("s"), "proxy", spec, node=worker.node)
    async with running(manager), worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)

        async def ask(filters: str = "%7B%7D") -> tuple[int, bytes]:
            async with peers.reading([manager.at], f"/v1.51/services?filters={filters}") as reply:
                return reply.status, b"".join([piece async for piece in reply.pieces])

        with pytest.raises(ForbiddenError, match="mounts the engine's socket"):
            await ask()
        await world.propose(PutTask(task))
        assert await ask() == (404, b'{"message": "/v2/api/v1.51/services?filters=%7B%7D"}')
        assert (await ask("x" * 60_000))[0] == 404
        with pytest.raises(InvalidArgumentError, match="send it to a manager"):
            await ask("x" * 200_000)
        await world.propose(DeleteTask(task.id))
        with pytest.raises(ForbiddenError):
            await ask()


async def test_manager_reports_its_time(world: World) -> None:
    manager, worker = Manager(world), world.certify(Role.WORKER)
    async with running(manager), worker.peers() as peers:
        now = datetime.now(UTC).timestamp()
        assert now - 1 <= await peers.ask_time(manager.at) <= now + 5
    async with worker.peers() as peers:
        with pytest.raises(UnavailableError, match="cannot be reached"):
            await peers.ask_time(manager.at)


async def test_worker_manages_only_its_own_containers(world: World) -> None:
    manager, worker = Manager(world), world.certify(Role.WORKER)
    bind = Mount(MountKind.BIND, "/docker.sock", ENGINE_SOCKETS[0])
    request = CreateContainer(TaskId("1" * 25), "box", TaskSpec("alpine", mounts=(bind,)))
    async with running(manager), worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        await peers.change_container([manager.at], request)
        task = world.replica.snapshot().tasks[request.id]
        assert (task.node, task.desired_state) == (worker.node, TaskState.READY)
        with pytest.raises(ForbiddenError, match="engine's socket"):  # the node created this mount
            async with peers.reading([manager.at], "/services"):
                pass
        with pytest.raises(NotFoundError, match="No such container"):
            await peers.change_container([manager.at], StartContainer(TaskId("2" * 25)))
        await peers.change_container([manager.at], RemoveContainer(request.id))
        assert world.replica.snapshot().tasks[request.id].desired_state is TaskState.REMOVE


async def test_idle_connections_and_those_of_removed_nodes_are_closed(world: World) -> None:
    manager = Manager(world, unauthenticated_timeout_s=0.2)
    idle, removed = world.certify(Role.WORKER), world.certify(Role.WORKER)
    async with running(manager), AsyncExitStack() as stack:
        node = await world.add_node(idle, Role.WORKER)
        async with session_of(idle, [manager.at]) as (client, agent):
            await wait_until(lambda: bool(agent.assignments))
            for certified in (idle, removed):
                reader, writer = await open_idle(certified, manager)
                stack.callback(writer.close)
                assert await reader.read() == b""
            await wait_until(lambda: manager.port.stats().connections == 1)
            assert manager.sessions.has_session(node.id)
            assert client.stats().failures == 0


async def open_idle(
    certified: Certified, manager: Manager
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection(
        *where(manager), ssl=certified.contexts().http, server_hostname=manager.node
    )


async def test_closing_the_port_closes_all_connections(world: World) -> None:
    manager = Manager(world)
    worker = world.certify(Role.WORKER)
    async with running(manager):
        await world.add_node(worker, Role.WORKER)
        async with session_of(worker, [manager.at]) as (client, agent):
            await wait_until(lambda: bool(agent.assignments))
            assert manager.port.stats().connections == 1
            await manager.port.close()
            await wait_until(lambda: client.stats().manager is None)
            await wait_until(lambda: manager.port.stats().connections == 0)


@pytest.mark.parametrize(
    ("name", "spec"),
    [
        ("box", TaskSpec("alpine", hostname="{{" * 30_000)),
        ("box", TaskSpec("alpine", hostname="{{.Nothing.Known}}")),
        ("box", TaskSpec("alpine", registry_auth="e30=")),
        ("box", TaskSpec("alpine", stop_grace_s=float("nan"))),
        ("\x1b[2J", TaskSpec("alpine")),
    ],
)
async def test_invalid_container_is_rejected_before_raft(
    world: World, name: str, spec: TaskSpec
) -> None:
    manager, worker = Manager(world), world.certify(Role.WORKER)
    async with running(manager), worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        before = world.snapshot()
        with pytest.raises(InvalidArgumentError):
            await peers.change_container(
                [manager.at], CreateContainer(TaskId("1" * 25), name, spec)
            )
        assert world.snapshot() is before


@pytest.mark.parametrize("name", ["box", "not a name"])
async def test_container_is_rejected_when_its_node_was_removed(world: World, name: str) -> None:
    manager, worker = Manager(world), world.certify(Role.WORKER)
    request = CreateContainer(TaskId("1" * 25), name, TaskSpec("alpine"))
    async with running(manager), worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        await world.propose(DeleteNode(worker.node, timestamp=world.clock()))
        with pytest.raises(ForbiddenError, match="was removed"):
            await peers.change_container([manager.at], request)


def container_request(number: int) -> CreateContainer:
    return CreateContainer(TaskId(f"{number:025}"), f"box{number}", TaskSpec("alpine"))


async def test_container_limit_holds_for_concurrent_requests(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = world.proposer.propose

    async def replicate(changes: Sequence[Change]) -> int:
        await asyncio.sleep(0.05)
        return await propose(changes)

    monkeypatch.setattr(world.proposer, "propose", replicate)
    monkeypatch.setattr(standalone, "CONTAINERS_MAX", 1)
    manager, worker = Manager(world), world.certify(Role.WORKER)
    async with running(manager), worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        calls = (peers.change_container([manager.at], container_request(i)) for i in range(4))
        await asyncio.gather(*calls, return_exceptions=True)
        assert len(world.snapshot().tasks) == 1


@pytest.mark.parametrize("is_new", [False, True])
async def test_start_is_charged_for_the_ports_that_it_allocates(
    world: World, monkeypatch: pytest.MonkeyPatch, *, is_new: bool
) -> None:
    monkeypatch.setattr(write_budget.WriteBudget, "spend", spend := AsyncMock())
    manager, worker = Manager(world), world.certify(Role.WORKER)
    ports = tuple(PortRequest("tcp", it, it, it) for it in range(10000, 10500))
    creation = replace(container_request(1), settings=ContainerSettings(ports=ports))
    async with running(manager), worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        await peers.change_container([manager.at], creation)
        start = StartContainer(creation.id) if is_new else RunContainer(creation.id, 9)
        with pytest.raises(UnavailableError) if is_new else nullcontext():  # charged even so
            await peers.change_container([manager.at], start)
    created, started = (call.args[1] for call in spend.await_args_list)
    assert started >= created


@pytest.mark.promise("daemon-shares")
async def test_container_request_waits_for_the_write_budget_of_its_node_only(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_budget, "BURST_BYTES", write_budget.WRITE_BYTES_MIN)
    monkeypatch.setattr(write_budget, "BYTES_PER_S", 1)
    manager, one, two = Manager(world), world.certify(Role.WORKER), world.certify(Role.WORKER)
    async with running(manager), one.peers() as flooding, two.peers() as honest:
        await world.add_node(one, Role.WORKER)
        await world.add_node(two, Role.WORKER)
        await flooding.change_container([manager.at], container_request(1))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.2):
                await flooding.change_container([manager.at], container_request(2))
        await honest.change_container([manager.at], container_request(3))
        assert {task.service_name for task in world.snapshot().tasks.values()} == {"box1", "box3"}


@pytest.mark.promise("daemon-shares")
async def test_requests_count_against_the_share_of_their_worker_or_address(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_shares, "REQUESTS_MAX", 1)
    manager, one, two = Manager(world), world.certify(Role.WORKER), world.certify(Role.WORKER)
    async with running(manager), one.peers() as greedy, two.peers() as modest:
        await world.add_node(one, Role.WORKER)
        await world.add_node(two, Role.WORKER)
        session = await greedy.open_session(manager.at)
        with pytest.raises(UnavailableError, match="too many concurrent requests"):
            await greedy.renew([manager.at], new_request().csr)
        await modest.renew([manager.at], new_request().csr)
        await session.close(CloseCode.NORMAL, "")
        monkeypatch.setattr(request_shares, "REQUESTS_MAX", 0)
        async with http_session() as http:
            with pytest.raises(UnavailableError, match="too many concurrent requests"):
                await call(http, manager.address, CA_PATH, context=pinning_context())


async def test_rejection_is_logged_on_behalf_of_its_client(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = list[str]()

    def log(*_arguments: object) -> None:
        clients.append(request_shares.CLIENT.get())

    monkeypatch.setattr("cluster.dispatch.handlers.logger.info", log)
    manager = Manager(world)
    async with running(manager), http_session() as http:
        with pytest.raises(ForbiddenError):
            await call(http, manager.address, SESSION_PATH, context=pinning_context())
    assert clients
    assert all(clients)


@pytest.mark.promise("daemon-shares")
async def test_websocket_ping_closes_the_session(world: World) -> None:
    manager, worker = Manager(world), world.certify(Role.WORKER)
    async with running(manager), http_session() as http:
        await world.add_node(worker, Role.WORKER)
        async with http.ws_connect(
            f"https://{manager.address}{SESSION_PATH}",
            ssl=worker.contexts().http,
            server_hostname=manager.node,
            autoping=False,
        ) as socket:
            await socket.ping()
            assert (await socket.receive()).type is WSMsgType.CLOSE


async def test_node_of_a_release_without_a_level_is_rejected(world: World) -> None:
    async with running(Manager(world)) as manager, http_session() as http:
        for path in ("/v1/ca", "/v1/session"):
            with pytest.raises(ClusterError, match="404"):
                await call(http, manager.address, path, context=pinning_context())


async def test_socket_mount_grants_no_api_access_on_another_node_or_after_its_task(
    world: World,
) -> None:
    manager, worker = Manager(world), world.certify(Role.WORKER)
    spec = TaskSpec("host", mounts=(Mount(MountKind.BIND, "/s", ENGINE_SOCKETS[0]),))
    task = Task(TaskId("t"), ServiceId("s"), "proxy", spec, node=worker.node)
    async with running(manager), worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        for other in (
            replace(task, node=manager.node),
            replace(task, desired_state=TaskState.SHUTDOWN),
            replace(task, status=TaskStatus(TaskState.FAILED)),
            replace(task, spec=TaskSpec("host")),
        ):
            await world.propose(PutTask(other))
            with pytest.raises(ForbiddenError, match="engine's socket"):
                async with peers.reading([manager.at], "/services"):
                    pass
            await world.propose(DeleteTask(task.id))


async def test_challenge_of_a_removed_node_returns_no_state(world: World) -> None:
    removed = world.certify(Role.WORKER)
    async with running(Manager(world)) as manager, removed.peers() as peers:
        replies = await peers.challenge([manager.at], Challenge(removed.node, bytes(32)))
    assert replies[manager.node].state is NodeState.UNKNOWN


async def test_body_of_unknown_length_is_rejected(world: World) -> None:
    async with running(Manager(world)) as manager, http_session() as http:
        url = f"https://{manager.address}{JOIN_PATH}"
        async with http.post(url, data=b"x", chunked=True, ssl=pinning_context()) as response:
            assert b"expected a Content-Length" in await response.read()


@pytest.mark.parametrize(
    ("peer", "address"),
    [(("::ffff:192.0.2.1", 9), "192.0.2.1"), (("fe80::1%eth0", 9), "fe80::1"), (None, "")],
)
def test_source_address_is_that_which_the_node_would_advertise(peer: object, address: str) -> None:
    transport = Mock(get_extra_info={"peername": peer}.get)
    assert remote_address(make_mocked_request("GET", "/", transport=transport)) == address


async def test_stale_manager_does_not_permit_the_removal_of_a_bound_volume(world: World) -> None:
    worker = world.certify(Role.WORKER)
    async with running(Manager(world)) as manager, worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        manager.committed_elsewhere = (
            PutService(Service(ServiceId("s"), ServiceSpec("db", TaskSpec("db")))),
            PutVolumeBinding(VolumeBinding("data", "db", 1, worker.node, "w1")),
        )
        with pytest.raises(ConflictError, match="holds the data of service db"):
            await peers.request_removal([manager.at], VolumeRemoval("data"))


async def test_stale_manager_finds_a_container_that_another_one_has_created(world: World) -> None:
    worker, creation = world.certify(Role.WORKER), container_request(1)
    async with running(Manager(world)) as manager, worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        changes = decide(world.snapshot(), worker.node, creation, world.clock())
        manager.committed_elsewhere = tuple(changes)
        await peers.change_container([manager.at], RemoveContainer(creation.id))
    assert world.snapshot().tasks[creation.id].desired_state is TaskState.REMOVE


async def test_requests_for_volumes_and_images_are_rate_limited(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_budget, "BURST_BYTES", write_budget.WRITE_BYTES_MIN)
    monkeypatch.setattr(write_budget, "BYTES_PER_S", 1)
    worker, image = world.certify(Role.WORKER), f"sha256:{'1' * 64}"
    async with running(Manager(world)) as manager, worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        await world.propose(SetImageCopies(image, ImageCopies(f"web@{image}", (worker.node,))))
        for request in (
            partial(peers.request_removal, [manager.at], VolumeRemoval("data")),
            partial(peers.image_sources, [manager.at], image),
        ):
            await request()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(request(), 0.1)


async def test_member_opens_a_session_and_fetches_images_without_a_raft_read(world: World) -> None:
    worker, image = world.certify(Role.WORKER), f"sha256:{'1' * 64}"
    async with running(Manager(world)) as manager, worker.peers() as peers:
        await world.add_node(worker, Role.WORKER)
        await world.propose(SetImageCopies(image, ImageCopies(f"web@{image}", (worker.node,))))
        await peers.image_sources([manager.at], image)
        await (await peers.open_session(manager.at)).close(CloseCode.NORMAL, "")
    assert manager.barriers == 0


async def test_managers_and_the_tasks_of_a_worker_are_outside_its_share(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_shares, "REQUESTS_MAX", 1)
    async with running(Manager(world)) as manager:
        for role in Role:
            node = world.certify(role)
            await world.add_node(node, role)
            async with node.peers() as peers:
                session = await peers.open_session(manager.at)
                if role is Role.MANAGER:
                    await peers.renew([manager.at], new_request().csr)
                with pytest.raises(ForbiddenError, match="engine's socket"):
                    async with peers.reading([manager.at], "/services"):
                        pass
                await session.close(CloseCode.NORMAL, "")


async def test_node_without_a_session_cannot_be_reached_through_the_manager(world: World) -> None:
    async with running(Manager(world)) as manager, manager.certified.peers() as peers:
        with pytest.raises(NotFoundError, match="no session with node other"):
            await peers.connect_through(manager.at, NodeId("other"))


async def test_node_with_a_session_is_reached_through_the_manager(world: World) -> None:
    response = bytes(range(256)) * 20_000  # several windows of full messages

    async def serve_api(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(response)

    manager, worker, path = Manager(world), world.certify(Role.WORKER), world.state / "s"
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(await asyncio.start_unix_server(serve_api, path))
        await stack.enter_async_context(running(manager))
        await world.add_node(worker, Role.WORKER)
        _, agent = await stack.enter_async_context(session_of(worker, [manager.at]))
        await wait_until(lambda: agent.assignments)
        caller = await stack.enter_async_context(manager.certified.peers())
        called = await stack.enter_async_context(worker.peers())
        ours, theirs = map(stack.enter_context, socketpair())
        ours.setblocking(False)
        theirs.setblocking(False)
        async with asyncio.timeout(5), asyncio.TaskGroup() as group:
            connecting = group.create_task(caller.connect_through(manager.at, worker.node))
            await wait_until(lambda: agent.tickets)
            group.create_task(called.dial_back(manager.at, agent.tickets[0], path))
            group.create_task(splice(await connecting, theirs, is_client=True))
            received = bytearray()
            while data := await asyncio.get_running_loop().sock_recv(ours, len(response)):
                received += data
            assert received == response
            ours.close()


async def test_connection_stays_usable_after_a_read_and_after_an_invalid_request(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "cluster.dispatch.handlers")
    manager, worker = Manager(world), world.certify(Role.WORKER)
    spec = TaskSpec("host", mounts=(Mount(MountKind.BIND, "/s", ENGINE_SOCKETS[0]),))
    async with running(manager), asyncio.timeout(5):
        await world.add_node(worker, Role.WORKER)
        await world.propose(PutTask(Task(T1, ServiceId("s"), "proxy", spec, node=worker.node)))
        reader, writer = await asyncio.open_connection(
            *split_host_port(manager.address),
            ssl=worker.contexts().http,
            server_hostname=manager.node,
        )

        async def status(request: str, body: bytes = b"") -> int:
            head = f"{request} HTTP/1.1\r\nHost: m\r\nContent-Length: {len(body)}\r\n\r\n"
            writer.write(head.encode() + body)
            await reader.readuntil(b"HTTP/1.1 ")
            return int(await reader.readexactly(3))

        with closing(writer):
            assert await status(f"GET {API_PATH}/services") == 404
            assert await status(f"POST {JOIN_PATH}", b"junk") == 400
            assert await status(f"POST {RENEW_PATH}", encode_body(RenewRequest(b"junk"))) == 400
            assert await status(f"GET {CA_PATH}") == 200
    assert f"request rejected: path={JOIN_PATH} address=127.0.0.1" in caplog.text


@pytest.mark.parametrize(
    "transport", [None, Mock(is_closing=lambda: True)], ids=["gone", "closing"]
)
async def test_closed_connection_is_not_blamed_on_a_missing_certificate(transport: object) -> None:
    parts: dict[str, Any] = {it.name: Mock() for it in fields(Handlers)}
    parts["api"] = web.Application()
    request = make_mocked_request("GET", SESSION_PATH, protocol=(protocol := Mock()))
    protocol.transport = transport
    route = await Handlers(**parts).application().router.resolve(request)
    with pytest.raises(UnavailableError, match="the client has closed the connection"):
        await route.handler(request)
    if transport is None:
        assert remote_address(request) == ""
