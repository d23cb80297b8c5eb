"""`hivewire volume`: this node's volumes, and the cluster's volume bindings."""

from __future__ import annotations

import click

from cluster.cli.client import Client, segment
from cluster.cli.document import Document
from cluster.cli.failure import Failure, for_each
from cluster.cli.options import client, format_option, list_options
from cluster.cli.output import Table, show, show_objects
from cluster.cli.values import filters as parse_filters
from cluster.cli.values import key_values
from cluster.model.text import printable

_HEADERS = {"Driver": "DRIVER", "Name": "VOLUME NAME"}
_CLUSTER_HEADERS = {**_HEADERS, "Node": "NODE", "Owner": "OWNER", "Status": "STATUS"}
BINDINGS_PATH = "/hivewire/volume-bindings"


@click.group()
def volume() -> None:
    """Manage volumes. Except for ls and release, commands act on this node."""


@volume.command("ls")
@click.option("--local", is_flag=True, help="List only this node's volumes; implied by --quiet.")
@list_options
def list_volumes(
    *, local: bool, filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool
) -> None:
    """List the cluster's volumes with node and owner; on a worker, only its own."""
    del no_trunc  # names are shown whole
    daemon = client()
    volumes = daemon.get("/volumes", {"filters": parse_filters(filters)}).items("Volumes")
    # Bare names are passed to `volume rm`, which acts on this node.
    if local or quiet or not (swarm := daemon.get("/info").at("Swarm")).flag("ControlAvailable"):
        show(Table(_HEADERS, [_row(item) for item in volumes]), style, quiet=quiet)
    else:
        rows = _cluster_rows(daemon, swarm.text("NodeID"), volumes, filters)
        show(Table(_CLUSTER_HEADERS, rows), style)


def _cluster_rows(
    daemon: Client, own_id: str, own_volumes: list[Document], filters: tuple[str, ...]
) -> list[dict[str, str]]:
    """Join the volumes that the nodes report with the managers' bindings."""
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for node in daemon.get("/nodes").items():
        node_id = node.text("ID")
        name = node.text("Spec.Name") or node.text("Description.Hostname")
        for item in own_volumes if node_id == own_id else _remote_volumes(daemon, node, filters):
            details = {"Node": name, "Owner": "", "Status": "not bound"}
            rows[item.text("Name"), node_id] = _row(item) | details
    for binding in daemon.get(BINDINGS_PATH).items():
        key, state = (binding.text("Name"), binding.text("NodeID")), binding.text("NodeState")
        if filters and key not in rows:  # only a volume's node can evaluate filters
            continue
        details = {"Driver": "local", "Node": binding.text("Node"), "Owner": ""}
        row = rows.setdefault(key, _row(binding) | details)
        row["Owner"] = ",".join(filter(None, (row["Owner"], binding.text("Owner"))))
        row["Status"] = "bound" if state == "ready" else f"bound, node {state}"
    return sorted(rows.values(), key=lambda row: (row["Name"], row["Node"]))


def _remote_volumes(daemon: Client, node: Document, filters: tuple[str, ...]) -> list[Document]:
    """Return another node's volumes, or print a warning if it cannot be reached."""
    state = node.text("Status.State")
    cause = f"it is {state}"
    if state == "ready":
        path = f"/hivewire/nodes/{segment(node.text('ID'))}/volumes"
        try:
            return daemon.get(path, {"filters": parse_filters(filters)}).items("Volumes")
        except Failure as error:
            cause = str(error)
    name = node.text("Description.Hostname")
    click.echo(printable(f"WARNING: failed to list all volumes of node {name}: {cause}"), err=True)
    return []


