"""The operations on this node's tasks that the Engine API performs without the managers."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Coroutine

from cluster.agent.tasks.container_runner import ContainerRunner
from cluster.agent.tasks.local_task import TaskContext
from cluster.agent.tasks.table import TaskTable
from cluster.model.ids import TaskId
from cluster.model.standalone import ProcessHistory
from cluster.model.task import is_ended
from cluster.runtime.base import TaskRuntimeError

logger = logging.getLogger(__name__)

REPORT_TIMEOUT_S = 5.0
"""Maximum wait for the managers to record that containers have exited."""


class LocalContainers:
    """Implements the API's `ContainerControl`, which documents the methods."""

    def __init__(self, tasks: TaskTable, context: TaskContext) -> None:
        self._tasks = tasks
        self._context = context

    def history(self, task: TaskId) -> ProcessHistory:
        """Return the last start and exit of a task's process."""
        runner = self._tasks.runners.get(task)
        return ProcessHistory() if runner is None else runner.local.history

    async def stop(self, task: TaskId, signal: str, grace_s: float) -> None:
        """Stop a task, even if the caller is canceled."""
        runner = self._tasks.runners.get(task)
        if isinstance(runner, ContainerRunner):
            await self._complete(task, runner.stop(signal, grace_s))
        else:
            await self._context.runtime.stop(task, signal=signal, grace_s=grace_s)

    async def restart(self, task: TaskId, signal: str, grace_s: float) -> None:
        """Restart a running standalone container, even if the caller is canceled."""
        if isinstance(runner := self._tasks.runners.get(task), ContainerRunner):
            await self._complete(task, runner.restart(signal, grace_s))

    async def cancel_restarts(self, task: TaskId) -> None:
        """Keep a standalone container stopped after its next exit."""
        if isinstance(runner := self._tasks.runners.get(task), ContainerRunner):
            await runner.cancel_restarts()

    async def wait_for_managers(self) -> None:
        """Wait until the managers know which containers have exited, or for a timeout."""
        runners = self._tasks.runners.values()
        containers = [it.local for it in runners if isinstance(it, ContainerRunner)]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REPORT_TIMEOUT_S):
                for local in containers:
                    if is_ended(local.status.state):
                        await self._context.wait_until_committed(local.task.id)

    async def _complete(self, task: TaskId, operation: Coroutine[None, None, None]) -> None:
        errors: list[Exception] = []

        async def run() -> None:
            try:
                await operation
            except (TaskRuntimeError, OSError) as error:  # includes TimeoutError
                logger.warning("failed to stop or restart container: task=%s error=%r", task, error)
                errors.append(error)

        await asyncio.shield(self._context.spawn(run()))
        if errors:
            raise TaskRuntimeError(f"failed to stop or restart the container: {errors[0]!r}")
