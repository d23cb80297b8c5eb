"""Decides the next single step of one task's life on its node (pure).

Driven by `task_runner`, which asks for a step, performs it, and asks again with what it then knows
(after swarmkit's `agent/exec.Do`). Level-triggered: the same view always gives the same step.

Invariants: a reported state is higher than the one before; a task starts only in a sandbox that the
data plane has made, and not before the disk knows of it: a daemon that knew nothing of a running
task would take its sandbox away; a task with a health check is STARTING until it has passed; a task
that serves is drained before it is stopped; nothing is removed while it runs.
"""

from __future__ import annotations

from dataclasses import dataclass

from cluster.model.health import Health
from cluster.model.task import TaskState, is_ended
from cluster.runtime.base import Exit


@dataclass(frozen=True, slots=True)
class TaskView:
    """All that is known of a task here and now."""

    state: TaskState
    """As last reported."""
    desired: TaskState
    is_deleted: bool = False
    """The managers have forgotten it: nothing of it may stay."""
    is_prepared: bool = False
    is_started: bool = False
    """Its process was started, perhaps by a daemon before this one; see `exit` for whether it
    still runs."""
    exit: Exit | None = None
    health: Health = Health.NONE
    failure: str = ""
    """Why preparing or starting cannot succeed, why it will not get a sandbox, or why it is
    unhealthy."""
    has_sandbox: bool = False
    """The data plane has applied a plan with its sandbox."""
    has_names: bool = True
    """It will find the others in its networks."""
    is_remembered: bool = False
    """The next daemon will know of it, whenever this one is killed."""
    has_files: bool = True
    """Its secrets and configs are here; only managers keep them over a restart of the daemon."""
    has_login: bool = True
    """Its registry login is here, or it has none. Like a secret, a login is kept in memory only."""
    may_overlap: bool = False
    """It is an at-most-one task, and another task of its slot may be running."""
    interruption: str = ""
    """NODE_RESTARTED or NODE_SHUT_DOWN if its process ends with the machine; otherwise empty."""
    may_restart: bool = False
    """Its process has ended, and restarts in place unless the managers respond first."""
    is_restart_due: bool = False
    is_drained: bool = False
    """No node gives it new connections any more, or it was waited for long enough."""


@dataclass(frozen=True, slots=True)
class Report:
    """Enter a state, and tell the managers."""

    state: TaskState
    message: str
    error: str = ""
    exit_code: int = 0


@dataclass(frozen=True, slots=True)
class Prepare:
    """Have the runtime prepare it."""


@dataclass(frozen=True, slots=True)
class AwaitSandbox:
    """Wait until the data plane has made its sandbox, or anything else changes."""


@dataclass(frozen=True, slots=True)
class AwaitRecord:
    """Wait until the disk knows of it, or anything else changes."""


@dataclass(frozen=True, slots=True)
class AwaitFiles:
    """Wait until a manager has sent its secrets, configs and login, or anything else changes."""


@dataclass(frozen=True, slots=True)
class Start:
    """Have the runtime start it."""


@dataclass(frozen=True, slots=True)
class AwaitManagers:
    """Wait until the managers respond to its exit, its restart is due, or anything else changes."""


@dataclass(frozen=True, slots=True)
class Restart:
    """Start its process again, with the same addresses; see `local_restart`."""


@dataclass(frozen=True, slots=True)
class Drain:
    """Tell every node to give it no new connections, and wait until they have obeyed."""


@dataclass(frozen=True, slots=True)
class Stop:
    """Have the runtime stop it."""


@dataclass(frozen=True, slots=True)
class Remove:
    """Have the runtime delete what it keeps of it, and forget it."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Nothing to do until something changes."""


Step = (
    Report | Prepare | AwaitSandbox | AwaitRecord | AwaitFiles | Start | Drain | Stop | Remove
    | Wait | AwaitManagers | Restart
)  # fmt: skip


