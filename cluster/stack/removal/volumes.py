"""Lists, protects and deletes the volumes of all nodes, through a manager.

A node deletes no volume that a container or a bound service uses, whatever a client has decided.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from functools import partial
from http import HTTPStatus

from cluster.client.api import Client, segment
from cluster.client.errors import ApiError, CliError
from cluster.client.json_object import JsonObject
from cluster.model.syntax.text import printable
from cluster.stack.removal.ownership import ClusterVolumes, NodeListing, VolumeCopy
from cluster.terminal.output import echo

LISTING_TIMEOUT_S = 15.0
DELETION_TIMEOUT_S = 600.0
"""Limit on the deletion of one volume, which lasts until all its files are gone."""
RELEASE_TIMEOUT_S = 30.0
"""Time that a node gets to delete the containers of stopped tasks, which hold their volumes."""
RETRY_PERIOD_S = 0.2
_BINDINGS_PATH = "/hivewire/volume-bindings"


def survey_volumes(daemon: Client) -> ClusterVolumes:
    """Read the volumes of all nodes, and their users. A node's failure is part of the result."""
    nodes, services, bindings = daemon.get_all(
        ("/nodes", None), ("/services", None), (_BINDINGS_PATH, None)
    )
    read = partial(_listing, daemon.with_timeout(LISTING_TIMEOUT_S))
    return ClusterVolumes(daemon.read_each(read, nodes.items()), services.items(), bindings.items())


def _listing(daemon: Client, node: JsonObject) -> NodeListing:
    node_id = node.text("ID")
    name = _node_name(node)
    prefix = f"/hivewire/nodes/{segment(node_id)}"
    try:
        volumes = daemon.get(f"{prefix}/volumes").items("Volumes")
        containers = daemon.get(f"{prefix}/containers/json", {"all": "true"}).items()
    except CliError as error:
        cause = error.reason if isinstance(error, ApiError) else "it does not respond"
        return NodeListing(node_id, name, error=cause)
    return NodeListing(node_id, name, volumes, containers)


def _node_name(node: JsonObject) -> str:
    return node.text("Spec.Name") or node.text("Description.Hostname") or node.text("ID")


def record_external(daemon: Client, stack: str, volumes: Collection[str]) -> None:
    """Tell all nodes that a stack declares volumes external, and warn about each that misses it.

    A node also learns it from a task that mounts the volume, but there may never be such a task.
    """
    if not volumes:
        return
    names = sorted(volumes)
    nodes = daemon.get("/nodes").items()
    tell = partial(_tell_external, daemon.with_timeout(LISTING_TIMEOUT_S), stack, names)
    for node, is_recorded in zip(nodes, daemon.read_each(tell, nodes), strict=True):
        if not is_recorded:
            warning = (
                f"warning: node {_node_name(node)} has not recorded that {', '.join(names)} must "
                "outlive the stack. Deploy again when it responds and runs this version"
            )
            echo(printable(warning), err=True)


def _tell_external(daemon: Client, stack: str, names: list[str], node: JsonObject) -> bool:
    path = f"/hivewire/nodes/{segment(node.text('ID'))}/hivewire/external-volumes"
    try:
        daemon.post(path, body={"Stack": stack, "Names": names})
    except CliError:
        return False
    return True


def delete_volume(daemon: Client, copy: VolumeCopy) -> None:
    """Delete a volume with its files, and let the next deployment create it on any node.

    The binding goes last, because data that survives a failure must keep its replica.

    Raises:
        CliError: If the volume stays in use, or its node does not respond.
    """
    path = f"/hivewire/nodes/{segment(copy.node_id)}/volumes/{segment(copy.name)}"
    deadline = time.monotonic() + RELEASE_TIMEOUT_S
    while True:
        try:
            daemon.with_timeout(DELETION_TIMEOUT_S).delete(path, {"force": "true"})
            break
        except ApiError as error:
            if error.status != HTTPStatus.CONFLICT or time.monotonic() >= deadline:
                raise
        time.sleep(RETRY_PERIOD_S)
    try:
        daemon.delete(_BINDINGS_PATH, {"volume": copy.name, "node": copy.node_id})
    except ApiError as error:
        if error.status != HTTPStatus.NOT_FOUND:  # no replica was bound to it
            raise
