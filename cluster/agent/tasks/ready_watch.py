"""Runs the command of `hivewire.ready` in one replica, and records the result.

Load balancers follow `LocalTask.readiness`, which changes at once. Its copy in the task's status is
rate limited, because each change of that costs a Raft write and a write of the state file.

Invariants: no task is stopped. A result counts only for the process and the command that produced
it, so a new process or command is not ready until a check passes.
"""

import asyncio
import logging
from dataclasses import replace

from cluster.agent.tasks.health import Probe, failure_output, failure_reason
from cluster.agent.tasks.health_monitor import Execute
from cluster.agent.tasks.local_task import LocalTask, TaskContext
from cluster.model.task import CheckResult, Readiness
from gossip.timers import TokenBucket

logger = logging.getLogger(__name__)

INTERVAL_S = 1.0
"""Delay from the end of one check to the start of the next."""
TIMEOUT_S = 5.0
MISSES = 2
"""Consecutive checks without an exit code after which a ready replica is withdrawn.

A nonzero exit code withdraws it at once, because a demoted primary soon listens again.
"""
REPORT_S, REPORTS_BURST = 8.0, 6
"""A flapping replica changes its status once in this time, after this many immediate changes."""
OUTPUT_PAUSE_S, OUTPUT_PAUSE_S_MAX = 1.0, 600.0
"""First and longest pause between reports in which only the output differs, as by a timestamp."""


class ReadyWatch:
    """Keeps the readiness of one task up to date. Without a command, it does nothing."""

    def __init__(self, context: TaskContext, local: LocalTask, execute: Execute) -> None:
        """Create the watch. `local` is shared with the task's runner."""
        self._context = context
        self._local = local
        self._execute = execute
        self._command: tuple[str, ...] | None = None
        """None until the first `set_command`."""
        self._is_started = False
        self._checks: asyncio.Task[None] | None = None
        self._has_result = asyncio.Event()
        self._reports = TokenBucket(rate=1 / REPORT_S, burst=REPORTS_BURST)
        self._output_pause_s = OUTPUT_PAUSE_S
        self._output_due_at = 0.0
        if local.status.readiness:  # its service may be gone, so that `set_command` is not called
            local.readiness = Readiness.NOT_READY

    def set_command(self, command: tuple[str, ...]) -> None:
        """Follow the service's current command, which is empty if it has none."""
        if command == self._command:
            return
        is_inherited = self._command is None and self._local.status.readiness.has_passed
        self._command = command
        if command and is_inherited:
            self._local.readiness = Readiness.STALE  # a restart of the daemon refuses no connection
            self._set_status("")
        else:
            self._forget_result()
        self._begin_checks()

    def start(self) -> None:
        """Begin the checks of a process that serves, or is about to."""
        self._is_started = True
        self._begin_checks()

    async def wait_for_result(self) -> None:
        """Wait until the first check since `start` has passed or failed, if there is one."""
        while self._checks is not None and not self._has_result.is_set():
            await self._has_result.wait()

    def stop(self) -> None:
        """End the checks of a process that has exited."""
        self._is_started = False
        self._forget_result()
        self._begin_checks()

    def _forget_result(self) -> None:
        local = self._local
        local.readiness = Readiness.NOT_READY if self._command else Readiness.UNCHECKED
        # Until its first check, a task's status has no result. That saves a report for each task.
        if local.status.readiness is not Readiness.UNCHECKED:
            self._set_status("")

    def _begin_checks(self) -> None:
        """Replace the running checks, if any, with those that are due now, if any."""
        if self._checks is not None:
            self._checks.cancel()
            self._checks = None
        self._has_result.set()  # wakes `wait_for_result`
        self._has_result.clear()
        if self._command and self._is_started:
            probe = Probe(self._command, timeout_s=TIMEOUT_S, name="Readiness check")
            self._checks = self._context.spawn(self._run_checks(probe))

    async def _run_checks(self, probe: Probe) -> None:
        local = self._local
        misses = 0
        while not local.is_draining:
            result = await self._check(probe)
            misses = misses + 1 if result.exit_code < 0 else 0
            is_excused = local.readiness.has_passed and 0 < misses < MISSES
            if not is_excused:
                self._record(result)
            self._has_result.set()
            await asyncio.sleep(INTERVAL_S)
        self._has_result.set()

    async def _check(self, probe: Probe) -> CheckResult:
        """Run the command once. A fault of the runtime must not leave an old result in place."""
        try:
            checks = self._context.pacing.health_checks
            return await checks.check(self._local.task.id, self._execute, probe)
        except Exception as error:
            reason = f"failed to run the command: {type(error).__name__}"
            if reason != self._local.status.ready_error:
                logger.exception("failed to run readiness check: task=%s", self._local.task.id)
            now = self._context.now()
            return CheckResult(now, now, exit_code=-1, output=reason, cause=reason)

    def _record(self, result: CheckResult) -> None:
        local = self._local
        readiness = Readiness.READY if result.has_passed else Readiness.NOT_READY
        if readiness is not local.readiness:
            local.readiness = readiness
            self._context.changed(local.task.id)
        error, output = failure_reason(result), failure_output(result)
        now = asyncio.get_running_loop().time()
        if readiness is not local.status.readiness:
            if not self._reports.take(1, now=now):
                return  # a later check reports it
            logger.info("task readiness changed: task=%s result=%s", local.task.id, readiness.name)
            self._output_pause_s = OUTPUT_PAUSE_S
        elif (error, output) == (local.status.ready_error, local.status.ready_output):
            return
        elif local.status.ready_error:
            if now < self._output_due_at or self._reports.left(now=now) < 1:
                return
            self._output_pause_s = min(2 * self._output_pause_s, OUTPUT_PAUSE_S_MAX)
        self._output_due_at = now + self._output_pause_s
        self._set_status(error, output)

    def _set_status(self, error: str, output: str = "") -> None:
        local = self._local
        local.status = replace(
            local.status, readiness=local.readiness, ready_error=error, ready_output=output
        )
        self._context.changed(local.task.id)
