"""Tasks cannot open the host's devices. Each of the two barriers is tested without the other."""

import os
import stat
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.model.container import ContainerOptions
from cluster.runtime.base import TaskRuntimeError
from cluster.runtime.cgroups import Cgroups
from tests.support.prerequisites import DEVICE_CGROUPS, LOOP_DEVICES, requires
from tests.unit.runtime.cgroup_versions import cgroups
from tests.unit.runtime.harness import KINDS, Harness

__all__ = ["cgroups"]


pytestmark = requires(LOOP_DEVICES, DEVICE_CGROUPS)
MKNOD = ContainerOptions(capabilities_added=("CAP_MKNOD",))


@pytest.fixture(scope="module")
def disk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """Return the device number of a loop device that starts with a canary."""
    file = tmp_path_factory.mktemp("disk") / "file"
    file.write_bytes(b"canary".ljust(4096))
    device = subprocess.check_output(["losetup", "--find", "--show", file], text=True).strip()
    yield Path(device).stat().st_rdev
    subprocess.run(["losetup", "--detach", device], check=True)


@pytest.mark.promise("devices")
@pytest.mark.parametrize("kind", KINDS)
async def test_device_cgroup_denies_disk_to_task_and_exec(
    harness: Harness, cgroups: Cgroups, disk: int, kind: str
) -> None:
    harness.cgroups = cgroups
    script = (
        f"cd /dev; mknod disk b {os.major(disk)} {os.minor(disk)}; head -c6 disk; true > disk; "
        "mknod minor c 1 200; true < minor; mknod type b 10 200; true < type; "
        "for it in null zero full random urandom ptmx; do true <> $it; done"
    )
    task = await harness.start(kind, options=MKNOD)
    outputs = await harness.run(kind, script, options=MKNOD), await harness.execute(task, script)
    for output in outputs:
        errors = [line.rpartition(": ")[2] for line in output.splitlines()]
        assert errors == ["Operation not permitted"] * 4
    files = cgroups.members_files(task.task_id)
    await harness.runtime.remove(task.task_id)
    assert not any(map(os.path.exists, files))


@pytest.mark.parametrize(
    ("kind", "is_read_only"), [("container", False), ("container", True), ("directory", False)]
)
async def test_device_in_image_cannot_be_opened_without_cgroups(
    harness: Harness, disk: int, kind: str, *, is_read_only: bool
) -> None:
    harness.cgroups = Cgroups(0)
    os.mknod(harness.root / "disk", stat.S_IFBLK | 0o666, disk)
    options = ContainerOptions(is_read_only=is_read_only)
    assert "Permission denied" in await harness.run(kind, "head -c6 /disk", options=options)


async def test_mknod_capability_is_rejected_without_device_cgroup(harness: Harness) -> None:
    harness.cgroups = Cgroups(0)
    with pytest.raises(TaskRuntimeError, match="CAP_MKNOD"):
        await harness.start("container", options=MKNOD)


async def test_exec_fails_when_it_cannot_join_cgroups(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def members_files(_self: Cgroups, _name: str) -> tuple[str, ...]:
        return ("/dev/full",)

    task = await harness.start("container")
    monkeypatch.setattr(Cgroups, "members_files", members_files)
    with pytest.raises(TaskRuntimeError, match="cgroup"):
        await harness.execute(task, "true")


async def test_exec_works_in_task_that_predates_device_cgroups(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.cgroups = replace(Cgroups.detect(), device_parent=None)
    task = await harness.start("container")
    monkeypatch.setattr(harness.runtime, "_cgroups", Cgroups.detect())
    assert await harness.execute(task, "echo ok") == "ok\n"
