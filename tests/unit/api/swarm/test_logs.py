"""Service and task logs are streamed in Docker's frame format."""

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.backend.remote_nodes import TaskLogLine
from cluster.api.server import serve
from cluster.api.swarm.log_collector import REMOVAL_NOTICE_S
from cluster.api.swarm.logs import frame, read_options_untrusted
from cluster.formats.engine_api.values import read_time_ns_untrusted
from cluster.model.errors import InvalidArgumentError
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.node import NodeState, Role
from cluster.model.task import LogStream, TaskState
from cluster.runtime.base import LogLine
from cluster.state.changes import DeleteNode, PutNode, PutTask, SetNodeState
from cluster.state.snapshot import Snapshot
from tests.fakes.backend import MemoryBackend, make_node
from tests.unit.api.caller import Caller, service_spec

LINE = TaskLogLine(
    TaskId("t"), NodeId("n"), LogLine(LogStream.STDERR, 1_500_000_000, b"oh\n"), ServiceId("s")
)


def test_frame_matches_docker_stream_format() -> None:
    assert frame(LINE) == b"\x02\0\0\0\0\0\0\x03oh\n"
    assert frame(LINE, details=True)[8:] == (
        b"com.docker.swarm.node.id=n,com.docker.swarm.service.id=s,com.docker.swarm.task.id=t oh\n"
    )
    assert frame(LINE, timestamps=True)[8:] == (b"1970-01-01T00:00:01.500000000Z oh\n")


async def read(api: Caller, path: str, **query: str) -> tuple[str, bytes]:
    async with api.client.get(path, params=query) as response:
        assert response.status == 200
        return response.headers["Content-Type"], await response.read()


async def test_service_and_task_logs_are_streamed(api: Caller) -> None:
    await api.post("/services/create", service_spec(Mode={"Replicated": {"Replicas": 2}}), 201)
    kind, data = await read(api, "/services/web/logs", stdout="1", stderr="1")
    assert kind == "application/vnd.docker.multiplexed-stream"
    assert data == 2 * (b"\x01\0\0\0\0\0\0\x06hello\n" + b"\x02\0\0\0\0\0\0\x03oh\n")
    kind, _ = await read(api, "/v1.41/services/web/logs", stdout="1")
    assert kind == "application/vnd.docker.raw-stream"
    task = (await api.get("/tasks"))[0]["ID"]
    _, data = await read(api, f"/tasks/{task}/logs", stdout="1", stderr="1", tail="1")
    assert data == b"\x02\0\0\0\0\0\0\x03oh\n"


async def test_logs_of_a_terminal_have_frames_only_on_request(api: Caller) -> None:
    template = {"ContainerSpec": {"Image": "host", "Args": ["sleep"], "TTY": True}}
    await api.post("/services/create", service_spec(TaskTemplate=template), 201)
    task = (await api.get("/tasks"))[0]["ID"]
    for path in ("/services/web/logs", f"/tasks/{task}/logs"):
        assert await read(api, path, stdout="1") == (
            "application/vnd.docker.raw-stream",
            b"hello\n",
        )
        assert (await read(api, path, stdout="1", frames="1"))[1] == b"\x01\0\0\0\0\0\0\x06hello\n"
    async with api.client.get("/services/web/logs?stdout=1&follow=1") as response:
        assert await response.content.readline() == b"hello\n"
        await api.delete("/services/web")


async def test_following_includes_tasks_that_start_later(
    api: Caller, backend: MemoryBackend
) -> None:
    await api.post("/services/create", service_spec(), 201)
    query = {"stdout": "1", "follow": "1", "tail": "0"}
    async with api.client.get("/services/web/logs", params=query) as response:
        service = await api.get("/services/web")
        version = str(service["Version"]["Index"])
        scaled = service_spec(Mode={"Replicated": {"Replicas": 3}})
        await api.post("/services/web/update", scaled, version=version)
        line = b"\x01\0\0\0\0\0\0\x06hello\n"
        assert await response.content.readexactly(2 * len(line)) == 2 * line
        await api.delete("/services/web")
        assert await response.read() == b""
    assert not backend.snapshot().services


async def test_following_reports_a_task_whose_node_goes_down(
    api: Caller, backend: MemoryBackend
) -> None:
    await api.post("/services/create", service_spec(), 201)
    (task,) = await api.get("/tasks")
    query = {"stderr": "1", "follow": "1"}
    async with api.client.get("/services/web/logs", params=query) as response:
        assert (await response.content.readuntil(b"oh\n")).startswith(b"\x02")
        await backend.propose([SetNodeState(task["NodeID"], NodeState.DOWN, "")])
        assert b"logs may be incomplete" in await response.content.readuntil(b"is down\n")
        await api.delete("/services/web")
        assert b"incomplete" not in await response.read()


