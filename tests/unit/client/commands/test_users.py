"""Authentication and role-based authorization of the API over TCP."""

import asyncio
import errno
import re
import socket
import ssl
import subprocess
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from contextvars import Context
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web

from cluster.aio.task_group import TaskGroup
from cluster.api.admin import users
from cluster.api.admin.metrics import RequestStats
from cluster.api.backend.node_context import Membership
from cluster.api.engine.events import EventHistory
from cluster.api.http.access import READ_ONLY, ROLE_HEADER
from cluster.api.http.connection_quota import CONNECTIONS_MAX, ConnectionQuota
from cluster.api.http.request import API_VERSION
from cluster.api.server import make_app, serve
from cluster.api.tcp_port import (
    ACCEPT_PAUSE_S,
    HANDSHAKE_S,
    HANDSHAKES_MAX,
    READER_CONNECTIONS_MAX,
    READERS_CONNECTIONS_MAX,
    TcpPort,
)
from cluster.ca.tls import pinning_context
from cluster.client.connection.api import Client
from cluster.client.errors import ApiError, DaemonUnreachableError
from cluster.client.stack.releases.history import list_releases
from cluster.control.recovery.review import begin_recovery
from cluster.dispatch.connections import NODE_DIAL_BACKS_MAX
from cluster.formats.pki.certificates import issue_for_api, new_request, new_root_ca
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import Role
from cluster.model.service import TaskSpec
from cluster.model.standalone import GuestKind, GuestSpec
from cluster.model.task import Task
from cluster.state.changes import PutCluster, PutNode, PutTask
from cluster.state.snapshot import Snapshot
from gossip.connections import AcceptQueue
from tests.fakes.backend import MemoryBackend, make_node
from tests.fakes.consensus import LocalConsensus
from tests.unit.client.conftest import Shell
from tests.unit.free_port import free_port
from tests.unit.polling import wait_until
from tests.unit.virtual_time import virtual


class Today(MemoryBackend):
    """Backend that follows the system clock, which OpenSSL uses to validate certificates."""

    ahead_s = 0.0

    def now(self) -> float:
        return datetime.now(UTC).timestamp() + self.ahead_s


@dataclass
class Site:
    shell: Shell
    backend: Today
    port: int
    home: Path

    def client(self, user: str) -> Client:
        return Client(f"tcp://127.0.0.1:{self.port}", self.home / user)

    async def get(self, user: str, path: str) -> str:
        return str((await asyncio.to_thread(self.client(user).get, path)).raw())


@pytest.fixture
async def site(tmp_path: Path) -> AsyncGenerator[Site]:
    backend, port = Today(), free_port()
    shell = Shell(tmp_path / "d.sock", backend)
    async with serve(backend, shell.socket, api_listen=("127.0.0.1", port)):
        await shell.run("swarm", "init")
        await shell.run("user", "add", "ann", "--role", "admin", "-o", str(tmp_path / "ann"))
        await shell.run("user", "add", "rob", "--expiry", "1h", "-o", str(tmp_path / "rob"))
        yield Site(shell, backend, port, tmp_path)


