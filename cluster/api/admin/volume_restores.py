"""The `/hivewire/volume-restores` routes, with which a manager fills a volume from an export.

A restore is a volume move whose data comes from the client. Unlike `stack restore`, it stops no
task, and works with nodes of the previous release. See `docs/design/volumes.md`.

Invariants: nothing changes until the whole archive is verified and on the target's disk. From then
until the rebinding, the target's copy is marked as stale, so that no replica starts with it.
"""

import io
import logging
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence

from aiohttp import web

from cluster.api.admin.restore_copies import request_check
from cluster.api.admin.restore_upload import kept_suffix, read_upload
from cluster.api.admin.volume_moves import MoveLease
from cluster.api.admin.volume_transfers import EXPORT_PATH, STAGING_PATH
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.backend.transfers import long_transfer
from cluster.api.http.lookup import find_node
from cluster.api.http.node_client import NodeApi
from cluster.api.http.request import fresh_snapshot, json_response
from cluster.api.http.routes import RouteTable
from cluster.api.http.streaming import while_connected
from cluster.api.swarm.existing_volumes import volume_names
from cluster.control.restores.plan import storage_in_use
from cluster.control.volumes.moves import volume_group
from cluster.control.volumes.restores import plan_restore
from cluster.formats.volumes.driver import check_name
from cluster.formats.volumes.tar_format import MANIFEST_BYTES_MAX, ArchiveReader
from cluster.model.errors import ClusterError, ConflictError
from cluster.model.ids import new_id
from cluster.model.node import Node, node_name
from cluster.model.protocol_level import PREVIOUS_LEVEL
from cluster.model.restore import kept_name
from cluster.model.volume import VolumeMove
from cluster.state.changes import MoveStep
from cluster.state.kept_hostnames import hostnames_of_copy
from cluster.state.snapshot import Snapshot
from cluster.volumes.catalog import ANONYMOUS, Volume
from cluster.volumes.ownership import labels_of_copy

logger = logging.getLogger(__name__)

routes = RouteTable()


