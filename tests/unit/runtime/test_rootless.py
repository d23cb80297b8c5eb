"""Tasks of a rootless node that has no subordinate IDs."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.prerequisites import USER_NAMESPACES, requires

pytestmark = requires(USER_NAMESPACES)

RUN_TASK = """
import asyncio, sys
from pathlib import Path
from cluster.model.container import ContainerOptions
from cluster.runtime.base import RunSpec
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.supervised import SupervisedRuntime
async def main(directory, script, *groups):
    runtime = SupervisedRuntime(Path(directory), shared=[Path.home() / "app"], cgroups=Cgroups(0))
    options = ContainerOptions(groups=groups)
    task = RunSpec("task", "web.1", "host", ("sh", "-c", script), options=options)
    try:
        await runtime.prepare(task)
        await runtime.start(task, None)
        async for lines in runtime.logs("task", follow=True, tail=None, since_ns=0):
            print(b"".join(line.data for line in lines).decode(), end="")
    finally:
        await runtime.remove("task")
        await runtime.close()
asyncio.run(main(*sys.argv[1:]))
"""
CHECK_IMAGE = """
import sys
from cluster.runtime import prepare
from cluster.runtime.base import RunSpec
prepare.check(RunSpec("task", "web.1", sys.argv[1], ("/program",)), sys.argv[2:])
"""
EXECUTE_TWICE = """
import asyncio, sys
from pathlib import Path
from cluster.runtime.base import ExecSpec, RunSpec
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.supervised import SupervisedRuntime
async def main(directory):
    runtime = SupervisedRuntime(Path(directory), cgroups=Cgroups(0))
    try:
        for name in ("one", "two"):
            task = RunSpec(name, "web.1", "host", ("sleep", "100"), hostname=name)
            await runtime.prepare(task)
            await runtime.start(task, None)
            script = "cat /etc/hostname /proc/sys/kernel/hostname /proc/2/comm"
            command = await runtime.execute(task, ExecSpec(("sh", "-c", script)))
            async for _, data in command.output():
                print(data.decode(), end="")
            print(await command.wait())
            await command.close()
    finally:
        for name in await runtime.adopt():
            await runtime.remove(name)
        await runtime.close()
asyncio.run(main(*sys.argv[1:]))
"""
CREATE_HOME = (
    "export HOME=/var/log/user; mount -t tmpfs disk /var/log; "
    'mkdir -p ~/app; touch ~/key ~/app/file; exec "$@"'
)


def run_host_task(directory: Path, script: str, *groups: str) -> str:
    """Return the output of a task, or the runtime's error."""
    python = [sys.executable, "-c", RUN_TASK, str(directory), script, *groups]
    command = ["unshare", "-Urnm", "sh", "-ec", CREATE_HOME, "sh", *python]
    checkout = Path(__file__).parents[3]
    result = subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)
    return result.stdout + result.stderr


def test_host_task_cannot_read_home_outside_slash_home(tmp_path: Path) -> None:
    assert run_host_task(tmp_path, "cd /var/log/user; echo * */*") == "app app/file\n"


def test_hidden_path_that_the_daemon_may_not_search_blocks_no_directory_image(
    tmp_path: Path,
) -> None:
    (tmp_path / "image").mkdir()
    (tmp_path / "image/program").touch(0o755)
    locked = tmp_path / "locked"
    locked.mkdir(0)
    # Without a mapping, even root has no capabilities.
    command = ["unshare", "--user", sys.executable, "-c", CHECK_IMAGE]
    try:
        subprocess.run([*command, tmp_path / "image", locked / "a/keys"], check=True)
    finally:
        locked.rmdir()


def test_unmapped_group_is_rejected(tmp_path: Path) -> None:
    assert "failed to add group 4242" in run_host_task(tmp_path, "true", "4242")


@pytest.mark.parametrize("namespaces", ["-Urnm", "-Urnmpf"], ids=["own_proc", "foreign_proc"])
def test_consecutive_execs_enter_their_own_tasks(tmp_path: Path, namespaces: str) -> None:
    command = ["unshare", namespaces, sys.executable, "-c", EXECUTE_TWICE, str(tmp_path)]
    checkout = Path(__file__).parents[3]
    result = subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)
    assert result.stdout + result.stderr == "one\none\nsleep\n0\ntwo\ntwo\nsleep\n0\n"
