"""Runs a task's health checks periodically, and evaluates the results with `health`.

The task runner calls `monitor` for each task with a health check. A node starts only a few checks
concurrently, but a check that hangs does not delay the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass

from cluster.agent.tasks.health import Probe, judge, pause_s
from cluster.model.task import CheckResult, Health, HealthReport
from cluster.runtime.base import Exec, ExecSpec, TaskRuntimeError

OUTPUT_BYTES_MAX = 4096
"""Maximum output kept per health check, as in Docker."""
_DID_NOT_END = -1
"""Docker's exit code for a health check that was killed or could not be started."""


Execute = Callable[[ExecSpec], Awaitable[Exec]]
"""Starts an exec process in a task (see `Runtime.execute`)."""


@dataclass(frozen=True, slots=True)
class HealthChecks:
    """Runs the health checks of all tasks on a node, with a shared concurrency limit."""

    starts: asyncio.Semaphore
    """Limits the number of checks that start concurrently."""
    now: Callable[[], float]
    """Returns the Unix time in seconds."""

    async def monitor(
        self, execute: Execute, probe: Probe, before: HealthReport, *, is_endless: bool = False
    ) -> AsyncGenerator[HealthReport]:
        """Run health checks, and yield the updated report after each until the task is unhealthy.

        Args:
            execute: Starts an exec process in the task.
            probe: The health check's settings. As in Docker, a delay precedes the first check.
            before: The initial report.
            is_endless: Whether to continue while the task is unhealthy, so that it can recover.
        """
        clock = asyncio.get_running_loop().time
        begun, report = clock(), before
        while is_endless or report.health is not Health.UNHEALTHY:
            await asyncio.sleep(pause_s(probe, report.health, clock() - begun))
            age_s = clock() - begun
            report = judge(probe, report, await self.check(execute, probe), age_s)
            yield report

    async def check(self, execute: Execute, probe: Probe) -> CheckResult:
        """Run one health check until it exits or times out, and return its result."""
        output = bytearray()
        async with self.starts:
            began_at = self.now()
            deadline = asyncio.get_running_loop().time() + probe.timeout_s
            try:
                async with asyncio.timeout_at(deadline):
                    check = await execute(ExecSpec(probe.command))
            except (TaskRuntimeError, TimeoutError) as error:
                reason = str(error) or _too_long(probe)
                return CheckResult(began_at, self.now(), _DID_NOT_END, reason)
        try:
            async with asyncio.timeout_at(deadline), aclosing(check.output()) as written:
                async for _, data in written:
                    output += data[: OUTPUT_BYTES_MAX - len(output)]
                code = await check.wait()
        except TimeoutError:
            code = _DID_NOT_END
            output[:0] = f"{_too_long(probe)}: ".encode()
        finally:
            await check.close()
        text = output[:OUTPUT_BYTES_MAX].decode(errors="ignore")
        return CheckResult(began_at, self.now(), code, text)


def _too_long(probe: Probe) -> str:
    return f"Health check exceeded timeout ({probe.timeout_s:g}s)"
