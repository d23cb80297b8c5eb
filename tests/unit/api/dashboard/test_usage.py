"""The usage of tasks in `hivewire stats`, the Engine API, the metrics and the dashboard."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.api.backend.exposition import collect
from cluster.api.dashboard import collector, sampling, usage
from cluster.api.dashboard.reports import Usage, UsageReport
from cluster.api.dashboard.rows import VolumeRow
from cluster.api.dashboard.sampling import usage_between
from cluster.api.dashboard.state import volume_rows
from cluster.api.server import serve
from cluster.model.ids import Meta, NodeId, TaskId
from cluster.model.label_names import STACK_LABEL
from cluster.model.node import Role
from cluster.node.metrics.tasks import TASKS
from cluster.runtime.base import TaskUsage, Throttling
from cluster.state.changes import PutNode
from tests.fakes.backend import MemoryBackend, make_node
from tests.unit.api.caller import Caller, service_spec
from tests.unit.api.dashboard.live_events import LIVE, READER, next_with
from tests.unit.client.conftest import Shell
from tests.unit.control.world import World

W1 = NodeId("w1")
MEASURED = TaskUsage(
    10, 2, 1, 5000, 7, {}, 3, 50, {"inactive_file": 1000}, 8192, Throttling(5, 2, 1)
)


@pytest.fixture(autouse=True)
def short_periods(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sampling, "USAGE_PERIOD_S", 0.01)
    monkeypatch.setattr(usage, "POLL_S", 0.01)


async def deploy(api: Caller, backend: MemoryBackend, replicas: int = 1) -> None:
    """Create the service `web` in the stack `shop`, and start its tasks on the local node."""
    spec = service_spec(Mode={"Replicated": {"Replicas": replicas}}, Labels={STACK_LABEL: "shop"})
    await api.post("/services/create", spec, 201)
    for task in backend.local_tasks().assignment.tasks.values():
        await backend.start(task)


def test_rates_are_unknown_until_two_samples_of_one_run_exist() -> None:
    later = replace(MEASURED, measured_at=12, cpu_s=3, throttling=Throttling(25, 7, 2))
    assert usage_between(MEASURED, later) == Usage(0.5, 0.25, 4000, 8192, 3, 50, 7)
    for new in (MEASURED, replace(later, cpu_s=0)):
        assert (usage_between(MEASURED, new).cpu, usage_between(MEASURED, new).throttled) == (
            None,
            None,
        )


@pytest.mark.promise("honest-status")
async def test_command_shows_unknown_for_a_silent_node_and_for_unmeasured_values(
    api: Caller, backend: MemoryBackend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(usage, "FIRST_WAIT_S_MAX", 0.3)
    await backend.propose([PutNode(make_node(W1, "w1", Role.WORKER, 2))])
    await deploy(api, backend, replicas=2)
    await api.post("/services/create", service_spec("other"), 201)
    async with serve(backend, tmp_path / "s"):
        shell = Shell(tmp_path / "s", backend)
        output = await shell.run("stats", "shop", "--format", "json")
        assert "no running tasks found in stack: x" in await shell.run("stats", "x", code=1)
    fields = ("Node", "CPUPerc", "Throttled", "MemUsage", "BlockIO", "Restarts")
    assert sorted([row[it] for it in fields] for row in map(json.loads, output.splitlines())) == [
        ["n1", "50.00%", "unknown", "1MiB", "unknown", "0"],
        ["w1", "unknown", "unknown", "unknown", "unknown", "0"],
    ]


@pytest.mark.parametrize("limit", [0, 2])
async def test_command_samples_the_nodes_with_tasks_and_reports_the_skipped_ones(
    api: Caller, backend: MemoryBackend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(usage, "FIRST_WAIT_S_MAX", 0.2)
    monkeypatch.setattr(collector, "NODES_MAX", limit)
    idle = make_node(NodeId("z"), "idle", Role.WORKER, 3)  # the fake fills nodes in order of ID
    await backend.propose([PutNode(idle), PutNode(make_node(W1, "w1", Role.WORKER, 2))])
    await deploy(api, backend, replicas=2)
    async with serve(backend, tmp_path / "s"):
        output = await Shell(tmp_path / "s", backend).run("stats")
    assert re.search(r" w1( +unknown){5} +0", output)
    assert ("Tasks not measured: 1. There are too many nodes" in output) is (limit == 0)


async def test_reader_sees_usage_stacks_and_restarts(api: Caller, backend: MemoryBackend) -> None:
    await deploy(api, backend)
    async with api.client.get("/hivewire/stats?stream=0", headers=READER) as response:
        (row,) = json.loads(await response.read())
    assert (row["name"], row["usage"]["cpu"]) == ("web.1", 0.5)
    async with api.client.get(LIVE, headers=READER) as response:
        tables = await next_with(response, "services")
    ((service, found),) = tables["services"].items()
    assert (found["stack"], tables["tasks"][row["id"]]["restarts"]) == ("shop", 0)
    async with api.client.get(f"{LIVE}/{service}", headers=READER) as response:
        replicas = (await next_with(response, "replicas"))["replicas"]
    assert replicas[row["id"]]["usage"]["memory_bytes"] == 2**20


@pytest.mark.promise("worker-input")
def test_node_cannot_report_the_usage_of_other_nodes_tasks() -> None:
    world = World()
    world.handle("cluster\nnode a\nnode b\nservice web replicas=2\nrun")
    forged = UsageReport(dict.fromkeys(world.snapshot.tasks, usage_between(MEASURED, MEASURED)))
    rows = usage.usage_rows(world.snapshot, "", {NodeId("a"): forged})
    assert {row.node: row.usage is not None for row in rows} == {"a": True, "b": False}


async def test_engine_api_has_memory_details_block_io_and_throttling(
    api: Caller, backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    await deploy(api, backend)
    path = "/containers/web.1/stats?one-shot=1&stream=0"

    async def get() -> str:
        async with api.client.get(path) as response:
            return await response.text()

    assert "throttling_data" not in await get()
    assert json.loads(await get())["blkio_stats"] == {"io_service_bytes_recursive": None}

    async def measure(tasks: list[str]) -> dict[str, TaskUsage]:
        return dict.fromkeys(tasks, MEASURED)

    monkeypatch.setattr(backend.runtime, "usage", measure)
    found = json.loads(await get())
    assert found["memory_stats"] == {"usage": 5000, "limit": 8192, "stats": {"inactive_file": 1000}}
    block_io = found["blkio_stats"]["io_service_bytes_recursive"]
    assert {it["op"]: it["value"] for it in block_io} == {"read": 3, "write": 50}
    assert found["cpu_stats"]["throttling_data"] == {
        "periods": 5, "throttled_periods": 2, "throttled_time": 10**9,
    }  # fmt: skip


def test_metrics_have_one_series_per_replica_and_none_for_unknown_values() -> None:
    world = World()
    world.handle("cluster\nnode a\nservice web\nrun")
    (old,) = world.tasks()
    new = replace(old, id=TaskId("new"), earlier_restarts=3, meta=Meta(created_at=2e9))
    bare = TaskUsage(1, 0, 0, 4096, 1, {})
    found = {it.name: it.samples for it in collect(TASKS, [(new, None), (old, bare)]) if it.samples}
    labels = (("service", "web"), ("replica", "web.1"))
    assert found == {
        "hivewire_task_cpu_seconds_total": ((labels, 0),),
        "hivewire_task_memory_bytes": ((labels, 4096),),
        "hivewire_task_restarts_total": ((labels, 3),),
    }


def test_volumes_have_their_node_service_and_state() -> None:
    world = World()
    world.handle("cluster\nnode a\nservice db volumes=data\nrun")
    assert list(volume_rows(world.snapshot).values()) == [VolumeRow("data", "a", "db", "bound")]
    world.handle("node a state=down")
    assert [row.state for row in volume_rows(world.snapshot).values()] == ["node down"]
