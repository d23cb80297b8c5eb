"""Tests of exec processes and hijacked connections."""

import asyncio
import socket
from contextlib import suppress
from pathlib import Path

import pytest
from aiohttp import ClientSession, UnixConnector
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.docker_json.exec_spec import read_exec
from cluster.api.engine import hijack
from cluster.api.server import serve
from cluster.model.errors import ClusterError
from cluster.model.task import Task
from tests.fakes.backend import MemoryBackend
from tests.support.deadlines import DEADLINE_S
from tests.unit.api.caller import Caller, container
from tests.unit.api.engine.raw_requests import JSON, hijacked

HELLO = b"\1\0\0\0\0\0\0\6hello\n"


@pytest.fixture(autouse=True)
async def web(api: Caller, backend: MemoryBackend) -> Task:
    """Return a running task."""
    await api.post("/services/create", container(Args=["sleep", "infinity"]), 201)
    (task,) = backend.snapshot().tasks.values()
    await backend.start(task)
    return task


async def created(api: Caller, *command: str, **more: object) -> str:
    """Create an exec instance and return its ID."""
    body = {"Cmd": command, "AttachStdout": True, "AttachStderr": True, **more}
    return str((await api.post("/containers/web.1/exec", body, 201))["Id"])


async def test_exec_sends_only_the_requested_streams(api: Caller) -> None:
    exec_id = await created(api, "sh", "-c", "echo hello; echo oh >&2", AttachStderr=False)
    async with hijacked(api, f"/exec/{exec_id}/start", {}) as (reader, _):
        assert await reader.read() == HELLO


async def test_exec_returns_output_and_exit_code(api: Caller) -> None:
    failures: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failures.append(context))
    exec_id = await created(api, "sh", "-c", "echo hello; exit 3")
    async with hijacked(api, f"/exec/{exec_id}/start", {}) as (reader, _):
        assert await reader.read() == HELLO
    found = await api.get(f"/exec/{exec_id}/json")
    assert (found["ExitCode"], found["Running"]) == (3, False)
    assert not failures
    assert "already been started" in await api.refused("POST", f"/exec/{exec_id}/start", 409, {})


async def test_exec_streams_output_without_upgrade(api: Caller) -> None:
    exec_id = await created(api, "echo", "hello")
    async with api.client.post(f"/exec/{exec_id}/start", json={}) as response:
        assert await response.read() == HELLO


@pytest.mark.promise("exec-cleanup")
async def test_exec_is_killed_when_client_disconnects(
    api: Caller, backend: MemoryBackend, tmp_path: Path
) -> None:
    socket = tmp_path / "socket"
    async with serve(backend, socket), ClientSession(connector=UnixConnector(str(socket))) as http:
        body = {"Cmd": ["sleep", "infinity"], "AttachStdout": True}
        async with http.post("http://x/containers/web.1/exec", json=body) as response:
            exec_id = (await response.json())["Id"]

        async def is_running() -> bool:
            async with http.get(f"http://x/exec/{exec_id}/json") as response:
                return bool((await response.json())["Running"])

        async with hijacked(api, f"/exec/{exec_id}/start", {}, socket) as (_, writer):
            writer.write_eof()  # as with `docker exec < FILE`
            assert await is_running()
        async with asyncio.timeout(DEADLINE_S):
            while await is_running():
                await asyncio.sleep(0.01)


