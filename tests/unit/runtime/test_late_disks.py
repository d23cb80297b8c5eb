"""No way of starting a real task gets around the check of its disk."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.model.container import Mount, MountKind
from cluster.runtime.base import AwaitsStorageError, RunSpec, TaskRuntimeError
from tests.support.disks import SECOND_DISK, SecondDisk, private_mounts, second_disk
from tests.support.prerequisites import CONTAINERS, requires
from tests.unit.runtime.harness import Harness


@requires(SECOND_DISK, CONTAINERS)
def test_bound_task_never_starts_in_the_bare_mount_point(tmp_path: Path, tools: Path) -> None:
    with private_mounts(), second_disk(tmp_path / "srv") as disk:
        asyncio.run(start_in_every_way(Harness(tmp_path, tools), disk))


async def start_in_every_way(harness: Harness, disk: SecondDisk) -> None:
    runtime = harness.runtime
    mount = Mount(MountKind.BIND, "/data", str(disk.path))
    command = ("sh", "-c", "echo row >>/data/rows")
    spec = RunSpec("", "db.1", "container", command, mounts=(mount,), bound_targets=("/data",))
    exited, prepared, new = (replace(spec, task_id=f"late{os.getpid()}x{n}") for n in range(3))

    async def run(task: RunSpec) -> None:
        await runtime.start(task, None)
        await runtime.wait(task.task_id)

    try:
        await runtime.prepare(exited)
        await run(exited)
        await runtime.prepare(prepared)
        with disk.missing():
            for attempt in (runtime.reset(exited), run(prepared), runtime.prepare(new)):
                with pytest.raises(AwaitsStorageError, match=f"nothing is mounted at {disk.path}"):
                    await attempt
            with pytest.raises(TaskRuntimeError, match="nothing is mounted"):
                await runtime.prepare(replace(new, bound_targets=()))  # it may run elsewhere
            assert not list(disk.path.iterdir())
        await runtime.reset(exited)
        await runtime.prepare(new)
        for task in (exited, prepared, new):
            await run(task)
        assert (disk.path / "rows").read_text() == "row\n" * 4
    finally:
        await harness.close()
