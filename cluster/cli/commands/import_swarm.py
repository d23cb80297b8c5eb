"""`hivewire import`: reads a Docker Swarm, and writes the files that create the same here."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import click

from cluster.cli.terminal.output import echo
from cluster.client.api import Client, segment
from cluster.client.endpoint import resolve_host
from cluster.client.errors import ApiError, CliError, DaemonUnreachableError
from cluster.linux.atomic_file import write_private
from cluster.migration.bundle import GUIDE, SCRIPT, ImportBundle, bundle_untrusted
from cluster.model.errors import ClusterError

_KINDS = ("swarm", "nodes", "services", "networks", "secrets", "configs")
_DOCKER = "unix:///var/run/docker.sock"
_TIMEOUT_S = 60.0


@click.command("import")
@click.option(
    "--from",
    "host",
    default="",
    metavar="HOST",
    help=f"Docker's API on a manager; else --host, --context, or {_DOCKER}.",
)
@click.option("--side-by-side", is_flag=True, help="The Swarm keeps running on the same machines.")
@click.option(
    "--port-offset",
    type=click.IntRange(0, 65534),
    default=0,
    metavar="N",
    help="Add N to every published port, to try services while the Swarm serves.",
)
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
def import_swarm(*, host: str, side_by_side: bool, port_offset: int, directory: Path) -> None:
    """Write a Docker Swarm's services as stack files, and list what will differ.

    DIRECTORY gets a file for each stack, the configs, a script that creates everything, and a
    README with the steps. The Swarm is only read, and no hivewire daemon is needed.
    """
    # The environment does not count: it may name the new cluster already.
    chosen = click.get_current_context().find_root().params
    context = "" if chosen["context"] == "default" else chosen["context"]
    host, certificates = resolve_host(
        host or chosen["host"] or ("" if context else _DOCKER), context
    )
    try:
        # No version: an older Docker refuses ours, and without one it speaks its own.
        responses = _read(Client(host, certificates, timeout_s=_TIMEOUT_S, prefix=""))
        bundle = bundle_untrusted(responses, port_offset=port_offset, is_side_by_side=side_by_side)
    except DaemonUnreachableError as error:
        raise DaemonUnreachableError(
            f"Cannot read Docker at {host} ({error.__cause__ or error}). Run this on a manager of "
            "the Swarm, as root or in the group docker, or name a manager with --from."
        ) from None
    except (ClusterError, ValueError) as error:
        raise CliError(f"{host} does not answer as a Docker Swarm does: {error}") from None
    try:
        _write(bundle, directory)
    except OSError as error:
        raise CliError(f"cannot write to {directory}: {error.strerror}") from None
    for note in sorted(bundle.notes, key=lambda note: note.is_blocking):
        echo(f"{'REFUSED' if note.is_blocking else 'differs'}  {note.subject}: {note.text}")
    stacks = ", ".join(sorted(path.name for path in directory.glob("*.yml"))) or "no stack file"
    echo(f"Wrote {stacks}. Next: follow {directory / GUIDE}")


def _read(docker: Client) -> dict[str, object]:
    responses = {kind: docker.get(f"/{kind}") for kind in _KINDS}
    networks = responses["networks"].items()
    targets = {
        attachment.text("Target")
        for service in responses["services"].items()
        for path in ("Spec.TaskTemplate.Networks", "Spec.Networks")
        for attachment in service.items(path)
    }
    # Services know `host` and `bridge` by ids that the list of networks does not have.
    for target in sorted(targets - {network.text("Id") for network in networks}):
        with suppress(ApiError):  # the review names the service
            networks.append(docker.get(f"/networks/{segment(target)}"))
    found = {kind: response.raw() for kind, response in responses.items()}
    return {**found, "networks": [network.raw() for network in networks]}


def _write(bundle: ImportBundle, directory: Path) -> None:
    """Write the files for their owner only: environments and configs hold passwords."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if any(directory.iterdir()):
        raise CliError(f"{directory} is not empty: name a new directory")
    for name in ("configs", "secrets"):
        (directory / name).mkdir(mode=0o700)
    for path in sorted(bundle.files):  # `a` before `a.next`, which is its temporary name
        write_private(directory / path, bundle.files[path])
    (directory / SCRIPT).chmod(0o700)
