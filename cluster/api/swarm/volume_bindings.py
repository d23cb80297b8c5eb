"""Handles `/hivewire/volume-bindings`: listing and releasing the bindings of volumes.

A binding records which node holds a service's local volume, so that the tasks that need the volume
are scheduled only on that node.
"""

import asyncio

from aiohttp import web

from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.backend.interfaces import StoreAndRemote
from cluster.api.http.lookup import find_node
from cluster.api.http.request import fresh_snapshot, json_response
from cluster.api.http.routes import RouteTable
from cluster.api.swarm.existing_volumes import EXISTING, report_departure
from cluster.control.recovery.conflicts import dismiss
from cluster.control.replacement import down_node
from cluster.control.slots import is_live
from cluster.control.volumes.callers import check_callers
from cluster.formats.engine_api.fields import Json
from cluster.formats.engine_api.values import timestamp
from cluster.formats.volumes.tar_format import HOSTNAMES_MAX
from cluster.model.errors import FailedPreconditionError, NotFoundError
from cluster.model.ids import NodeId
from cluster.model.node import node_name
from cluster.model.task import Task, TaskState, slot_name
from cluster.model.volume import (
    RESTORED,
    VolumeBinding,
    written_volumes,
)
from cluster.state.changes import (
    Change,
    ExpectVolume,
    ForgetStaleCopy,
    PutVolumeBinding,
    ReleaseVolume,
    SetDesiredState,
)
from cluster.state.kept_hostnames import hostnames_of_copy
from cluster.state.snapshot import Snapshot
from cluster.state.tasks import NO_TASKS
from cluster.state.volume_moves import locked_nodes
from cluster.state.volumes import (
    all_bindings,
    bindings_of,
    may_be_running,
    service_settings,
)
from cluster.store.committer import Decision

routes = RouteTable()


@routes.get("/hivewire/volume-bindings")
async def list_bindings(backend: ClusterStore, _: web.Request) -> web.Response:
    """List the bound volumes with their nodes."""
    snapshot = await fresh_snapshot(backend)
    return json_response([_view(snapshot, binding) for binding in all_bindings(snapshot)])


@routes.get("/hivewire/volume-hostnames")
async def list_hostnames(backend: ClusterStore, request: web.Request) -> web.Response:
    """Respond with the hostnames, by replica, for an export of the `volume` on the `node`.

    This needs no quorum, because an export is a way to rescue data from a broken cluster.
    """
    snapshot = backend.snapshot()
    node = find_node(snapshot, request.query.get("node", ""))
    hostnames = hostnames_of_copy(snapshot, request.query.get("volume", ""), node.id)
    return json_response(dict(sorted(hostnames.items())[:HOSTNAMES_MAX]))


@routes.get("/hivewire/stale-volumes")
async def list_stale(backend: ClusterStore, _: web.Request) -> web.Response:
    """List the outdated copies that volume moves left behind."""
    snapshot = await fresh_snapshot(backend)
    copies = [
        {"Name": volume, "NodeID": node, "Node": node_name(snapshot.nodes[node])}
        for volume, nodes in snapshot.stale_copies.items()
        for node in nodes
        if node in snapshot.nodes
    ]
    return json_response(copies)


