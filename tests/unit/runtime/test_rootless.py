"""Tasks of a rootless node that has no subordinate IDs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.prerequisites import USER_NAMESPACES, requires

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
        async for line in runtime.logs("task", follow=True, tail=None, since_ns=0):
            print(line.data.decode(), end="")
    finally:
        await runtime.remove("task")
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


def test_unmapped_group_is_rejected(tmp_path: Path) -> None:
    assert "failed to add group 4242" in run_host_task(tmp_path, "true", "4242")
