"""`hivewire volume`: manages volumes, moves them between nodes, and exports and restores them.

A replica that uses a volume is bound to the node that stores the volume, and runs only there. The
`ls`, `move`, `restore` and `release` commands show and change these bindings.
"""

import os
import sys
from collections.abc import Iterable
from contextlib import closing

import click

from cluster.client.commands.exports import check_output, export_volume, max_pause_option
from cluster.client.completion import names_of
from cluster.client.connection.api import Client, segment
from cluster.client.errors import CliError, DaemonUnreachableError, for_each
from cluster.client.terminal.options import client, format_option, list_options
from cluster.client.terminal.output import (
    Bar,
    DrawBars,
    Table,
    echo,
    progress_display,
    show,
    show_objects,
    time_fields,
)
from cluster.client.terminal.transfer import confirm_on_terminal, transfer_bar, with_progress
from cluster.client.terminal.values import filters as parse_filters
from cluster.client.terminal.values import key_values
from cluster.formats.engine_api.json_object import JsonObject, decode
from cluster.formats.volumes.record import EXTENT_BYTES_MAX
from cluster.model.syntax.text import printable
from cluster.model.syntax.units import human_size

_HEADERS = {"Driver": "DRIVER", "Name": "VOLUME NAME"}
_CLUSTER_HEADERS = {
    **_HEADERS,
    "Node": "NODE",
    "Owner": "OWNER",
    "Exported": "LAST EXPORT",
    "Status": "STATUS",  # scripts match it at the end of a row
}
BINDINGS_PATH = "/hivewire/volume-bindings"
RECOVERY_PATH = "/hivewire/backup/recovery"
_STALE_PATH = "/hivewire/stale-volumes"
_RESTORES_PATH = "/hivewire/volume-restores"
_MOVE_WAS_CUT = (
    "lost the connection to the manager during the volume move: run `hivewire volume ls` to "
    "see which node has the volume"
)
_source_option = click.option(
    "--from",
    "source",
    default="",
    metavar="NODE",
    help="Node that has the volume now. Required if several nodes have one with this name.",
)


@click.group()
def volume() -> None:
    """Manage volumes.

    The ls, move, export, restore and release commands act on the whole cluster. The others act on
    the current node.
    """


@volume.command("ls")
@click.option("--local", is_flag=True, help="List only this node's volumes. Implied by --quiet.")
@list_options
def list_volumes(
    *, local: bool, filters: tuple[str, ...], style: str, quiet: bool, no_trunc: bool
) -> None:
    """List volumes.

    On a manager, lists the volumes of all nodes, each with its node and the service or replica that
    owns it, and the age of its last export. On a worker, lists only the worker's own volumes.
    """
    del no_trunc  # names are never truncated
    daemon = client()
    volumes = daemon.get("/volumes", {"filters": parse_filters(filters)}).items("Volumes")
    # Bare names are passed to `volume rm`, which acts on this node.
    if local or quiet or not (swarm := daemon.get("/info").at("Swarm")).flag("ControlAvailable"):
        show(Table(_HEADERS, [_row(item) for item in volumes]), style, quiet=quiet)
    else:
        rows = _cluster_rows(daemon, swarm.text("NodeID"), volumes, filters)
        show(Table(_CLUSTER_HEADERS, rows), style)


def _cluster_rows(
    daemon: Client, own_id: str, own_volumes: list[JsonObject], filters: tuple[str, ...]
) -> list[dict[str, str]]:
    """Join the volumes that the nodes report with the managers' bindings.

    A row's `Status` is for display, and its `Binding` is the code for decisions.
    """
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for node in daemon.get("/nodes").items():
        node_id = node.text("ID")
        name = node.text("Spec.Name") or node.text("Description.Hostname")
        for item in own_volumes if node_id == own_id else _remote_volumes(daemon, node, filters):
            tasks = item.texts("Status.AnonymousVolumeOf")
            status = "anonymous" if tasks else "not bound"
            details = {"Node": name, "Owner": ",".join(tasks), "Status": status, "Binding": "none"}
            rows[item.text("Name"), node_id] = _row(item) | details
    for copy in daemon.get(_STALE_PATH).items():
        key = (copy.text("Name"), copy.text("NodeID"))
        if key in rows or not filters:
            details = {"Driver": "local", "Node": copy.text("Node"), "Owner": ""}
            rows.setdefault(key, _row(copy) | details).update(Status="stale copy", Binding="stale")
    bound: set[tuple[str, str]] = set()
    for binding in daemon.get(BINDINGS_PATH).items():
        key, state = (binding.text("Name"), binding.text("NodeID")), binding.text("NodeState")
        if filters and key not in rows:  # only a volume's node can evaluate filters
            continue
        details = {"Driver": "local", "Node": binding.text("Node"), "Owner": ""}
        row = rows.setdefault(key, _row(binding) | details)
        others = row["Owner"] if key in bound else ""  # a replica takes the place of its tasks
        bound.add(key)
        row["Owner"] = ",".join(filter(None, (others, binding.text("Owner"))))
        row["Status"] = "bound" if state == "ready" else f"bound, node {state}"
        row["Binding"] = "lost" if state == "removed" else "bound"
        if binding.flag("Moving"):
            row["Status"] += ", moving"
        if exported_at := max(row.get("ExportedAt", ""), binding.text("ExportedAt")):
            row |= time_fields("Exported", exported_at)
        row.setdefault("Exported", "never")
    for (_, node_id), row in rows.items():
        row["NodeID"] = node_id
        row.setdefault("Exported", "")
        row.setdefault("ExportedAt", "")
    return sorted(rows.values(), key=lambda row: (row["Name"], row["Node"]))


