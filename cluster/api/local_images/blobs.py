"""Serves the blobs of stored images to managers, and relays them to other nodes.

    node ── control port ──► manager (`BlobRelay`) ── reverse tunnel ──► source (`read_blob`)

Invariant: a blob is served only as part of an image that contains it. The manager checks that the
image is assigned to the node (`cluster.dispatch.handlers`), and the node verifies the content.
Spares of private images are served only for a service that has the grant. The manifests of an image
are also served if the node has only looked it up.
"""

import asyncio
import io
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import BinaryIO

import msgspec
from aiohttp import web

from cluster.aio.storage import StorageTimeoutError
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.http.node_client import NodeApi
from cluster.api.http.request import json_response, read_typed_body_untrusted
from cluster.api.http.routes import RouteTable
from cluster.api.http.streaming import Write, stream_written, while_connected
from cluster.control.image_copies import is_granted, sources
from cluster.dispatch.connections import IMAGE_CONNECTIONS_MAX, NODE_DIAL_BACKS_MAX
from cluster.images.peers.holdings import complete_images, open_blob
from cluster.images.peers.pace import Download
from cluster.images.spares import SpareStore
from cluster.images.threads import start_in_thread
from cluster.model.errors import (
    ClusterError,
    FailedPreconditionError,
    NotFoundError,
    UnavailableError,
)
from cluster.model.ids import NodeId
from cluster.state.snapshot import Snapshot

BLOB_PATH = "/hivewire/image-copies/{image}/blobs/{blob}"
CHECK_PATH = "/hivewire/image-copies/check"
CHUNK_BYTES = 512 * 1024
RELAYS_PER_SOURCE_MAX = NODE_DIAL_BACKS_MAX // 2
"""Maximum concurrent relayed downloads from one node. Half of its tunnels remain for exec."""
STALLED_S = 60.0
"""Time after which a download ends if the receiver accepts no data."""

routes = RouteTable()


class CopyCheck(msgspec.Struct):
    """The digests of the images to check, or in the response, of those that are stored."""

    images: list[str]


