"""Runs a task's health checks, as long as it runs: the shell of `health`.

Driven by `task_runner`, with one `monitor` per task that has a check. The checks of all tasks of a
node are started a few at a time; a check that hangs keeps no other one waiting.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass

from cluster.agent.tasks.health import Probe, judge, pause_s
from cluster.model.health import CheckResult, Health, HealthReport
from cluster.runtime.base import Exec, ExecSpec, TaskRuntimeError

OUTPUT_BYTES_MAX = 4096
"""Kept of what one check writes, as Docker does."""
_DID_NOT_END = -1
"""As Docker's exit code of a check that was killed, or that could not be started."""


Execute = Callable[[ExecSpec], Awaitable[Exec]]
"""Starts a command in a task (see `Runtime.execute`)."""


@dataclass(frozen=True, slots=True)
class HealthChecks:
    """What the health checks of a node share."""

    starts: asyncio.Semaphore
    """Bounds how many are started at one time."""
    now: Callable[[], float]
    """Unix time, seconds."""

    async def monitor(
        self, execute: Execute, probe: Probe, before: HealthReport
    ) -> AsyncGenerator[HealthReport]:
        """Yield what is known after each check, from `before` on, until the task is unhealthy.

        The first one comes after a pause, as with Docker.
        """
        clock = asyncio.get_running_loop().time
        begun, report = clock(), before
        while report.health is not Health.UNHEALTHY:
            await asyncio.sleep(pause_s(probe, report.health, clock() - begun))
            age_s = clock() - begun
            report = judge(probe, report, await self.check(execute, probe), age_s)
            yield report

    async def check(self, execute: Execute, probe: Probe) -> CheckResult:
        """Run one check, to its end or for as long as it may take."""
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
