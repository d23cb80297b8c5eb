"""The `/hivewire/volume-restores` routes, with which a manager fills a volume from an export.

A restore is a volume move whose data comes from the client. See
`docs/decisions/0067-volume-exports-and-restores.md`.

Invariants: nothing changes until the whole archive is verified and on the target's disk. From then
until the rebinding, the target's copy is marked as stale, so that no replica starts with it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from datetime import UTC, datetime

from aiohttp import web

from cluster.api.admin.volume_moves import MoveLease
from cluster.api.admin.volume_transfers import EXPORT_PATH, STAGING_PATH
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.http.lookup import find_node
from cluster.api.http.node_client import NodeApi
from cluster.api.http.request import fresh_snapshot, json_response
from cluster.api.http.routes import RouteTable
from cluster.api.http.streaming import while_connected
from cluster.api.swarm.existing_volumes import volume_names
from cluster.control.volumes.moves import volume_group
from cluster.control.volumes.restores import plan_restore
from cluster.model.errors import ClusterError, ConflictError
from cluster.model.ids import new_id
from cluster.model.volume import VolumeMove
from cluster.state.changes import MoveStep
from cluster.state.snapshot import Snapshot
from cluster.volumes.catalog import ANONYMOUS, Volume
from cluster.volumes.driver import check_name

logger = logging.getLogger(__name__)

UPLOAD_IDLE_S = 300.0
"""The time without data after which a client is assumed to be gone, and the volume is unlocked."""

routes = RouteTable()


@routes.get("/hivewire/volume-restores")
@routes.post("/hivewire/volume-restores")
async def restore_volume(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Restore a volume from the archive in the body of a POST request. GET only runs the checks.

    The query parameters are `volume`, `to` and optionally `from`. The response has `KeptAs`, the
    new name of the target's previous volume, and `LeftBehind`, the volumes of the same tasks that
    are still bound to the old node.

    Raises:
        ConflictError: If the restore is refused or fails. The message says what has changed.
    """
    name, origin = request.query.get("volume", ""), request.query.get("from", "")
    check_name(name)
    target = NodeApi(backend, find_node(await fresh_snapshot(backend), request.query.get("to", "")))
    move = VolumeMove(
        new_id(backend.rng), (name,), target.id, target.id, target.name, is_restore=True
    )
    date = datetime.fromtimestamp(backend.now(), UTC)
    kept_as = f"{name:.200}-before-{date:%Y%m%d}-{move.id:.6}"
    outcome = "Nothing was changed"

    async def transfer(lease: MoveLease) -> bool:
        """Return whether the target had a volume with that name."""
        nonlocal outcome
        staging = f"{STAGING_PATH}/{move.id}"

        def check_plan(snapshot: Snapshot) -> None:
            lease.check_nodes(snapshot)
            if plan_restore(snapshot, move, origin, backend.now()) != lease.move:
                raise ConflictError("it was bound to another node meanwhile; try again")

        async with lease.supervised(), target.request("POST", staging):
            await lease.begin(check_plan)
            async with target.request("PUT", f"{staging}/{name}/archive", _upload(request)) as body:
                labels = await target.decode_untrusted(body, dict[str, str])
            labels.pop(ANONYMOUS, None)  # `volume prune` would delete it
            check_plan(backend.snapshot())  # a refusal at this point has changed nothing
            outcome = (
                f"No data was lost: the volume on node {target.name} may now be named {kept_as}. "
                "Run the restore again, because tasks may be waiting for it"
            )
            await lease.advance(MoveStep.INSTALL, check_plan)
            path = f"{staging}/{name}?keep={kept_as}"
            return await target.call(path, Volume(name, 0, labels), bool)

    try:
        lease = MoveLease(backend, plan_restore(backend.snapshot(), move, origin, backend.now()))
        lease.check_nodes(backend.snapshot())
        if name in await volume_names(target):
            await target.get(f"{EXPORT_PATH}/{name}", Volume)  # fails if it has driver options
        if request.method != "POST":
            return json_response(None)
        is_kept = await while_connected(request, transfer(lease))
    except ClusterError as error:
        logger.warning("volume restore failed: volume=%s error=%s", name, error)
        raise ConflictError(f"failed to restore volume {name}: {error}\n{outcome}.") from error
    logger.info("volume restored: volume=%s node=%s", name, target.id)
    source = lease.move.source
    others = (
        () if source == target.id else volume_group(backend.snapshot(), name, source, set())[1:]
    )
    return json_response({"KeptAs": kept_as if is_kept else "", "LeftBehind": others})


async def _upload(request: web.Request) -> AsyncIterator[bytes]:
    try:
        while chunk := await asyncio.wait_for(request.content.readany(), UPLOAD_IDLE_S):
            yield chunk
    except TimeoutError as error:
        raise ConflictError(f"the client sent no data for {UPLOAD_IDLE_S:g} s") from error