@routes.delete("/hivewire/volume-bindings")
async def release(backend: StoreAndRemote, request: web.Request) -> web.Response:
    """Release the bindings of a volume.

    The tasks that use it can then be scheduled elsewhere.

    The query parameters are `volume` (a name) and `node` (an ID).

    Raises:
        FailedPreconditionError: If the volume is being moved, is in use on a live node, or is
            the last copy of a service whose callers run.
        NotFoundError: If the volume is not bound to the node.
    """
    volume, node = request.query.get("volume", ""), NodeId(request.query.get("node", ""))
    snapshot = await fresh_snapshot(backend)
    # The user gives up the data that is there now, and not a copy that is restored meanwhile.
    premise = ExpectVolume(volume, snapshot.volume_versions.get(volume, 0))

    def decide(latest: Snapshot) -> Decision[None]:
        if node in locked_nodes(latest, volume):
            raise FailedPreconditionError(f"failed to release volume {volume}: it is being moved")
        is_stale = node in latest.stale_copies.get(volume, {})
        dismissal = dismiss(latest, volume, node)
        if not is_stale and all(it.node != node for it in bindings_of(latest, volume)):
            if dismissal:
                return dismissal, None
            raise NotFoundError(f"volume {volume!r} is not bound to node {node!r}")
        changes = release_changes(latest, volume, node)
        if not any(isinstance(it, PutVolumeBinding) for it in changes):  # no user stays bound
            check_callers(latest, volume, node)
        return [premise, *dismissal, *changes], None

    await backend.transact(decide)
    nodes = snapshot.nodes.values()  # the slots may now return to a node that they have left
    await asyncio.gather(*(report_departure(backend, it, volume, []) for it in nodes))
    return web.Response(status=204)


def release_changes(snapshot: Snapshot, volume: str, node: NodeId) -> list[Change]:
    """Return the changes that unbind a volume from a node, so that its tasks can run elsewhere.

    If the node is down, the changes also shut down its tasks that write to the volume. Otherwise,
    those tasks would bind the volume to the node again when it comes back.

    Args:
        snapshot: The cluster state.
        volume: Name of the volume.
        node: The node that the volume is bound to.

    Raises:
        FailedPreconditionError: If the node is up, a task writes to the volume, and none of the
            volume's services is removed or stopped.
    """
    writers = [
        task
        for task in snapshot.tasks.by_node.get(node, NO_TASKS).values()
        if may_be_running(task) and is_live(task)
        if volume in written_volumes(task, service_settings(snapshot, task))
    ]
    if any(down_node(snapshot, task) is None for task in writers):
        return _release_stopped_services(snapshot, volume, node, writers)
    stops = [SetDesiredState(task.id, TaskState.SHUTDOWN) for task in writers]
    changes: list[Change] = [*stops, ReleaseVolume(volume, node)]
    # A copy that becomes stale between this decision and its commit must stay marked.
    if node in snapshot.stale_copies.get(volume, {}):
        changes.append(ForgetStaleCopy(volume, node))
    return changes


def _release_stopped_services(
    snapshot: Snapshot, volume: str, node: NodeId, writers: list[Task]
) -> list[Change]:
    """Return the changes that unbind only the removed or stopped services from a volume in use.

    One service can then stop sharing a volume, while the others stay with their data.
    """
    specs = (it.spec for it in snapshot.services.values())
    active = {it.name for it in specs if it.mode.is_global or (it.replicas and not it.mode.is_job)}
    active |= {task.service_settings.job_of or task.service_name for task in writers}
    bindings = [it for it in bindings_of(snapshot, volume) if it.node == node]
    kept = [it for it in bindings if it.service in (*active, RESTORED, EXISTING)]
    if kept == bindings:
        raise FailedPreconditionError(
            f"failed to release volume {volume}: {slot_name(writers[0])} is using it. "
            "Scale that service to 0 or remove it first"
        )
    return [ReleaseVolume(volume, node), *map(PutVolumeBinding, kept)]


def _view(snapshot: Snapshot, binding: VolumeBinding) -> Json:
    node = snapshot.nodes.get(binding.node)
    return {
        "Name": binding.volume,
        "Owner": binding.owner,
        "Slot": binding.slot,
        "Image": binding.image,
        "ExportedAt": timestamp(binding.exported_at) if binding.exported_at else "",
        "NodeID": binding.node,
        "Node": binding.node_name if node is None else node_name(node),
        "Moving": binding.node in locked_nodes(snapshot, binding.volume),
        "NodeState": "removed" if node is None else node.state.value,
    }