@routes.get("/hivewire/volume-restores")
@routes.post("/hivewire/volume-restores")
@long_transfer
async def restore_volume(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Restore a volume from the archive in the body of a POST request. GET only runs the checks.

    The query parameters are `volume`, `to` and optionally `from`. The response has `KeptAs`, the
    new name of the target's previous volume, `LeftBehind`, the volumes of the same tasks that are
    still bound to the old node, and `Notes` about hostnames.

    Raises:
        ConflictError: If the restore is refused or fails. The message says what has changed.
    """
    name, origin = request.query.get("volume", ""), request.query.get("from", "")
    check_name(name)
    node = find_node(await fresh_snapshot(backend), request.query.get("to", ""))
    target = NodeApi(backend, node)
    move = VolumeMove(
        new_id(backend.rng), (name,), target.id, target.id, target.name, is_restore=True
    )
    kept_as = kept_name(name, kept_suffix(move.id, backend.now()))
    outcome = "Nothing was changed"
    upload = _Upload(request)

    async def transfer(lease: MoveLease, replaced: Volume | None) -> bool:
        """Return whether the target had a volume with that name."""
        nonlocal outcome
        staging = f"{STAGING_PATH}/{move.id}"

        def check_plan(snapshot: Snapshot) -> None:
            lease.check_nodes(snapshot)
            if plan_restore(snapshot, move, origin, backend.now()) != lease.move:
                raise ConflictError("it was bound to another node meanwhile; try again")

        async with lease.supervised(), target.request("POST", staging):
            await lease.begin(check_plan)
            async with target.request("PUT", f"{staging}/{name}/archive", upload.chunks()) as body:
                labels = await target.decode_untrusted(body, dict[str, str])
            labels = _labels(name, labels, upload, replaced)
            lease.exported_hostnames = tuple(sorted(upload.hostnames().items()))
            await _check_unused(backend, node, name)
            check_plan(backend.snapshot())  # a refusal at this point has changed nothing
            outcome = (
                f"No data was lost: the volume on node {target.name} may now be named {kept_as}. "
                "Run the restore again, because tasks may be waiting for it"
            )
            await lease.advance(MoveStep.INSTALL, check_plan)
            return await target.call(
                f"{staging}/{name}?keep={kept_as}", Volume(name, 0, labels), bool
            )

    try:
        lease = MoveLease(backend, plan_restore(backend.snapshot(), move, origin, backend.now()))
        lease.check_nodes(backend.snapshot())
        replaced = await _existing_volume(backend, node, name)
        if request.method != "POST":
            return json_response(None)
        earlier = hostnames_of_copy(backend.snapshot(), name, lease.move.source)
        is_kept = await while_connected(request, transfer(lease, replaced))
    except ClusterError as error:
        logger.warning("volume restore failed: volume=%s error=%s", name, error)
        text = f"failed to restore volume {name}: {error}\n{outcome}.{_release_hint(node)}"
        raise ConflictError(text) from error
    logger.info("volume restored: volume=%s node=%s", name, target.id)
    current = hostnames_of_copy(backend.snapshot(), name, target.id)
    return json_response(
        {
            "KeptAs": kept_as if is_kept else "",
            "LeftBehind": _left_behind(backend.snapshot(), lease.move),
            "Notes": list(_hostname_notes(upload.hostnames(), earlier, current)),
        }
    )


async def _existing_volume(backend: StoreLocalAndRemote, node: Node, name: str) -> Volume | None:
    """Return the volume that a restore replaces. This fails if it is in use or has options."""
    target = NodeApi(backend, node)
    await _check_unused(backend, node, name)
    if name not in await volume_names(target):
        return None
    return await target.get(f"{EXPORT_PATH}/{name}", Volume)


async def _check_unused(backend: StoreLocalAndRemote, node: Node, name: str) -> None:
    """Refuse to replace a volume that a task reaches through a host path or another name."""
    uses = storage_in_use(backend.snapshot(), node)
    # COMPAT(0.6): its nodes cannot compare paths.
    if not uses or node.description.protocol_level == PREVIOUS_LEVEL:
        return
    target = await request_check(NodeApi(backend, node), name, others=uses)
    for used in sorted(uses.keys() & target.overlapping):
        use = uses[used]
        raise ConflictError(f"{use.user} is using it through {used.source}. {use.remedy}")


def _labels(
    name: str, exported: Mapping[str, str], upload: _Upload, replaced: Volume | None
) -> dict[str, str]:
    """Return the labels of a restored volume. Its owner follows from its name, not its data."""
    # COMPAT(0.6): its nodes keep this label, with which `volume prune` deletes the volume.
    labels = {key: value for key, value in exported.items() if key != ANONYMOUS}
    if replaced:
        return labels_of_copy(labels, replaced.labels)
    return labels if upload.is_export_of(name) else labels_of_copy(labels, {})


def _left_behind(snapshot: Snapshot, restore: VolumeMove) -> Sequence[str]:
    """Return the other volumes of a restored volume's tasks that are still on the old node."""
    if restore.source == restore.target:
        return ()
    return volume_group(snapshot, restore.volumes[0], restore.source, set())[1:]


def _hostname_notes(
    exported: Mapping[str, str], earlier: Mapping[str, str], current: Mapping[str, str]
) -> Iterator[str]:
    """Yield a sentence for each hostname that a restore has replaced, or has given to no replica.

    Args:
        exported: The hostnames in the archive, by replica.
        earlier: Those of the volume's replicas before the restore.
        current: Those of the volume's replicas after it.
    """
    for owner, hostname in current.items():
        if (old := earlier.get(owner, hostname)) != hostname:
            yield f"The hostname of {owner} is now {hostname}, as in the archive, not {old}."
    for owner, hostname in exported.items():
        if hostname not in current.values():
            yield (
                f"No replica has the hostname under which {owner} wrote this data. If the program "
                f"depends on it, as RabbitMQ does, set `hostname: {hostname}`."
            )


# COMPAT(0.6): its nodes call an archive of format 2 incomplete.
def _release_hint(node: Node) -> str:
    if node.description.protocol_level != PREVIOUS_LEVEL:
        return ""
    return f" Node {node_name(node)} runs an older release, and cannot read newer exports."


class _Upload:
    """The archive in a request, of which the manager keeps the start in order to read the manifest.

    The target could report the hostnames too, but it might claim those of other nodes' replicas.
    """

    def __init__(self, request: web.Request) -> None:
        self._request = request
        self._start = bytearray()

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the archive, or raise ConflictError if the client stalls."""
        while chunk := await read_upload(self._request):
            self._start += chunk[: MANIFEST_BYTES_MAX - len(self._start)]
            yield chunk

    def hostnames(self) -> dict[str, str]:
        """Return the hostnames in the manifest, by replica."""
        manifest = self._manifest()
        return manifest.hostnames if manifest else {}

    def is_export_of(self, volume: str) -> bool:
        """Return whether the archive was made from a volume with the given name."""
        manifest = self._manifest()
        return manifest is not None and manifest.name == volume

    def _manifest(self) -> ArchiveReader | None:
        try:
            return ArchiveReader(io.BytesIO(self._start))
        except ValueError:
            return None  # only the target rejects an archive
