"""A real main process and worker under the daemon's controller."""

import asyncio
import socket
import ssl
from collections.abc import AsyncGenerator
from dataclasses import replace
from functools import partial
from pathlib import Path

import psutil
import pytest

from dataplane.proxy import client
from dataplane.proxy.client import ProxyClient
from dataplane.proxy.controller import ProxyController
from dataplane.proxy.routes import (
    Credential,
    ProcessLimits,
    ProtocolMode,
    ProxyBackend,
    ProxyPort,
    ProxyRoute,
)
from dataplane.sidecar.controller import CRASH_LOOP_EXITS
from dataplane.sidecar.spawn import kill, process_id
from tests.unit.dataplane.proxy.authority import authority
from tests.unit.dataplane.proxy.echo_connections import FRIEND, FRIENDS, echo, is_open
from tests.unit.dataplane.proxy.site import LOOPBACK, Site, Streams, client_context, replica
from tests.unit.free_port import free_port
from tests.unit.polling import has_exited, wait_until

pytestmark = pytest.mark.promise("request-balancing")
APP = authority().issue("app.test")
MUTUAL = replace(APP, client_ca=authority("clients").pem)
TWO = ProcessLimits(2, 2)


class Node:
    """A proxy with two processes that serves an echo replica."""

    def __init__(self, directory: Path, backend: ProxyBackend) -> None:
        self.directory, self.port = directory, free_port()
        self.main, self.worker = directory / client.SOCKET, directory / "proxy-1.sock"
        self.route = ProxyRoute("app.test", (backend,), ProtocolMode.BYTES, "own")
        self.controller = ProxyController(directory, limits=TWO)
        self._clients: list[Streams] = []

    async def apply(self, credential: Credential = APP) -> None:
        ports = (ProxyPort(self.port, (self.route,)),)
        await self.controller.apply(ports, {"own": credential}, None)

    async def connect_to_both(self, source: str = LOOPBACK) -> list[Streams]:
        """Return two working connections. Consecutive ones go to different processes."""
        with ProxyClient(self.main) as proxy:
            site = Site(proxy)
        site.port = self.port
        made = [await site.connect(source=source) for _ in range(2)]
        self._clients += made
        assert await are_open(made) == [True, True]
        return made

    async def close(self) -> None:
        await self.controller.apply((), {}, None)
        for _, writer in self._clients:
            writer.transport.abort()


async def are_open(clients: list[Streams]) -> list[bool]:
    return sorted([await is_open(it) for it in clients])


@pytest.fixture
async def node(tmp_path: Path) -> AsyncGenerator[Node]:
    async with replica(echo) as backend:
        made = Node(tmp_path, backend)
        await made.apply()
        yield made
        await made.close()
    assert not made.worker.exists()


async def test_changes_reach_every_process_after_a_daemon_restart(node: Node) -> None:
    friends, strangers = await node.connect_to_both(FRIEND), await node.connect_to_both()
    worker = process_id(node.worker)
    node.controller = ProxyController(node.directory, limits=TWO)
    node.route = replace(node.route, access=FRIENDS)
    await node.apply()
    assert await are_open(friends + strangers) == [False, False, True, True]
    assert await are_open(friends) == [True, True]

    async with replica(echo) as successor:
        node.route = replace(node.route, backends=(successor,))
        await node.apply()
        moved = await node.connect_to_both(FRIEND)
    assert await are_open(moved) == [False, False], "a process used the drained replica"
    assert await are_open(friends) == [True, True]

    await node.apply(MUTUAL)
    assert await are_open(friends) == [False, False]
    assert (process_id(node.worker), node.controller.processes) == (worker, 2)
    with ProxyClient(node.main) as main:
        await wait_until(lambda: main.stats()[0].connections == 6)
        assert main.stats()[0].failures["denied"] == 2


async def test_crash_of_a_process_affects_only_its_connections(node: Node) -> None:
    clients = await node.connect_to_both()
    process = psutil.Process(process_id(node.worker))
    kill(node.worker)
    await wait_until(lambda: has_exited(process))
    assert await are_open(clients) == [False, True]
    await node.connect_to_both()
    await node.apply()
    assert process_id(node.worker) != process.pid

    clients, process = await node.connect_to_both(), psutil.Process(process_id(node.main))
    kill(node.main)
    await wait_until(lambda: has_exited(process))
    await node.apply()
    assert await are_open(clients) == [False, True]
    await node.connect_to_both()
    await node.apply(MUTUAL)  # also reaches the worker of the crashed process
    assert await are_open(clients) == [False, False]


