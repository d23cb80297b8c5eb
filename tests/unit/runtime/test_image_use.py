"""The lifetime of a task's lease on its image."""

from __future__ import annotations

from pathlib import Path

from cluster.runtime.base import RunSpec
from cluster.runtime.container import image_of
from cluster.runtime.supervised import SupervisedRuntime


async def test_image_is_leased_until_task_exits(
    container_runtime: SupervisedRuntime, tmp_path: Path
) -> None:
    directory = tmp_path / "tasks/t1"
    run_spec = RunSpec("t1", "web.1", "tools", ("sleep", "1000"))
    await container_runtime.prepare(run_spec)
    await container_runtime.start(run_spec, None)
    assert image_of(directory)
    await container_runtime.stop("t1", signal="KILL", grace_s=5.0)
    await container_runtime.wait("t1")
    assert image_of(directory) is None
    assert container_runtime.image("t1"), "the image can still be inspected"
    assert directory.is_dir(), "the log can still be read"
    assert await container_runtime.start(run_spec, None) == 0


async def test_task_is_removed_when_a_power_loss_truncated_its_files(
    container_runtime: SupervisedRuntime, tmp_path: Path
) -> None:
    await container_runtime.prepare(RunSpec("t1", "web.1", "tools", ("true",)))
    for path in filter(Path.is_file, (tmp_path / "tasks/t1").iterdir()):
        path.write_bytes(b"")
    assert container_runtime.image("t1") is None
    await container_runtime.remove("t1")
    assert await container_runtime.adopt() == []
