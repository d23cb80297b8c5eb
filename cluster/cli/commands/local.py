"""`hivewire local`: runs a cluster of real daemons on this host, as root or rootless."""

import json
import os
import time
from pathlib import Path

import click

from cluster.client.connection.api import Client
from cluster.client.errors import CliError
from cluster.client.terminal.output import Table, echo, is_terminal, show
from cluster.formats.local_cluster import (
    Layout,
    LocalNode,
    check_version,
    command_for,
    default_directory,
    fatal_error,
    load,
)
from cluster.local.control import ControlRequest, ControlResponse, ports_at, send_request
from cluster.local.lifecycle import NOT_FORWARDED, is_forwarded, start, stop
from cluster.model.errors import ClusterError
from dataplane.port_ranges import RANGE_PORTS_MIN, format_ranges

RESPONSE_TIMEOUT_S = 2.0
"""Timeout of a status request to a node's daemon.

`hivewire local status` prints a warning for each daemon that does not respond in time.
"""
START_S_MAX = 20.0
"""Time to wait for a restarted daemon to respond."""
PAUSE_S = 0.05
directory_option = click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    default=default_directory,
    show_default="/var/lib/hivewire-local or the user's state directory",
    help="Directory for the cluster's state, sockets and logs.",
)


@click.group()
def local() -> None:
    """Run a multi-node cluster on this host.

    Each node is a real daemon in its own network namespace. Root is not required.
    """


@local.command()
@click.option("--managers", default=3, show_default=True, help="Number of manager nodes.")
@click.option("--workers", default=2, show_default=True, help="Number of worker nodes.")
@click.option(
    "--share",
    "shared",
    type=click.Path(path_type=Path, file_okay=False, exists=True),
    multiple=True,
    metavar="DIR",
    help="Let tasks of the `host` image read DIR. The working directory is always "
    "shared, unless it is or contains your home directory. Repeatable.",
)
@click.option(
    "--host-writable",
    "is_host_writable",
    is_flag=True,
    help="Let tasks of the `host` image read and modify all host files that their user can.",
)
@directory_option
def up(
    *,
    managers: int,
    workers: int,
    shared: tuple[Path, ...],
    is_host_writable: bool,
    directory: Path,
) -> None:
    """Start a local cluster and wait until all nodes are ready."""
    try:
        layout = start(
            directory,
            managers,
            workers,
            progress=click.echo,
            shared=shared,
            is_host_writable=is_host_writable,
        )
    except ClusterError as error:
        raise click.ClickException(str(error)) from error
    except OSError as error:
        raise click.ClickException(f"{directory}: {error.strerror}") from error
    first = layout.nodes[0]
    echo(f"\nTo connect to the cluster:\n  export DOCKER_HOST=unix://{layout.socket(first)}")
    echo("  hivewire node ls     (or: docker node ls)")
    echo(f"Published ports are reachable at {first.host_address} and the other nodes' addresses.")
    if not is_host_writable:
        user = "`nobody` (or the `--user` of their service)" if os.geteuid() == 0 else "you"
        echo(
            f"Tasks of the `host` image run as {user}.\n"
            "They cannot modify host files; see `--host-writable`."
        )


@local.command()
@directory_option
def down(directory: Path) -> None:
    """Stop the local cluster and delete all of its data."""
    try:
        stop(load(directory))
    except ClusterError as error:
        raise click.ClickException(str(error)) from error
    echo("Removed the local cluster.")


@local.command()
@directory_option
@click.option(
    "--format",
    "style",
    type=click.Choice(["table", "json"]),
    default="table",
    help="Output format.",
)
def status(directory: Path, style: str) -> None:
    """List the local cluster's nodes, addresses and published ports."""
    try:
        check_version(directory)
        layout = load(directory)
        response = send_request(layout.control_socket, ControlRequest(command="status"))
    except ClusterError as error:
        raise click.ClickException(str(error)) from error
    rows = [
        (
            n.name,
            "running" if n.pid else "stopped",
            n.address,
            n.host_address,
            n.socket,
            format_ranges(ports_at(response, n.name), RANGE_PORTS_MIN),
        )
        for n in response.nodes
    ]
    for warning in _warnings(layout, response):
        echo(f"Warning: {warning}.", err=True)
    names = ("node", "state", "address", "host_address", "socket", "ports")
    if style == "json":
        echo(json.dumps([dict(zip(names, row, strict=True)) for row in rows]))
        return
    if is_terminal():
        headers = {name.title(): name.upper().replace("_", " ") for name in names}
        show(Table(headers, [dict(zip(headers, row, strict=True)) for row in rows]), style)
        return
    width = max(len(n.socket) for n in response.nodes) + 2
    for row in [tuple(name.upper().replace("_", " ") for name in names), *rows]:
        echo(f"{row[0]:6}{row[1]:9}{row[2]:14}{row[3]:14}{row[4]:{width}}{row[5]}".rstrip())


def _warnings(layout: Layout, response: ControlResponse) -> list[str]:
    found = [f"failed to listen on {failed}" for failed in response.listen_errors]
    running = [layout.node(node.name) for node in response.nodes if node.pid]
    found += [f"{node.name}: {why}" for node in running if (why := _node_error(layout, node))]
    stopped = [layout.node(node.name) for node in response.nodes if not node.pid]
    found += [f"{node.name}: {why}" for node in stopped if (why := fatal_error(layout, node))]
    if not response.ready:
        found.append("the cluster is still starting")
    if not is_forwarded(layout):
        down = command_for("down", layout.directory)
        found.append(f"{NOT_FORWARDED}: run {down}, then `local up` again")
    return found


def _node_error(layout: Layout, node: LocalNode) -> str:
    """Return a running daemon's swarm error or connection error, or an empty string if healthy."""
    daemon = Client(f"unix://{layout.socket(node)}", timeout_s=RESPONSE_TIMEOUT_S)
    try:
        return daemon.get("/info").text("Swarm.Error")
    except CliError as failure:
        if isinstance(failure.__cause__, TimeoutError):  # a starting node delays its responses
            return f"no response within {RESPONSE_TIMEOUT_S:g} s: the node may still be starting"
        return str(failure)


@local.command()
@click.argument("node", help="Node name, such as m1 or w2.")
@click.option("--tasks", is_flag=True, help="Also kill the node's tasks.")
@directory_option
def kill(node: str, tasks: bool, directory: Path) -> None:
    """Kill a node's daemon with SIGKILL, to simulate a failure."""
    _command(directory, ControlRequest(command="kill", node=node, tasks=tasks))
    echo(node)


@local.command(name="start")
@click.argument("node", help="Node name, such as m1 or w2.")
@directory_option
def start_node(node: str, directory: Path) -> None:
    """Restart a killed node's daemon and wait until it responds."""
    layout = _command(directory, ControlRequest(command="start", node=node))
    daemon = Client(f"unix://{layout.socket(layout.node(node))}", timeout_s=RESPONSE_TIMEOUT_S)
    deadline = time.monotonic() + START_S_MAX
    while True:
        try:
            daemon.get("/version")
        except CliError as failure:
            if time.monotonic() > deadline:
                log = layout.log(layout.node(node))
                raise click.ClickException(f"{failure} See {log}") from failure
            time.sleep(PAUSE_S)
        else:
            break
    echo(node)


def _command(directory: Path, request: ControlRequest) -> Layout:
    try:
        check_version(directory)
        layout = load(directory)
        send_request(layout.control_socket, request)
    except ClusterError as error:
        raise click.ClickException(str(error)) from error
    return layout