def _remote_volumes(daemon: Client, node: JsonObject, filters: tuple[str, ...]) -> list[JsonObject]:
    """Return another node's volumes, or print a warning if it cannot be reached."""
    state = node.text("Status.State")
    cause = f"it is {state}"
    if state == "ready":
        path = f"/hivewire/nodes/{segment(node.text('ID'))}/volumes"
        try:
            return daemon.get(path, {"filters": parse_filters(filters)}).items("Volumes")
        except CliError as error:
            cause = str(error)
    name = node.text("Description.Hostname")
    echo(printable(f"WARNING: failed to list all volumes of node {name}: {cause}"), err=True)
    return []


@volume.command()
@click.argument("name", metavar="VOLUME", shell_complete=names_of("volume"), help="Volume name.")
@click.argument("node", shell_complete=names_of("node"), help="Name or ID of the destination node.")
@_source_option
def move(*, name: str, node: str, source: str) -> None:
    """Move a volume, and the tasks that use it, to another node.

    The tasks are stopped only for the last changes. Any other volumes that they use move too. The
    original data stays on the source node. If the copy is interrupted, the tasks run on the source
    node.
    """
    daemon = client()
    query = {"volume": name, "to": node, "from": source or _only_holder(daemon, name)}
    daemon.get("/version")  # if the daemon is unreachable now, no move has begun
    try:
        with (
            daemon.stream("/hivewire/volume-moves", query, method="POST") as response,
            progress_display() as draw,
        ):
            show_move(map(decode, response), draw)
    except DaemonUnreachableError as error:
        raise CliError(_MOVE_WAS_CUT) from error


def all_copies(daemon: Client) -> list[dict[str, str]]:
    """Return the rows of `volume ls`, and print a warning for each node that does not answer."""
    own_id = daemon.get("/info").text("Swarm.NodeID")
    return _cluster_rows(daemon, own_id, daemon.get("/volumes").items("Volumes"), ())


def _only_holder(daemon: Client, name: str) -> str:
    """Return the ID of the node that has the volume, ignoring stale copies."""
    rows = all_copies(daemon)
    holders = [row for row in rows if row["Name"] == name and row["Binding"] != "stale"]
    if not holders:
        raise CliError(f"no such volume: {name}. See `hivewire volume ls`")
    if len(holders) > 1:
        choices = ", ".join(
            f"{row['Node']} ({row['NodeID']}, {row['Owner'] or row['Status']})" for row in holders
        )
        raise CliError(f"several nodes have a volume {name}: {choices}. Choose one with --from")
    if holders[0]["Binding"] == "lost":
        raise CliError(
            f"volume {name} is on node {holders[0]['Node']}, which was removed. If "
            "`hivewire volume ls` lists a stale copy, you can export that with --from"
        )
    return holders[0]["NodeID"]


