"""Waits for a stack's services to converge, and explains failures."""

from __future__ import annotations

import re
import time
from collections.abc import Collection
from dataclasses import dataclass, field

from cluster.cli.terminal.output import DrawBars, echo, progress_display
from cluster.cli.terminal.progress import (
    DEPENDENCY_WAIT_S,
    FAILED,
    FAILURES_MAX,
    MONITOR_S,
    POLL_PERIOD_S,
    ServiceProgress,
    has_crashed,
    is_completion_expected,
    is_scheduled,
    outdated_tasks,
    status_of,
)
from cluster.cli.terminal.task_failure import failure_lines
from cluster.client.api import Client
from cluster.client.errors import EXIT_INTERRUPTED, CliError
from cluster.client.json_object import JsonObject
from cluster.compose.fields import STACK_LABEL
from cluster.model.text import printable

STUCK_S = 15.0
"""Time that a task may remain unschedulable before its service counts as failed."""
_TERMINAL_STATES = (*FAILED, "complete")
_EXITS_CLEANLY = "its command exits with code 0 and is restarted repeatedly"
_STOPPED_UPDATES = ("paused", "rollback_started", "rollback_paused", "rollback_completed")
_REMEDIES = {
    r"bind source path": (
        "add a constraint for the node that has the data, and the label hivewire.node-bound=true "
        "under deploy.labels. Do not create the path on other nodes, where the service would "
        "start without its data. For new data, use a named volume"
    ),
    r"constraint": (
        "label a node (`hivewire node update --label-add KEY=VALUE NODE`), or change "
        "deploy.placement"
    ),
    r"insufficient resources": "lower deploy.resources.reservations, or add a node",
    r"No such image|manifest unknown|pull|registry": (
        "check the image name and that the nodes can reach its registry; a private registry "
        "requires --with-registry-auth"
    ),
    r"no such file or directory": "check that the path exists in the image, or on the node",
    r"restarted repeatedly": (
        "use a long-running command, or run it once with deploy.restart_policy.condition: none"
    ),
    r"exit(ed)? .*code|non-zero": "check its output with `hivewire service logs {service}`",
}
"""Suggested remedies, keyed by a regular expression that is matched against a task's error."""


@dataclass(slots=True)
class _Watch:
    """Observations of one service since the wait began."""

    service: JsonObject
    status: ServiceProgress
    error: str = ""
    """Most recent error of the service's tasks."""
    failed: set[str] = field(default_factory=set[str])
    crashing_since: float | None = None
    """When a task first crashed or, if that is later, when another service was last starting."""
    stuck_since: float | None = None
    waits_for: str = "waiting for a node"
    """Status to display while none of the service's tasks is starting."""
    is_one_shot_running: bool = False
    """Whether a task that will not be restarted is still running, so its result is unknown."""
    is_stopped: bool = False
    """Whether an update was paused or rolled back after the wait began."""


def past_failures(daemon: Client, stack: str) -> frozenset[str]:
    """Record the task exits and service updates that happened before a stack deployment.

    Call this before deploying, and pass the result to `wait_until_up`. That function then does not
    mistake an old failed task or an old rollback for a failure of the new deployment.

    Returns:
        The ID of each task of the stack that has already failed or completed. The set also has one
        `SERVICE_ID START_TIME` string per service, which identifies the service's latest update.
    """
    query = {"filters": {"label": [f"{STACK_LABEL}={stack}"]}}
    tasks = daemon.get("/tasks", query).items()
    services = daemon.get("/services", query).items()
    ended = (task.text("ID") for task in tasks if task.text("Status.State") in _TERMINAL_STATES)
    return frozenset([*ended, *map(_update_of, services)])


def _update_of(service: JsonObject) -> str:
    """Return an identifier for a service's most recent update."""
    return f"{service.text('ID')} {service.text('UpdateStatus.StartedAt')}"


def wait_until_up(daemon: Client, stack: str, past: frozenset[str], *, quiet: bool) -> None:
    """Display progress until all services of a stack have converged and are stable.

    Ctrl-C stops waiting, but the deployment continues.

    Args:
        daemon: Client for a manager.
        stack: Stack name.
        past: Result of `past_failures` from before the deployment.
        quiet: Print no progress.

    Raises:
        CliError: If a service fails to start. The message gives the cause, the failed task's last
            log lines, and a remedy.
        SystemExit: On Ctrl-C.
    """
    try:
        with progress_display(quiet=quiet) as draw:
            watches = _wait(daemon, stack, past, draw, is_quiet=quiet)
    except KeyboardInterrupt:
        text = (
            f"\nOperation continuing in background.\nUse `hivewire stack ps {stack}` to check "
            "progress."
        )
        echo(text, err=True)
        raise SystemExit(EXIT_INTERRUPTED) from None
    for name, watch in sorted(watches.items()):
        if watch.is_one_shot_running and not quiet:
            echo(_still_runs(name))


def _wait(
    daemon: Client, stack: str, past: frozenset[str], draw: DrawBars | None, *, is_quiet: bool
) -> dict[str, _Watch]:
    watches: dict[str, _Watch] = {}
    shown: list[str] = []
    up_since: float | None = None
    while True:
        now = time.monotonic()
        _observe(daemon, stack, watches, past, now)
        if draw:
            draw([(name, it.status.running, it.status.desired, _summary(it))
                  for name, it in sorted(watches.items())])  # fmt: skip
        elif not is_quiet:
            lines = [f"{name:24} {_summary(it)}" for name, it in sorted(watches.items())]
            if changed := [line for line in lines if line not in shown]:
                echo("\n".join(changed))
            shown = lines
        _excuse_crashes(watches.values(), now)
        broken = [watch for watch in watches.values() if _is_broken(watch, now)]
        if broken:
            raise CliError("\n".join(_report(daemon, watch, past) for watch in broken))
        if not all(watch.status.is_converged for watch in watches.values()):
            up_since = None
        elif up_since is None:
            up_since = now
        elif now - up_since >= MONITOR_S:
            return watches
        time.sleep(POLL_PERIOD_S)


