"""The routes of `stack export` and `volume export`, which any manager serves.

An export changes nothing and takes no lock. Its state on the nodes belongs to open requests, so it
ends with the manager or the client. See `docs/design/volumes.md`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Generator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager, suppress
from dataclasses import dataclass
from urllib.parse import urlencode

import msgspec
from aiohttp import web
from msgspec import structs

from cluster.aio.task_group import ungrouped
from cluster.api.admin import snapshot_client
from cluster.api.admin.export_passes import Export
from cluster.api.admin.snapshot_client import CaptureError, SnapshotCopy, open_snapshots
from cluster.api.admin.task_pauses import PauseExpiredError, PauseRequest, hold_pause
from cluster.api.admin.volume_snapshots import SnapshotRequest
from cluster.api.backend.cluster_store import ClusterStore
from cluster.api.backend.interfaces import StoreAndRemote
from cluster.api.backend.transfers import long_transfer
from cluster.api.http.lookup import find_node
from cluster.api.http.node_client import NodeApi
from cluster.api.http.request import (
    commit,
    fresh_snapshot,
    json_response,
    query_flag,
    read_typed_body_untrusted,
)
from cluster.api.http.routes import RouteTable
from cluster.api.http.streaming import Write, stream_written
from cluster.control.volumes.exports import (
    image_holders,
    path_on_node,
    plan_export,
    running_tasks,
    stacks_of_volume,
)
from cluster.formats.volumes.driver import check_name
from cluster.formats.volumes.export_stream import (
    Event,
    Receipt,
    Summary,
    encode_event,
)
from cluster.formats.volumes.pause import PAUSE_S, PAUSE_S_MAX
from cluster.formats.volumes.stack_archive import StackManifest
from cluster.formats.volumes.tar_format import HOSTNAMES_MAX
from cluster.model.errors import (
    ClusterError,
    ConflictError,
    InvalidArgumentError,
    UnavailableError,
    UnimplementedError,
)
from cluster.model.ids import NodeId, new_id
from cluster.model.node import Node, NodeState, node_name
from cluster.model.syntax.units import human_size
from cluster.model.volume import LAST_EXPORTS
from cluster.state.changes import Change, RecordExport
from cluster.state.kept_hostnames import hostnames_of_copy
from cluster.state.snapshot import Snapshot
from cluster.state.volumes import all_bindings
from cluster.store.committer import Decision
from cluster.volumes.ownership import OWNER_PREFIXES

logger = logging.getLogger(__name__)

EXPORTS_PATH = "/hivewire/exports"
STALLED_S = 600.0
"""The time after which an export fails if the client accepts no data."""
NODE_CHECK_PERIOD_S = 1.0

routes = RouteTable()


@routes.get(EXPORTS_PATH + "/stacks/{name}")
@long_transfer
async def export_stack(backend: StoreAndRemote, request: web.Request) -> web.StreamResponse:
    """Stream all data of a stack as of one moment, as `export_stream` events.

    The query parameters are `exclude`, a JSON array of names, and `max_pause` in seconds.

    Raises:
        NotFoundError: If the stack has no services.
        FailedPreconditionError: If some data can be neither included nor left out.
    """
    stack, exclusions = request.match_info["name"], _exclusions(request)
    limit_s = _pause_limit_s(request)
    snapshot = await fresh_snapshot(backend)
    plan = plan_export(snapshot, stack, exclusions)
    holders = [(snapshot.nodes[NodeId(it.node_id)], it.name) for it in plan.volumes]
    sources = [_source(snapshot, *it, label_prefixes=OWNER_PREFIXES) for it in holders]

    async def run(session: _Session) -> Summary:
        try:
            copies = await session.open(sources)
        except ConflictError as error:
            raise ConflictError(f"{error}\nTo export the rest, add --exclude NAME") from error
        volumes = [
            structs.replace(volume, size_bytes=copy.size_bytes, labels=copy.labels)
            for volume, copy in zip(plan.volumes, copies, strict=True)
        ]
        manifest = StackManifest(
            stack=stack,
            exported_at=int(backend.now()),
            services=plan.services,
            volumes=tuple(volumes),
            images=plan.images,
            excluded=plan.excluded,
        )
        await session.send(Event.MANIFEST, msgspec.json.encode(manifest))
        for number, image in enumerate(plan.images):
            await _send_image(backend, session, number, image)
        summary = await session.copy(limit_s, [stack], "to export the rest, add --exclude")
        latest = plan_export(await fresh_snapshot(backend), stack, exclusions)
        if changed := sorted({it[0] for it in latest.data_writers ^ plan.data_writers}):
            raise ConflictError(
                f"the node, replicas or image of {', '.join(changed)} changed during the export: "
                "try again"
            )
        await session.export().send_rest()
        return structs.replace(summary, read_only=plan.read_only)

    return await _respond(backend, request, run)


@routes.get(EXPORTS_PATH + "/volumes/{name}")
@long_transfer
async def export_volume(backend: StoreAndRemote, request: web.Request) -> web.StreamResponse:
    """Stream one volume as `export_stream` events. It needs no quorum, so it can rescue data.

    The query parameters are `node`, `max_pause` in seconds, and `live`, which omits the pause.

    Raises:
        UnimplementedError: If the node runs the previous release.
    """
    name, snapshot = request.match_info["name"], backend.snapshot()
    check_name(name)
    limit_s, is_live = _pause_limit_s(request), query_flag(request, "live")
    node = find_node(snapshot, request.query.get("node", ""))
    if node.description.protocol_level < LAST_EXPORTS.level:  # COMPAT(0.6): the client asks it.
        raise UnimplementedError(f"node {node_name(node)} runs a release that cannot pause tasks")

    async def run(session: _Session) -> Summary:
        await session.open([_source(snapshot, node, name, is_live=is_live)])
        if is_live:
            summary = Summary(backend.now())
            await session.export().send_pass()
        else:
            alternative = "if its files are independent, add --live"
            summary = await session.copy(limit_s, stacks_of_volume(snapshot, name), alternative)
        await session.export().send_rest()
        return summary

    return await _respond(backend, request, run)


@routes.post(EXPORTS_PATH + "/receipts")
async def record_export(backend: ClusterStore, request: web.Request) -> web.Response:
    """Record the time of a `Receipt` for those of its volumes that are bound to their nodes.

    Only the client knows whether it could write the last bytes of an export.

    Raises:
        InvalidArgumentError: If the body is not a `Receipt`.
    """
    receipt = await read_typed_body_untrusted(request, Receipt, "receipt")
    exported_at = min(receipt.exported_at, backend.now())

    def decide(snapshot: Snapshot) -> Decision[None]:
        if snapshot.level < LAST_EXPORTS.level:  # COMPAT(0.6): its managers cannot store it.
            return [], None
        copies = {(name, find_node(snapshot, node).id) for name, node in receipt.copies}
        nodes = snapshot.nodes
        bound = sorted({(it.volume, it.node) for it in all_bindings(snapshot) if it.node in nodes})
        changes: list[Change] = [
            RecordExport(volume, node, exported_at)
            for volume, node in bound
            if (path_on_node(volume, nodes[node]), node) in copies
        ]
        return changes, None

    await commit(backend, decide)
    return json_response(None)


def _exclusions(request: web.Request) -> list[str]:
    try:
        return msgspec.json.decode(request.query.get("exclude", "[]"), type=list[str])
    except (msgspec.MsgspecError, ValueError) as error:
        raise InvalidArgumentError(f"invalid parameter exclude: {error}") from error


def _pause_limit_s(request: web.Request) -> float:
    text = request.query.get("max_pause", str(PAUSE_S))
    with suppress(ValueError):
        if 0 < float(text) <= PAUSE_S_MAX:
            return float(text)
    raise InvalidArgumentError(
        f"invalid max-pause {text!r}: expected more than 0 and at most {PAUSE_S_MAX:g} seconds"
    )


def _source(
    snapshot: Snapshot,
    node: Node,
    name: str,
    *,
    label_prefixes: tuple[str, ...] = ("",),
    is_live: bool = False,
) -> tuple[Node, SnapshotRequest]:
    hostnames = dict(sorted(hostnames_of_copy(snapshot, name, node.id).items())[:HOSTNAMES_MAX])
    return node, SnapshotRequest(name, hostnames, label_prefixes, is_live)


async def _send_image(backend: StoreAndRemote, session: _Session, number: int, image: str) -> None:
    """Send an image from the first node that has it. A restore verifies its digest."""
    path = f"/images/get?{urlencode({'names': image})}"
    cause = "no node is up"
    for node in image_holders(backend.snapshot(), image):
        async with AsyncExitStack() as stack:
            try:
                chunks = await stack.enter_async_context(
                    NodeApi(backend, node).request("GET", path)
                )
            except ClusterError as error:
                cause = str(error)
                continue
            with session.needing(node.id):
                async for chunk in chunks:
                    if chunk:
                        await session.send(Event.IMAGE, chunk, number)
            await session.send(Event.IMAGE, b"", number)
            return
    raise ConflictError(
        f"image {image} is in no registry, and no node can supply it ({cause}). To export the "
        f"rest, add --exclude {image.partition('@')[0]}"
    )


@dataclass(frozen=True, slots=True)
class _NodeSite:
    backend: StoreAndRemote
    node: NodeApi
    copies: Sequence[SnapshotCopy]
    request: PauseRequest

    def paused(self) -> AbstractAsyncContextManager[int]:
        return hold_pause(self.node, new_id(self.backend.rng), self.request)

    async def capture(self, *, is_frozen: bool) -> None:
        await snapshot_client.capture(self.copies, is_frozen=is_frozen)


class _Session:
    """The connections of one export to its client and its nodes."""

    def __init__(self, backend: StoreAndRemote, write: Write, stack: AsyncExitStack) -> None:
        self._backend = backend
        self._write = write
        self._stack = stack
        self._copies: dict[NodeId, tuple[NodeApi, list[SnapshotCopy]]] = {}
        self._ordered: list[SnapshotCopy] = []
        self._needed: list[NodeId] = []

    async def open(self, sources: Sequence[tuple[Node, SnapshotRequest]]) -> list[SnapshotCopy]:
        """Start the copies, and return them in the order of `sources`."""
        for node in {node.id: node for node, _ in sources}.values():
            self._needed.append(node.id)
            api = NodeApi(self._backend, node)
            wanted = [it for holder, it in sources if holder.id == node.id]
            opening = open_snapshots(api, new_id(self._backend.rng), wanted)
            self._copies[node.id] = api, await self._stack.enter_async_context(opening)
        opened = {(key, it.source): it for key, (_, own) in self._copies.items() for it in own}
        self._ordered = [opened[node.id, it.source] for node, it in sources]
        return self._ordered

    def export(self, limit_s: float = PAUSE_S, stacks: Collection[str] = ()) -> Export:
        """Return the export of the open copies. Its pause excuses the checks of `stacks`."""
        tasks = running_tasks(self._backend.snapshot(), stacks)

        def site(api: NodeApi, own: Sequence[SnapshotCopy]) -> _NodeSite:
            sources = tuple(it.source for it in own)
            wanted = PauseRequest(sources, tuple(tasks.get(api.id, ())), limit_s)
            return _NodeSite(self._backend, api, own, wanted)

        nodes = self._backend.snapshot().nodes.values()
        others = [it for it in nodes if it.id in tasks and it.id not in self._copies]
        return Export(
            self._ordered,
            [site(api, own) for api, own in self._copies.values()],
            [site(NodeApi(self._backend, it), ()) for it in others if it.state is NodeState.READY],
            lambda number, data: self.send(Event.VOLUME, data, number),
            self._backend.rng,
            limit_s,
        )

    async def copy(self, limit_s: float, stacks: Collection[str], alternative: str) -> Summary:
        """Send the passes, and run the pause. `alternative` is a last remedy for its failure."""
        await self.export().send_pass()  # it may take hours, so only then are the tasks listed
        try:
            pause = await self.export(limit_s, stacks).capture_moment()
        except PauseExpiredError as error:
            lines = [
                f"A pause reads all of {copy.source} ({human_size(copy.size_bytes)}), because it "
                "is not on ext4, XFS or Btrfs."
                for copy in self._ordered
                if copy.reads_all_files
            ]
            remedy = (
                f"Raise --max-pause, up to {PAUSE_S_MAX:g}s, stop the services that write to this "
                f"data or, {alternative}"
            )
            raise ConflictError("\n".join((str(error), *lines, remedy))) from error
        except CaptureError as error:
            raise ConflictError(f"{error}. Stop the writer or, {alternative}") from error
        return Summary(self._backend.now() - pause.duration_s, pause.tasks, pause.duration_s)

    async def send(self, event: Event, payload: bytes, number: int = 0) -> None:
        """Send an event to the client."""
        try:
            async with asyncio.timeout(STALLED_S):
                await self._write(encode_event(event, payload, number))
        except TimeoutError:
            raise ConnectionResetError(f"the client read nothing for {STALLED_S:g} s") from None

    @contextmanager
    def needing(self, node: NodeId) -> Generator[None]:
        """Fail the export if a further node goes down during the block."""
        self._needed.append(node)
        try:
            yield
        finally:
            self._needed.remove(node)

    async def watch_nodes(self) -> None:
        """Raise UnavailableError once a needed node is down, which may close no connection."""
        while True:
            await asyncio.sleep(NODE_CHECK_PERIOD_S)
            nodes = self._backend.snapshot().nodes
            for key in self._needed:
                if key not in nodes:
                    raise UnavailableError(f"node {key} was removed")
                if nodes[key].state is NodeState.DOWN:
                    raise UnavailableError(f"node {node_name(nodes[key])} is down")


async def _respond(
    backend: StoreAndRemote, request: web.Request, run: Callable[[_Session], Awaitable[Summary]]
) -> web.StreamResponse:
    name = request.match_info["name"]

    async def report(write: Write) -> None:
        try:
            with ungrouped():
                async with asyncio.TaskGroup() as group, AsyncExitStack() as stack:
                    session = _Session(backend, write, stack)
                    watcher = group.create_task(session.watch_nodes())
                    summary = await run(session)
                    watcher.cancel()
        except ClusterError as error:
            logger.warning("export failed: name=%s error=%s", name, error)
            await write(encode_event(Event.FAILED, str(error).encode(errors="replace")))
        else:
            logger.info("export sent: name=%s pause_s=%.3f", name, summary.pause_s)
            await write(encode_event(Event.DONE, msgspec.json.encode(summary)))

    return await stream_written(request, {"Content-Type": "application/octet-stream"}, report)