def show_move(events: Iterable[JsonObject], draw: DrawBars | None) -> None:
    """Display the progress of a volume move.

    Args:
        events: Progress events from the manager.
        draw: Function that draws progress bars. If None, a line is printed for every 10 percent.

    Raises:
        CliError: If the move fails, or the events end before it completes.
    """
    previous = ("", 0)
    bars: list[Bar] = []
    for event in events:
        if error := event.text("Error"):
            raise CliError(error)
        status = printable(event.text("Status"))
        current, total = event.number("CurrentBytes"), event.number("TotalBytes")
        percent = 100 * current // (total or 1)
        amount = f" {percent:3}% {human_size(current)}/{human_size(total)}" if total else ""
        if draw:
            if status == previous[0]:
                del bars[-1:]
            bars.append(transfer_bar(status, current, total) if total else (status, 0, 0, ""))
            draw(bars)
        elif (status, percent // 10) != previous:
            echo(status + amount)
        previous = (status, percent // 10)
        if event.flag("Done"):
            return
    raise CliError(_MOVE_WAS_CUT)


@volume.command()
@click.argument("name", metavar="VOLUME", shell_complete=names_of("volume"), help="Volume name.")
@_source_option
@max_pause_option
@click.option(
    "--live",
    "is_live",
    is_flag=True,
    help="Pause no task, and accept changes during the export. A database may then be unusable.",
)
def export(*, name: str, source: str, max_pause_ns: int, is_live: bool) -> None:
    """Write a volume of any node to standard output, as a tar archive of one moment.

    The tasks that write to the volume keep running, except for a brief pause at the end. For
    several volumes at the same moment, use `hivewire stack export`.
    """
    check_output()
    daemon = client()
    node = source or _only_holder(daemon, name)
    export_volume(daemon, name, node, max_pause_ns=max_pause_ns, is_live=is_live)


@volume.command()
@click.argument("name", metavar="VOLUME", shell_complete=names_of("volume"), help="Volume name.")
@click.option("--node", required=True, help="Name or ID of the node that gets the data.")
@_source_option
@click.option("-f", "--force", is_flag=True, help="Do not prompt for confirmation.")
def restore(*, name: str, node: str, source: str, force: bool) -> None:
    """Restore a volume from an export on standard input, and run its tasks on that node.

    The tasks that used the volume must have stopped, or their node must have been removed. Nothing
    changes until the whole archive is verified. If the node already has the volume, that data is
    kept under another name.
    """
    if sys.stdin.isatty():
        raise CliError("expected the output of `hivewire volume export`: redirect it with <FILE")
    daemon, query = client(), {"volume": name, "to": node, "from": source}
    daemon.get(_RESTORES_PATH, query)
    if not force:
        confirm_on_terminal(
            f"The tasks that use volume {name} will run on node {node} with the archive's data. "
            "Existing data is kept. Continue?"
        )
    chunks = iter(lambda: sys.stdin.buffer.read(EXTENT_BYTES_MAX), b"")
    size_bytes = os.fstat(0).st_size  # 0 for a pipe
    with closing(with_progress(chunks, f"Restoring {name}", size_bytes)) as body:
        result = daemon.post(_RESTORES_PATH, query, body)
    echo(f"Restored {name} on node {node}.")
    echo("Run `hivewire swarm backup FILE`: an older backup may bind the tasks to another node.")
    for note in result.texts("Notes"):
        echo(note)
    if kept := result.text("KeptAs"):
        echo(f"The data that was there before is now in the volume {kept}.")
    if others := ", ".join(result.texts("LeftBehind")):
        echo(f"Its tasks also use {others}, and wait until you restore, move or release that too.")


@volume.command()
@click.argument("name", metavar="VOLUME", shell_complete=names_of("volume"), help="Volume name.")
@click.option(
    "--node",
    default="",
    help="Name or ID of the node. Required if the volume is bound to several nodes.",
)
@click.option("-f", "--force", is_flag=True, help="Do not prompt for confirmation.")
def release(*, name: str, node: str, force: bool) -> None:
    """Allow the tasks that use a volume to start on another node, without its data.

    Tasks normally run only on the node that stores their volume. This command removes that binding,
    and deletes no files. Use it to start with an empty volume after a node is lost. If you have an
    export, use `hivewire volume restore` instead.

    A service can stop mounting a volume only after this command. While other services use the
    volume, only those that are removed or scaled to 0 are released.

    After `hivewire volume move`, the source node keeps an outdated copy that tasks may not use. To
    allow them to use it again, specify that node with --node.
    """
    daemon = client()
    bindings = [it for it in daemon.get(BINDINGS_PATH).items() if it.text("Name") == name]
    if node:
        bindings = _copies_on([*bindings, *daemon.get(_STALE_PATH).items()], name, node)
        bindings = bindings or _copies_on(daemon.get(RECOVERY_PATH).items("Conflicts"), name, node)
    nodes = {it.text("NodeID"): it.text("Node") for it in bindings}
    if not nodes:
        raise CliError(
            f"nothing to release: volume {name} is not bound to {node or 'a node'}. See "
            "`hivewire volume ls`"
        )
    if len(nodes) > 1:
        choices = ", ".join(f"{hostname} ({node_id})" for node_id, hostname in nodes.items())
        raise CliError(
            f"several nodes store a volume named {name}: {choices}. Choose one with --node to "
            "release its volume"
        )
    [(node_id, hostname)] = nodes.items()
    if not force:
        owners = ", ".join(it.text("Owner") for it in bindings)
        risk = f"{owners} may then start on another node" if owners else "Tasks may then start"
        click.confirm(
            f"{risk} with an empty or outdated volume. Release volume {name} on node {hostname}?",
            abort=True,
        )
    daemon.delete(BINDINGS_PATH, {"volume": name, "node": node_id})
    remaining = (it for it in daemon.get(BINDINGS_PATH).items() if it.text("Name") == name)
    if users := [it.text("Owner") for it in remaining if it.text("NodeID") == node_id]:
        echo(f"The volume is in use, and stays bound to {', '.join(users)}.", err=True)
    echo(name)


def _copies_on(copies: list[JsonObject], name: str, node: str) -> list[JsonObject]:
    """Return the entries of a volume on the node with the given ID or, failing that, name."""
    named = [it for it in copies if it.text("Name") == name]
    by_id = [it for it in named if it.text("NodeID") == node]
    return by_id or [it for it in named if it.text("Node") == node]


def _row(item: JsonObject) -> dict[str, str]:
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
@click.argument("name", default="", help="Volume name. If omitted, a random name is generated.")
@click.option("-d", "--driver", default="local", show_default=True, help="Volume driver name.")
@click.option(
    "--label", "labels", multiple=True, metavar="KEY=VALUE", help="Set metadata on the volume."
)
@click.option(
    "-o",
    "--opt",
    "options",
    multiple=True,
    metavar="KEY=VALUE",
    help="Set a driver option: type, device or o, as in mount(8). Use these for NFS, "
    "tmpfs, or a host directory (o=bind).",
)
@click.option(
    "--node",
    default="",
    help="Create the volume on this node instead of the current one. Requires a manager.",
)
def create(
    *, name: str, driver: str, labels: tuple[str, ...], options: tuple[str, ...], node: str
) -> None:
    """Create a volume and print its name.

    Given the name of an anonymous volume, keeps that volume when its task is removed.

    Given the mount point of a missing or replaced disk, as `hivewire doctor` prints it, gives up
    the data on that disk, so that the replicas that wait for it start empty.
    """
    prefix = f"/hivewire/nodes/{segment(node)}" if node else ""
    response = client().post(f"{prefix}/volumes/create", body={
        "Name": name,
        "Driver": driver,
        "DriverOpts": key_values(options),
        "Labels": key_values(labels),
    })  # fmt: skip
    echo(response.text("Name"))


@volume.command()
@click.argument(
    "names",
    nargs=-1,
    required=True,
    metavar="VOLUME...",
    shell_complete=names_of("volume"),
    help="Volume names.",
)
@format_option
def inspect(*, names: tuple[str, ...], style: str) -> None:
    """Display detailed information on one or more volumes."""
    daemon = client()
    show_objects([daemon.get(f"/volumes/{segment(name)}") for name in names], style)


@volume.command("rm")
@click.argument(
    "names",
    nargs=-1,
    required=True,
    metavar="VOLUME...",
    shell_complete=names_of("volume"),
    help="Volume names.",
)
@click.option("-f", "--force", is_flag=True, help="Ignore volumes that do not exist.")
@click.option(
    "--node",
    default="",
    help="Remove the volumes from this node instead of the current one. Requires a manager.",
)
@click.option(
    "--offline",
    is_flag=True,
    help="Do not check with the managers whether a service needs the volume.",
)
def remove(*, names: tuple[str, ...], force: bool, node: str, offline: bool) -> None:
    """Remove one or more volumes and their data.

    A volume that a task or service needs cannot be removed.
    """
    daemon = client(is_for_one_node=not node)
    prefix = f"/hivewire/nodes/{segment(node)}" if node else ""
    query = {"force": str(force), "offline": str(offline)}

    def delete(name: str) -> None:
        daemon.delete(f"{prefix}/volumes/{segment(name)}", query)
        echo(name)

    for_each(names, delete)


@volume.command()
@click.option(
    "-a",
    "--all",
    "is_all",
    is_flag=True,
    help="Also remove the named volumes that have never stored data on the node.",
)
@click.option("-f", "--force", is_flag=True, help="Do not prompt for confirmation.")
def prune(*, is_all: bool, force: bool) -> None:
    """Remove unused anonymous volumes.

    A named volume with data is removed only by `hivewire volume rm`, or with its stack.
    """
    daemon = client(is_for_one_node=True)
    kind = "all anonymous and empty volumes" if is_all else "all anonymous volumes"
    if not force:
        click.confirm(f"Delete {kind} that no task uses?", abort=True)
    query = {"filters": {"all": ["true"]}} if is_all else None
    deleted = daemon.post("/volumes/prune", query)
    if names := deleted.texts("VolumesDeleted"):
        echo("Deleted Volumes:\n" + "\n".join(names))
    if kept := ", ".join(deleted.texts("VolumesKept")):
        echo(f"Kept {kept}. To delete a volume's data, run `hivewire volume rm VOLUME`.", err=True)
    echo(f"Total reclaimed space: {deleted.number('SpaceReclaimed')} bytes")