@pytest.fixture
async def other_node(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Add the node w1, whose API is that of the manager."""

    async def connect(_node: NodeId) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str(site.shell.socket))
        return connection

    await site.backend.commit([PutNode(make_node(NodeId("w" * 25), "w1", Role.WORKER, 2))])
    monkeypatch.setattr(site.backend, "connect_node", connect)


async def test_users_are_listed_and_their_files_private(site: Site) -> None:
    listed = await site.shell.run("user", "ls", "--format", "{{.Name}} {{.Role}}")
    assert listed == "ann admin\nrob read-only\n"
    assert (site.home / "ann/key.pem").stat().st_mode & 0o777 == 0o600
    assert "exists" in await site.shell.run("user", "add", "ann", "-o", f"{site.home}/2", code=1)
    assert not (site.home / "2").exists()


@pytest.mark.parametrize("marker", ["compose.yaml", "Dockerfile"])
@pytest.mark.parametrize("below", [".", "src"])
async def test_key_is_not_written_into_a_project_by_default(
    site: Site, monkeypatch: pytest.MonkeyPatch, marker: str, below: str
) -> None:
    project = site.home / "shop"
    (project / "src").mkdir(parents=True)
    (project / marker).touch()
    monkeypatch.chdir(project / below)
    assert "Add `--output ~/eve-key`" in await site.shell.run("user", "add", "eve", code=1)
    assert not list(project.rglob("*.pem"))
    await site.shell.run("user", "add", "eve", "--output", str(site.home / "eve-key"))


async def test_git_does_not_add_a_users_key(site: Site) -> None:
    script = "git init -q && git add ann && git ls-files"
    added = await asyncio.to_thread(
        subprocess.check_output, ["sh", "-c", script], cwd=site.home, text=True
    )
    assert added == ""


async def test_unanswered_connection_is_not_blamed_on_the_listener(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    for error in (TimeoutError("timed out"), OSError(errno.EHOSTUNREACH, "No route to host")):
        monkeypatch.setattr(socket, "create_connection", Mock(side_effect=error))
        with pytest.raises(DaemonUnreachableError, match=f"firewall allows TCP port {site.port}"):
            await site.get("ann", "/info")
    monkeypatch.setattr(socket, "create_connection", Mock(side_effect=ConnectionRefusedError))
    with pytest.raises(DaemonUnreachableError, match="api-listen"):
        await site.get("ann", "/info")


async def test_recovery_lists_what_it_admits_again(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, guest = NodeId("w" * 25), TaskId("g" * 25)
    laptop = Task(
        guest, ServiceId(guest), "laptop", TaskSpec(""), node=node, guest=GuestSpec(GuestKind.TAP)
    )
    await site.backend.commit([PutNode(make_node(node, "w1\nx", Role.WORKER, 2)), PutTask(laptop)])
    active = site.backend.membership()
    assert active.node is not None

    async def recover(_request: object) -> NodeId | None:
        site.backend.set_membership(active)
        return active.node

    monkeypatch.setattr(site.backend, "swarm_init", recover)
    forced = await site.shell.run("swarm", "init", "--force-new-cluster")
    site.backend.set_membership(Membership())
    (site.home / "key").write_text(site.backend.backup_key())
    restore = ("swarm", "restore", "--key-file", str(site.home / "key"), "-")
    for output in (forced, await site.shell.run(*restore, stdin="sealed")):
        assert "hivewire user rm ann  # admin\n" in output
        assert "hivewire user rm rob  # read-only\n" in output
        assert re.search(f"hivewire node rm --force {node}  # worker w1.+x\n", output)
        assert f"hivewire network detach {guest}  # laptop\n" in output
        assert "--rotate" not in output
        assert f"--force {active.node}" not in output


@pytest.mark.promise("recovered-revocations")
async def test_restored_user_is_refused_until_it_is_added_again(site: Site) -> None:
    snapshot = site.backend.snapshot()
    assert snapshot.cluster is not None
    recovery = begin_recovery(snapshot, NodeId("m"), snapshot.index + 1, is_restore=True)
    await site.backend.commit([PutCluster(replace(snapshot.cluster, recovery=recovery))])
    await site.shell.run("user", "add", "ann", "--role", "admin", "-o", str(site.home / "new"))

    with pytest.raises(ApiError, match="suspended"):
        await site.get("rob", "/services")
    with pytest.raises(ApiError, match="revoked"):
        await site.get("ann", "/services")
    assert await site.get("new", "/services") == "[]"


async def test_read_only_user_sees_no_credentials(site: Site) -> None:
    await site.shell.run("service", "create", "-d", "-e", "KEY=hunter2", "host", "true")
    assert "hunter2" in await site.get("ann", "/services")
    assert "hunter2" not in await site.get("rob", "/services")
    assert "SWMTKN" in await site.get("ann", "/swarm")
    assert "SWMTKN" not in await site.get("rob", "/info")


async def test_read_only_user_can_stream_dashboard(site: Site) -> None:
    def first_event() -> bytes:
        with site.client("rob").stream("/hivewire/ui/live") as response:
            return response.readline()

    assert b'"name":"n1"' in await asyncio.to_thread(first_event)
    assert "'Flows': []" in await site.get("rob", "/hivewire/ui/flows")


async def test_read_only_user_is_denied_other_routes_despite_role_header(site: Site) -> None:
    routes = make_app(site.backend, EventHistory(site.backend), RequestStats()).router.routes()
    calls = {
        (it.method.replace("*", "POST"), it.resource.canonical) for it in routes if it.resource
    }
    allowed = {path.replace(":.+", "") for path in READ_ONLY}
    assert allowed <= {path for _, path in calls}
    rob = site.client("rob")

    def attempt(method: str, path: str) -> int:
        claim = {ROLE_HEADER: "admin"}
        with pytest.raises(ApiError) as refusal, rob.stream(path, method=method, headers=claim):
            pass
        return refusal.value.status

    for method, path in calls:
        if "{version}" not in path and (method not in ("GET", "HEAD") or path not in allowed):
            assert await asyncio.to_thread(attempt, method, re.sub(r"{\w+}", "x", path)) == 403


async def test_read_only_user_sees_the_current_release_but_not_its_specs(site: Site) -> None:
    file = site.home / "compose.yaml"
    for version in (1, 2):
        file.write_text(f"services: {{web: {{image: host, command: run hunter{version}}}}}")
        await site.shell.run("stack", "deploy", "--detach", "-c", str(file), "shop")
    seen = await asyncio.to_thread(list_releases, site.client("rob"), "shop")
    assert [(it.number("Number"), it.flag("Current")) for it in seen] == [(1, False), (2, True)]
    assert "Commit" in seen[1].fields()
    assert "hunter" not in str([it.raw() for it in seen])


async def test_user_removal_closes_open_connections(site: Site) -> None:
    def follow() -> None:
        with site.client("rob").stream("/events") as events:
            site.client("ann").delete("/hivewire/users/rob")
            events.read()

    with pytest.raises(DaemonUnreachableError, match="the response is incomplete"):
        await asyncio.to_thread(follow)
    await site.shell.run("user", "add", "rob", "-o", str(site.home / "another"))
    with pytest.raises(ApiError, match="revoked or has expired"):
        await site.get("rob", "/info")


def revoke_before(site: Site, monkeypatch: pytest.MonkeyPatch, owner: object, step: str) -> None:
    """Replace ann's certificate just before the next call of a coroutine function."""
    function, cluster = getattr(owner, step), site.backend.snapshot().cluster
    assert cluster is not None
    ann, rob = cluster.users
    revocation = PutCluster(replace(cluster, users=(replace(ann, fingerprint=b"new"), rob)))

    async def delayed(*arguments: object) -> object:
        monkeypatch.setattr(owner, step, function)
        for argument in arguments:
            if isinstance(argument, web.Request):
                await argument.read()  # a body that arrives later only closes the connection
        async with asyncio.TaskGroup() as group:  # outside the context of ann's request
            group.create_task(site.backend.commit([revocation]), context=Context())
        return await function(*arguments)

    monkeypatch.setattr(owner, step, delayed)
    monkeypatch.setattr("cluster.api.tcp_port.REVOCATION_CHECK_PERIOD_S", 3600.0)


async def test_revoked_administrators_pending_request_adds_no_user(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = {"Name": "eve", "Role": "admin", "Expiry": 10**12, "CSR": new_request().csr.decode()}
    revoke_before(site, monkeypatch, users, "read_body_untrusted")
    with pytest.raises(ApiError, match="revoked"):
        await asyncio.to_thread(site.client("ann").post, "/hivewire/users/create", body=body)
    assert "eve" not in await site.shell.run("user", "ls")


@pytest.mark.usefixtures("other_node")
@pytest.mark.parametrize("prefix", ["", "/hivewire/nodes/w1"])
async def test_write_in_flight_is_rejected_after_a_revocation(
    site: Site, monkeypatch: pytest.MonkeyPatch, prefix: str
) -> None:
    body = {"Name": "backdoor", "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}}
    revoke_before(site, monkeypatch, LocalConsensus, "propose")
    with pytest.raises(ApiError, match="revoked"):
        await asyncio.to_thread(site.client("ann").post, f"{prefix}/services/create", body=body)
    assert not site.backend.snapshot().services


@pytest.mark.usefixtures("other_node")
@pytest.mark.parametrize("prefix", ["", "/hivewire/nodes/w1"])
async def test_node_receives_no_request_body_that_is_sent_after_a_revocation(
    site: Site, monkeypatch: pytest.MonkeyPatch, prefix: str
) -> None:
    monkeypatch.setattr("cluster.api.tcp_port.REVOCATION_CHECK_PERIOD_S", 3600.0)
    create = AsyncMock()
    monkeypatch.setattr(site.backend.volumes, "create", create)
    context = ssl.create_default_context(cafile=site.home / "ann/ca.pem")
    context.load_cert_chain(site.home / "ann/cert.pem", site.home / "ann/key.pem")
    body = b'{"Name": "late"}'
    head = (
        f"POST {prefix}/volumes/create HTTP/1.1\r\nHost: n1\r\nExpect: 100-continue\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    reader, writer = await asyncio.open_connection("127.0.0.1", site.port, ssl=context)
    with closing(writer):
        writer.write(head.encode())
        assert b"100 Continue" in await reader.readuntil(b"\r\n\r\n")
        await site.shell.run("user", "rm", "ann")
        writer.write(body)
        response = await reader.readline()
    create.assert_not_called()
    assert not response


async def test_manager_that_catches_up_shows_no_join_token_to_a_revoked_user(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    revoke_before(site, monkeypatch, site.backend, "fresh_snapshot")
    with pytest.raises(ApiError, match="revoked"):
        await site.get("ann", "/swarm")


async def test_administrator_can_revoke_their_own_certificate(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.api.tcp_port.REVOCATION_CHECK_PERIOD_S", 3600.0)
    await asyncio.to_thread(site.client("ann").delete, "/hivewire/users/ann")
    assert "ann" not in await site.shell.run("user", "ls")


async def test_expired_user_certificate_is_rejected(site: Site) -> None:
    await site.get("rob", "/info")
    site.backend.ahead_s = 3601
    with pytest.raises(ApiError, match="revoked or has expired"):
        await site.get("rob", "/info")


async def test_unauthenticated_client_gets_no_response(site: Site) -> None:
    now, request = site.backend.now(), new_request()
    forged = issue_for_api(new_root_ca(now), request.csr, name="ann", now=now, validity_s=3600)
    (site.home / "rob/cert.pem").write_bytes(forged)
    (site.home / "rob/key.pem").write_bytes(request.key)
    with pytest.raises(DaemonUnreachableError):
        await site.get("rob", "/info")
    reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
    writer.write(b"GET /info HTTP/1.1\r\n\r\n")
    assert b"HTTP" not in await reader.read()
    writer.close()
    await site.get("ann", "/info")


async def test_ping_returns_api_version_with_non_ascii_headers(site: Site) -> None:
    def ping() -> str | None:
        with site.client("rob").stream("/_ping", headers={"User-Agent": "\xff"}) as response:
            return response.getheader("Api-Version")

    assert await asyncio.to_thread(ping) == API_VERSION


async def test_read_only_users_cannot_exhaust_admin_connections(site: Site) -> None:
    def crowd() -> None:
        readers = (site.client("rob"), site.client("eve"))
        passed_on = {"Hivewire-Proxied": "1.1 hivewire"}
        with ExitStack() as stack:
            for number in range(NODE_DIAL_BACKS_MAX // 2):
                stack.enter_context(readers[number % 2].stream("/events", headers=passed_on))
            for reader in readers:
                with pytest.raises(ApiError, match="too many connections from read-only users"):
                    reader.get("/info", headers=passed_on)
            site.client("ann").get("/info", headers=passed_on)

    await site.shell.run("user", "add", "eve", "-o", str(site.home / "eve"))
    await asyncio.to_thread(crowd)


async def test_long_query_is_accepted_over_tcp(site: Site) -> None:
    assert "ApiVersion" in await site.get("rob", f"/version?x={'x' * 60_000}")


@pytest.mark.usefixtures("other_node")
async def test_read_only_role_applies_on_another_node(site: Site) -> None:
    assert "SWMTKN" in await site.get("ann", "/hivewire/nodes/w1/swarm")
    with pytest.raises(ApiError, match="requires the admin role"):
        await site.get("rob", "/hivewire/nodes/w1/swarm")

    def upgrade() -> None:  # the bytes that follow would be requests without a role
        headers = {"Connection": "Upgrade", "Upgrade": "tcp"}
        site.client("rob").get("/hivewire/nodes/w1/version", headers=headers)

    with pytest.raises(ApiError, match="must not have a body or upgrade"):
        await asyncio.to_thread(upgrade)


async def test_oldest_connection_is_closed_at_the_limit_of_the_port(site: Site) -> None:
    async with AsyncExitStack() as stack:
        readers: list[asyncio.StreamReader] = []
        for _ in range(HANDSHAKES_MAX + 1):
            reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
            stack.callback(writer.close)
            writer.write(b"\x16")  # the first byte of a handshake
            readers.append(reader)
        async with asyncio.timeout(HANDSHAKE_S - 1):
            assert await readers[0].read() == b""
        await site.get("ann", "/info")


@pytest.mark.parametrize("is_member", [False, True])
async def test_port_closes_connections_until_the_first_user_exists(
    tmp_path: Path, is_member: bool
) -> None:
    backend, port = Today(), free_port()
    shell = Shell(tmp_path / "d.sock", backend)
    async with serve(backend, shell.socket, api_listen=("127.0.0.1", port)):
        if is_member:
            await shell.run("swarm", "init")
        with pytest.raises(ConnectionError):
            await asyncio.open_connection("127.0.0.1", port, ssl=pinning_context())
        await shell.run("version")


async def test_user_loses_access_when_the_manager_loses_its_state(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def follow() -> None:
        with site.client("ann").stream("/events") as events:
            monkeypatch.setattr(site.backend, "snapshot", Snapshot)
            events.read()

    monkeypatch.setattr("cluster.api.tcp_port.REVOCATION_CHECK_PERIOD_S", 0.01)
    with pytest.raises(DaemonUnreachableError, match="the response is incomplete"):
        await asyncio.to_thread(follow)
    monkeypatch.undo()
    await site.get("ann", "/info")


async def test_stream_outlasts_revocation_checks_and_many_short_connections(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def follow() -> bytes:
        with site.client("ann").stream("/events") as events:
            for _ in range(READERS_CONNECTIONS_MAX):
                site.client("ann").get("/version")
            site.client("ann").post("/configs/create", body={"Name": "last", "Data": "eA=="})
            return events.readline()

    monkeypatch.setattr("cluster.api.tcp_port.REVOCATION_CHECK_PERIOD_S", 0.01)
    assert b'"last"' in await asyncio.to_thread(follow)


@pytest.mark.promise("daemon-shares")
async def test_greedy_reader_is_refused_and_cuts_nobody(site: Site) -> None:
    def follow() -> None:
        with ExitStack() as stack:
            first, *_ = (
                stack.enter_context(site.client("rob").stream("/events"))
                for _ in range(READER_CONNECTIONS_MAX)
            )
            with pytest.raises(ApiError, match=r"too many API connections from user rob \(limit"):
                site.client("rob").get("/info")
            site.client("ann").post("/configs/create", body={"Name": "last", "Data": "eA=="})
            assert b'"last"' in first.readline()

    await asyncio.to_thread(follow)


def quota() -> ConnectionQuota:
    return ConnectionQuota(CONNECTIONS_MAX, Mock())


@pytest.mark.parametrize(
    ("host", "family"), [("127.0.0.1", socket.AF_INET), ("::", socket.AF_INET6)]
)
async def test_port_holds_its_address_until_it_is_closed(
    host: str, family: socket.AddressFamily
) -> None:
    address = (host, free_port())
    port = TcpPort(Today(), Mock(), address, (), quota())
    with closing(port), pytest.raises(OSError, match="Address already in use"):
        socket.create_server(address, family=family).close()
    socket.create_server(address, family=family).close()


@virtual
async def test_port_pauses_and_tries_again_when_it_has_no_descriptors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    errors = [OSError(errno.EMFILE, "Too many open files")] * 3
    monkeypatch.setattr(AcceptQueue, "accept", AsyncMock(side_effect=[*errors, EOFError]))
    port = TcpPort(Today(), Mock(), ("127.0.0.1", 0), (), quota())
    with closing(port), pytest.raises(ExceptionGroup):
        await port.run()
    assert asyncio.get_running_loop().time() == pytest.approx(len(errors) * ACCEPT_PAUSE_S)


@asynccontextmanager
async def request_to_own_port(
    site: Site, request: bytes
) -> AsyncGenerator[tuple[TcpPort, asyncio.StreamReader, web.BaseRequest]]:
    """Send a request as ann, and yield it as a handler that never returns has received it."""
    received = asyncio.Queue[web.BaseRequest]()
    is_over = asyncio.Event()

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        received.put_nowait(request)
        await is_over.wait()
        return web.Response()

    address = ("127.0.0.1", free_port())
    context = ssl.create_default_context(cafile=site.home / "ann/ca.pem")
    context.load_cert_chain(site.home / "ann/cert.pem", site.home / "ann/key.pem")
    with closing(TcpPort(site.backend, web.Server(handle), address, (), quota())) as port:
        async with TaskGroup() as group:
            running = group.create_task(port.run())
            reader, writer = await asyncio.open_connection(*address, ssl=context)
            writer.write(request)
            yield port, reader, await received.get()
            is_over.set()
            writer.transport.abort()
            running.cancel()


async def test_connection_outlasts_the_listener(site: Site) -> None:
    get = b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n"
    async with request_to_own_port(site, get) as (port, reader, request):
        port.close()
        await web.StreamResponse().prepare(request)
        assert b"200 OK" in await reader.readline()


@pytest.mark.parametrize("unread", ["request", "response"])
async def test_stalled_handler_loses_its_connection_after_a_revocation(
    site: Site, monkeypatch: pytest.MonkeyPatch, unread: str
) -> None:
    monkeypatch.setattr("cluster.api.tcp_port.REVOCATION_CHECK_PERIOD_S", 0.01)
    flood = bytes(16 * 2**20)  # more than all buffers hold
    head = f"PUT / HTTP/1.1\r\nHost: n1\r\nContent-Length: {len(flood)}\r\n\r\n".encode()
    async with request_to_own_port(site, head + flood * (unread == "request")) as (*_, request):
        transport = request.transport
        assert transport
        if unread == "request":
            await wait_until(lambda: not transport.is_reading(), timeout_s=3)
        else:
            transport.write(flood)
        await site.shell.run("user", "rm", "ann")
        await wait_until(lambda: request.transport is None, timeout_s=3)
