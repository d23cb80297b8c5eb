"""`hivewire service rebalance`: spreads a service's replicas evenly across nodes."""

from __future__ import annotations

import time

import click

from cluster.cli.terminal.options import client, detach_options
from cluster.cli.terminal.output import echo
from cluster.cli.terminal.progress import POLL_PERIOD_S
from cluster.client.api import Client, segment
from cluster.client.errors import CliError, for_each
from cluster.client.json_object import JsonObject


@click.command()
@click.argument(
    "names", nargs=-1, required=True, metavar="SERVICE...", help="Service names or IDs."
)
@click.option("--dry-run", is_flag=True, help="Print the planned moves without starting them.")
@detach_options
def rebalance(*, names: tuple[str, ...], dry_run: bool, detach: bool, quiet: bool) -> None:
    """Spread the replicas of one or more services evenly across the eligible nodes.

    Replicas are moved only from nodes that run more than their share. The moves follow the
    service's --update-order and --update-parallelism settings.
    """
    daemon = client()

    def rebalance_one(name: str) -> None:
        path = f"/hivewire/services/{segment(name)}/rebalance"
        plan = daemon.post(path, {"dryRun": "1"} if dry_run else None)
        moves = plan.at("Moves").items()
        lines = [
            f"{name}.{it.number('Slot')}: {it.text('From')} -> {it.text('To')}" for it in moves
        ]
        if not quiet:
            echo("\n".join(lines) or f"{name}: nothing to move")
        if moves and not dry_run and not detach:
            _wait(daemon, name, moves, plan.number("Timeout") / 1e9)

    for_each(names, rebalance_one)


def _wait(daemon: Client, name: str, moves: list[JsonObject], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    old, slots = {it.text("TaskID") for it in moves}, {it.number("Slot") for it in moves}
    query = {"filters": {"service": [name], "desired-state": ["ready", "running"]}}
    while any(
        task.text("ID") in old or task.text("Status.State") != "running"
        for task in daemon.get("/tasks", query).items()
        if task.number("Slot") in slots
    ):
        if time.monotonic() > deadline:
            raise CliError(
                f"failed to rebalance service {name}: some tasks did not move within "
                f"{timeout_s:g} s. See `hivewire service ps --no-trunc {name}`"
            )
        time.sleep(POLL_PERIOD_S)
