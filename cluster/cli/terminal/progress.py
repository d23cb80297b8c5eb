"""Waits for a service to converge, and reports progress with Docker's messages."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping

from cluster.cli.terminal.output import Bar, DrawBars, echo, progress_display
from cluster.cli.terminal.service_status import (
    BEFORE_RUNNING,
    FAILED,
    ServiceProgress,
    failure_limit,
    has_crashed,
    slot_of,
    status_of,
)
from cluster.cli.terminal.task_failure import failure_lines
from cluster.client.api import Client, segment
from cluster.client.errors import EXIT_INTERRUPTED, CliError
from cluster.client.json_object import JsonObject

POLL_PERIOD_S = 0.2
"""Interval between status requests, the same as in the Docker CLI."""
MONITOR_S = 5.0
"""Default time for which all tasks must keep running before a service is reported as converged.

A service's `UpdateConfig.Monitor` setting overrides it.
"""
SLOTS_SHOWN_MAX = 20
"""Limit on individually displayed tasks. Larger services show only the overall progress."""

FAILURES_MAX = 3
"""Number of failed tasks after which the CLI reports a service as failed."""
DEPENDENCY_WAIT_S = 60.0
"""Time for which a service may crash before it is reported as failed.

Many programs exit until their database accepts connections, and rely on being restarted.
"""

_PAUSED = ("paused", "rollback_paused")
_ROLLED_BACK = ("rollback_started", "rollback_completed")
_STEPS = (*BEFORE_RUNNING, "running", "complete")
"""Task states in order. A slot's progress bar shows its position in this sequence."""


def outdated_tasks(
    daemon: Client, services: Iterable[JsonObject], filters: Mapping[str, list[str]]
) -> list[JsonObject]:
    """Fetch the tasks that were created from an earlier version of their service's spec.

    A global service has no replica count. During an update, its old tasks show which nodes still
    need a new task. Other services do not need this list, so the request is skipped if no service
    is global.

    Args:
        daemon: Client for a manager.
        services: Services being waited for. If none is global, the result is empty.
        filters: Engine API task filters that select these services.
    """
    if not any("Global" in service.fields("Spec.Mode") for service in services):
        return []
    return daemon.get("/tasks", {"filters": {**filters, "_up-to-date": ["false"]}}).items()


def wait_until_converged(
    daemon: Client, service_id: str, *, quiet: bool, is_rollback: bool = False
) -> None:
    """Display progress until a service has converged and been stable for its monitor period.

    Ctrl-C stops waiting, but the operation continues.

    Args:
        daemon: Client for a manager.
        service_id: Service to wait for.
        quiet: Print no progress.
        is_rollback: The user requested a rollback, so a rollback is not a failure.

    Raises:
        CliError: If the update is paused or rolled back, or a task fails permanently or
            repeatedly. The message includes the last log lines of the failed task.
        SystemExit: On Ctrl-C.
    """
    stopped = _PAUSED if is_rollback else (*_PAUSED, *_ROLLED_BACK)
    try:
        with progress_display(quiet=quiet) as draw:
            _wait(daemon, service_id, stopped, draw, quiet=quiet)
        if not quiet:
            echo(f"verify: Service {service_id} converged")
    except KeyboardInterrupt:
        echo(
            "\nOperation continuing in background.\nUse `hivewire service ps "
            f"{service_id}` to check progress.",
            err=True,
        )
        raise SystemExit(EXIT_INTERRUPTED) from None


