"""Describes the task that made a deployment fail, with its error, last log lines and remedy.

Invariant: a task and its node are untrusted. The description has a limited size, and contains no
control characters other than the line breaks between its own lines.
"""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import islice

from cluster.cli.terminal.logs import read_frames
from cluster.cli.terminal.service_status import slot_of
from cluster.cli.terminal.service_watch import Failure, ServiceWatch, Verdict
from cluster.client.api import Client, segment
from cluster.client.errors import CliError
from cluster.client.json_object import JsonObject
from cluster.model.syntax.text import loggable

LOG_LINES_MAX = 10
LOG_TIMEOUT_S = 10.0
"""Time for which to wait for a log line from the task's node."""
_CONTROL_SEQUENCE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")
"""Colors and cursor movements (ECMA-48, 5.4), which would leave their parameters as text."""


def failure_lines(daemon: Client, watch: ServiceWatch, failure: Failure) -> list[str]:
    """Return indented lines about the service's task that failed last, if any, and the remedy.

    A request that fails only shortens the result, so that it cannot hide the deployment's error.
    """
    service = watch.service
    tasks: list[JsonObject] = []
    with suppress(CliError):
        # After a rollback, the failed task is not among those that the watch observes.
        tasks = daemon.get("/tasks", {"filters": {"service": [service.text("ID")]}}).items()
    last = watch.last_failed_task(tasks)
    lines = _task_lines(daemon, service, last) if last else []
    cause = failure.task or last or JsonObject(None)
    return [*lines, f"  {_remedy(failure.verdict, cause, service.text('Spec.Name'))}"]


def _remedy(verdict: Verdict, task: JsonObject, service: str) -> str:
    from cluster.model import problems  # noqa: PLC0415  (it would slow down every command's start)

    if verdict is Verdict.SERVER_COMPLETED:
        return problems.problem("server-completed", "", service=service, replica="").remedy
    if task.text("Status.State") == "complete":
        return problems.CLEAN_EXIT_REMEDY
    is_pending = verdict is Verdict.UNSCHEDULABLE
    return problems.task_remedy(task.text("Status.Reason"), service, is_pending=is_pending)


def _task_lines(daemon: Client, service: JsonObject, task: JsonObject) -> list[str]:
    lines: list[str] = []
    with suppress(CliError):
        node = daemon.find(f"/nodes/{segment(task.text('NodeID'))}") or JsonObject(None)
        name = f"{service.text('Spec.Name')}.{slot_of(service, task)}"
        error = task.text("Status.Err") or task.text("Status.State")
        lines.append(f"  task {name} on {node.text('Description.Hostname')}: {error}")
        query = {"stdout": "1", "stderr": "1", "frames": "1", "tail": str(LOG_LINES_MAX)}
        path = f"/tasks/{segment(task.text('ID'))}/logs"
        with daemon.with_timeout(LOG_TIMEOUT_S).stream(path, query) as response:
            for _, data in islice(read_frames(response), LOG_LINES_MAX):
                lines.append(f"    | {data.decode(errors='replace')}")
    return [inert_line(line) for line in lines]


def inert_line(text: str) -> str:
    """Return untrusted text as one line of limited length that cannot control a terminal."""
    return loggable(_CONTROL_SEQUENCE.sub("", text)).rstrip()