async def test_stack_logs_follow_services_that_are_added_later(api: Caller) -> None:
    labels = {"com.docker.stack.namespace": "shop"}
    await api.post("/services/create", service_spec(Labels=labels), 201)
    query = {"stdout": "1", "follow": "1", "tail": "0", "details": "1"}
    async with api.client.get("/hivewire/stacks/shop/logs", params=query) as response:
        await api.post("/services/create", service_spec(Name="other"), 201)
        added = await api.post("/services/create", service_spec(Name="db", Labels=labels), 201)
        assert f"service.id={added['ID']},".encode() in await response.content.readuntil(b"hello\n")
        await api.delete("/services/web")
        await api.delete("/services/db")
        assert await response.read() == b""


@pytest.mark.promise("partial-cluster")
@pytest.mark.parametrize("age_s", [0, REMOVAL_NOTICE_S + 60])
async def test_logs_mention_a_recently_removed_node(
    api: Caller, backend: MemoryBackend, age_s: float
) -> None:
    await api.post("/services/create", service_spec(), 201)
    (old,) = await api.get("/tasks")
    await api.post("/services/create", service_spec(Name="other"), 201)
    await backend.commit([PutNode(make_node(NodeId("w1"), "w1", Role.WORKER, 2))])
    lost = replace(backend.snapshot().tasks[old["ID"]], id=TaskId("lost"), node=NodeId("w1"))
    await backend.commit([PutTask(replace(lost, desired_state=TaskState.SHUTDOWN))])
    await backend.commit([DeleteNode(NodeId("w1"), timestamp=backend.now() - age_s)])

    notice = b"hivewire: logs are missing from the removed node w1\n"
    _, data = await read(api, "/services/web/logs", stderr="1")
    assert (notice in data) is (not age_s)
    assert b"incomplete" not in data
    assert notice not in (await read(api, "/services/other/logs", stderr="1"))[1]
    later = str(backend.now() + 60)
    assert notice not in (await read(api, "/services/web/logs", stderr="1", since=later))[1]
    async with api.client.get("/services/web/logs?stderr=1&follow=1") as response:
        assert (notice in await response.content.readuntil(b"oh\n")) is (not age_s)
        await api.delete("/services/web")


async def test_logs_reject_unknown_objects_and_invalid_queries(api: Caller) -> None:
    await api.refused("GET", "/services/nope/logs", 404, stdout="1")
    await api.refused("GET", "/tasks/nope/logs", 404, stdout="1")
    await api.post("/services/create", service_spec(), 201)
    assert "one stream" in await api.refused("GET", "/services/web/logs", 400)
    await api.refused("GET", "/services/web/logs", 400, stdout="1", since="yesterday")


@pytest.mark.parametrize(
    ("text", "time_ns"),
    [("", None), ("0", 0), ("1.5", 1_500_000_000), ("1795377533", 1_795_377_533_000_000_000),
     ("1.000000001", 1_000_000_001), ("1970-01-01T00:00:02Z", 2_000_000_000),
     ("1970-01-01T01:00:02+01:00", 2_000_000_000), ("1970-01-01T00:00:02", 2_000_000_000)],
)  # fmt: skip
def test_time_parses_unix_seconds_and_rfc3339(text: str, time_ns: int | None) -> None:
    assert read_time_ns_untrusted(text) == time_ns


@given(st.text(max_size=30) | st.floats().map(str))
def test_any_time_is_parsed_or_rejected(text: str) -> None:
    with contextlib.suppress(InvalidArgumentError):
        assert (read_time_ns_untrusted(text) or 0) >= 0


@given(st.dictionaries(st.sampled_from(["stdout", "tail", "since", "follow"]), st.text()))
def test_any_query_is_parsed_or_rejected(query: dict[str, str]) -> None:
    try:
        options = read_options_untrusted(query)
    except InvalidArgumentError:
        return
    assert options.tail is None or options.tail >= 0


async def test_early_client_disconnect_logs_no_error(
    api: Caller,
    backend: MemoryBackend,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    await api.post("/services/create", service_spec(), 201)
    gone = asyncio.Event()

    async def late_snapshot() -> Snapshot:
        await gone.wait()
        return backend.snapshot()

    monkeypatch.setattr(backend, "fresh_snapshot", late_snapshot)
    async with serve(backend, tmp_path / "socket"):
        _, writer = await asyncio.open_unix_connection(tmp_path / "socket")
        writer.write(b"GET /services/web/logs?follow=1&stdout=1 HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(0.05)
        writer.transport.abort()
        await asyncio.sleep(0.05)
        gone.set()
        await asyncio.sleep(0.05)
    assert not [record for record in caplog.records if record.levelname == "ERROR"]