def _wait(
    daemon: Client, service_id: str, stopped: tuple[str, ...], draw: DrawBars | None, *, quiet: bool
) -> None:
    converged_at: float | None = None
    shown: set[str] = set()
    past: set[str] | None = None
    failures: dict[str, str] = {}
    crashing_since: float | None = None
    while True:
        service = daemon.get(f"/services/{segment(service_id)}")
        own = {"service": [service_id]}
        outdated = outdated_tasks(daemon, [service], own)
        tasks = daemon.get("/tasks", {"filters": {**own, "_up-to-date": ["true"]}}).items()
        nodes = {n.text("ID"): n.text("Status.State") for n in daemon.get("/nodes").items()}
        status = status_of(service, tasks, nodes, outdated)
        now = time.monotonic()
        if not status.is_converged:
            converged_at = None
        elif converged_at is None:
            converged_at = now
        failed = {
            t.text("ID"): slot_of(service, t) for t in tasks if t.text("Status.State") in FAILED
        }
        past = set(failed) if past is None else past
        failures |= {task: slot for task, slot in failed.items() if task not in past}
        new = (task for task in tasks if task.text("ID") in failures)
        if crashing_since is None and any(map(has_crashed, new)):
            crashing_since = now
        may_recover = crashing_since is not None and now - crashing_since < DEPENDENCY_WAIT_S
        if reason := _failure(service, status, stopped, {} if may_recover else failures):
            raise CliError("\n".join([reason, *failure_lines(daemon, service, FAILED, ())]))
        monitor_s = (
            0.0 if status.is_job else service.number("Spec.UpdateConfig.Monitor") / 1e9 or MONITOR_S
        )
        left_s = None if converged_at is None else monitor_s - (now - converged_at)
        if draw:
            draw(_bars(status, left_s, monitor_s))
        if left_s is not None and left_s <= 0 and not _is_stopping(daemon, service, nodes):
            return
        if not draw and not quiet and (text := _text(status, left_s)) not in shown:
            shown.add(text)  # a crash loop repeats its states
            echo(text)
        time.sleep(POLL_PERIOD_S)


def _is_stopping(daemon: Client, service: JsonObject, nodes: Mapping[str, str]) -> bool:
    """Return whether a service with 0 replicas still has a task, which may write to its volumes."""
    if service.get("Spec.Mode.Replicated.Replicas") != 0:
        return False
    tasks = daemon.get("/tasks", {"filters": {"service": [service.text("ID")]}}).items()
    running = (it for it in tasks if it.text("Status.State") in ("starting", "running"))
    return any(nodes.get(it.text("NodeID"), "down") != "down" for it in running)


def _failure(
    service: JsonObject,
    status: ServiceProgress,
    stopped: tuple[str, ...],
    failures: Mapping[str, str],
) -> str:
    """Return the reason to stop waiting, if any. `failures` has the slot of each failed task."""
    if service.text("UpdateStatus.State") in stopped:
        return f"service {service.text('UpdateStatus.Message')}"
    if status.failure:
        return f"a task failed and will not be restarted: {status.failure}"
    is_looping = max(Counter(failures.values()).values(), default=0) >= FAILURES_MAX
    # A limit that the user has set is waited for, because the task may still succeed.
    if is_looping and not (status.is_converged or failure_limit(service)):
        limit = " up to the job's limit" if status.is_job else ""
        return f"a task fails repeatedly; the cluster keeps restarting it{limit}"
    return ""


def _text(status: ServiceProgress, left_s: float | None) -> str:
    lines = [f"overall progress: {status.running} out of {status.desired} tasks"]
    if left_s is not None:
        lines.append("verify: Waiting to verify that tasks are stable...")
    elif len(status.slots) <= SLOTS_SHOWN_MAX:
        lines += [f"{key}/{status.desired}: {text}" for key, text in sorted(status.slots.items())]
    return "\n".join(lines)


def _bars(status: ServiceProgress, left_s: float | None, monitor_s: float) -> list[Bar]:
    summary = f"{status.running} out of {status.desired} tasks"
    bars = [("overall progress", status.running, status.desired, summary)]
    if len(status.slots) <= SLOTS_SHOWN_MAX:
        for key, text in sorted(status.slots.items(), key=lambda item: (len(item[0]), item[0])):
            step = _STEPS.index(text) if text in _STEPS else 0
            label = f"{key}/{status.desired}" if key.isdecimal() else key
            last_step = _STEPS.index("complete" if status.is_job else "running")
            bars.append((label, step, last_step, text))
    if left_s is not None and left_s > 0:
        percent = int(100 * (1 - left_s / monitor_s))
        bars.append(("verify", percent, 100, "waiting to verify that tasks are stable"))
    return bars
