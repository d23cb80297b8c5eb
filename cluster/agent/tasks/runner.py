"""Runs one task through its lifecycle by performing the steps that `state_machine` selects.

One coroutine per task performs the steps, and a second one waits for the task's process. They share
a `LocalTask`, which the task manager reads to plan the data plane and publish endpoints.
`opening` and `draining` decide how long a task waits before it serves and before it stops.

Invariants: the task manager is notified of a process exit before any further step. The changes of
one step are published before the next one begins. A runtime failure in one task does not affect the
others.
"""

import asyncio
import logging
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from signal import SIGINT, SIGKILL, SIGQUIT, SIGTERM
from typing import assert_never

from msgspec import structs

from cluster.agent.state_file import WITHHELD_LOGIN
from cluster.agent.tasks import state_machine as machine
from cluster.agent.tasks.data_report import DataReport
from cluster.agent.tasks.draining import TaskDrain
from cluster.agent.tasks.files import has_contents, task_files
from cluster.agent.tasks.health import (
    Probe,
    adopted_health,
    failure_message,
    failure_output,
    hosts_of,
    probe_of,
)
from cluster.agent.tasks.local_restart import (
    ExitCause,
    is_replaced_when_unhealthy,
    restart_delay_s,
    restarted,
)
from cluster.agent.tasks.local_task import LocalTask, TaskContext
from cluster.agent.tasks.opening import opened_message
from cluster.agent.tasks.ready_watch import ReadyWatch
from cluster.agent.tasks.run_spec import build_run_spec
from cluster.agent.tasks.state_machine import Failure
from cluster.agent.tasks.status_reporter import StatusReporter
from cluster.aio.waiting import wait_for_event
from cluster.model.container import HealthCheck
from cluster.model.errors import ClusterError, InvalidArgumentError
from cluster.model.service import RestartCondition
from cluster.model.stack.compose_defaults import default_start_period_s, has_compose_defaults
from cluster.model.task import (
    NODE_SHUT_DOWN,
    Health,
    HealthReport,
    Reason,
    Task,
    TaskState,
    TaskStatus,
    is_ended,
    is_standalone,
    is_stopping,
)
from cluster.model.volume import is_node_bound
from cluster.runtime.base import (
    AwaitsStorageError,
    Exec,
    ExecSpec,
    Exit,
    RunSpec,
    TaskRuntimeError,
)
from cluster.runtime.start_errors import error_reason

logger = logging.getLogger(__name__)

HEALTH_POLL_S = 0.5
"""Interval at which a task that has restarted in place looks for its first passed health check."""
ADOPT_PROBE_S = 0.05
"""How long a restarted daemon waits for the exit status of a task that it found on the host.

If no exit status arrives in this time, the task is assumed to be still running.
"""
RETRY_AFTER_S = 1.0
"""Delay before retrying after an unexpected runtime error."""
STORAGE_RETRY_S = 2.0
"""Interval between attempts to start a task whose disk is missing, replaced or hung."""
UNSAVED_S = 10.0
"""Time for which a replica waits for a state file that cannot be written."""
_LOST = 128 + SIGKILL


