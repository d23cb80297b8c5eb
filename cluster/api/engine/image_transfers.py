"""The routes of `docker load`, `save` and `push`, and the incremental upload of hivewire's CLI.

An upload takes these requests:

    POST   /hivewire/image-uploads                     ask which layers are missing
    PUT    /hivewire/image-uploads/ID/blobs/DIGEST     once for each missing layer
    POST   /hivewire/image-uploads/ID/commit           verify the images and name them

Invariant: an upload is deleted when one of its requests fails or is interrupted. Garbage collection
deletes the uploads that clients abandon between requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Annotated, TypeVar

import msgspec
from aiohttp import http_exceptions, web

from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.docker_json.fields import Fields, decode_object_untrusted
from cluster.api.engine.images import emit_image_event, image_reference
from cluster.api.engine.progress import Report, layer_message, stream_progress
from cluster.api.http.request import json_response, query_flag, read_body_untrusted
from cluster.api.http.routes import RouteTable
from cluster.api.http.streaming import abort_on_error, stream, while_connected
from cluster.api.local_images.tags import publish_tags
from cluster.api.swarm.registries import registry_auth
from cluster.images.image import ImageError, OnProgress, Progress
from cluster.images.staging import Staging
from cluster.images.transfer import export
from cluster.images.transfer.archive import stage_archive
from cluster.images.transfer.layout import IMAGES_MAX, read_names_untrusted
from cluster.images.transfer.load import (
    StagedImage,
    load,
    own_architecture,
    stage_stored_layers,
)
from cluster.linux.free_space import check_space
from cluster.model.errors import (
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
    UnimplementedError,
)

T = TypeVar("T")

UPLOADS = "/hivewire/image-uploads"
TRANSFERS_MAX = 32
"""The number of transfers in progress at which further loads and uploads are rejected."""
STALLED_S = 600.0
"""The time without data after which a load or upload fails. `docker save` can be slow to start."""

routes = RouteTable()


class _Start(msgspec.Struct, rename="pascal"):
    configs: Annotated[list[bytes], msgspec.Meta(min_length=1, max_length=IMAGES_MAX)]


class _Named(msgspec.Struct, rename="pascal"):
    id: str = msgspec.field(name="ID")
    names: list[str] = []


class _Commit(msgspec.Struct, rename="pascal"):
    images: Annotated[list[_Named], msgspec.Meta(min_length=1, max_length=IMAGES_MAX)]
    layers: dict[str, str]
    """The digest of each layer's blob, by diff ID."""


