"""Decides the next step in a task's lifecycle on its node (pure).

`runner` requests a step, performs it, and repeats with the updated view, like SwarmKit's
`agent/exec.Do`. The function is level-triggered: the same view always yields the same step.

Invariants:
- Reported states only increase.
- A task starts only after its sandbox exists and it is saved in the state file. Otherwise, a
  restarted daemon could remove the sandbox of a running task.
- A task with a health check stays in STARTING until the check passes.
- A serving task is drained before it is stopped, and a running task is never removed.
"""

from dataclasses import dataclass

from cluster.model.task import STARTING, Health, Reason, TaskState, is_ended
from cluster.runtime.base import Exit
from cluster.state.containers import START_FAILED

_START_EXIT_CODES = {Reason.NOT_EXECUTABLE: 126, Reason.NO_COMMAND: 127}
"""Docker's exit codes for a command that could not be started."""


@dataclass(frozen=True, slots=True)
class Failure:
    """An error that ends a task, with its code."""

    error: str
    reason: Reason = Reason.NONE


@dataclass(frozen=True, slots=True)
class TaskView:
    """The facts about a task from which its next lifecycle step is decided."""

    state: TaskState
    """The last reported state."""
    desired: TaskState
    is_deleted: bool = False
    """Whether the managers have deleted the task, so that it must be removed from this node."""
    is_prepared: bool = False
    awaits_review: bool = False
    """Whether the managers have yet to record the data that the prepared task would write."""
    is_started: bool = False
    """Whether this or a previous daemon started the process. `exit` is set once it has exited."""
    exit: Exit | None = None
    has_completed: bool = False
    """Whether the process finished its work, which a later reboot or stop request must not hide."""
    health: Health = Health.NONE
    failure: Failure | None = None
    """The error if preparation, sandbox setup or startup has failed, or a health check stops it."""
    has_sandbox: bool = False
    """Whether the task's network namespace has been created."""
    has_names: bool = True
    """Whether the task can resolve the names of the peers on its networks."""
    is_remembered: bool = False
    """Whether the task is saved in the state file, so that it survives a daemon crash."""
    has_files: bool = True
    """Whether the task's secrets and configs are in memory.

    They are never saved to disk, so a manager must resend them after a daemon restart.
    """
    has_login: bool = True
    """Whether its registry login is in memory, or it needs none. Logins are never saved to disk."""
    may_overlap: bool = False
    """Whether the task must wait to start because a previous instance may still be running.

    This applies only to tasks that must never have two instances running at once.
    """
    interruption: str = ""
    """NODE_RESTARTED or NODE_SHUT_DOWN if a host reboot or shutdown stops it; otherwise empty."""
    may_restart: bool = False
    """Whether the task's process has exited and this node may restart it without a manager.

    The node does so only if no manager responds in time.
    """
    is_restart_due: bool = False
    is_drained: bool = False
    """Whether all nodes have stopped sending it new connections, or the drain has timed out."""


@dataclass(frozen=True, slots=True)
class Report:
    """Step: move the task to a new state, and report it to the managers."""

    state: TaskState
    message: str
    error: str = ""
    exit_code: int = 0
    reason: Reason = Reason.NONE


@dataclass(frozen=True, slots=True)
class Prepare:
    """Step: have the runtime pull the image and prepare the task."""


@dataclass(frozen=True, slots=True)
class AwaitSandbox:
    """Step: wait until the task's network namespace is ready, or anything else changes."""


@dataclass(frozen=True, slots=True)
class AwaitRecord:
    """Step: wait until the task is saved in the state file, or anything else changes."""


@dataclass(frozen=True, slots=True)
class AwaitFiles:
    """Step: wait until a manager sends the task's secrets, configs and registry login."""


@dataclass(frozen=True, slots=True)
class Start:
    """Step: have the runtime start the task's process."""


