"""The choice of the task to evict from a disk of 1,000 units, and the layers deleted before."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.model.node import Resource, ResourceSample
from cluster.runtime import eviction
from cluster.runtime.base import Exit, Runtime, TaskRuntimeError
from cluster.runtime.eviction import HISTORY_SAMPLES_MAX, Pressure
from cluster.runtime.supervised import SupervisedRuntime
from tests.unit.polling import wait_until
from tests.unit.runtime.run_specs import FOREVER, run_spec

pytestmark = pytest.mark.promise("daemon-restart")


@pytest.mark.parametrize(
    ("free", "layers", "victim"),
    [
        pytest.param([800, 0], {"a": 150, "b": 650}, "b", id="largest"),
        pytest.param([150, 10], {"a": 140}, "a", id="disk-was-mostly-used"),
        pytest.param([0], {"a": 700}, "a", id="full-at-start"),
        pytest.param([900, 100], {"a": 800}, None, id="enough-free"),
        pytest.param([60, 0], {"a": 50, "b": 50}, None, id="small-layers"),
        pytest.param([800, 0], {"a": 150}, None, id="filled-by-a-volume"),
        pytest.param([800, *[0] * 2 * HISTORY_SAMPLES_MAX], {"a": 150}, None, id="stays-full"),
        pytest.param([0], {"a": 150}, None, id="filled-by-a-volume-before-start"),
        pytest.param([800, 0], {}, None, id="no-tasks"),
    ],
)
def test_task_is_evicted_only_when_layers_caused_the_shortage(
    free: list[int], layers: dict[str, int], victim: str | None
) -> None:
    pressure = Pressure(low_max=1000)
    for sample in free:
        pressure.observe(sample, 1000)
    assert pressure.choose_victim(layers) == victim


async def test_only_ended_tasks_lose_their_layers_and_can_restart(
    process_runtime: SupervisedRuntime, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime, disk = process_runtime, ResourceSample(Resource.DISK_BYTES, 920, 1000)
    prepared, running, ended = run_spec("true"), run_spec(*FOREVER), run_spec("true")
    for task in (prepared, running, ended):
        await runtime.prepare(task)
    await runtime.start(running, None)

    def kept() -> set[str]:
        return {path.parent.name for path in tmp_path.glob("tasks/*/hosts")}

    def sample_disk(_path: Path) -> tuple[ResourceSample, ResourceSample]:
        return disk, ResourceSample(Resource.DISK_INODES, 0, 0)

    monkeypatch.setattr(eviction, "sample_disk", sample_disk)
    monkeypatch.setattr(eviction, "CHECK_INTERVAL_S", 0.001)
    async with asyncio.TaskGroup() as group:
        watching = group.create_task(runtime.watch_disk())
        for _ in range(3):
            await runtime.start(ended, None)
            assert await runtime.wait(ended.task_id) == Exit(0)
            await wait_until(lambda: kept() == {prepared.task_id, running.task_id})
            await runtime.reset(ended)
        watching.cancel()
    assert runtime.pid(running.task_id)


async def test_durable_task_keeps_its_files_under_disk_pressure(
    process_runtime: SupervisedRuntime, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime, disk = process_runtime, ResourceSample(Resource.DISK_BYTES, 920, 1000)
    durable, other = replace(run_spec("true"), keeps_layer=True, is_durable=True), run_spec("true")
    for task in (durable, other):
        await runtime.prepare(task)
        await runtime.start(task, None)
        await runtime.wait(task.task_id)
    canary = tmp_path / "tasks" / durable.task_id / "layer" / "canary"
    canary.parent.mkdir(exist_ok=True)
    canary.touch()
    inodes = ResourceSample(Resource.DISK_INODES, 0, 0)
    monkeypatch.setattr(eviction, "sample_disk", lambda _: (disk, inodes))
    async with asyncio.TaskGroup() as group:
        watching = group.create_task(runtime.watch_disk())
        await wait_until(lambda: not (tmp_path / "tasks" / other.task_id / "hosts").exists())
        watching.cancel()
    await runtime.reset(durable)
    await runtime.retire(durable.task_id)
    with pytest.raises(TaskRuntimeError):
        await runtime.prepare(durable)
    assert canary.exists()


async def test_evicted_task_reports_the_reason(runtime: Runtime) -> None:
    task = run_spec(*FOREVER)
    await runtime.prepare(task)
    await runtime.start(task, None)
    await runtime.evict(task.task_id, "evicted: too greedy")
    await runtime.evict("unknown", "evicted: has no process")
    assert await runtime.wait(task.task_id) == Exit(137, "evicted: too greedy")
