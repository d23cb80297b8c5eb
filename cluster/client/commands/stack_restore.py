"""`hivewire stack restore`: shows the manager's plan, sends it the archive, and waits."""

import json
import os
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial

import click

from cluster.client.completion import names_of
from cluster.client.connection.api import Client, segment
from cluster.client.errors import CliError, DaemonUnreachableError
from cluster.client.terminal.options import client
from cluster.client.terminal.output import Table, echo, show
from cluster.client.terminal.transfer import confirm_on_terminal, with_progress
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.volumes.stack_archive import ExportFailedError, StackDecoder, StackManifest
from cluster.model.restore import RestorePhase
from cluster.model.syntax.text import printable
from cluster.model.syntax.units import human_size

_PATH = "/hivewire/stack-restores"
_HEADERS = {
    "Name": "VOLUME",
    "Size": "SIZE",
    "Node": "NODE",
    "Owner": "OWNER",
    "Existing": "EXISTING DATA",
}
_READ_BYTES = 1024 * 1024
_BLOCK_BYTES = 512
POLL_PERIOD_S = 0.2


@click.command()
@click.argument("name", metavar="STACK", shell_complete=names_of("stack"), help="Stack name.")
@click.option(
    "--exclude",
    "excluded",
    multiple=True,
    metavar="NAME",
    help="Leave out a volume, a host path or a replica such as shop_db.3, as the archive names it.",
)
@click.option(
    "--node",
    "nodes",
    multiple=True,
    help="Use only these nodes. Before a deployment, this replaces the archive's constraints.",
)
@click.option(
    "--path",
    "paths",
    multiple=True,
    help="With --force, agree to replace a host path that no deployed service mounts.",
)
@click.option(
    "--keep-images",
    is_flag=True,
    help="Run the data under the current images, instead of those that have written it.",
)
@click.option("-f", "--force", is_flag=True, help="Do not prompt for confirmation.")
def restore(
    *,
    name: str,
    excluded: tuple[str, ...],
    nodes: tuple[str, ...],
    paths: tuple[str, ...],
    keep_images: bool,
    force: bool,
) -> None:
    """Restore a stack's data from the output of `stack export` on standard input.

    The stack may be running, have lost a node, be not deployed yet, or have another name than the
    exported one. Nothing stops until the whole archive is verified on the nodes. The services then
    stop, all volumes are replaced, and the services start again. The replaced data is kept under
    other names.
    """
    if sys.stdin.isatty():
        raise CliError("expected the output of `hivewire stack export`: redirect it with <FILE")
    daemon = client()
    head, manifest = _read_manifest(name)
    query = {
        "stack": name,
        "exclude": json.dumps(excluded),
        "nodes": json.dumps(nodes),
        "keep-images": str(keep_images),
    }
    plan = daemon.post(f"{_PATH}/plan", query, iter([head]))
    _show_plan(name, plan)
    if not force:
        confirm_on_terminal("Continue?")
        paths = tuple(plan.texts("UnmountedPaths"))
    query |= {"plan": plan.text("Fingerprint"), "paths": json.dumps(paths)}
    total_bytes = os.fstat(0).st_size or sum(it.size_bytes for it in manifest.volumes)
    try:
        result = daemon.post(_PATH, query, _archive(head, f"Unpacking {name}", total_bytes))
        _wait(daemon, name, result.text("ID"))
    except DaemonUnreachableError as error:
        raise CliError(
            f"{error.message}\nThe cluster completes the restore, or changes nothing. To be sure "
            "of the result, run it again."
        ) from error
    if not plan.items("Copies"):
        echo(f"Restored {name}, which has no volumes.")
        return
    echo(f"Restored {name}." if plan.items("Stages") else f"Restored {name}. Deploy it now.")
    for kept in result.items("Kept"):
        echo(printable(f"The replaced data is in {kept.text('Name')} on node {kept.text('Node')}."))
    echo("Run `hivewire swarm backup FILE`: an older backup may bind the tasks to other nodes.")


def _read_manifest(stack: str) -> tuple[bytes, StackManifest]:
    """Return the bytes of standard input up to the end of the manifest, and the manifest."""
    decoder, head = StackDecoder(), bytearray()
    try:
        while decoder.manifest is None:
            if not (block := sys.stdin.buffer.read(_BLOCK_BYTES)):
                decoder.finish()
            head += block
            decoder.feed_untrusted(block)
    except ValueError as error:
        cause = "its export has failed: " if isinstance(error, ExportFailedError) else ""
        raise CliError(
            f"failed to restore stack {stack}: {cause}{printable(str(error))}\nNothing was changed."
        ) from error
    return bytes(head), decoder.manifest


def _archive(head: bytes, label: str, total_bytes: int) -> Iterator[bytes]:
    yield head
    chunks = iter(partial(sys.stdin.buffer.read, _READ_BYTES), b"")
    yield from with_progress(chunks, label, total_bytes)


def _show_plan(name: str, plan: JsonObject) -> None:
    try:
        moment = f"{datetime.fromtimestamp(plan.number('ExportedAt'), UTC):%Y-%m-%d %H:%M:%S} UTC"
    except ValueError, OverflowError, OSError:
        moment = "an unknown time"
    echo(f"Restoring {name} from the export of {plan.text('Stack')} at {moment}:")
    show(Table(_HEADERS, [_row(it) for it in plan.items("Copies")]), "")
    stages = [", ".join(it.texts("Services")) for it in plan.items("Stages")]
    if stages:
        echo(f"The services stop in this order, and start in reverse: {'; '.join(stages)}.")
    for service, image in plan.fields("Images").items():
        echo(printable(f"{service} returns to {image}, which has written its data."))
    for path in plan.texts("UnmountedPaths"):
        echo(printable(f"WARNING: only the archive names the host path {path}."), err=True)
    for note in plan.texts("Notes"):
        echo(printable(note))


def _row(copy: JsonObject) -> dict[str, str]:
    name, resolved = copy.text("Name"), copy.text("ResolvedPath")
    return {
        "Name": name if resolved in ("", name) else f"{name} -> {resolved}",
        "Size": human_size(copy.number("Size")),
        "Node": copy.text("Node"),
        "Owner": ",".join(copy.texts("Owners")),
        "Existing": "renamed and kept" if copy.flag("Exists") else "none",
    }


def _wait(daemon: Client, stack: str, restore_id: str) -> None:
    """Print the steps of a committed restore until its end."""
    echo("The archive is verified. From here on, the restore does not need this command.")
    shown = ""
    while True:
        state = daemon.get(f"{_PATH}/{segment(restore_id)}")
        phase, error = state.text("Phase"), state.text("Error")
        if phase == RestorePhase.ABORTED:
            error = "a later restore has taken its place"
        if phase in (RestorePhase.DONE, RestorePhase.ABORTED):
            if error:
                raise CliError(f"failed to restore stack {stack}: {printable(error)}")
            return
        status = "; ".join(filter(None, (state.text("Status"), error)))
        if status and status != shown:
            echo(printable(status))
            shown = status
        time.sleep(POLL_PERIOD_S)
