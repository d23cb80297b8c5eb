"""Finds the volumes that were created before their first service, so that it starts with the data.

The scheduler knows only bound volumes. A volume that a user has created and filled on one node is
therefore bound to that node before the service is stored.

Invariant: a node can claim a volume only for a service that the scheduler could give it anyway.
"""

from __future__ import annotations

import asyncio
from urllib.parse import quote

import msgspec

from cluster.api.backend.remote_nodes import RemoteNodes
from cluster.api.http.node_client import NodeApi
from cluster.control.constraints import meets
from cluster.model.errors import ClusterError
from cluster.model.node import Availability, Node, NodeState, node_name
from cluster.model.service import ServiceSpec
from cluster.model.templates import is_template
from cluster.model.volume import VolumeBinding, local_mounts
from cluster.state.changes import PutVolumeBinding
from cluster.state.snapshot import Snapshot

EXISTING = "(existing)"
"""The service of such a binding. It counts as a removed one, whose successors follow its volume."""
LISTING_TIMEOUT_S = 5.0


class _Named(msgspec.Struct, rename="pascal"):
    name: str
    options: dict[str, str] | None = None


class _Listing(msgspec.Struct, rename="pascal"):
    volumes: list[_Named]


async def find_existing_volumes(
    backend: RemoteNodes, spec: ServiceSpec, snapshot: Snapshot
) -> tuple[list[PutVolumeBinding], list[str]]:
    """Return the bindings to commit before `spec`, and the warnings for the user."""
    new = {it.source for it in local_mounts(spec.task, spec.settings)} - snapshot.volumes.keys()
    new -= {it.source for other in snapshot.services.values() for it in other.spec.task.mounts}
    if not new or len(snapshot.nodes) == 1:
        return [], []
    nodes = [it for it in snapshot.nodes.values() if it.state is NodeState.READY]
    listings = await asyncio.gather(*(_volumes_of(backend, it) for it in nodes))
    active = (it for it in nodes if it.spec.availability is Availability.ACTIVE)
    eligible = {it.id for it in active if meets(it, spec.task.placement.constraints)}
    bindings: list[PutVolumeBinding] = []
    warnings: list[str] = []
    for volume in sorted(new):
        holders = [it for it, listed in zip(nodes, listings, strict=True) if volume in listed]
        usable = [it for it in holders if it.id in eligible]
        if not holders or len(usable) == len(eligible) == 1:
            continue
        if len(usable) == 1:
            name = node_name(usable[0])
            binding = VolumeBinding(volume, EXISTING, 1, usable[0].id, name)
            bindings.append(PutVolumeBinding(binding))
            warnings.append(
                f"the volume {volume} already exists on node {name}, and is now bound to it. Only "
                "the tasks on that node have its files"
            )
        else:
            warnings.append(
                f"the volume {volume} exists on {', '.join(sorted(map(node_name, holders)))}, but "
                "a task on another node gets an empty one. If the service uses the wrong copy, "
                f"remove it, run `hivewire volume release {volume}`, and create it with a "
                "constraint for the right node, which must be active"
            )
    return bindings, warnings


async def option_warnings(backend: RemoteNodes, spec: ServiceSpec, snapshot: Snapshot) -> list[str]:
    """Return a warning for each existing volume that ignores the driver options in `spec`.

    A mount without options accepts any volume, unless this update removes them.
    """
    versions = [spec, *(it.spec for it in snapshot.services.values() if it.spec.name == spec.name)]
    names = {it.source for one in versions for it in one.task.mounts if it.driver_options}
    if not names:
        return []
    nodes = [it for it in snapshot.nodes.values() if it.state is NodeState.READY]
    listings = await asyncio.gather(*(_volumes_of(backend, it) for it in nodes))
    wanted = {it.source: dict(it.driver_options) for it in spec.task.mounts if it.source in names}
    return [
        f"the volume {name} already exists with other driver options on {node_name(node)}, and "
        "keeps them. To apply the new options, give the volume another name. No data is copied"
        for name, options in wanted.items()
        if not any(map(is_template, options.values()))
        for node, listed in zip(nodes, listings, strict=True)
        if listed.get(name, options) != options
    ]


async def _volumes_of(backend: RemoteNodes, node: Node) -> dict[str, dict[str, str]]:
    """Return the options of a node's volumes. A silent worker must not block deployments."""
    try:
        async with asyncio.timeout(LISTING_TIMEOUT_S):
            listing = await NodeApi(backend, node).get("/volumes", _Listing)
            return {it.name: it.options or {} for it in listing.volumes}
    except* (ClusterError, OSError):
        pass
    return {}


async def report_departure(backend: RemoteNodes, node: Node, volume: str, slots: list[str]) -> None:
    """Try to tell a node which slots must not mount its volume, even after `swarm restore`."""
    path = f"/hivewire/volume-exports/{quote(volume, safe='')}/departed"
    try:
        async with asyncio.timeout(LISTING_TIMEOUT_S):
            if node.state is NodeState.READY:
                await NodeApi(backend, node).post(path, {"Slots": slots})
    except* (ClusterError, OSError):
        pass  # the node is unreachable, or runs release 0.4.0


async def volume_names(node: NodeApi) -> set[str]:
    """Return the names of a node's volumes."""
    return {it.name for it in (await node.get("/volumes", _Listing)).volumes}
