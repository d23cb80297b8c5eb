"""A mount of the host that hangs affects only the tasks that name a path in it."""

import asyncio
import itertools
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from cluster.aio.storage import StorageGuard
from cluster.aio.task_group import TaskGroup
from cluster.linux import syscalls
from cluster.model.container import ContainerOptions, Mount, MountKind
from cluster.model.syntax.devices import Device
from cluster.model.task import Reason
from cluster.runtime.base import RunSpec, TaskRuntimeError
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.supervised import SupervisedRuntime
from cluster.volumes.mounts import TaskMounts
from cluster.volumes.store import VolumeStore
from tests.support.deadlines import DEADLINE_S
from tests.support.disks import SECOND_DISK, SecondDisk, private_event_loop, second_disk
from tests.support.prerequisites import requires
from tests.unit.polling import wait_until

pytestmark = [pytest.mark.promise("hung-disk"), requires(SECOND_DISK)]

NAS = Path("/var/spool/nas")
"""A place where `host` tasks see other disks."""
PROBE_TIMEOUT_S = 0.5
GRACE_S = 3.0
_numbers = itertools.count()


@dataclass
class Host:
    """A host with a remote disk."""

    runner: asyncio.Runner
    disk: SecondDisk
    state: Path
    probe_timeout_s: float = PROBE_TIMEOUT_S
    shared: tuple[Path, ...] = ()
    hidden: tuple[Path, ...] = ()

    def run(self, script: str = "true", **fields: Any) -> int:
        """Run a task in a new runtime, as after a restart of the daemon, and return its status."""
        task = RunSpec(f"hung{next(_numbers)}", "web.1", "host", ("sh", "-c", script), user="0")
        return self.runner.run(self._run(replace(task, **fields)))

    async def _run(self, task: RunSpec) -> int:
        async with self.running(task) as runtime:
            return (await runtime.wait(task.task_id)).code

    @asynccontextmanager
    async def running(self, task: RunSpec) -> AsyncGenerator[SupervisedRuntime]:
        storage = StorageGuard(self.state, self.probe_timeout_s)
        volumes = VolumeStore(self.state, lambda: 1.0, storage=storage)
        runtime = SupervisedRuntime(
            self.state / "tasks",
            mounts=TaskMounts(volumes, socket=self.state / "api", private=self.hidden),
            hidden=self.hidden,
            shared=self.shared,
            cgroups=Cgroups(0),
            storage=storage,
        )
        try:
            await runtime.prepare(task)
            await runtime.start(task, None)
            yield runtime
        finally:
            await runtime.remove(task.task_id)
            await runtime.close()
            volumes.close()


@pytest.fixture
def host(tmp_path: Path) -> Generator[Host]:
    with private_event_loop() as runner:
        syscalls.mount("tmpfs", str(NAS.parent), "tmpfs", 0)
        with second_disk(NAS, is_remote=True) as disk:
            (NAS / "keys").mkdir()
            yield Host(runner, disk, tmp_path / "state")


@pytest.mark.parametrize("shared", [(), (NAS,), (NAS / "programs",)])
def test_host_task_starts_beside_a_hung_mount(host: Host, shared: tuple[Path, ...]) -> None:
    host.shared = shared
    with host.disk.hung():
        assert host.run(f"grep -q '{NAS} ro,' /proc/self/mountinfo") == 0


@pytest.mark.parametrize("hidden", [NAS, NAS / "keys"])
def test_hidden_path_on_a_hung_mount_stays_hidden(host: Host, tools: Path, hidden: Path) -> None:
    host.hidden = (hidden,)
    with host.disk.hung():
        assert host.run(f"test ! -e {NAS}/keys") == 0
        assert host.run(image=str(tools)) == 0
        with pytest.raises(TaskRuntimeError, match="overlaps"):
            host.run(image=str(NAS.parent))


