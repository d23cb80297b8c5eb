"""Refuses an update whose new mount replaces the anonymous volume of a running task.

Such an update is meant to keep the data at that path, but would start the service without it. Only
a task's node knows the volumes that its image declares, so the managers ask the nodes.

Invariants:
- A node's answer can only refuse an update of a service that has a task on that node.
- No text of a node reaches a printed command, other than a validated volume name.

Source: `docs/decisions/0100-managers-keep-bound-volumes-mounted.md`.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from posixpath import normpath
from urllib.parse import urlencode

import msgspec

from cluster.api.admission.bound_data import NEW_VOLUME, copy_command, script
from cluster.api.backend.remote_nodes import RemoteNodes
from cluster.api.http.node_client import NodeApi
from cluster.api.swarm.existing_volumes import LISTING_TIMEOUT_S
from cluster.control.slots import should_run
from cluster.model.errors import ClusterError, FailedPreconditionError
from cluster.model.faults import safe_identifier
from cluster.model.ids import NodeId
from cluster.model.node import Node, NodeState, node_name
from cluster.model.service import Service, ServiceMode, ServiceSpec
from cluster.model.stack.image_volumes import enclosing_volume, is_random_name
from cluster.model.task import TaskState
from cluster.model.volume import mounted_volumes
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS

_SERVICE_LABEL = "com.docker.swarm.service.id"
_TASK_LABEL = "com.docker.swarm.task.id"


class _Mount(msgspec.Struct, rename="pascal"):
    destination: str
    name: str = ""


class _Container(msgspec.Struct, rename="pascal"):
    labels: dict[str, str]
    mounts: list[_Mount]


@dataclass(frozen=True, slots=True, order=True)
class _AnonymousVolume:
    path: str
    slot: int
    node: NodeId
    name: str


async def check_anonymous_volumes(
    backend: RemoteNodes, stored: Service, spec: ServiceSpec, snapshot: Snapshot
) -> list[str]:
    """Check that `spec` gives no storage to a path whose files are in an anonymous volume.

    Returns:
        A warning for each node that did not respond.

    Raises:
        FailedPreconditionError: If it does. The message has the remedies.
    """
    gained = _stored_paths(spec) - _stored_paths(stored.spec)
    if spec.mode.is_job or not gained:
        return []
    tasks = snapshot.tasks.by_service.get(stored.id, NO_TASKS).values()
    running = [it for it in tasks if should_run(it) and it.status.state >= TaskState.STARTING]
    node_ids = {it.node for it in running}
    nodes = [it for it in snapshot.nodes.values() if it.id in node_ids]
    answers = await asyncio.gather(*(_containers_of(backend, it, stored) for it in nodes))
    containers = {node.id: it for node, it in zip(nodes, answers, strict=True) if it is not None}
    replaced = {
        _AnonymousVolume(normpath(mount.destination), task.slot, node, mount.name)
        for task in running
        if (node := task.node) is not None
        for container in containers.get(node, ())
        if container.labels.get(_TASK_LABEL) == task.id
        for mount in container.mounts
        if is_random_name(mount.name) and mount.name not in mounted_volumes(task)
        if _storage_of(normpath(mount.destination), spec) in gained
    }
    if replaced:
        raise FailedPreconditionError(_refusal(stored.spec, sorted(replaced)))
    return [
        f"failed to look for anonymous volumes of {spec.name} on {node_name(node)}: no response. "
        "The new mount does not get their files"
        for node in nodes
        if node.id not in containers
    ]


def _stored_paths(spec: ServiceSpec) -> set[str]:
    """Return the targets of the writable mounts whose files outlive a task."""
    return {normpath(it.target) for it in spec.task.mounts if it.source and not it.is_read_only}


def _storage_of(path: str, spec: ServiceSpec) -> str:
    """Return the target of the mount that would hold the files of an image's `VOLUME` path."""
    mounts = spec.task.mounts
    has_own_mount = any(normpath(it.target) == path for it in mounts)
    outer = None if has_own_mount else enclosing_volume(path, mounts)
    return path if outer is None else normpath(outer.target)


async def _containers_of(
    backend: RemoteNodes, node: Node, service: Service
) -> list[_Container] | None:
    """Return a service's containers on a node, or None if that is silent."""
    if node.state is not NodeState.READY:
        return None
    filters = json.dumps({"label": [f"{_SERVICE_LABEL}={service.id}"]})
    path = f"/containers/json?{urlencode({'all': 'true', 'filters': filters})}"
    try:
        async with asyncio.timeout(LISTING_TIMEOUT_S):
            return await NodeApi(backend, node).get(path, list[_Container])
    except (ClusterError, OSError):
        return None  # a node that is down must not block an update


def _replica_suffix(spec: ServiceSpec, volume: _AnonymousVolume) -> tuple[str, str]:
    """Return the end of the name of one replica's copy, and the template that expands to it."""
    if spec.mode.is_global:
        return f".{volume.node}", ".{{.Node.ID}}"
    if spec.replicas > 1:
        return f".{volume.slot}", ".{{.Task.Slot}}"
    return "", ""


def _refusal(spec: ServiceSpec, volumes: list[_AnonymousVolume]) -> str:
    is_replicated = spec.mode is ServiceMode.REPLICATED
    stop = f"service scale {spec.name}=0" if is_replicated else f"service rm {spec.name}"
    # Creating a volume that exists keeps it when its task is removed.
    keep = [f"volume create --node {it.node} {it.name}" for it in volumes]
    keep.append(stop)
    paths = list(dict.fromkeys(it.path for it in volumes))
    places: dict[str, str] = {}
    for it in volumes:
        stem = NEW_VOLUME if len(paths) == 1 else f"{NEW_VOLUME}_{paths.index(it.path) + 1}"
        suffix, template = _replica_suffix(spec, it)
        keep.append(copy_command(it.node, it.name, stem + suffix))
        places[it.path] = f"{stem}{template} at {safe_identifier(it.path)}"
    return (
        f"{spec.name} would start without its data: a new mount replaces its anonymous volume at "
        f"{', '.join(map(safe_identifier, paths))}."
        "\n  To keep the data, choose an unused name for each new volume and, with it, run:"
        f"\n{script(keep)}"
        f"\n  Then mount {', '.join(places.values())}."
        f"\n  To give up the data, run:\n{script([stop])}"
        "\n  After these commands, apply the change again, with the replicas that you need."
    )
