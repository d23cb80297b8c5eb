"""`hivewire doctor`: diagnoses problems and suggests fixes.

The daemon checks its host and its connectivity to other nodes. If no daemon is running, this
process checks whether the host meets the requirements for a node.
"""

from __future__ import annotations

import sys

import click

from cluster.client.errors import EXIT_ERROR, DaemonUnreachableError
from cluster.linux.default_paths import default_data_root
from cluster.terminal.options import client, context_name, format_option
from cluster.terminal.output import Table, echo, show

_HEADERS = {"Severity": "SEVERITY", "Node": "NODE", "Check": "CHECK", "Text": "FINDING"}
_FAILED = "error"
_ORDER = ("ok", "warning", _FAILED)
"""Sort order of findings. The most severe are printed last, next to the prompt."""


@click.command()
@format_option
def doctor(style: str) -> None:
    """Diagnose problems with this node and the cluster.

    Checks the host, the managers, and the network paths to the other nodes, and lists the problems
    of nodes and services. Only a manager knows all of them. If no daemon is running, checks whether
    this host can join a swarm. Exits with code 1 if it finds an error.
    """
    try:
        response = client().get("/hivewire/doctor").items()
    except DaemonUnreachableError as error:
        if context_name() or sys.platform != "linux":  # this host is not meant to be a node
            raise
        echo(f"{error.format_message()}\nChecking this host's requirements instead.\n", err=True)
        rows = _check_here()
    else:
        rows = [{name: item.text(name) for name in _HEADERS} for item in response]
    rows.sort(key=lambda row: _ORDER.index(row["Severity"]))
    show(Table(_HEADERS, rows), style)
    if any(row["Severity"] == _FAILED for row in rows):
        raise SystemExit(EXIT_ERROR)


def _check_here() -> list[dict[str, str]]:
    # Imports the data plane, which is slow and is needed only without a daemon.
    from cluster.node.doctor.host_checks import check_without_daemon  # noqa: PLC0415

    found = check_without_daemon(default_data_root())
    return [
        {"Severity": f.severity.value, "Node": f.node, "Check": f.check, "Text": f.text}
        for f in found
    ]
