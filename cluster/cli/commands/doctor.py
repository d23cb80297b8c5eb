"""`hivewire doctor`: what is wrong with this node, and how to mend it.

The daemon examines itself and its ways to the others. Where none runs, this process looks whether
the machine could join a cluster.
"""

from __future__ import annotations

import click

from cluster.cli.terminal.options import client, format_option
from cluster.cli.terminal.output import Table, echo, show
from cluster.client.errors import EXIT_ERROR, DaemonUnreachableError
from cluster.linux.default_paths import default_data_root

_HEADERS = {"Verdict": "VERDICT", "Node": "NODE", "Check": "CHECK", "Text": "WHAT WAS FOUND"}
_FAILED = "trouble"
_ORDER = ("ok", "warning", _FAILED)
"""What matters most is next to the prompt."""


@click.command()
@format_option
def doctor(style: str) -> None:
    """Find out what is wrong with this node, its managers and its ways to the other nodes.

    Where no daemon runs: whether this machine can join a cluster. Exit code 1: there is trouble.
    """
    try:
        response = client().get("/hivewire/doctor").items()
    except DaemonUnreachableError as error:
        echo(f"{error.format_message()}\nChecking whether one can run here.\n", err=True)
        rows = _check_here()
    else:
        rows = [{name: item.text(name) for name in _HEADERS} for item in response]
    rows.sort(key=lambda row: _ORDER.index(row["Verdict"]))
    show(Table(_HEADERS, rows), style)
    if any(row["Verdict"] == _FAILED for row in rows):
        raise SystemExit(EXIT_ERROR)


def _check_here() -> list[dict[str, str]]:
    # Imports the data plane, which is slow and is needed only without a daemon.
    from cluster.node.doctor.host_checks import check_without_daemon  # noqa: PLC0415

    found = check_without_daemon(default_data_root())
    return [
        {"Verdict": f.verdict.value, "Node": f.node, "Check": f.check, "Text": f.text}
        for f in found
    ]