@volume.command()
@click.argument("name", metavar="VOLUME")
@click.option("--node", default="", help="Name or ID of the node; required if several have VOLUME.")
@click.option("-f", "--force", is_flag=True, help="Do not ask for confirmation.")
def release(*, name: str, node: str, force: bool) -> None:
    """Let a volume's owners start on another node, without their data. Deletes no files."""
    daemon = client()
    bindings = [it for it in daemon.get(BINDINGS_PATH).items() if it.text("Name") == name]
    if node:
        by_id = [it for it in bindings if it.text("NodeID") == node]
        bindings = by_id or [it for it in bindings if it.text("Node") == node]
    nodes = {it.text("NodeID"): it.text("Node") for it in bindings}
    if not nodes:
        raise Failure(f"volume {name} is not bound to {node or 'a node'}: see `hivewire volume ls`")
    if len(nodes) > 1:
        choices = ", ".join(f"{hostname} ({node_id})" for node_id, hostname in nodes.items())
        raise Failure(f"volume {name} is bound to several nodes: {choices}. Choose one with --node")
    [(node_id, hostname)] = nodes.items()
    if not force:
        owners = ", ".join(it.text("Owner") for it in bindings)
        click.confirm(
            f"{owners} may then start on another node with an empty or outdated volume. "
            f"Release volume {name} on node {hostname}?",
            abort=True,
        )
    daemon.delete(BINDINGS_PATH, {"volume": name, "node": node_id})
    click.echo(name)


def _row(item: Document) -> dict[str, str]:
    labels = item.fields("Labels")
    return {
        "ID": item.text("Name"),
        "Name": item.text("Name"),
        "Driver": item.text("Driver"),
        "Scope": item.text("Scope"),
        "Mountpoint": item.text("Mountpoint"),
        "Labels": ",".join(f"{name}={value}" for name, value in labels.items()),
    }


@volume.command()
@click.argument("name", default="")
@click.option("-d", "--driver", default="local", show_default=True)
@click.option("--label", "labels", multiple=True, metavar="KEY=VALUE")
@click.option(
    "-o", "--opt", "options", multiple=True, metavar="KEY=VALUE",
    help="type, device and o, as mount(8) has them: for NFS, memory, or a folder (o=bind).",
)  # fmt: skip
def create(*, name: str, driver: str, labels: tuple[str, ...], options: tuple[str, ...]) -> None:
    """Create a volume and print its name; without NAME it gets a random one."""
    answer = client().post("/volumes/create", body={
        "Name": name,
        "Driver": driver,
        "DriverOpts": key_values(options),
        "Labels": key_values(labels),
    })  # fmt: skip
    click.echo(answer.text("Name"))


@volume.command()
@click.argument("names", nargs=-1, required=True, metavar="VOLUME...")
@format_option
def inspect(*, names: tuple[str, ...], style: str) -> None:
    """Show everything about volumes."""
    daemon = client()
    show_objects([daemon.get(f"/volumes/{segment(name)}") for name in names], style)


@volume.command("rm")
@click.argument("names", nargs=-1, required=True, metavar="VOLUME...")
@click.option("-f", "--force", is_flag=True, help="No error for a volume that does not exist.")
def remove(*, names: tuple[str, ...], force: bool) -> None:
    """Delete volumes that no task has, with all their files."""
    daemon = client()

    def delete(name: str) -> None:
        daemon.delete(f"/volumes/{segment(name)}", {"force": "true"} if force else None)
        click.echo(name)

    for_each(names, delete)


@volume.command()
@click.option("-a", "--all", "is_all", is_flag=True, help="Those with names, too.")
@click.option("-f", "--force", is_flag=True, help="Do not ask.")
def prune(*, is_all: bool, force: bool) -> None:
    """Delete the volumes that no task has and nobody named."""
    kind = "all volumes" if is_all else "all volumes without a name"
    if not force:
        click.confirm(f"Delete {kind} that no task has?", abort=True)
    query = {"filters": {"all": ["true"]}} if is_all else None
    deleted = client().post("/volumes/prune", query)
    if names := deleted.texts("VolumesDeleted"):
        click.echo("Deleted Volumes:\n" + "\n".join(names))
    click.echo(f"Total reclaimed space: {deleted.number('SpaceReclaimed')} bytes")
