"""Starts real tasks from a small image that a test can modify first."""

import itertools
import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

from cluster.formats.images.image import ImageConfig
from cluster.runtime.base import ExecSpec, RunSpec
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.supervised import SupervisedRuntime
from cluster.volumes.mounts import TaskMounts
from cluster.volumes.store import VolumeStore
from tests.support.images import DirectoryImages, directory_image
from tests.support.logs import each_line

KINDS = ("container", "directory", "host")
_numbers = itertools.count()


class Harness:
    """A runtime that is created on first use, from the attributes as they are then.

    Attributes:
        root: Files of the image, for the kinds `container` and `directory`.
        config: Configuration of the container image.
        cgroups: Cgroups of the tasks. None detects them.
        sandbox: Network namespace of the next task. None is the test's own.
    """

    def __init__(self, directory: Path, programs: Path) -> None:
        self.root = directory / "image"
        self.config = ImageConfig()
        self.cgroups: Cgroups | None = None
        self.sandbox: Path | None = None
        shutil.copytree(programs, self.root, copy_function=os.link)
        self.root.chmod(0o755)
        (self.root / "etc").mkdir()
        self._state = directory / "state"
        self._volumes = VolumeStore(self._state, lambda: 1.0)
        self._runtime: SupervisedRuntime | None = None

    @property
    def runtime(self) -> SupervisedRuntime:
        self._runtime = self._runtime or SupervisedRuntime(
            self._state / "tasks",
            images=DirectoryImages(container=directory_image([self.root], self.config)),
            mounts=TaskMounts(self._volumes, socket=self._state / "api", private=[self._state]),
            cgroups=self.cgroups,
        )
        return self._runtime

    async def start(self, kind: str, script: str = "exec sleep 1000", **fields: Any) -> RunSpec:
        """Start a shell script as a task, as root unless `fields` of `RunSpec` name a user."""
        image = str(self.root) if kind == "directory" else kind
        task = RunSpec(f"h{os.getpid()}x{next(_numbers)}", "web.1", image, _shell(script))
        task = replace(replace(task, user="0"), **fields)
        await self.runtime.prepare(task)
        await self.runtime.start(task, self.sandbox)
        return task

    async def run(self, kind: str, script: str, **fields: Any) -> str:
        """Run a task like `start`, and return its output."""
        task = await self.start(kind, script, **fields)
        await self.runtime.wait(task.task_id)
        lines = self.runtime.logs(task.task_id, follow=False, tail=None, since_ns=0)
        return b"".join([line.data async for line in each_line(lines)]).decode()

    async def execute(self, task: RunSpec, script: str, **fields: Any) -> str:
        """Run a shell script in a task, with `fields` of `ExecSpec`, and return its output."""
        command = await self.runtime.execute(task, ExecSpec(_shell(script), **fields))
        try:
            return b"".join([data async for _, data in command.output()]).decode()
        finally:
            await command.close()

    async def restart(self) -> None:
        """Replace the runtime, as a restart of the daemon does. Tasks keep running."""
        await self.runtime.close()
        self._runtime = None
        await self.runtime.adopt()

    async def close(self) -> None:
        for task_id in await self.runtime.adopt():
            await self.runtime.remove(task_id)
        await self.runtime.close()
        self._volumes.close()


def _shell(script: str) -> tuple[str, ...]:
    return ("sh", "-c", f"exec 2>&1; {script}")
