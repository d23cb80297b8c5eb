"""A container finds the files and limits that programs expect from Docker."""

import os
import resource
from collections.abc import Generator
from pathlib import Path

import psutil
import pytest

from cluster.model.container import ContainerOptions, Mount, MountKind
from cluster.runtime.cgroups import Cgroups
from tests.support.prerequisites import CGROUPS, requires
from tests.support.previous_release import CHECKOUT
from tests.unit.runtime.harness import Harness

pytestmark = pytest.mark.promise("task-isolation")
OOM_SCORE = Path("/proc/self/oom_score_adj")


@requires(CGROUPS)
async def test_container_sees_only_its_own_cgroups_read_only(harness: Harness) -> None:
    task = await harness.start("container", memory_bytes_max=2**28, pids_max=77)

    async def run(script: str) -> str:
        return await harness.execute(task, f"cd /sys/fs/cgroup; {script}")

    if Cgroups.detect().version == 1:
        memory, pids, children = "memory/memory.limit_in_bytes", "pids/pids.max", "*/*/"
        assert {"cpu", "cpuacct", "cpuset"} <= set((await run("ls")).split()), "Java needs them"
    else:
        memory, pids, children = "memory.max", "pids.max", "*/"
    assert await run(f"cat {memory} {pids}; echo {children}") == f"{2**28}\n77\n{children}\n"
    assert "Read-only" in await run(f"echo 99 > {pids}")
    assert await run("grep ' /sys/fs/cgroup' /proc/mounts | grep -v ' ro,'") == ""


async def test_container_has_dockerenv_and_mtab(harness: Harness) -> None:
    script = "cat /.dockerenv; grep -c '^proc /proc ' /etc/mtab"
    options = ContainerOptions(is_read_only=True)
    assert await harness.run("container", script, options=options) == "1\n"


async def test_mtab_can_be_mounted_over(harness: Harness, tmp_path: Path) -> None:
    (tmp_path / "mtab").write_text("own")
    mounts = (Mount(MountKind.BIND, "/etc/mtab", str(tmp_path / "mtab")),)
    assert await harness.run("container", "cat /etc/mtab", mounts=mounts) == "own"


@pytest.mark.parametrize(("link", "target"), [("etc", ""), (".dockerenv", "new")])
async def test_image_cannot_redirect_these_files_to_the_host(
    harness: Harness, tmp_path: Path, link: str, target: str
) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "mtab").write_text("canary")
    (harness.root / outside.relative_to("/")).mkdir(parents=True)
    (harness.root / "etc").rmdir()
    (harness.root / link).symlink_to(outside / target)
    await harness.run("container", "true")
    assert [path.read_text() for path in outside.iterdir()] == ["canary"]


async def test_default_open_file_limit_suits_a_database(harness: Harness) -> None:
    expected = min(65_536, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    assert await harness.run("container", "ulimit -n") == f"{expected}\n"


@pytest.mark.promise("node-shares")
@pytest.mark.parametrize("kind", ["container", "directory"])
async def test_task_gets_only_its_share_of_pseudoterminals(harness: Harness, kind: str) -> None:
    assert "max=1024" in await harness.run(kind, "grep ' /dev/pts ' /proc/mounts")


@pytest.fixture
def adjusted_oom_score() -> Generator[None]:
    before = OOM_SCORE.read_text()
    OOM_SCORE.write_text(str(int(before) + 1))  # lowering it would need CAP_SYS_RESOURCE
    yield
    OOM_SCORE.write_text(before)


@pytest.mark.promise("node-shares")
@pytest.mark.usefixtures("adjusted_oom_score")
@pytest.mark.parametrize("kind", ["container", "directory"])
async def test_oom_killer_prefers_tasks_to_the_daemon(harness: Harness, kind: str) -> None:
    assert "\nOOMScoreAdjust=-900\n" in (CHECKOUT / "deploy/package/hivewire.service").read_text()
    assert await harness.run(kind, f"cat {OOM_SCORE}") == f"{task_score()}\n"


@pytest.mark.promise("node-shares")
@pytest.mark.usefixtures("adjusted_oom_score")
@pytest.mark.parametrize("kind", ["container", "directory"])
async def test_shim_keeps_the_daemons_oom_score_and_exec_gets_the_tasks(
    harness: Harness, kind: str
) -> None:
    """Health checks are exec commands."""
    task = await harness.start(kind)
    for _ in range(2):  # the second command reuses the process that started the first
        assert await harness.execute(task, f"cat {OOM_SCORE}") == f"{task_score()}\n"
    assert oom_scores(f"hw-{task.task_id}") == {oom_score(os.getpid())}


def task_score() -> int:
    """Return the score of a task without data, which is 0 under the packaged unit."""
    return min(1000, max(800, oom_score(os.getpid()) + 900))


def oom_score(pid: int) -> int:
    return int(Path(f"/proc/{pid}/oom_score_adj").read_text())


def oom_scores(name: str) -> set[int]:
    """Return the scores of the processes with a name, of which the kernel keeps 15 bytes."""
    return {
        oom_score(it.pid) for it in psutil.process_iter(["name"]) if it.info["name"] == name[:15]
    }
