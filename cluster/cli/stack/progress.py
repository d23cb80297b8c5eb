"""Waits for a stack's services to converge, and explains failures."""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from cluster.cli.stack.derived_jobs import parent_of
from cluster.cli.terminal.output import DrawBars, echo, progress_display
from cluster.cli.terminal.progress import (
    DEPENDENCY_WAIT_S,
    FAILURES_MAX,
    MONITOR_S,
    POLL_PERIOD_S,
    outdated_tasks,
)
from cluster.cli.terminal.service_status import (
    FAILED,
    ServiceProgress,
    has_crashed,
    is_completion_expected,
    is_published,
    is_scheduled,
    status_of,
)
from cluster.cli.terminal.task_failure import failure_lines
from cluster.client.api import Client
from cluster.client.errors import EXIT_INTERRUPTED, CliError
from cluster.client.json_object import JsonObject
from cluster.compose.dependencies import Condition
from cluster.model.label_names import STACK_LABEL
from cluster.model.stack.compose_defaults import START_PERIOD_S, has_compose_defaults
from cluster.model.syntax.text import printable

STUCK_S = 15.0
"""Time that a task may remain unschedulable before its service counts as failed."""
_TERMINAL_STATES = (*FAILED, "complete")
_STARTED_STATES = ("starting", "running", "complete", "failed")
_EXITS_CLEANLY = "its command exits with code 0 and is restarted repeatedly"
_SERVER_COMPLETED = (
    "it has a port, but its command exited with code 0. Keep the server in the foreground, or set "
    "`restart: always`"
)
STOPPED_UPDATES = ("paused", "rollback_started", "rollback_paused", "rollback_completed")
_CREATE_SOURCE = (
    "use a named volume, or create it on one node and add `deploy: {{placement: {{constraints: "
    "[node.hostname==NODE]}}, labels: [hivewire.node-bound=true]}}`"
)
_MISSING_SOURCE = r"bind source path"
_REMEDIES = {
    # This comes first, because the error ends with the check's own output.
    r"unhealthy container": (
        "if it only needs more time to start, raise healthcheck.start_period. Otherwise, check "
        "healthcheck.test and `hivewire service logs {service}`"
    ),
    r"bind source path .*: /etc/(timezone|localtime)$": "remove this mount, and set TZ instead",
    _MISSING_SOURCE: (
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


class ServiceFailedError(CliError):
    """Services of a stack failed to start or to complete.

    Attributes:
        failed: Their names.
        rolled_back: The names of those whose update the managers rolled back.
    """

    def __init__(self, message: str, services: Collection[JsonObject]) -> None:
        super().__init__(message)
        states = {it.text("Spec.Name"): it.text("UpdateStatus.State") for it in services}
        self.failed = frozenset(states)
        self.rolled_back = frozenset(name for name in states if states[name].startswith("rollback"))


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
    starting_since: dict[str, float] = field(default_factory=dict[str, float])
    """When each task was first seen waiting to become healthy, if it has Compose's defaults."""
    slow: set[str] = field(default_factory=set[str])
    """Those that waited for the whole default start period. A retry would take as long again."""
    waits_for: str = "waiting for a node"
    """Status to display while none of the service's tasks is starting."""
    is_one_shot_running: bool = False
    """Whether a task that will not be restarted is still running, so its result is unknown."""
    is_stopped: bool = False
    """Whether an update was paused or rolled back after the wait began."""
    has_started: bool = False
    """Whether a task with the current spec has started, even if it is not healthy."""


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


def wait_until_up(
    daemon: Client,
    stack: str,
    past: frozenset[str],
    *,
    quiet: bool,
    names: Collection[str] | None = None,
) -> None:
    """Display progress until all services of a stack have converged and are stable.

    Ctrl-C stops waiting, but the deployment continues.

    Args:
        daemon: Client for a manager.
        stack: Stack name.
        past: Result of `past_failures` from before the deployment.
        quiet: Print no progress.
        names: The services to wait for. Defaults to all except derived jobs.

    Raises:
        ServiceFailedError: If a service fails to start. The message gives the cause, the failed
            task's last log lines, and a remedy.
        SystemExit: On Ctrl-C.
    """
    try:
        with progress_display(quiet=quiet) as draw:
            watches = StackMonitor(daemon, stack, past, draw, quiet=quiet).wait(names)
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


class StackMonitor:
    """Observes services of a stack, and displays their progress."""

    def __init__(
        self,
        daemon: Client,
        stack: str,
        past: frozenset[str],
        draw: DrawBars | None,
        *,
        quiet: bool,
    ) -> None:
        """Create a monitor. Without `draw`, it prints lines. See `wait_until_up` for the rest."""
        self._daemon, self._stack, self._past = daemon, stack, past
        self._draw, self._is_quiet = draw, quiet
        self._watches: dict[str, _Watch] = {}
        self._runs: dict[str, object] = {}
        """The run of each awaited job that was observed first."""
        self._shown: dict[str, list[str]] = {}
        """The lines that were printed about each service."""

    def poll(self, names: Collection[str] | None) -> None:
        """Fetch and display the state of the named services, or of all except derived jobs."""
        now = time.monotonic()
        labels = [f"{STACK_LABEL}={self._stack}"]
        services = [
            it
            for it in self._daemon.get("/services", {"filters": {"label": labels}}).items()
            if (not parent_of(it.at("Spec")) if names is None else it.text("Spec.Name") in names)
        ]
        if missing := set(names or ()) - {it.text("Spec.Name") for it in services}:
            raise CliError(f"service {min(missing)} was removed by another client")
        _observe(self._daemon, services, self._watches, self._past, labels=labels, now=now)
        _excuse_crashes(self._watches.values(), now)
        self._show(is_final=False)

    def has_reached(self, name: str, condition: Condition) -> bool:
        """Return whether a service met a condition at the last `poll`.

        A task with a health check, its image's included, counts as running only once it is healthy.

        Raises:
            ServiceFailedError: If the service has failed instead.
            CliError: If another client has started a job again, so that the result is not ours.
        """
        if (watch := self._watches.get(name)) is None:
            raise CliError(f"failed to wait for {name}: it is a scheduled job")
        run = watch.service.get("JobStatus.JobIteration")
        if self._runs.setdefault(name, run) != run:
            raise CliError(f"job {name} was started again by another client: deploy again")
        is_met = watch.status.is_converged or (condition is Condition.STARTED and watch.has_started)
        if watch.is_stopped or not is_met:
            self._check([watch])
        return is_met

    def wait(self, names: Collection[str] | None) -> dict[str, _Watch]:
        """Poll until the services have converged and are stable. See `wait_until_up`."""
        up_since: float | None = None
        while True:
            self.poll(names)
            self._check(self._watches.values())
            if not all(watch.status.is_converged for watch in self._watches.values()):
                up_since = None
            elif up_since is None:
                up_since = time.monotonic()
            elif time.monotonic() - up_since >= MONITOR_S:
                self._show(is_final=True)
                return self._watches
            time.sleep(POLL_PERIOD_S)

    def _check(self, watches: Collection[_Watch]) -> None:
        if broken := [watch for watch in watches if _is_broken(watch, time.monotonic())]:
            reports = (_report(self._daemon, watch, self._past) for watch in broken)
            raise ServiceFailedError("\n".join(reports), [watch.service for watch in broken])

    def _show(self, *, is_final: bool) -> None:
        """Draw the bars, or print each state once, so that a crash loop does not fill a log."""
        watches = sorted(self._watches.items())
        if self._draw:
            self._draw(
                [(n, it.status.running, it.status.desired, _summary(it)) for n, it in watches]
            )
            return
        for name, watch in () if self._is_quiet else watches:
            line, shown = f"{name:24} {_summary(watch)}", self._shown.setdefault(name, [])
            if line not in (shown[-1:] if is_final else shown):
                shown.append(line)
                echo(line)


def _observe(
    daemon: Client,
    services: list[JsonObject],
    watches: dict[str, _Watch],
    past: frozenset[str],
    *,
    labels: list[str],
    now: float,
) -> None:
    outdated = outdated_tasks(daemon, services, {"label": labels})
    query = {"label": labels, "_up-to-date": ["true"]}
    tasks = daemon.get("/tasks", {"filters": query}).items()
    nodes = {n.text("ID"): n.text("Status.State") for n in daemon.get("/nodes").items()}
    is_any_stopping = any(_is_stopping(task, nodes) for task in tasks)
    for service in (it for it in services if not is_scheduled(it)):
        own, former = _own(service, tasks), _own(service, outdated)
        status = status_of(service, own, nodes, former)
        watch = watches.setdefault(service.text("Spec.Name"), _Watch(service, status))
        watch.service, watch.status = service, status
        watch.has_started = any(task.text("Status.State") in _STARTED_STATES for task in own)
        runs_once = service.text("Spec.TaskTemplate.RestartPolicy.Condition") == "none"
        watch.is_one_shot_running = (
            runs_once and not status.is_job and "running" in status.slots.values()
        )
        if service.text("UpdateStatus.State") == "updating":
            watch.waits_for = "updating"
        new = [task for task in own if task.text("ID") not in past]
        if has_compose_defaults(service.fields("Spec.Labels")):
            _observe_compose_service(watch, new, now)
        _note_failures(service, watch, new)
        if watch.crashing_since is None and len(services) > 1 and any(map(has_crashed, new)):
            watch.crashing_since = now
        waiting = [t.text("Status.Err") for t in own if t.text("Status.State") == "pending"]
        awaits_parent = is_any_stopping and parent_of(service.at("Spec"))
        if status.is_converged or awaits_parent or not any(waiting):
            watch.stuck_since = None
        else:
            watch.error = next(filter(None, waiting))
            watch.stuck_since = watch.stuck_since or now
        if service.text("UpdateStatus.State") in STOPPED_UPDATES:
            watch.error = service.text("UpdateStatus.Message") or watch.error
            watch.stuck_since = now - STUCK_S
            watch.is_stopped = _update_of(service) not in past
            if watch.is_stopped and service.text("UpdateStatus.State") == "rollback_completed":
                watch.error = _rollback_reason(daemon, service, past)


def _observe_compose_service(watch: _Watch, tasks: list[JsonObject], now: float) -> None:
    service, states = watch.service, watch.status.slots.values()
    if "complete" in states and is_completion_expected(service) and is_published(service):
        watch.status = replace(watch.status, running=0, failure=_SERVER_COMPLETED)
    for task in (it.text("ID") for it in tasks if it.text("Status.State") == "starting"):
        if now - watch.starting_since.setdefault(task, now) >= START_PERIOD_S:
            watch.slow.add(task)


def _is_stopping(task: JsonObject, nodes: Mapping[str, str]) -> bool:
    states = task.text("DesiredState"), task.text("Status.State"), nodes.get(task.text("NodeID"))
    return states == ("shutdown", "running", "ready")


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
    if watch.is_stopped or watch.status.failure or watch.slow & watch.failed:
        return True
    is_stuck = watch.stuck_since is not None and now - watch.stuck_since >= STUCK_S
    since = watch.crashing_since
    may_recover = since is not None and now - since < DEPENDENCY_WAIT_S
    is_looping = len(watch.failed) >= FAILURES_MAX and not may_recover
    return not watch.status.is_converged and (is_stuck or is_looping)


def _report(daemon: Client, watch: _Watch, past: frozenset[str]) -> str:
    name, status, error = watch.service.text("Spec.Name"), watch.status, printable(watch.error)
    task = failure_lines(daemon, watch.service, _failure_states(watch.service), past)
    summary = f"{name} failed to start ({status.running} of {status.desired} running): {error}"
    summary = f"job {name} failed: {error}" if status.is_job else summary
    return "\n".join([summary, *task, *(f"  {it}" for it in remedy_for(error, name))])


def remedy_for(error: str, service: str, *, is_on_no_node: bool = False) -> list[str]:
    """Return the line that suggests a remedy for a task's error, or no line if none is known.

    With `is_on_no_node`, a missing bind source may be created, because that hides no data.
    """
    known = _REMEDIES | ({_MISSING_SOURCE: _CREATE_SOURCE} if is_on_no_node else {})
    remedies = [it for pattern, it in known.items() if re.search(pattern, error, re.IGNORECASE)]
    return [it.format(service=service) for it in remedies[:1]]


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