@routes.get(BLOB_PATH)
async def read_blob(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Read a blob of an image for another node.

    With `spares=1`, the image may also be a manager's spare of a private image.

    Raises:
        NotFoundError: If the image is not stored, or the blob is not part of it.
    """
    image, blob = request.match_info["image"], request.match_info["blob"]
    with_spares = request.query.get("spares") == "1"
    async with _read_stored(backend, image, blob, with_spares=with_spares) as chunks:
        return await _send(request, chunks)


@routes.post(CHECK_PATH)
async def check(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """List those of the given images that the node has.

    The request is a `CopyCheck`. An image counts only if all its blobs are stored.

    Raises:
        InvalidArgumentError: If the body is not a `CopyCheck`.
    """
    asked = await read_typed_body_untrusted(request, CopyCheck, "image check")
    found = await backend.images.disk.call(complete_images, backend.images, asked.images)
    return json_response({"images": sorted(found)})


class BlobRelay:
    """Passes blobs from any node to the nodes that download them through this manager."""

    def __init__(self, backend: StoreLocalAndRemote) -> None:
        self._backend = backend
        self._downloads = Counter[NodeId]()
        self._relays: dict[NodeId, asyncio.Semaphore] = {}

    async def serve(self, request: web.Request, node: NodeId) -> web.StreamResponse:
        """Respond to a request for `IMAGE_BLOB_PATH` that `node` is authorized to make.

        Raises:
            FailedPreconditionError: If the node has too many downloads.
            NotFoundError: If the source is unreachable or does not have the blob.
        """
        if self._downloads[node] >= IMAGE_CONNECTIONS_MAX:
            raise FailedPreconditionError(
                f"too many image downloads: the limit is {IMAGE_CONNECTIONS_MAX} per node"
            )
        source, image, blob = (request.match_info[it] for it in ("source", "image", "blob"))
        with_spares = is_granted(self._backend.snapshot(), node, image)
        self._downloads[node] += 1
        try:
            async with AsyncExitStack() as stack:
                download = self.read_blob(NodeId(source), image, blob, with_spares=with_spares)
                opening = stack.enter_async_context(download)
                try:
                    chunks = await while_connected(request, opening)
                except ConnectionResetError:
                    raise UnavailableError("the node abandoned the download") from None
                except ClusterError as error:  # other managers would fail too, so it is final
                    raise NotFoundError(str(error)) from error
                return await _send(request, chunks)
        finally:
            self._downloads -= Counter([node])

    @asynccontextmanager
    async def read_blob(
        self,
        source: NodeId,
        image: str,
        blob: str,
        *,
        is_audit: bool = False,
        with_spares: bool = False,
    ) -> AsyncGenerator[AsyncIterator[bytes]]:
        """Yield the unverified chunks of a blob of the image `image` on the node `source`.

        The leader's audit does not wait for other downloads, which could otherwise make it fail.

        Raises:
            ClusterError: If the source is unreachable or does not have the blob.
        """
        if source == self._backend.membership().node:
            async with _read_stored(self._backend, image, blob, with_spares=with_spares) as chunks:
                yield chunks
            return
        nodes = self._backend.snapshot().nodes
        if source not in nodes:
            raise NotFoundError(f"node {source} not found")
        self._relays = {node: it for node, it in self._relays.items() if node in nodes}
        slots = self._relays.setdefault(source, asyncio.Semaphore(RELAYS_PER_SOURCE_MAX))
        async with (
            nullcontext() if is_audit else slots,
            NodeApi(self._backend, nodes[source]).request(
                "GET",
                BLOB_PATH.format(image=image, blob=blob) + ("?spares=1" if with_spares else ""),
            ) as chunks,
        ):
            yield chunks


@dataclass(frozen=True, slots=True)
class AllNodes:
    """The `Peers` of a manager. Unlike a task's downloads, its own need no assignment."""

    blobs: BlobRelay
    snapshot: Callable[[], Snapshot]
    manager: NodeId

    async def image_sources(self, image: str) -> Sequence[NodeId]:
        """See `Peers.image_sources`."""
        return [self.manager, *sources(self.snapshot(), self.manager, image)]

    async def is_image_granted(self, image: str) -> bool:  # noqa: ARG002
        """See `Peers.is_image_granted`."""
        return True

    def read_blob(self, source: NodeId, image: str, blob: str) -> Download:
        """See `Peers.read_blob`."""
        return self.blobs.read_blob(source, image, blob, with_spares=True)


@asynccontextmanager
async def _read_stored(
    backend: StoreLocalAndRemote, image: str, blob: str, *, with_spares: bool
) -> AsyncGenerator[AsyncIterator[bytes]]:
    if (cached := backend.images.registry.manifests.find(image, blob)) is not None:
        yield _chunks(io.BytesIO(cached))
        return

    def open_file() -> BinaryIO:
        if with_spares:
            with suppress(NotFoundError):
                return open_blob(SpareStore(backend.images), image, blob)
        return open_blob(backend.images, image, blob)

    try:
        file = await backend.images.disk.call(open_file)
    except StorageTimeoutError:
        raise NotFoundError("the image store does not respond there") from None
    try:
        yield _chunks(file)
    finally:
        start_in_thread(file.close)  # it waits for a read that hangs


async def _chunks(file: BinaryIO) -> AsyncIterator[bytes]:
    while chunk := await start_in_thread(file.read, CHUNK_BYTES):
        yield chunk


async def _send(request: web.Request, chunks: AsyncIterator[bytes]) -> web.StreamResponse:
    """Send a blob. If it ends early, the receiver notices by its digest."""

    async def copy(write: Write) -> None:
        async for chunk in chunks:
            try:
                async with asyncio.timeout(STALLED_S):
                    await write(chunk)
            except TimeoutError:
                raise UnavailableError("the receiver of the blob has stalled") from None

    return await stream_written(request, {"Content-Type": "application/octet-stream"}, copy)