def _observe(
    daemon: Client, stack: str, watches: dict[str, _Watch], past: frozenset[str], now: float
) -> None:
    labels = [f"{STACK_LABEL}={stack}"]
    services = daemon.get("/services", {"filters": {"label": labels}}).items()
    outdated = outdated_tasks(daemon, services, {"label": labels})
    query = {"label": labels, "_up-to-date": ["true"]}
    tasks = daemon.get("/tasks", {"filters": query}).items()
    nodes = {n.text("ID"): n.text("Status.State") for n in daemon.get("/nodes").items()}
    for service in (it for it in services if not is_scheduled(it)):
        own, former = _own(service, tasks), _own(service, outdated)
        status = status_of(service, own, nodes, former)
        watch = watches.setdefault(service.text("Spec.Name"), _Watch(service, status))
        watch.service, watch.status = service, status
        runs_once = service.text("Spec.TaskTemplate.RestartPolicy.Condition") == "none"
        watch.is_one_shot_running = (
            runs_once and not status.is_job and "running" in status.slots.values()
        )
        if service.text("UpdateStatus.State") == "updating":
            watch.waits_for = "updating"
        new = [task for task in own if task.text("ID") not in past]
        _note_failures(service, watch, new)
        if watch.crashing_since is None and len(services) > 1 and any(map(has_crashed, new)):
            watch.crashing_since = now
        waiting = [t.text("Status.Err") for t in own if t.text("Status.State") == "pending"]
        if status.is_converged or not any(waiting):
            watch.stuck_since = None
        else:
            watch.error = next(filter(None, waiting))
            watch.stuck_since = watch.stuck_since or now
        if service.text("UpdateStatus.State") in _STOPPED_UPDATES:
            watch.error = service.text("UpdateStatus.Message") or watch.error
            watch.stuck_since = now - STUCK_S
            watch.is_stopped = _update_of(service) not in past
            if watch.is_stopped and service.text("UpdateStatus.State") == "rollback_completed":
                watch.error = _rollback_reason(daemon, service, past)


def _rollback_reason(daemon: Client, service: JsonObject, past: frozenset[str]) -> str:
    """Explain a completed rollback with the last task error; the update's message is lost."""
    tasks = daemon.get("/tasks", {"filters": {"service": [service.text("ID")]}}).items()
    new = (task for task in tasks if task.text("ID") not in past)
    errors = [task.text("Status.Err") for task in new if task.text("Status.State") in FAILED]
    return ": ".join(["the update was rolled back", *errors[-1:]])


def _own(service: JsonObject, tasks: list[JsonObject]) -> list[JsonObject]:
    return [task for task in tasks if task.text("ServiceID") == service.text("ID")]


def _failure_states(service: JsonObject) -> tuple[str, ...]:
    return FAILED if is_completion_expected(service) else _TERMINAL_STATES


def _note_failures(service: JsonObject, watch: _Watch, tasks: list[JsonObject]) -> None:
    failed = [task for task in tasks if task.text("Status.State") in _failure_states(service)]
    for task in sorted(failed, key=lambda t: t.text("Status.Timestamp")):
        is_complete = task.text("Status.State") == "complete"
        watch.error = task.text("Status.Err") or (
            _EXITS_CLEANLY if is_complete else task.text("Status.Message")
        )
        watch.failed.add(task.text("ID"))
    watch.error = watch.status.failure or watch.error


def _excuse_crashes(watches: Collection[_Watch], now: float) -> None:
    """Restart the clock of crashing services while another service, such as a database, starts."""
    # A job does not count, because it may itself wait forever for the crashing service.
    if any(not (it.status.is_converged or it.status.is_job or it.failed) for it in watches):
        for watch in watches:
            if watch.crashing_since is not None:
                watch.crashing_since = now


def _is_broken(watch: _Watch, now: float) -> bool:
    if watch.is_stopped or watch.status.failure:
        return True
    is_stuck = watch.stuck_since is not None and now - watch.stuck_since >= STUCK_S
    since = watch.crashing_since
    may_recover = since is not None and now - since < DEPENDENCY_WAIT_S
    is_looping = len(watch.failed) >= FAILURES_MAX and not may_recover
    return not watch.status.is_converged and (is_stuck or is_looping)


def _report(daemon: Client, watch: _Watch, past: frozenset[str]) -> str:
    name, status, error = watch.service.text("Spec.Name"), watch.status, printable(watch.error)
    task = failure_lines(daemon, watch.service, _failure_states(watch.service), past)
    remedies = [it for pattern, it in _REMEDIES.items() if re.search(pattern, error, re.IGNORECASE)]
    summary = f"{name} failed to start ({status.running} of {status.desired} running): {error}"
    return "\n".join([summary, *task, *(f"  {it.format(service=name)}" for it in remedies[:1])])


def _still_runs(name: str) -> str:
    return (
        f"{name} is still running and will not restart: use `mode: replicated-job` to wait for it"
    )


def _summary(watch: _Watch) -> str:
    status = watch.status
    states = sorted({text for text in status.slots.values() if text != "running"})
    has_ended = status.slots and set(status.slots.values()) == {"complete"}
    is_running = status.is_converged and not has_ended
    is_job_running = status.is_job and status.slots
    idle = "running" if is_running or is_job_running else watch.waits_for
    doing = "running" if is_running else ", ".join(states) or idle
    return f"{status.running}/{status.desired}  {doing}"
