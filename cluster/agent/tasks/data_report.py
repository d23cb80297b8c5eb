"""Reports the storage that a task's spec does not name, and keeps what the managers accept.

Invariants:
- A new task starts only after the managers have reviewed its report, so it never writes data that
  they could leave behind.
- A task that a previous daemon has started reports its data before it reports its end.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace

from cluster.agent.tasks.local_task import LocalTask, TaskContext
from cluster.model.errors import ClusterError, InvalidArgumentError
from cluster.model.labels import NODE_BOUND_LABEL
from cluster.model.task import TaskState, is_ended, is_standalone
from cluster.model.task_data import FOUND_DATA, NO_DATA, PATH_BYTES_MAX, sanitized
from cluster.model.volume import mounts_of, volume_name
from cluster.runtime.base import RunSpec, TaskRuntimeError

logger = logging.getLogger(__name__)

RETRY_S = 10.0
"""Interval between attempts to inspect the mounts of a running task whose disk hangs."""


class DataReport:
    """The exchange with the managers about the data of one task."""

    def __init__(
        self, context: TaskContext, local: LocalTask, run_spec: Callable[[], RunSpec]
    ) -> None:
        """Create the report of a task. `local` is shared with the task's runner."""
        self._context = context
        self._local = local
        self._run_spec = run_spec
        self._kept = NO_DATA

    @property
    def awaits_review(self) -> bool:
        """Whether the task has data that the managers have not decided on."""
        task, found = self._local.task, self._local.status.data
        if found == NO_DATA or task.is_data_reviewed or task.data.includes(found):
            return False
        info = self._context.node.info
        # COMPAT(0.6): its managers review nothing.
        return info is None or info.level >= FOUND_DATA.level

    async def find(self) -> None:
        """Report the data of a prepared task.

        Raises:
            TaskRuntimeError: If a disk fails.
            InvalidArgumentError: If the task has yet to start, and its data cannot be recorded.
        """
        local, task = self._local, self._local.task
        if is_standalone(task):
            return
        run_spec = self._run_spec()
        found = await self._context.runtime.find_data(run_spec)
        # The managers know a path by a name that is the same on every node.
        pairs = zip(mounts_of(task), run_spec.mounts, strict=True)
        mounts = (declared for declared, filled in pairs if filled.source in found.directories)
        paths = {volume_name(task, it) for it in mounts}
        found = replace(found, directories=tuple(sorted(paths)))
        data = sanitized(found)
        is_bindable = self._context.service_settings(task).node_bound is not False
        if is_bindable and not local.is_started and not data.includes(found):
            raise InvalidArgumentError(
                "invalid anonymous volumes or bind mounts: expected printable paths of at most "
                f"{PATH_BYTES_MAX} bytes in total. Mount named volumes instead or, to give up "
                f"their data, set the service label {NODE_BOUND_LABEL}=false"
            )
        if data != local.status.data:
            local.status = replace(local.status, data=data)
            self._context.changed(task.id)

    async def find_inherited(self) -> None:
        """Report the data of a task that a previous daemon has prepared or started."""
        state = self._local.status.state
        if state >= TaskState.READY and not is_ended(state) and not await self._try_to_find():
            self._context.spawn(self._find_later())

    async def keep(self) -> None:
        """Protect the data that the managers have added to the task since the last call."""
        task = self._local.task
        if task.data == self._kept:
            return
        try:
            await self._context.runtime.keep_data(self._run_spec())
        except (TaskRuntimeError, ClusterError) as error:
            # The next step tries again, and so does the start of each task of the replica.
            logger.warning("failed to keep task data: task=%s error=%s", task.id, error)
        else:
            self._kept = task.data

    async def _find_later(self) -> None:
        while self._local.has_process:
            await asyncio.sleep(RETRY_S)
            if await self._try_to_find():
                return

    async def _try_to_find(self) -> bool:
        try:
            await self.find()
        except (TaskRuntimeError, ClusterError) as error:
            task = self._local.task.id
            logger.warning("failed to find task data, retrying: task=%s error=%s", task, error)
            return False
        return True