@routes.post("/images/load")
async def load_images(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Load all images of the archive in the request body, and stream the progress.

    Raises:
        InvalidArgumentError: If the archive is invalid.
        UnavailableError: If the disk is nearly full, or there are too many transfers.
    """
    _check_platform(request)

    async def work(report: Report) -> None:
        def on_progress(progress: Progress) -> None:
            if progress.status == "Extracting" and not query_flag(request, "quiet"):
                report(layer_message("Loading layer", progress.layer))

        async with _using(_create_staging(backend)) as staging:
            images, layers = await stage_archive(staging, _body(request))
            await _load(backend, staging, images, layers, on_progress)
        for image in images:
            for line in [f": {it.familiar()}" for it in image.names] or [f" ID: {image.id}"]:
                report({"stream": f"Loaded image{line}\n"})

    return await stream_progress(request, work)


@routes.get("/images/get")
@routes.get("/images/{name:.+}/get")
async def save_images(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Stream one or more images as a tar archive.

    Raises:
        NotFoundError: If an image is not on this node.
        InvalidArgumentError: If no image is named, or one lacks its layer archives.
    """
    _check_platform(request)
    store, name = backend.images, request.match_info.get("name")
    names = [name] if name else request.query.getall("names", [])
    if not names:
        raise InvalidArgumentError("invalid request: expected the names of the images to save")
    images = export.select(await asyncio.to_thread(store.stored), names)
    with _api_errors():
        async with store.staging.temporary() as staging:
            files = await export.archive_files(store, staging, images)
            for it in images:
                emit_image_event(backend, "save", it.image.id)
            chunks = abort_on_error(request, _with_api_errors(export.tar_stream(files)))
            return await stream(request, "application/x-tar", chunks)


@routes.post("/images/{name:.+}/push")
async def push_image(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Push one tag of a repository, or all of them, and stream the progress.

    Raises:
        NotFoundError: If this node has no such tag.
        InvalidArgumentError: If the name has a digest.
    """
    _check_platform(request)
    store, auth = backend.images, registry_auth(request)
    given, tag = request.match_info["name"], request.query.get("tag", "")
    name = image_reference(given, tag)
    if name.digest:
        raise InvalidArgumentError("cannot push a digest reference")
    wanted = name.familiar() if tag else given
    images = await asyncio.to_thread(store.stored)
    entries = [it for image in images for it in image.names if export.selects(wanted, it.reference)]
    if not entries:
        raise NotFoundError(f"An image does not exist locally with the tag: {wanted}")

    async def work(report: Report) -> None:
        report({"status": f"The push refers to repository [{name.repository}]"})
        for entry in entries:
            with _api_errors():
                digest, size_bytes = await export.push(
                    store, entry, auth, lambda it: report(layer_message(it.status, it.layer))
                )
            pushed = entry.reference
            emit_image_event(backend, "push", pushed.familiar(), pushed.familiar_name)
            report({"status": f"{pushed.tag}: digest: {digest} size: {size_bytes}"})
            result = {"Tag": pushed.tag, "Digest": digest, "Size": size_bytes}
            report({"progressDetail": {}, "aux": result})

    return await stream_progress(request, work)


@routes.post(UPLOADS)
async def start_upload(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Start an upload of the images whose configurations are in `Configs`, base64-encoded.

    The response has the upload's `ID`, and `Layers`, which maps each diff ID to the digest of a
    blob that the node has, or to "" if the layer must be sent.

    Raises:
        InvalidArgumentError: If a configuration is invalid or for another platform.
        UnavailableError: If the disk is nearly full, or there are too many transfers.
    """
    configs = (await _read(request, _Start)).configs
    async with _using(_create_staging(backend), is_last=False) as staging:
        ids = [await asyncio.to_thread(staging.put, config) for config in configs]
        layers = await asyncio.to_thread(stage_stored_layers, backend.images, staging, ids)
    return json_response({"ID": staging.id, "Layers": layers}, 201)


@routes.put(UPLOADS + "/{id}/blobs/{digest}")
async def put_blob(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Add the request body to an upload, as the blob with the digest in the path.

    Raises:
        NotFoundError: If there is no such upload.
        InvalidArgumentError: If the body is too large or has another digest.
        UnavailableError: If the disk is nearly full.
    """
    async with _using(_find_upload(backend, request), is_last=False) as staging:
        check_space(staging.directory, request.content_length or 0)
        await staging.receive(request.match_info["digest"], _body(request))
    return web.Response(status=201)


@routes.post(UPLOADS + "/{id}/commit")
async def commit_upload(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Verify and name the `Images` of an upload, and respond with the digests to deploy.

    Raises:
        NotFoundError: If there is no such upload.
        InvalidArgumentError: If a name is invalid, or an image is incomplete or invalid.
    """
    async with _using(_find_upload(backend, request)) as staging:
        commit = await _read(request, _Commit)
        images = [StagedImage(it.id, read_names_untrusted(it.names)) for it in commit.images]
        digests = await while_connected(request, _load(backend, staging, images, commit.layers))
    loaded = [{"ID": it.id, "Digest": digest} for it, digest in zip(images, digests, strict=True)]
    return json_response({"Images": loaded})


@routes.delete(UPLOADS + "/{id}")
async def cancel_upload(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Delete an upload.

    Raises:
        NotFoundError: If there is no such upload.
    """
    await asyncio.to_thread(_find_upload(backend, request).remove)
    return web.Response(status=204)


async def _load(
    backend: StoreLocalAndRemote,
    staging: Staging,
    images: Sequence[StagedImage],
    layers: Mapping[str, str],
    on_progress: OnProgress = lambda _: None,
) -> list[str]:
    """Store and name images, and return the digest to which the first name of each resolves."""
    entries = await load(backend.images, staging, images, layers, on_progress)
    for image in images:
        emit_image_event(backend, "load", image.id)
    recorded = await publish_tags(backend, [name for it in images for name in it.names])
    return [
        recorded.get(str(image.names[0]), entry.digest) if image.names else entry.digest
        for image, entry in zip(images, entries, strict=True)
    ]


def _create_staging(backend: StoreLocalAndRemote) -> Staging:
    area = backend.images.staging
    if area.count() >= TRANSFERS_MAX:
        raise UnavailableError(
            f"too many image transfers: the limit is {TRANSFERS_MAX} per node; try again later"
        )
    with _api_errors():
        return area.create()


def _find_upload(backend: StoreLocalAndRemote, request: web.Request) -> Staging:
    staging = backend.images.staging.find(request.match_info["id"])
    if staging is None:
        raise NotFoundError("no such image upload: it has failed or expired; start it again")
    return staging


@asynccontextmanager
async def _using(staging: Staging, *, is_last: bool = True) -> AsyncGenerator[Staging]:
    """Use a staging directory, and delete it after an error or after its last request."""
    is_kept = False
    try:
        with _api_errors():
            async with staging.in_use():
                yield staging
        is_kept = not is_last
    finally:
        if not is_kept:  # a disconnect first fails the request, and then cancels it
            await asyncio.shield(asyncio.to_thread(staging.remove))


@contextmanager
def _api_errors() -> Generator[None]:
    try:
        yield
    except ImageError as error:
        raise InvalidArgumentError(str(error)) from error
    except OSError as error:
        raise UnavailableError(f"failed to transfer image: {error.strerror or error}") from error


async def _with_api_errors(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    with _api_errors():
        async for chunk in chunks:
            yield chunk


async def _body(request: web.Request) -> AsyncIterator[bytes]:
    """Yield the request body, and raise ImageError if it stalls or is cut off."""
    while True:
        try:
            async with asyncio.timeout(STALLED_S):
                chunk = await request.content.readany()
        except TimeoutError:
            raise ImageError(f"upload stalled: no data received for {STALLED_S:.0f} s") from None
        except (web.RequestPayloadError, http_exceptions.HttpProcessingError) as error:
            raise ImageError(f"failed to read the request body: {error}") from None
        if not chunk:
            return
        yield chunk


async def _read(request: web.Request, kind: type[T]) -> T:
    try:
        return msgspec.convert(await read_body_untrusted(request), kind)
    except msgspec.ValidationError as error:
        raise InvalidArgumentError(f"invalid image upload: {error}") from None


def _check_platform(request: web.Request) -> None:
    """Reject a `platform` parameter (an OCI platform as JSON) that is not this node's."""
    own = f"linux/{own_architecture()}"
    for text in filter(None, request.query.getall("platform", [])):
        platform = Fields(decode_object_untrusted(text.encode()))
        wanted = f"{platform.text('os')}/{platform.text('architecture')}"
        if wanted != own:
            raise UnimplementedError(
                f"platform {wanted} is not supported: this node runs {own} images"
            )