def next_step(view: TaskView) -> Step:
    """Return what to do next."""
    if is_ended(view.state):
        return _after_end(view)
    if view.is_deleted or is_ended(view.desired):
        return _towards_shutdown(view)
    if view.may_restart and view.has_files:
        is_ready = view.is_restart_due and view.has_sandbox and view.has_names
        return Restart() if is_ready else AwaitManagers()
    if view.interruption:
        return _towards_shutdown(view) if view.is_started else Wait()
    return _towards_running(view)


def _is_alive(view: TaskView) -> bool:
    return view.is_started and view.exit is None


def _after_end(view: TaskView) -> Step:
    if _is_alive(view):
        # The managers gave it up while this node was away; its process has survived them.
        return Stop()
    return Remove() if view.is_deleted else Wait()


def _towards_shutdown(view: TaskView) -> Step:
    if not _is_alive(view):
        code = 0 if view.exit is None else view.exit.code
        return Report(TaskState.SHUTDOWN, view.interruption or "shutdown", exit_code=code)
    return Stop() if view.is_drained else Drain()


def _towards_running(view: TaskView) -> Step:  # noqa: PLR0911  (one return per state)
    if view.is_started:
        return _supervise(view)
    match view.state:
        case TaskState.NEW | TaskState.PENDING | TaskState.ASSIGNED:
            return Report(TaskState.ACCEPTED, "accepted")
        case TaskState.ACCEPTED:
            return Report(TaskState.PREPARING, "preparing")
        case TaskState.PREPARING:
            return _prepare(view)
        case TaskState.READY:
            if view.desired <= TaskState.READY:
                return Wait()
            return Report(TaskState.STARTING, "starting")
        case TaskState.STARTING:
            return _start(view)
        case TaskState.RUNNING:
            return Wait()
        case _:
            raise AssertionError(f"{view.state!r} is an ended state")


def _supervise(view: TaskView) -> Step:
    """Return what to do for a task whose process was started, however long ago."""
    if view.state < TaskState.RUNNING and view.health in (Health.NONE, Health.HEALTHY):
        return Report(TaskState.RUNNING, "started")
    if view.state < TaskState.STARTING:
        return Report(TaskState.STARTING, "starting")
    if view.exit is not None:
        return _report_exit(view.exit, view.failure)
    if view.health is Health.UNHEALTHY:
        return Stop() if view.is_drained else Drain()
    return Wait()


def _prepare(view: TaskView) -> Step:
    if view.failure:
        return Report(TaskState.REJECTED, "preparing", view.failure)
    if not view.is_prepared:
        return Prepare() if view.has_login else AwaitFiles()
    return Report(TaskState.READY, "prepared") if view.has_sandbox else AwaitSandbox()


def _start(view: TaskView) -> Step:
    if view.failure:
        return Report(TaskState.FAILED, "starting", view.failure, _code_of(view.failure))
    if not view.has_sandbox or not view.has_names:
        return AwaitSandbox()
    if not view.is_prepared:
        return Prepare() if view.has_login else AwaitFiles()
    if not view.has_files:
        return AwaitFiles()
    if view.may_overlap:
        return Wait()
    return Start() if view.is_remembered else AwaitRecord()


def _code_of(failure: str) -> int:
    """Return Docker's exit code for a command that could not be started."""
    if "executable file not found" in failure or "no such file or directory" in failure:
        return 127
    return 126 if "permission denied" in failure else 128


def _report_exit(end: Exit, failure: str) -> Step:
    if end.code == 0:
        # Swarm calls an unhealthy task complete if it obeys the signal; it would not be replaced
        # where only failures are.
        return (
            Report(TaskState.FAILED, "started", f"task: {failure}")
            if failure
            else Report(TaskState.COMPLETE, "finished")
        )
    reason = failure or end.message
    error = f"task: non-zero exit ({end.code}){reason and f': {reason}'}"
    return Report(TaskState.FAILED, "started", error, end.code)
