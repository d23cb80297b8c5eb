"""A shortage of the host's memory is measured, and is told from a task's own limit."""

import os
import signal
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.model.container import ContainerOptions, Mount, MountKind
from cluster.model.node import Condition, Resource, ResourceSample, reportable_conditions
from cluster.node.member.conditions import diagnose_samples
from cluster.runtime.base import RunSpec
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.prepare import oom_score_adjustment
from cluster.runtime.supervision.host_memory import sample_memory
from tests.support.images import copy_programs
from tests.support.prerequisites import CGROUPS, require
from tests.unit.runtime.harness import Harness

MIB = 1 << 20
HOST_BYTES = 100 * MIB
TASK = RunSpec("task", "web.1", "image", ())


@pytest.fixture
async def small_host(harness: Harness) -> AsyncIterator[Cgroups]:
    """Put the harness's tasks into a cgroup of `HOST_BYTES`, without swap."""
    require(CGROUPS)
    copy_programs(harness.root, "dd")
    found = Cgroups.detect()
    parent = found.memory_group()
    host = parent / f"host{os.getpid()}"
    host.mkdir()
    settings = {"memory.limit_in_bytes": HOST_BYTES, "memory.swappiness": 0}
    if found.version == 2:
        settings = {"memory.max": HOST_BYTES, "memory.swap.max": 0}
        (host / "cgroup.subtree_control").write_text("+memory +cpu +pids")
    for name, value in settings.items():
        (host / name).write_text(str(value))
    harness.cgroups = replace(
        found,
        parents=tuple(host if it == parent else it for it in found.parents),
        device_parent=host if found.device_parent == parent else found.device_parent,
    )
    yield harness.cgroups
    for task in await harness.runtime.adopt():
        await harness.runtime.remove(task)
    host.rmdir()


def allocate(mib: int) -> str:
    return f"exec dd if=/dev/zero of=/dev/null bs={mib}M count=1"


async def start_database(harness: Harness, mib: int) -> RunSpec:
    """Start a task with data, and wait until it holds `mib` of memory."""
    # dd fills its buffer before it writes, and then blocks on the pipe.
    script = f"dd if=/dev/zero bs={mib}M count=1 | (head -c 1 >/dev/null; echo full; sleep 1000)"
    task = await harness.start("container", script, bound_targets=("/data",))
    lines = harness.runtime.logs(task.task_id, follow=True, tail=None, since_ns=0)
    assert (await anext(lines))[0].data == b"full\n"
    await lines.aclose()
    return task


@pytest.mark.parametrize("limit_bytes", [0, 2 * HOST_BYTES])
@pytest.mark.usefixtures("small_host")
async def test_kill_is_blamed_on_the_host_when_task_is_below_its_limit(
    harness: Harness, limit_bytes: int
) -> None:
    task = await harness.start("container", allocate(150), memory_bytes_max=limit_bytes)
    ended = await harness.runtime.wait(task.task_id)
    assert "the host ran out of memory" in ended.message
    assert ended.is_out_of_memory
    assert ended.is_host_shortage


@pytest.mark.usefixtures("small_host")
async def test_kill_is_blamed_on_the_limit_when_task_reaches_it(harness: Harness) -> None:
    task = await harness.start("container", allocate(150), memory_bytes_max=30 * MIB)
    ended = await harness.runtime.wait(task.task_id)
    assert "exceeded its memory limit" in ended.message
    assert not ended.is_host_shortage


@pytest.mark.usefixtures("small_host")
async def test_task_with_data_survives_although_it_is_the_largest(harness: Harness) -> None:
    database = await start_database(harness, 65)
    other = await harness.start("container", allocate(50))
    assert (await harness.runtime.wait(other.task_id)).code == 128 + signal.SIGKILL
    assert not harness.cgroups.is_out_of_memory(database.task_id)