async def test_immediate_disconnect_logs_no_error(
    backend: MemoryBackend,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hijack, "HEAD_PAUSE_S", 0.1)
    path = tmp_path / "socket"
    async with serve(backend, path):
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(path))
            client.sendall(
                b"POST /containers/web.1/attach?stdout=1 HTTP/1.1\r\nHost: x\r\n"
                b"Connection: Upgrade\r\nUpgrade: tcp\r\n\r\n"
            )
            await asyncio.sleep(0.05)
        await asyncio.sleep(0.1)  # the unread response causes a connection reset
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_output_waits_until_a_slow_client_has_read_the_headers(
    backend: MemoryBackend, tmp_path: Path
) -> None:
    """docker-py discards output that it receives together with the headers."""
    path, body = tmp_path / "socket", {"Cmd": ["echo", "hello"], "AttachStdout": True}
    async with serve(backend, path), ClientSession(connector=UnixConnector(str(path))) as session:
        async with session.post("http://x/containers/web.1/exec", json=body) as response:
            exec_id = (await response.json())["Id"]
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(path))
            client.sendall(
                f"POST /exec/{exec_id}/start HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\n"
                "Upgrade: tcp\r\nContent-Type: application/json\r\n"
                "Content-Length: 2\r\n\r\n{}".encode()
            )
            await asyncio.sleep(10 * hijack.HEAD_PAUSE_S)
            assert (await asyncio.to_thread(client.recv, 4096)).endswith(b"\r\n\r\n")
            assert await asyncio.to_thread(client.recv, 4096) == HELLO


async def test_detached_exec_records_exit_code(api: Caller) -> None:
    exec_id = await created(api, "exit", "4")
    await api.post(f"/exec/{exec_id}/start", {"Detach": True})
    assert (await api.get(f"/exec/{exec_id}/json"))["ExitCode"] == 4


async def test_exec_exits_with_126_when_it_cannot_start(
    api: Caller, backend: MemoryBackend, web: Task
) -> None:
    exec_id = await created(api, "echo", "hello")
    await backend.runtime.remove(web.id)
    async with hijacked(api, f"/exec/{exec_id}/start", {}) as (reader, _):
        assert b"is not running" in await reader.read()
    assert (await api.get(f"/exec/{exec_id}/json"))["ExitCode"] == 126


async def test_invalid_exec_requests_are_rejected(api: Caller) -> None:
    assert "No exec command" in await api.refused("POST", "/containers/web.1/exec", 400, {})
    privileged = {"Cmd": ["true"], "Privileged": True}
    assert "not supported" in await api.refused("POST", "/containers/web.1/exec", 501, privileged)
    assert "No such exec" in await api.refused("GET", "/exec/x/json", 404)
    await api.refused("POST", "/containers/nobody/exec", 404, {"Cmd": ["true"]})


KEYS = ("Cmd", "Env", "User", "WorkingDir", "Tty", "ConsoleSize", "AttachStdin", "Privileged")


@given(st.dictionaries(st.sampled_from(KEYS), JSON))
def test_arbitrary_exec_request_is_parsed_or_rejected(body: dict[str, object]) -> None:
    with suppress(ClusterError):
        assert read_exec(body).spec.command


async def test_slow_client_receives_all_output(
    api: Caller, backend: MemoryBackend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hijack, "LAST_OUTPUT_S", 0.01)
    path, script = tmp_path / "socket", f"echo {'x' * 1000};" * 800 + "echo hello"
    async with serve(backend, path), ClientSession(connector=UnixConnector(str(path))) as http:
        body = {"Cmd": ["sh", "-c", script], "AttachStdout": True}
        async with http.post("http://x/containers/web.1/exec", json=body) as response:
            exec_id = (await response.json())["Id"]
        async with hijacked(api, f"/exec/{exec_id}/start", {}, path) as (reader, _):
            await asyncio.sleep(0.3)
            assert (await reader.read())[-len(HELLO) :] == HELLO


async def test_docker_cli_sees_a_failure_if_it_loses_a_running_process(
    api: Caller, backend: MemoryBackend, tmp_path: Path
) -> None:
    path = tmp_path / "socket"
    async with serve(backend, path), ClientSession(connector=UnixConnector(str(path))) as http:
        body = {"Cmd": ["sleep", "infinity"], "AttachStdout": True}
        async with http.post("http://x/containers/web.1/exec", json=body) as response:
            instance = f"/exec/{(await response.json())['Id']}"
        codes: list[object] = []
        async with hijacked(api, f"{instance}/start", {}, path):
            for agent in ("Docker-Client/28.2.2 (linux)", "docker-sdk-python/7.1.0"):
                async with http.get(
                    f"http://x{instance}/json", headers={"User-Agent": agent}
                ) as it:
                    codes.append((await it.json())["ExitCode"])
    assert codes == [137, None]