@pytest.mark.promise("outage-reported")
@pytest.mark.slow
async def test_worker_that_keeps_exiting_is_a_failure(node: Node) -> None:
    for _ in range(CRASH_LOOP_EXITS):
        await node.apply()
        assert not node.controller.is_failing
        process = psutil.Process(process_id(node.worker))
        kill(node.worker)
        await wait_until(partial(has_exited, process))
        await node.apply()
    assert node.controller.is_failing


async def test_worker_that_misses_a_change_is_killed(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    def find_at(path: Path) -> ProxyClient:
        return ProxyClient(path, timeout_s=0.1 if path == node.worker else 15)

    clients, process = await node.connect_to_both(), psutil.Process(process_id(node.worker))
    process.suspend()
    monkeypatch.setattr(ProxyClient, "find_at", find_at)
    await node.apply(MUTUAL)
    monkeypatch.undo()
    await wait_until(lambda: has_exited(process))
    assert await are_open(clients) == [False, False]


async def test_upgrade_keeps_the_connections_of_all_processes(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = await node.connect_to_both()
    old = [psutil.Process(process_id(path)) for path in (node.main, node.worker)]

    def code_version(_: str) -> str:
        return "new"

    monkeypatch.setattr(client, "code_version", code_version)
    await node.apply()
    await node.connect_to_both()
    assert await are_open(clients) == [True, True]
    assert not {process_id(node.main), process_id(node.worker)} & {it.pid for it in old}
    for _, writer in clients:
        writer.transport.abort()
    await wait_until(lambda: all(map(has_exited, old)))


@pytest.mark.promise("revocation")
async def test_revocations_reach_the_processes_that_an_upgrade_has_replaced(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    friends, strangers = await node.connect_to_both(FRIEND), await node.connect_to_both()

    def code_version(_: str) -> str:
        return "new"

    monkeypatch.setattr(client, "code_version", code_version)
    await node.apply()
    node.controller = ProxyController(node.directory, limits=TWO)
    node.route = replace(node.route, access=FRIENDS)
    await node.apply()
    assert (await are_open(friends), await are_open(strangers)) == ([True, True], [False, False])
    await node.apply(MUTUAL)
    assert await are_open(friends) == [False, False]


async def test_no_worker_is_started_without_credentials(node: Node) -> None:
    node.controller = ProxyController(node.directory, limits=ProcessLimits(3, 3))
    await node.controller.apply((), {}, None, keeps_hostnames=True)
    assert node.controller.processes == 2
    await node.connect_to_both()


class ResumingClient:
    """A TLS client with a certificate from the CA of `MUTUAL`, which can offer earlier sessions."""

    def __init__(self, node: Node, version: ssl.TLSVersion) -> None:
        self._port, self._context = node.port, client_context()
        self._context.maximum_version = version
        identity, path = authority("clients").issue("alice"), node.directory / "alice.pem"
        path.write_bytes(identity.chain + identity.key)
        self._context.load_cert_chain(path)

    async def connect(self, session: ssl.SSLSession | None = None) -> tuple[ssl.SSLSession, bool]:
        """Exchange a line with the replica. Return the session, and whether it was resumed."""
        return await asyncio.to_thread(self._connect, session)

    def _connect(self, session: ssl.SSLSession | None) -> tuple[ssl.SSLSession, bool]:
        raw = socket.create_connection((LOOPBACK, self._port), 10)
        with self._context.wrap_socket(raw, server_hostname="app.test", session=session) as secure:
            secure.sendall(b"ping\n")
            if not secure.recv(5):
                raise ConnectionResetError
            assert secure.session is not None
            return secure.session, bool(secure.session_reused)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_session_resumes_in_its_process_and_gets_a_full_handshake_in_another(
    node: Node, version: ssl.TLSVersion
) -> None:
    alice = ResumingClient(node, version)
    session, _ = await alice.connect()
    assert sorted([(await alice.connect(session))[1] for _ in range(2)]) == [False, True]


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("before", [APP, MUTUAL], ids=["added", "replaced"])
async def test_resumption_does_not_bypass_a_new_client_ca(
    node: Node, version: ssl.TLSVersion, before: Credential
) -> None:
    await node.apply(before)
    alice = ResumingClient(node, version)
    session, _ = await alice.connect()
    assert any([(await alice.connect(session))[1] for _ in range(2)]) == (before is APP)

    await node.apply(replace(APP, client_ca=authority("successor").pem))
    for _ in range(2):  # once in each process
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await alice.connect(session)
