"""`hivewire swarm backup`, `backup-key` and `restore`."""

import time
from pathlib import Path

import click

from cluster.client.commands.volume import RECOVERY_PATH, all_copies
from cluster.client.connection.api import Client
from cluster.client.terminal.input_file import input_bytes, input_text
from cluster.client.terminal.options import client
from cluster.client.terminal.output import echo
from cluster.client.terminal.output_file import output_file
from cluster.formats.user_file import BACKUP_BYTES_MAX
from cluster.model.protocol_level import PREVIOUS_LEVEL
from cluster.model.syntax.text import printable

_KEY_HEADER = "Hivewire-Backup-Key"
"""Request header that carries the backup key. See `cluster.api.admin.backups`."""
RECOVERY_WAIT_S = 60.0
"""Limit on the wait for the daemon, which gives up on the missing nodes much sooner."""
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
    type=click.Path(allow_dash=True),
    help="Backup file to read, or - for standard input.",
)
@click.option(
    "--key-file",
    type=click.Path(allow_dash=True),
    help="Read the backup key from a file instead of prompting for it.",
)
@click.option(
    "--advertise-addr",
    default="",
    help="Address advertised to other nodes (IP address or interface name).",
)
def restore(*, file: str, key_file: str | None, advertise_addr: str) -> None:
    """Restore a swarm from a backup.

    This node takes the identity of the manager that wrote the backup. The command is refused while
    a manager of the swarm responds. The join tokens are replaced. Revocations, key rotations and
    volume moves that are newer than the backup are repeated from the surviving nodes. Without one,
    the other nodes are paused, users and laptops are suspended, and the CA is rotated.
    """
    backup_data = input_bytes(file, BACKUP_BYTES_MAX)
    text = input_text(key_file) if key_file else click.prompt("Backup key", hide_input=True)
    key = (text.split() or [""])[-1]  # the file may hold the whole output of `backup`
    node_id = client().post(
        "/hivewire/restore",
        {"advertiseAddr": advertise_addr},
        backup_data,
        headers={_KEY_HEADER: key},
    )
    echo(f"Swarm restored: current node ({node_id.text('')}) is its only manager.")
    print_revocations(client())
    if client().get(f"/nodes/{node_id.text('')}").text("Spec.Availability") == "pause":
        echo(
            "WARNING: this node is paused. A backup contains no volume data: restore the node's "
            "volumes (`hivewire volume ls`) with `hivewire stack restore STACK <FILE` or "
            "`hivewire volume restore VOLUME --node NODE <FILE`, and only then run "
            "`hivewire node update --availability active self`.",
            err=True,
        )
    _print_old_nodes(client(), node_id.text(""))


def _print_old_nodes(daemon: Client, manager: str) -> None:
    """Name the nodes that had another release, which may be too old to reconnect."""
    own = daemon.get(f"/nodes/{manager}").text("Description.Engine.EngineVersion")
    nodes = daemon.get("/nodes").items()
    for node in nodes:
        version = node.text("Description.Engine.EngineVersion")
        if version != own and node.items("Problems"):
            name = node.text("Description.Hostname")
            echo(printable(f"If node {name} still runs {version}, upgrade it."), err=True)
    # COMPAT(0.6): its nodes keep no roster.
    if any(node.number("Description.Engine.ProtocolLevel") == PREVIOUS_LEVEL for node in nodes):
        warn_of_other_copies(daemon)


def warn_of_other_copies(daemon: Client) -> None:
    """Name each unbound copy of a bound volume, because it may be newer than the binding.

    The volume's previous node rejects the replica only if it has learned of the move.
    """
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


def print_revocations(daemon: Client) -> None:
    """Wait for the nodes of a recovered cluster, and print what is left for the operator to do."""
    deadline = time.monotonic() + RECOVERY_WAIT_S
    while daemon.get(RECOVERY_PATH).get("Waiting") and time.monotonic() < deadline:
        time.sleep(POLL_PERIOD_S)
    echo("\nThe join tokens have been replaced.", err=True)
    if commands := [it.text("") for it in daemon.get("/hivewire/revocations").items()]:
        echo("To remove a member of the recovered swarm, run its command:\n", err=True)
        echo("".join(f"    {it}\n" for it in commands), err=True)
    recovery = daemon.get(RECOVERY_PATH)
    if paused := [it.text("") for it in recovery.items("Paused")]:
        echo(
            printable(f"Paused, as no node has reconnected: {', '.join(paused)}. ")
            + "Once the nodes that survive are Ready, run `hivewire node update --availability "
            "active NODE` for each. Remove the others, so that the CA's rotation can finish.",
            err=True,
        )
    if recovery.flag("NewCA"):
        echo(
            "The CA is rotated, as no node can confirm it. If you supplied the root, return to it "
            "with `hivewire swarm ca --rotate --ca-cert FILE --ca-key FILE` afterwards.",
            err=True,
        )
    if recovery.flag("BackupKeyUnconfirmed"):
        echo(
            "No node can confirm that the restored backup key was the latest. Backups use it until "
            "you run `hivewire swarm backup-key --rotate`.",
            err=True,
        )
    if recovery.flag("NewUnlockKey"):
        key = daemon.get("/swarm/unlockkey").text("UnlockKey")
        echo(f"This manager has a new unlock key. Save it before its next restart:\n\n{key}\n")
    if suspended := [it.text("") for it in recovery.items("Suspended")]:
        echo(
            printable(f"Suspended, as no node can confirm their access: {', '.join(suspended)}. ")
            + "Admit a user with `hivewire user add NAME`, and a laptop by repeating its "
            "`network attach` command. Remove the others.",
            err=True,
        )