class TaskRunner:
    """Prepares, starts, monitors, drains and stops one task on this node."""

    def __init__(self, context: TaskContext, local: LocalTask) -> None:
        """Create the runner for a task. `local` is shared with the task manager."""
        self.local = local
        self._context = context
        self._status = StatusReporter(context, local)
        self._data = DataReport(context, local, self._run_spec)
        self.ready = ReadyWatch(context, local, self.execute)
        self._wake = asyncio.Event()
        self._probed = asyncio.Event()
        self._checks: asyncio.Task[None] | None = None
        self._restart_wait: asyncio.Task[None] | None = None
        self._is_restart_due = False
        self._is_exit_final = False
        """The task will not restart in place."""
        self._exit_event: dict[str, str] = {}
        """The attributes of a `die` event that has not been emitted yet."""

    def wake(self) -> None:
        """Make the runner reevaluate the task's next step."""
        self._wake.set()

    async def adopt(self) -> None:
        """Resume monitoring the task's process if a previous daemon left it running."""
        local = self.local
        local.is_started = True
        self._find_checked_hosts()
        probe = self._probe()
        if probe is not None:
            local.health = adopted_health(probe, local.status)
        self._context.spawn(self._watch())
        await wait_for_event(self._probed, ADOPT_PROBE_S)
        local.is_adopting = False
        if not local.has_process:
            self._is_exit_final = local.is_started and not self._context.was_down_briefly
            return
        if local.history.finished_at >= local.history.started_at:  # the start was not saved
            local.history = structs.replace(local.history, started_at=self._context.now())
        self._begin_checks(probe)
        self._context.spawn(self._resume())
        local.status = replace(local.status, pid=self._context.runtime.pid(local.task.id))
        if is_stopping(local.status):  # this daemon decides again whether to stop it
            self._status.set_message("started")
        if local.status.is_opening:
            self._context.spawn(self._await_open_ports())
        elif local.status.state is TaskState.RUNNING:
            self.ready.start()

    async def _resume(self) -> None:
        try:
            await self._context.runtime.resume(self._run_spec())
        except TaskRuntimeError as error:
            logger.warning(
                "failed to restore the task's Engine API socket or image record: task=%s error=%s",
                self.local.task.id,
                error,
            )

    async def run(self) -> None:
        """Perform the task's lifecycle steps, and return once the task is removed."""
        storage_error = ""
        await self._data.find_inherited()
        while True:
            await self._context.pacing.take_turn()
            self._wake.clear()
            await self._data.keep()
            step = self._next_step()
            try:
                await self._perform(step)
            except AwaitsStorageError as error:
                storage_error = str(error)
                await self._await_storage(storage_error)
                continue
            except Exception as error:
                logger.exception(
                    "task step failed, retrying: task=%s step=%r", self.local.task.id, step
                )
                self._status.set_error(f"{type(error).__name__}: {error}")
                await asyncio.sleep(RETRY_AFTER_S)
                continue
            if isinstance(step, machine.Remove):
                return
            if storage_error and self.local.status.error == storage_error:
                self._status.set_error("")

    async def _await_storage(self, error: str) -> None:
        """Keep the task in its state for a while, so that it uses up no restart attempts."""
        if self.local.status.error != error:
            logger.warning("task waits for its disk: task=%s error=%s", self.local.task.id, error)
        self._status.set_error(error, Reason.STORAGE)
        await wait_for_event(self._wake, STORAGE_RETRY_S)

    async def _await_record(self, step: machine.AwaitRecord) -> None:
        """Wait for the next attempt to write the state file, or let the task fail."""
        self._status.explain(step)
        if self._should_start_elsewhere():
            self.local.failure = Failure(self.local.status.error)
        else:
            await self._wake.wait()

    def _should_start_elsewhere(self) -> bool:
        """Return whether a replica has long been unsaved, and a failure would only move it.

        Any other task keeps waiting, because it needs this node or would not be replaced.
        """
        task = self.local.task
        status = self.local.status
        is_movable = (
            bool(task.slot)
            and task.spec.restart.condition is not RestartCondition.NONE
            and not is_node_bound(task, task.service_settings)
            and self._context.may_restart(task)
        )
        is_overdue = bool(status.error) and self._context.now() - status.timestamp >= UNSAVED_S
        return is_movable and is_overdue

    def _next_step(self) -> machine.Step:
        return machine.next_step(self._view())

    async def _watch(self) -> None:
        """Wait for the task's process to exit, and notify the task manager immediately."""
        local = self.local
        while local.has_process:
            try:
                end = await self._context.runtime.wait(local.task.id)
            except TaskRuntimeError as error:
                self._lost(str(error))
            except Exception:
                logger.exception(
                    "failed to wait for task process, retrying: task=%s", local.task.id
                )
                await asyncio.sleep(RETRY_AFTER_S)
            else:
                local.exit = end
                local.failure = local.failure or _signal_failure(local.task, end)
        if self._checks is not None:
            self._checks.cancel()
        self.ready.stop()
        if local.exit is not None:
            self._record_exit(local.exit)
        self._probed.set()
        self._context.changed(local.task.id)
        self._wake.set()

    def _reportable(self, reason: Reason) -> Reason:
        info = self._context.node.info
        # COMPAT(0.6): its managers cannot decode `HOST_OUT_OF_MEMORY`. The error still tells it.
        is_unknown = reason.since and (info is None or info.level < reason.since.level)
        return Reason.EXITED if is_unknown else reason

    def _record_exit(self, end: Exit) -> None:
        local, now = self.local, self._context.now()
        history = local.history
        if is_ended(local.status.state) or history.finished_at > history.started_at:
            return  # a previous daemon has seen it
        local.history = structs.replace(history, finished_at=now, exit_code=end.code)
        if end.is_out_of_memory:
            self._context.emit(local.task, "oom", {})
        duration_s = int(now - (history.started_at or now))
        self._exit_event = {"exitCode": str(end.code), "execDuration": str(duration_s)}

    def _emit_exit(self) -> None:
        """Report the last exit. Clients inspect the container then, so update its status first."""
        if self._exit_event:
            self._context.emit(self.local.task, "die", self._exit_event)
            self._exit_event = {}

    def _lost(self, reason: str) -> None:
        local = self.local
        if local.status.state >= TaskState.RUNNING:
            local.exit = Exit(_LOST, f"the task's process is gone: {reason}")
        else:
            local.is_started = False  # it was only prepared
            local.interruption = NODE_SHUT_DOWN if self._context.is_shutting_down else ""

    def _view(self) -> machine.TaskView:
        local = self.local
        return machine.TaskView(
            state=local.status.state,
            desired=local.task.desired_state,
            is_deleted=local.is_deleted,
            is_prepared=local.is_prepared,
            awaits_review=self._data.awaits_review,
            is_started=local.is_started,
            exit=local.exit,
            has_completed=local.has_completed,
            health=local.health.health,
            failure=local.failure,
            interruption=local.interruption,
            has_sandbox=local.is_on_host
            or self._context.network.sandbox(local.task.id) is not None,
            has_names=local.is_on_host
            or self._context.network.has_names(
                local.task, has_check=local.checked_hosts is not None
            ),
            may_restart=self._restart_delay_s() is not None
            and self._context.may_restart(local.task),
            is_restart_due=self._is_restart_due
            and not (local.discards_sandbox or self._context.is_shutting_down),
            is_drained=local.is_drained,
            is_remembered=self._context.is_saved(local.task.id, local.status.run),
            may_overlap=not local.is_started and self._context.may_overlap(self._data.task),
            has_login=local.task.spec.registry_auth != WITHHELD_LOGIN,
            has_files=has_contents(local.task.spec, self._context.contents),
        )

    async def _perform(self, step: machine.Step) -> None:  # noqa: C901, PLR0912  (one per step)
        match step:
            case machine.Report():
                await self._report(step)
            case machine.Prepare():
                await self._prepare()
            case machine.AwaitSandbox():
                await self._await_sandbox()
            case machine.AwaitRecord():
                await self._await_record(step)
            case machine.AwaitFiles():
                self._status.explain(step)
                await self._wake.wait()
            case machine.Start():
                await self._start()
            case machine.AwaitManagers():
                self._restart_wait = self._restart_wait or self._context.spawn(
                    self._await_restart()
                )
                self._replace_failed_sandbox()
                await self._wake.wait()
            case machine.Restart():
                await self._restart()
            case machine.BeginRun():
                await self._begin_run()
            case machine.Drain():
                await TaskDrain(self._context, self.local, self._wake).run()
            case machine.Stop():
                await self._stop()
            case machine.Remove():
                await self._remove()
            case machine.Wait():
                await self._wake.wait()
            case _:
                assert_never(step)

    async def _begin_run(self) -> None:
        raise AssertionError("only standalone containers have more than one run")

    async def _remove(self) -> None:
        local = self.local
        if local.status.state is not TaskState.REJECTED:
            self._context.emit(local.task, "destroy", {})  # while its image's labels are known
        await self._context.runtime.remove(local.task.id)

    async def _await_sandbox(self) -> None:
        local, network = self.local, self._context.network
        if error := network.fatal_error(local.task.id):
            local.failure = Failure(error)
        else:
            self._status.set_error(network.last_error(local.task.id))
            await self._wake.wait()

    async def _report(self, step: machine.Report) -> None:
        local = self.local
        if is_ended(step.state):
            await self._context.runtime.retire(local.task.id)
        is_running = step.state is TaskState.RUNNING
        local.status = TaskStatus(
            state=step.state,
            timestamp=self._context.now(),
            message=step.message,
            error=step.error,
            reason=self._reportable(step.reason),
            exit_code=step.exit_code,
            pid=local.status.pid if is_running else 0,
            is_opening=is_running and self._may_listen(),
            restarts=local.status.restarts,
            attempts=local.status.attempts,
            run=local.status.run,
            data=local.status.data,
            health_output=local.status.health_output if step.reason is Reason.UNHEALTHY else "",
            kept_file=local.status.kept_file,
        )
        if step.state is TaskState.READY:
            self._context.emit(local.task, "create", {})
        elif is_ended(step.state):
            self._emit_exit()
        if local.status.is_opening:
            self._context.spawn(self._await_open_ports())
        elif is_running:
            self.ready.start()
        level = logging.WARNING if step.error else logging.INFO
        logger.log(
            level,
            "task state changed: task=%s state=%s error=%s",
            local.task.id,
            step.state.name,
            step.error,
        )
        self._context.changed(local.task.id)

    def _may_listen(self) -> bool:
        """Return whether others might connect to the task before it listens."""
        task = self.local.task
        return bool(task.attachments or self._context.declared_ports(task.id))

    async def _prepare(self) -> None:
        local = self.local
        local.failure = self._port_conflict()
        if local.failure:
            return
        try:
            await self._context.runtime.prepare(self._run_spec(), self._status.report_progress)
            await self._data.find()
        except (TaskRuntimeError, ClusterError) as error:
            local.failure = Failure(str(error), error_reason(error))
        else:
            local.is_prepared = True
            self._find_checked_hosts()

    def _port_conflict(self) -> Failure | None:
        error = self._context.network.port_conflict(self.local.task)
        return Failure(error, Reason.PORT) if error else None

    async def _start(self) -> None:
        local = self.local
        async with self._context.pacing.starts:
            sandbox = self._context.network.sandbox(local.task.id)
            if self._context.is_shutting_down or (sandbox is None and not local.is_on_host):
                return
            local.is_launching = True
            try:
                files = task_files(local.task, self._context.node.facts(), self._context.contents)
                pid = await self._context.runtime.start(
                    replace(self._run_spec(), files=files), sandbox
                )
            except (TaskRuntimeError, InvalidArgumentError) as error:
                local.failure = Failure(str(error), error_reason(error))
                return
            finally:
                local.is_launching = False
        probe = self._probe()
        local.health = HealthReport(Health.NONE if probe is None else Health.STARTING)
        local.is_started = True
        local.exit = None
        # After a reboot, a prepared task is drained if it seems to run until the runtime answers.
        local.is_draining = local.is_drained = False
        kept_file = self._context.runtime.kept_file(local.task.id)
        local.status = replace(local.status, pid=pid, kept_file=kept_file)
        now = max(self._context.now(), local.history.finished_at)  # the clock can be set back
        local.history = structs.replace(
            local.history, started_at=now, exit_code=0, opened=(), listening=()
        )
        self._emit_exit()
        self._context.emit(local.task, "start", {})
        self._begin_checks(probe)
        self._context.spawn(self._watch())

    def _exit_cause(self) -> ExitCause:
        local = self.local
        if local.interruption:
            return ExitCause.REBOOT
        return (
            ExitCause.FAILURE
            if local.failure or (local.exit and local.exit.code)
            else ExitCause.SUCCESS
        )

    def _restart_delay_s(self) -> float | None:
        local = self.local
        if local.exit is None or self._is_exit_final or is_ended(local.status.state):
            return None
        return restart_delay_s(local.task, local.status, self._exit_cause(), self._context.now())

    async def _await_restart(self) -> None:
        """Report that the task is not serving, and schedule a restart unless that is committed."""
        local, context = self.local, self._context
        if (delay_s := self._restart_delay_s()) is None:
            return
        is_running = local.status.state is TaskState.RUNNING
        local.status = replace(
            local.status, timestamp=context.now(), message="exited", pid=0, is_opening=is_running
        )
        context.changed(local.task.id)
        try:
            async with asyncio.timeout(delay_s):
                await context.wait_until_committed(local.task.id)
        except TimeoutError:
            self._is_restart_due = True
            self._wake.set()
            await context.wait_until_committed(local.task.id)
        self._is_exit_final = True
        self._wake.set()

    def _replace_failed_sandbox(self) -> None:
        """Leave a sandbox that blocks a restart out of the plan, until it has been removed.

        A task with `NET_ADMIN` can damage its sandbox beyond repair.
        """
        local = self.local
        has_failed = self._is_restart_due and bool(self._context.network.fatal_error(local.task.id))
        if has_failed != local.discards_sandbox:
            local.discards_sandbox = has_failed
            self._context.changed(local.task.id)
            self._wake.set()

    async def _restart(self) -> None:
        local, context, cause = self.local, self._context, self._exit_cause()
        if context.is_superseded(local.task):
            self._is_exit_final = True
            return
        try:
            await context.runtime.reset(self._run_spec())
        except TaskRuntimeError as error:
            logger.warning(
                "failed to restart task in place: task=%s error=%s", local.task.id, error
            )
            self._is_exit_final = True
        if machine.next_step(self._view()) != machine.Restart():
            return
        self._cancel_wait()
        await self._start()
        if not local.has_process:
            self._is_exit_final = True
            return
        logger.info("task restarted without a manager: task=%s cause=%s", local.task.id, cause.name)
        local.failure = None
        local.is_draining = local.is_drained = False
        if not context.is_shutting_down:
            local.interruption = ""
        local.status = restarted(local.task, local.status, cause, context.now())
        if local.status.is_opening:
            context.spawn(self._await_open_ports())
        context.changed(local.task.id)

    def _cancel_wait(self) -> None:
        if self._restart_wait is not None:
            self._restart_wait.cancel()
        self._restart_wait = None
        self._is_restart_due = self.local.discards_sandbox = False

    def _find_checked_hosts(self) -> None:
        local, probe = self.local, self._probe()
        if probe is None:
            return
        image = self._context.runtime.image(local.task.id)
        defaults = () if image is None else image.config.environment
        environment = dict((*defaults, *local.task.spec.environment))
        local.checked_hosts = hosts_of(probe, environment)
        self._context.changed(local.task.id)

    def _probe(self) -> Probe | None:
        task = self.local.task
        image = self._context.runtime.image(task.id)
        of_image = HealthCheck() if image is None else image.config.health
        return probe_of(task.spec.health, of_image, default_start_period_s(task.service_labels))

    async def execute(self, spec: ExecSpec) -> Exec:
        """Start an exec process in the running task (see `Runtime.execute`)."""
        return await self._context.runtime.execute(self._run_spec(), spec)

    def _run_spec(self) -> RunSpec:
        return build_run_spec(self._data.task, self._context.node.facts())

    def _begin_checks(self, probe: Probe | None) -> None:
        if probe is not None:
            self._checks = self._context.spawn(self._check(probe))

    async def _check(self, probe: Probe) -> None:
        """Run health checks until one stops the task, or its process exits."""
        local = self.local
        monitor = partial(self._context.pacing.health_checks.monitor, local.task.id)
        while True:
            try:
                execute = partial(self._context.runtime.execute, self._run_spec())
                async with aclosing(monitor(execute, probe, local.health)) as reports:
                    async for report in reports:
                        self._update_health(report)
                        if report.health is Health.UNHEALTHY and local.failure:
                            return
            except Exception:
                logger.exception("failed to run health check, retrying: task=%s", local.task.id)
                await asyncio.sleep(RETRY_AFTER_S)

    def _set_health(self, report: HealthReport) -> None:
        local = self.local
        if report.health is not local.health.health:
            self._context.emit(local.task, f"health_status: {report.health.value}", {})
        local.health = report

    def _update_health(self, report: HealthReport) -> None:
        local = self.local
        self._set_health(report)
        if is_ended(local.task.desired_state) or local.is_draining:
            return  # failed checks are expected while the task stops
        error = failure_message(report)
        output = failure_output(report.results[-1]) if error else ""
        has_failed = report.health is Health.UNHEALTHY
        if has_failed and self._is_replaced_when_unhealthy():
            local.failure = Failure(error, Reason.UNHEALTHY)
        self._status.set_health(error, output, is_left_unhealthy=has_failed and not local.failure)
        self._wake.set()

    def _is_replaced_when_unhealthy(self) -> bool:
        task = self.local.task
        settings = self._context.service_settings(task)
        return is_replaced_when_unhealthy(task, self.local.status, settings, self._context.now())

    async def _await_open_ports(self) -> None:
        """Withhold traffic until the task listens on its ports, or until a timeout.

        For a replica, the wait only begins once it has passed its health check. It ends with the
        first readiness check, whatever its result, so that an update stops no old task before that.
        """
        local, context = self.local, self._context
        declared = context.declared_ports(local.task.id)
        # A task that restarted in place is RUNNING before its first health check.
        passing = tuple(Health) if is_standalone(local.task) else (Health.NONE, Health.HEALTHY)
        while local.has_process and local.health.health not in passing:  # noqa: ASYNC110
            await asyncio.sleep(HEALTH_POLL_S)
        missing = await context.await_ports(local, declared)
        if local.has_process:
            self.ready.start()
            await self.ready.wait_for_result()
        if local.has_process and not local.is_draining:
            message = opened_message(
                local.task, local.status, local.history.opened, declared, missing
            )
            local.status = replace(local.status, is_opening=False, message=message)
            context.changed(local.task.id)

    def _awaits_disks(self) -> bool:
        """Return whether a stop should wait for a hung disk, as the replica's next task would."""
        local = self.local
        is_removed = local.is_deleted or local.task.desired_state is TaskState.REMOVE
        return not (is_removed or self._context.is_shutting_down)

    async def _stop(self) -> None:
        local, runtime = self.local, self._context.runtime
        spec = local.task.spec
        try:
            await runtime.stop(
                local.task.id,
                signal=spec.stop_signal,
                grace_s=spec.stop_grace_s,
                awaits_disks=self._awaits_disks,
            )
        except TaskRuntimeError as error:
            logger.warning(
                "failed to stop task, sending SIGKILL: task=%s error=%s", local.task.id, error
            )
            await runtime.stop(local.task.id, signal="SIGKILL", grace_s=0.0)
        while local.has_process:
            await self._wake.wait()
            self._wake.clear()


def _signal_failure(task: Task, end: Exit) -> Failure | None:
    """Return an error for a Compose service that exited with 0 only because it was told to stop.

    It would otherwise stay down after a shutdown in which the init system signals it first.
    """
    restarts_on_failure = task.spec.restart.condition is RestartCondition.ON_FAILURE
    is_stopped = end.signal in (SIGTERM, SIGINT, SIGQUIT)
    if is_stopped and restarts_on_failure and has_compose_defaults(task.service_labels):
        return Failure(f"stopped by signal {end.signal}")
    return None
