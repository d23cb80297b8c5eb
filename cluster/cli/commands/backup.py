"""`hivewire swarm backup` and `restore`: a whole cluster in one file."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import BinaryIO, TextIO

import click

from cluster.cli.terminal.options import client
from cluster.cli.terminal.output import echo
from cluster.linux.atomic_file import write_private

_KEY_HEADER = "Hivewire-Backup-Key"
"""See `cluster.api.admin.backups`."""


@click.command()
@click.argument("file", metavar="FILE|-", type=click.Path(path_type=Path, allow_dash=True))
@click.option("-q", "--quiet", is_flag=True, help="Do not print the key.")
def backup(*, file: Path, quiet: bool) -> None:
    """Write all of the cluster to a sealed file: state, keys, secrets, and this manager."""
    daemon = client()
    with daemon.stream("/hivewire/backup") as response:
        archive = response.read()
    if str(file) == "-":
        sys.stdout.buffer.write(archive)
    else:
        write_private(file.absolute(), archive)
    if not quiet:
        key = daemon.get("/hivewire/backup/key").text("Key")
        echo(f"The backup opens with this key alone. Keep it elsewhere:\n\n{key}", err=True)


@click.command("backup-key")
@click.option("--rotate", is_flag=True, help="Generate a new key for future backups.")
def backup_key(*, rotate: bool) -> None:
    """Print the key that this cluster's backups open with."""
    if rotate:
        echo(client().post("/hivewire/backup/key/rotate").text("Key"))
        echo("Save this key. Existing backups still require the previous key.", err=True)
    else:
        echo(client().get("/hivewire/backup/key").text("Key"))


@click.command()
@click.argument("file", metavar="FILE|-", type=click.File("rb"))
@click.option("--key-file", type=click.File("r"), help="Holds the key. [it is asked for]")
@click.option("--advertise-addr", default="", help="Address that other nodes use: IP, interface.")
def restore(*, file: BinaryIO, key_file: TextIO | None, advertise_addr: str) -> None:
    """Make this node the manager that a backup was made of; the old one must be gone."""
    text = key_file.read() if key_file else click.prompt("Key of the backup", hide_input=True)
    key = (text.split() or [""])[-1]  # all that `backup` printed may be there
    node_id = client().post(
        "/hivewire/restore",
        {"advertiseAddr": advertise_addr},
        file.read(),
        headers={_KEY_HEADER: key},
    )
    echo(f"Swarm restored: current node ({node_id.text('')}) is its only manager.")
    if client().get(f"/nodes/{node_id.text('')}").text("Spec.Availability") == "pause":
        echo(
            "WARNING: this node is paused. A backup contains no volume data: restore the node's "
            "volumes (`hivewire volume ls`), then run "
            "`hivewire node update --availability active self`.",
            err=True,
        )
