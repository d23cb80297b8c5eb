"""Runs a task's health checks periodically, and evaluates the results with `health`.

The task runner calls `monitor` for each task with a health check. A node starts only a few checks
concurrently, but a check that hangs does not delay the others.

Starting a check and reading its output cost the daemon CPU time, which no limit of the task covers.
All checks therefore share a budget. Waiting for it delays a result, and does not change it.

Invariant: a check that fails while an export pauses the task, or a task of its stack, is repeated.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Generator
from contextlib import ExitStack, aclosing, contextmanager
from dataclasses import dataclass, field

from cluster.agent.tasks.health import Probe, judge, pause_s
from cluster.model.task import CheckResult, HealthReport
from cluster.runtime.base import Exec, ExecSpec, TaskRuntimeError
from gossip.timers import TokenBucket

OUTPUT_BYTES_MAX = 4096
"""Maximum output kept per health check, as in Docker."""
CHECKS_PER_S, READS_PER_S = 100.0, 1000.0
"""The checks that a node starts, and the chunks of their output that it reads."""
BURST_S = 2.5
"""Time for which an unused budget accumulates, so that 250 checks can be due at once."""
EXCUSED_READS = 64
"""Number of reads whose wait for the budget extends the timeout. Endless output still times out."""
START_SLOT_S = 0.25
"""Time after which a check that is still starting no longer keeps others from starting."""
_DID_NOT_END = -1
"""Docker's exit code for a health check that was killed or could not be started."""


type Execute = Callable[[ExecSpec], Awaitable[Exec]]
"""Starts an exec process in a task (see `Runtime.execute`)."""


class _Budget:
    """A token bucket with a FIFO queue. A task waits at most once at a time, so all take turns."""

    def __init__(self, per_s: float) -> None:
        self._per_s = per_s
        self._bucket = TokenBucket(rate=per_s, burst=per_s * BURST_S)
        self._queue = asyncio.Lock()

    async def spend(self) -> None:
        async with self._queue:
            while not self._bucket.take(1, now=asyncio.get_running_loop().time()):  # noqa: ASYNC110
                await asyncio.sleep(1 / self._per_s)


@dataclass(frozen=True, slots=True, eq=False)
class _Pause:
    task_ids: Collection[str]
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)


class CheckExcuses:
    """Tells the checks in progress about the pauses that overlap them."""

    def __init__(self) -> None:
        self._pauses: set[_Pause] = set()
        self._overlaps: dict[object, list[_Pause]] = {}

    @contextmanager
    def excusing(self, task_ids: Collection[str]) -> Generator[None]:
        """Count no failure of the tasks' checks that overlaps the block, which must be brief."""
        pause = _Pause(task_ids)
        self._pauses.add(pause)
        for overlaps in self._overlaps.values():
            overlaps.append(pause)
        try:
            yield
        finally:
            self._pauses.remove(pause)
            pause.has_ended.set()

    async def run(self, task_id: str, check: Callable[[], Awaitable[CheckResult]]) -> CheckResult:
        """Run a check, and again after any pause during which it has failed."""
        key = object()
        try:
            while True:
                overlaps = self._overlaps[key] = list(self._pauses)
                result = await check()
                excuses = [it for it in overlaps if task_id in it.task_ids]
                if result.has_passed or not excuses:
                    return result
                for pause in excuses:
                    await pause.has_ended.wait()
        finally:
            del self._overlaps[key]


@dataclass(frozen=True, slots=True)
class HealthChecks:
    """Runs the health checks of all tasks on a node, with a shared concurrency limit and budget."""

    starts: asyncio.Semaphore
    """Limits the number of checks that start concurrently."""
    now: Callable[[], float]
    """Returns the Unix time in seconds."""
    excuses: CheckExcuses = field(default_factory=CheckExcuses)
    _checks: _Budget = field(default_factory=lambda: _Budget(CHECKS_PER_S))
    _reads: _Budget = field(default_factory=lambda: _Budget(READS_PER_S))

    async def monitor(
        self, task_id: str, execute: Execute, probe: Probe, before: HealthReport
    ) -> AsyncGenerator[HealthReport]:
        """Run health checks without end, and yield the updated report after each.

        Args:
            execute: Starts an exec process in the task.
            probe: The health check's settings. As in Docker, a delay precedes the first check.
            before: The initial report.
        """
        clock = asyncio.get_running_loop().time
        begun, report = clock(), before
        while True:
            await asyncio.sleep(pause_s(probe, report.health, clock() - begun))
            age_s = clock() - begun
            report = judge(probe, report, await self.check(task_id, execute, probe), age_s)
            yield report

    async def check(self, task_id: str, execute: Execute, probe: Probe) -> CheckResult:
        """Run one health check until it exits or times out, and return its result."""
        return await self.excuses.run(task_id, lambda: self._attempt(execute, probe))

    async def _attempt(self, execute: Execute, probe: Probe) -> CheckResult:
        loop, output, reads = asyncio.get_running_loop(), bytearray(), 0
        await self._checks.spend()
        await self.starts.acquire()
        with ExitStack() as slot:
            slot.callback(self.starts.release)
            slot.callback(loop.call_later(START_SLOT_S, slot.close).cancel)
            began_at = self.now()
            deadline = loop.time() + probe.timeout_s
            try:
                async with asyncio.timeout_at(deadline):
                    check = await execute(ExecSpec(probe.command))
            except (TaskRuntimeError, TimeoutError) as error:
                reason = str(error) or _too_long(probe)
                return CheckResult(began_at, self.now(), _DID_NOT_END, reason, cause=reason)
        try:
            async with asyncio.timeout_at(deadline) as timeout, aclosing(check.output()) as written:
                async for _, data in written:
                    output += data[: OUTPUT_BYTES_MAX - len(output)]
                    reads += 1
                    if reads <= EXCUSED_READS:
                        left_s = deadline - loop.time()
                        timeout.reschedule(None)
                        await self._reads.spend()
                        timeout.reschedule(deadline := loop.time() + left_s)
                    else:
                        await self._reads.spend()
                code = await check.wait()
            cause = ""
        except TimeoutError:
            code = _DID_NOT_END
            cause = _too_long(probe)
            output[:0] = f"{cause}: ".encode()
        finally:
            await check.close()
        text = output[:OUTPUT_BYTES_MAX].decode(errors="ignore")
        return CheckResult(began_at, self.now(), code, text, cause)


def _too_long(probe: Probe) -> str:
    return f"{probe.name} exceeded timeout ({probe.timeout_s:g}s)"