@dataclass(frozen=True, slots=True)
class AwaitManagers:
    """Step: after the task's process exits, wait for the managers to respond.

    If none responds in time, this node restarts the process itself. A standalone container waits
    for the backoff of its restart policy instead.
    """


@dataclass(frozen=True, slots=True)
class Restart:
    """Step: start the task's process again, with the same addresses (see `local_restart`)."""


@dataclass(frozen=True, slots=True)
class BeginRun:
    """Step: prepare a standalone container for the new run that the managers have granted."""


@dataclass(frozen=True, slots=True)
class Drain:
    """Step: mark the task as draining, and wait until no node sends it new connections."""


@dataclass(frozen=True, slots=True)
class Stop:
    """Step: have the runtime stop the task's process."""


@dataclass(frozen=True, slots=True)
class Remove:
    """Step: delete the task's data from the runtime, and drop the task from the agent."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Step: do nothing until the task's state or desired state changes."""


Step = (
    Report | Prepare | AwaitSandbox | AwaitRecord | AwaitFiles | Start | Drain | Stop | Remove
    | Wait | AwaitManagers | Restart | BeginRun
)  # fmt: skip


def next_step(view: TaskView) -> Step:
    """Return the next step that moves a task toward its desired state."""
    if is_ended(view.state):
        return _after_end(view)
    if view.has_completed:
        return _supervise(view)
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
        # The managers marked the task as terminated while this node was offline, but it still runs.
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
            return Report(TaskState.STARTING, STARTING)
        case TaskState.STARTING:
            return _start(view)
        case TaskState.RUNNING:
            return Wait()
        case _:
            raise AssertionError(f"unexpected terminal state {view.state!r}")


def _supervise(view: TaskView) -> Step:
    """Return the next step for a task whose process was started."""
    if view.state < TaskState.RUNNING and view.health in (Health.NONE, Health.HEALTHY):
        return Report(TaskState.RUNNING, "started")
    if view.state < TaskState.STARTING:
        return Report(TaskState.STARTING, STARTING)
    if view.exit is not None:
        return _report_exit(view.exit, view.failure)
    if view.health is Health.UNHEALTHY and view.failure:
        return Stop() if view.is_drained else Drain()
    return Wait()


def _prepare(view: TaskView) -> Step:
    if view.failure:
        return Report(
            TaskState.REJECTED, "preparing", view.failure.error, reason=view.failure.reason
        )
    if not view.is_prepared:
        return Prepare() if view.has_login else AwaitFiles()
    if view.awaits_review:
        return Wait()
    return Report(TaskState.READY, "prepared") if view.has_sandbox else AwaitSandbox()


def _start(view: TaskView) -> Step:
    if failure := view.failure:
        code = _START_EXIT_CODES.get(failure.reason, START_FAILED)
        return Report(TaskState.FAILED, STARTING, failure.error, code, failure.reason)
    if not view.has_sandbox or not view.has_names:
        return AwaitSandbox()
    if not view.is_prepared:
        return Prepare() if view.has_login else AwaitFiles()
    if not view.has_files:
        return AwaitFiles()
    if view.may_overlap:
        return Wait()
    return Start() if view.is_remembered else AwaitRecord()


def _report_exit(end: Exit, failure: Failure | None) -> Step:
    if end.code == 0:
        # Swarm reports an unhealthy task as complete if it exits with code 0 on the stop signal.
        # The on-failure restart policy would then not replace it.
        return (
            Report(TaskState.FAILED, "started", f"task: {failure.error}", reason=failure.reason)
            if failure
            else Report(TaskState.COMPLETE, "finished")
        )
    if failure is None:
        shortage = Reason.HOST_OUT_OF_MEMORY if end.is_host_shortage else Reason.OUT_OF_MEMORY
        reason = shortage if end.is_out_of_memory else Reason.EXITED
        failure = Failure(end.message, reason)
    detail = f": {failure.error}" if failure.error else ""
    error = f"task: non-zero exit ({end.code}){detail}"
    return Report(TaskState.FAILED, "started", error, end.code, failure.reason)
