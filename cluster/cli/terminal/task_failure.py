"""Describes the task that made a deployment fail, with its error and its last log lines.

Invariant: a task and its node are untrusted. The description has a limited size, and contains no
control characters other than the line breaks between its own lines.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from itertools import islice

from cluster.cli.terminal.logs import read_frames
from cluster.cli.terminal.service_status import slot_of
from cluster.client.api import Client, segment
from cluster.client.errors import CliError
from cluster.client.json_object import JsonObject
from cluster.model.syntax.text import loggable

LOG_LINES_MAX = 10
LOG_TIMEOUT_S = 10.0
"""Time for which to wait for a log line from the task's node."""
_CONTROL_SEQUENCE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")
"""Colors and cursor movements (ECMA-48, 5.4), which would leave their parameters as text."""


def failure_lines(
    daemon: Client, service: JsonObject, states: Collection[str], past: Collection[str]
) -> list[str]:
    """Return indented lines about the service's task that failed last, or none if there is none.

    A request that fails only shortens the result, so that it cannot hide the deployment's error.

    Args:
        daemon: Client for a manager.
        states: The task states that count as a failure.
        past: IDs of tasks that failed before the deployment.
    """
    lines: list[str] = []
    with suppress(CliError):
        tasks = daemon.get("/tasks", {"filters": {"service": [service.text("ID")]}}).items()
        failed = [t for t in tasks if t.text("Status.State") in states and t.text("ID") not in past]
        if not failed:
            return []
        task = max(failed, key=lambda it: it.text("Status.Timestamp"))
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