async def test_shortage_is_measured_before_a_kill(harness: Harness, small_host: Cgroups) -> None:
    assert not sample_memory(small_host.memory_group()).is_low
    database = await start_database(harness, 88)
    sample = sample_memory(small_host.memory_group())
    assert (sample.limit, sample.is_low) == (HOST_BYTES, True)
    assert not small_host.is_out_of_memory(database.task_id)


def write(root: Path, files: dict[str, object]) -> Path:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{content}\n")
    return root


def meminfo(total_mib: int, available_mib: int) -> dict[str, object]:
    text = f"MemTotal: {total_mib * 1024} kB\nMemAvailable: {available_mib * 1024} kB\nHuge: 0"
    return {"meminfo": text}


@pytest.mark.parametrize(
    ("total_mib", "available_mib", "is_low"),
    [(600, 66, True), (600, 120, False), (65536, 2048, False), (65536, 1000, True)],
)
def test_host_is_low_at_a_share_of_its_memory_with_a_cap(
    tmp_path: Path, total_mib: int, available_mib: int, is_low: bool
) -> None:
    assert sample_memory(None, write(tmp_path, meminfo(total_mib, available_mib))).is_low == is_low


def test_cache_of_zfs_counts_as_free(tmp_path: Path) -> None:
    arc = f"9 1 0x01 147 39984 1 2\nname type data\nc_min 4 {50 * MIB}\nsize 4 {350 * MIB}"
    proc = write(tmp_path, {**meminfo(1000, 50), "spl/kstat/zfs/arcstats": arc})
    assert sample_memory(None, proc).used == 650 * MIB


def test_rootless_node_measures_the_slice_around_it_without_its_cache(tmp_path: Path) -> None:
    files = {
        "own": "0::/user.slice/session.scope",
        "user.slice/cgroup.procs": "",
        "user.slice/memory.max": 600 * MIB,
        "user.slice/memory.current": 590 * MIB,
        "user.slice/memory.stat": f"active_file {20 * MIB}\ninactive_file {30 * MIB}",
        "user.slice/session.scope/cgroup.procs": "",  # it has no memory controller
    }
    root = write(tmp_path, {**files, **meminfo(8000, 7000)})
    sample = sample_memory(Cgroups(0).memory_group(root, root / "own"), root)
    assert sample == ResourceSample(Resource.MEMORY_BYTES, 540 * MIB, 600 * MIB)


@pytest.mark.parametrize(
    ("daemon", "expected"),
    [(-1000, [0, 800]), (-900, [0, 800]), (0, [100, 900]), (200, [300, 1000])],
)
def test_tasks_with_data_rank_between_the_hosts_programs_and_other_tasks(
    tmp_path: Path, daemon: int, expected: list[int]
) -> None:
    proc = write(tmp_path, {"self/oom_score_adj": daemon})
    volume = Mount(MountKind.VOLUME, "/data", "data")
    for with_data in (
        replace(TASK, bound_targets=("/data",)),
        replace(TASK, kept_volumes=("anonymous",)),
        replace(TASK, is_standalone=True, mounts=(volume,)),
    ):
        assert [oom_score_adjustment(it, proc) for it in (with_data, TASK)] == expected
        chosen = replace(with_data, options=ContainerOptions(oom_score_adjustment=5))
        assert oom_score_adjustment(chosen, proc) == 5


def test_doctor_names_the_largest_tasks() -> None:
    sample = ResourceSample(Resource.MEMORY_BYTES, 540_000_000, 600_000_000)
    tasks = [("web.1", 10**7), ("db.1", 3 * 10**8), ("cron.1", 10**6), ("web.2", 2 * 10**7)]
    (found,) = diagnose_samples("w1", [sample], task_bytes=tasks)
    assert "the largest tasks are db.1 (300MB), web.2 (20MB), web.1 (10MB)" in found.cause
    assert "cron" not in found.cause


def test_memory_pressure_is_kept_from_managers_of_level_3() -> None:
    assert reportable_conditions(Condition, 3) == set(Condition) - {Condition.MEMORY_PRESSURE}
    assert reportable_conditions(Condition, 4) == set(Condition)