@pytest.mark.parametrize("is_hung", [False, True])
def test_hidden_directory_is_hidden_at_the_source_of_its_bind_mount(
    host: Host, *, is_hung: bool
) -> None:
    """An operator moves a data root to another disk like this."""
    (NAS / "keys/key").touch()
    data_root = host.state.with_name("data")
    data_root.mkdir()
    syscalls.mount(str(NAS / "keys"), str(data_root), "", syscalls.MS_BIND)
    host.hidden = (data_root,)
    host.probe_timeout_s = PROBE_TIMEOUT_S if is_hung else DEADLINE_S
    with host.disk.hung() if is_hung else nullcontext():
        assert host.run(f"test ! -e {NAS}/keys/key") == 0
        with pytest.raises(TaskRuntimeError, match="overlaps"):
            host.run(image=str(NAS.parent))


def test_bind_mount_above_a_hidden_disk_that_hangs_starts(host: Host) -> None:
    host.hidden = (NAS,)
    mount = Mount(MountKind.BIND, "/mnt", str(NAS.parent))
    with host.disk.hung():
        assert host.run("test -d /mnt/nas && test ! -e /mnt/nas/keys", mounts=(mount,)) == 0


def test_host_task_sees_what_the_operator_has_mounted_out_of_a_hidden_directory(host: Host) -> None:
    host.probe_timeout_s = DEADLINE_S
    (NAS / "keys/page").touch()
    for source, name in ((NAS / "keys", "www"), (Path("/"), "top")):
        NAS.with_name(name).mkdir()
        syscalls.mount(str(source), str(NAS.with_name(name)), "", syscalls.MS_BIND)
    host.hidden = (NAS, NAS.with_name("top"))
    assert host.run(f"cd {NAS.parent} && test -e www/page -a ! -e nas/keys -a ! -e top/etc") == 0


@pytest.mark.parametrize(
    "fields",
    [
        {"image": f"{NAS}/image"},
        {"command": (f"{NAS}/program",)},
        {"working_directory": str(NAS)},
        {"environment": (("PATH", f"{NAS}/bin:/usr/bin"),)},
        {"options": ContainerOptions(devices=(Device(f"{NAS}/device", "/dev/x", "rw"),))},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_task_that_needs_a_hung_mount_is_rejected(host: Host, fields: dict[str, Any]) -> None:
    with host.disk.hung(), pytest.raises(TaskRuntimeError, match=f"at {NAS} does not respond"):
        host.run(**fields)


def test_program_on_a_remote_disk_is_checked_and_runs(host: Host) -> None:
    host.probe_timeout_s = DEADLINE_S
    program = NAS / "program"
    with pytest.raises(TaskRuntimeError) as missing:
        host.run(command=(str(program),))
    assert missing.value.reason is Reason.NO_COMMAND
    program.write_text("#!/bin/sh\nexit 7\n")
    program.chmod(0o755)
    assert host.run(command=(str(program),)) == 7


@pytest.mark.parametrize(
    ("is_bound", "awaits_disks", "status"),
    [(True, True, 0), (True, False, 137), (False, True, 137)],
)
def test_grace_period_of_a_bound_replica_pauses_while_its_disk_hangs(
    host: Host, is_bound: bool, awaits_disks: bool, status: int
) -> None:
    host.probe_timeout_s = 2.0
    script = (
        "trap 'echo clean >/mnt/state; exit 0' TERM; mkdir /mnt/ready; while :; do sleep 0.1; done"
    )
    task = RunSpec(
        "db",
        "db.1",
        "host",
        ("sh", "-c", script),
        user="0",
        mounts=(Mount(MountKind.BIND, "/mnt", str(NAS)),),
        bound_targets=("/mnt",) if is_bound else (),
    )

    async def stop() -> int:
        async with host.running(task) as runtime:
            await wait_until((NAS / "ready").exists)
            stopping = runtime.stop(
                "db", signal="", grace_s=GRACE_S, awaits_disks=lambda: awaits_disks
            )
            async with TaskGroup() as group:
                with host.disk.hung():
                    stopped = group.create_task(stopping)
                    await asyncio.wait((stopped,), timeout=2 * GRACE_S if status == 0 else None)
            return (await runtime.wait("db")).code

    assert host.runner.run(stop()) == status
