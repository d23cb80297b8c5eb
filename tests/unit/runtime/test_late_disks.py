"""No way of starting a real task gets around the check of its disk."""

import asyncio
import os
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.formats.volumes.driver import FileSystem
from cluster.linux import syscalls
from cluster.model.container import Mount, MountKind
from cluster.runtime.base import AwaitsStorageError, RunSpec, TaskRuntimeError
from cluster.volumes import store
from tests.support.disks import SECOND_DISK, SecondDisk, private_mounts, second_disk
from tests.support.prerequisites import CONTAINERS, requires
from tests.unit.runtime.harness import Harness

pytestmark = pytest.mark.promise("missing-disk")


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


@requires(SECOND_DISK, CONTAINERS)
@pytest.mark.parametrize("failure", ["mount", "lookup"])
def test_bound_task_waits_for_the_server_of_its_volume(
    tmp_path: Path, tools: Path, monkeypatch: pytest.MonkeyPatch, failure: str
) -> None:
    """A test host has no NFS server, so a second disk takes the place of the export."""
    export = tmp_path / "export"
    options = (("type", "nfs"), ("o", "addr=127.0.0.1"), ("device", ":/srv"))
    mount = Mount(MountKind.VOLUME, "/data", "files", driver_options=options)
    command = ("sh", "-c", "echo row >>/data/rows")
    task = RunSpec(f"nfs{os.getpid()}", "db.1", "container", command, mounts=(mount,))
    bound = replace(task, bound_targets=("/data",))

    async def refuse(*_arguments: str, **_options: object) -> str:
        return "mount(2) system call failed: Connection refused."

    def time_out(*_arguments: object) -> None:
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    async def mount_export(_system: FileSystem, where: Path) -> str:
        syscalls.mount(str(export), str(where), "", syscalls.MS_BIND)
        return ""

    async def start(harness: Harness) -> None:
        runtime = harness.runtime
        try:
            with monkeypatch.context() as outage:
                if failure == "mount":
                    outage.setattr(store, "run", refuse)
                else:
                    outage.setattr(socket, "getaddrinfo", time_out)
                with pytest.raises(AwaitsStorageError, match=r"volumes/files/_data"):
                    await runtime.prepare(bound)
                with pytest.raises(TaskRuntimeError, match="failed to mount local volume"):
                    await runtime.prepare(task)  # it may run elsewhere
            monkeypatch.setattr(store, "_mount", mount_export)
            for _ in range(2):  # the volume is unmounted in between
                await runtime.prepare(bound)
                await runtime.start(bound, None)
                await runtime.wait(bound.task_id)
                await runtime.remove(bound.task_id)
        finally:
            await harness.close()

    with private_mounts(), second_disk(export):
        (export / "rows").write_text("row\n")
        asyncio.run(start(Harness(tmp_path, tools)))
        assert (export / "rows").read_text() == "row\n" * 3
