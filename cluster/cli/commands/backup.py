"""`hivewire swarm backup`, `backup-key` and `restore`."""

from __future__ import annotations

import time
from pathlib import Path
from typing import BinaryIO, TextIO

import click

from cluster.cli.commands.volume import BINDINGS_PATH, all_copies
from cluster.client.api import Client
from cluster.model.syntax.text import printable
from cluster.terminal.options import client
from cluster.terminal.output import echo
from cluster.terminal.output_file import output_file

_KEY_HEADER = "Hivewire-Backup-Key"
"""Request header that carries the backup key. See `cluster.api.admin.backups`."""
RECONNECT_WAIT_S = 15.0
POLL_PERIOD_S = 0.5


@click.command()
@click.argument(
    "file",
    metavar="FILE|-",
    type=click.Path(path_type=Path, allow_dash=True),
    help="File to write, or - for standard output.",
)
@click.option("-q", "--quiet", is_flag=True, help="Do not print the backup key.")
def backup(*, file: Path, quiet: bool) -> None:
    """Write an encrypted backup of the swarm to a file.

    The backup contains the cluster state, keys, secrets and this manager's identity. It does not
    contain volume data.
    """
    daemon = client()
    with daemon.stream("/hivewire/backup") as response:
        archive = response.read()
    with output_file(None if str(file) == "-" else file) as output:
        output.write(archive)
    if not quiet:
        key = daemon.get("/hivewire/backup/key").text("Key")
        echo(
            f"Restoring requires this key. Store it separately from the backup:\n\n{key}", err=True
        )


@click.command("backup-key")
@click.option("--rotate", is_flag=True, help="Generate a new key for future backups.")
def backup_key(*, rotate: bool) -> None:
    """Display or rotate the key that encrypts the swarm's backups."""
    if rotate:
        echo(client().post("/hivewire/backup/key/rotate").text("Key"))
        echo("Save this key. Existing backups still require the previous key.", err=True)
    else:
        echo(client().get("/hivewire/backup/key").text("Key"))


@click.command()
@click.argument(
    "file",
    metavar="FILE|-",
    type=click.File("rb"),
    help="Backup file to read, or - for standard input.",
)
@click.option(
    "--key-file",
    type=click.File("r"),
    help="Read the backup key from a file instead of prompting for it.",
)
@click.option(
    "--advertise-addr",
    default="",
    help="Address advertised to other nodes (IP address or interface name).",
)
def restore(*, file: BinaryIO, key_file: TextIO | None, advertise_addr: str) -> None:
    """Restore a swarm from a backup.

    This node takes the identity of the manager that wrote the backup. That manager must no longer
    be running. The join tokens are replaced, and the command lists the users, nodes and guests
    that have access again.
    """
    text = key_file.read() if key_file else click.prompt("Backup key", hide_input=True)
    key = (text.split() or [""])[-1]  # the file may hold the whole output of `backup`
    node_id = client().post(
        "/hivewire/restore",
        {"advertiseAddr": advertise_addr},
        file.read(),
        headers={_KEY_HEADER: key},
    )
    echo(f"Swarm restored: current node ({node_id.text('')}) is its only manager.")
    print_revocations(client())
    if client().get(f"/nodes/{node_id.text('')}").text("Spec.Availability") == "pause":
        echo(
            "WARNING: this node is paused. A backup contains no volume data: restore the node's "
            "volumes (`hivewire volume ls`), then run "
            "`hivewire node update --availability active self`.",
            err=True,
        )
    warn_of_other_copies(client())


def warn_of_other_copies(daemon: Client) -> None:
    """Name each unbound copy of a bound volume, because it may be newer than the binding.

    The volume's previous node rejects the replica only if it has learned of the move.
    """
    if not daemon.get(BINDINGS_PATH).items():
        return
    deadline = time.monotonic() + RECONNECT_WAIT_S
    while _awaits_nodes(daemon) and time.monotonic() < deadline:
        time.sleep(POLL_PERIOD_S)
    copies = all_copies(daemon)
    bound = {it["Name"]: it["Node"] for it in copies if it["Owner"]}
    for it in copies:
        if (name := it["Name"]) in bound and not it["Owner"]:
            warning = (
                f"WARNING: volume {name} is bound to {bound[name]}, but {it['Node']} has a copy. "
                "If you moved or restored it there after the backup, scale its services to 0 now, "
                f"and run `hivewire volume export {name} --from {it['NodeID']} >data.tar && "
                f"hivewire volume restore {name} --node {it['NodeID']} <data.tar`"
            )
            echo(printable(warning), err=True)


def _awaits_nodes(daemon: Client) -> bool:
    nodes = daemon.get("/nodes").items()
    return any(it.text("Kind") == "no-report" for node in nodes for it in node.items("Problems"))


def print_revocations(daemon: Client) -> None:
    """Print the credentials that a recovered cluster accepts, as the commands that revoke them."""
    echo(
        "\nThe join tokens have been replaced. Any other revocation or rotation that is newer than "
        "the recovered state has been undone. Repeat those that apply:\n",
        err=True,
    )
    for command in daemon.get("/hivewire/revocations").items():
        echo(f"    {command.text('')}", err=True)
