"""The routes of `docker pull`, `push`, `load` and `save`, and of hivewire's incremental upload.

An upload takes these requests:

    POST   /hivewire/image-uploads                     ask which layers are missing
    PUT    /hivewire/image-uploads/ID/blobs/DIGEST     once for each missing layer
    POST   /hivewire/image-uploads/ID/commit           verify the images and name them

Invariant: an upload is deleted when one of its requests fails or is interrupted. Garbage collection
deletes the uploads that clients abandon between requests.
"""

import asyncio
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Coroutine,
    Generator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Annotated

import msgspec
from aiohttp import http_exceptions, web

from cluster.aio.storage import StorageTimeoutError
from cluster.aio.task_group import ungrouped
from cluster.api.backend.interfaces import StoreAndLocal, StoreLocalAndRemote
from cluster.api.engine.images import emit_image_event, image_reference
from cluster.api.http.request import json_response, query_flag, read_typed_body_untrusted
from cluster.api.http.routes import RouteTable
from cluster.api.http.streaming import stream, while_connected
from cluster.api.local_images.pinning import check_archive_tag, check_pullable
from cluster.api.local_images.tags import publish_pull, publish_tags
from cluster.api.swarm.registries import api_error_for, registry_auth
from cluster.formats.engine_api.fields import Fields, Json, decode_object_untrusted
from cluster.formats.images.archive import digest_of
from cluster.formats.images.image import (
    DiskFullError,
    ImageError,
    ImageNotFoundError,
    OnProgress,
    Progress,
)
from cluster.formats.images.layout import IMAGES_MAX, pin_untrusted, read_names_untrusted
from cluster.formats.images.reference import Reference
from cluster.images.staging import Staging
from cluster.images.threads import in_thread
from cluster.images.transfer import export
from cluster.images.transfer.archive import stage_archive
from cluster.images.transfer.load import (
    StagedImage,
    load,
    own_architecture,
    stage_stored_layers,
)
from cluster.linux.free_space import check_space
from cluster.model.errors import (
    ClusterError,
    InvalidArgumentError,
    NotFoundError,
    UnavailableError,
    UnimplementedError,
)
from cluster.model.node import go_architecture
from cluster.state.snapshot import Snapshot

UPLOADS = "/hivewire/image-uploads"
TRANSFERS_MAX = 32
"""The number of transfers in progress at which further loads and uploads are rejected."""
STALLED_S = 600.0
"""The time without data after which a load or upload fails. `docker save` can be slow to start."""

routes = RouteTable()

_LAYER_CHARS = 12
"""The number of digits of a layer's digest that progress messages show."""

Report = Callable[[Json], None]
_Lines = asyncio.Queue[Json | ClusterError | None]
"""Progress messages, terminated by an error or by None on success."""


class _Start(msgspec.Struct, rename="pascal"):
    configs: Annotated[list[bytes], msgspec.Meta(min_length=1, max_length=IMAGES_MAX)]


class _Named(msgspec.Struct, rename="pascal"):
    id: str = msgspec.field(name="ID")
    names: list[str] = []
    confirmed: bool = False
    """Whether the operator has chosen the names, instead of the archive."""
    manifest: bytes = b""
    """The manifest to keep. All of its blobs must be uploaded or stored."""
    repositories: list[str] = []
    """The repositories in which the image gets a reference by the digest of `manifest`."""

    def staged(self) -> StagedImage:
        pinned = pin_untrusted(
            self.repositories if self.manifest else (), digest_of([self.manifest])
        )
        names = read_names_untrusted(self.names)
        return StagedImage(self.id, names, self.confirmed, self.manifest, pinned)


class _Commit(msgspec.Struct, rename="pascal"):
    images: Annotated[list[_Named], msgspec.Meta(min_length=1, max_length=IMAGES_MAX)]
    layers: dict[str, str]
    """The digest of each layer's blob, by diff ID."""


@routes.post("/images/load")
async def load_images(backend: StoreLocalAndRemote, request: web.Request) -> web.StreamResponse:
    """Load all images of the archive in the request body, and stream the progress.

    Raises:
        InvalidArgumentError: If the archive is invalid.
        ConflictError: If one of its tags belongs to another image of the cluster.
        UnavailableError: If the disk is nearly full, or there are too many transfers.
    """
    _check_platform(request)

    async def work(report: Report) -> None:
        def on_progress(progress: Progress) -> None:
            if progress.status == "Extracting" and not query_flag(request, "quiet"):
                report(layer_message("Loading layer", progress.layer))

        async with _using(await _create_staging(backend)) as staging:
            images, layers = await stage_archive(backend.images, staging, _body(request))
            await _load(backend, staging, images, layers, on_progress)
        for image in images:
            names = (*image.names, *image.pinned)
            for line in [f": {it.familiar()}" for it in names] or [f" ID: {image.id}"]:
                report({"stream": f"Loaded image{line}\n"})

    return await stream_progress(backend, request, work)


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
    images = export.select(await store.disk.call(store.stored), names)
    with _api_errors():
        async with store.staging.temporary() as staging:
            files = await export.archive_files(store, staging, images)
            for image_id in dict.fromkeys(it.image.id for it in images):
                emit_image_event(backend, "save", image_id)
            return await stream(
                request, "application/x-tar", _with_api_errors(export.tar_stream(files))
            )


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
    images = await store.disk.call(store.stored)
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

    return await stream_progress(backend, request, work)


@routes.post(UPLOADS)
async def start_upload(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Start an image upload, and list the layers to send.

    The images' configurations are in `Configs`, base64-encoded.

    The response has the upload's `ID`, and `Layers`, which maps each diff ID to the digest of a
    blob that the node has, or to "" if the layer must be sent.

    Raises:
        InvalidArgumentError: If a configuration is invalid or for another platform.
        UnavailableError: If the disk is nearly full, or there are too many transfers.
    """
    configs = (await read_typed_body_untrusted(request, _Start, "image upload")).configs
    space = backend.images.space
    async with _using(await _create_staging(backend), is_last=False) as staging:
        ids = [await space.retrying_in_thread(staging.put, config) for config in configs]
        layers = await in_thread(stage_stored_layers, backend.images, staging, ids)
    return json_response({"ID": staging.id, "Layers": layers}, 201)


@routes.put(UPLOADS + "/{id}/blobs/{digest}")
async def put_blob(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Upload one layer.

    The request body is the blob with the digest in the path.

    Raises:
        NotFoundError: If there is no such upload.
        InvalidArgumentError: If the body is too large or has another digest.
        UnavailableError: If the disk is nearly full.
    """
    space = backend.images.space
    async with _using(await _find_upload(backend, request), is_last=False) as staging:
        await space.retrying_in_thread(check_space, staging.directory, request.content_length or 0)
        await staging.receive(request.match_info["digest"], _body(request), space=space)
    return web.Response(status=201)


@routes.post(UPLOADS + "/{id}/commit")
async def commit_upload(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Verify and name the uploaded images.

    The request lists them in `Images`. The response has the digests to deploy.

    Raises:
        NotFoundError: If there is no such upload.
        InvalidArgumentError: If a name is invalid, or an image is incomplete or invalid.
        ConflictError: If a name that is not `Confirmed` belongs to another image of the cluster.
    """
    async with _using(await _find_upload(backend, request)) as staging:
        commit = await read_typed_body_untrusted(request, _Commit, "image upload")
        images = [image.staged() for image in commit.images]
        digests = await while_connected(request, _load(backend, staging, images, commit.layers))
    loaded = [{"ID": it.id, "Digest": digest} for it, digest in zip(images, digests, strict=True)]
    return json_response({"Images": loaded})


@routes.delete(UPLOADS + "/{id}")
async def cancel_upload(backend: StoreLocalAndRemote, request: web.Request) -> web.Response:
    """Cancel an image upload.

    Raises:
        NotFoundError: If there is no such upload.
    """
    staging = await _find_upload(backend, request)
    await in_thread(staging.remove)
    return web.Response(status=204)


async def _load(
    backend: StoreLocalAndRemote,
    staging: Staging,
    images: Sequence[StagedImage],
    layers: Mapping[str, str],
    on_progress: OnProgress = lambda _: None,
) -> list[str]:
    """Store and name images, and return the digest to which the first name of each resolves."""

    def check_tags(snapshot: Snapshot) -> None:
        for image in images:
            for name in () if image.is_confirmed else image.names:
                check_archive_tag(snapshot, name, image.id)

    check_tags(backend.snapshot())
    entries = await load(backend.images, staging, images, layers, on_progress)
    for image in images:
        emit_image_event(backend, "load", image.id)
    names = [name for it in images for name in it.names]
    local = await in_thread(lambda: list(filter(backend.images.local, names)))
    recorded = await publish_tags(backend, local, check_tags)
    return [
        recorded.get(str(image.names[0]), entry.digest) if image.names else entry.digest
        for image, entry in zip(images, entries, strict=True)
    ]


async def _create_staging(backend: StoreLocalAndRemote) -> Staging:
    store = backend.images

    def create() -> Staging:
        with store.staging.admission:
            if store.staging.count() >= TRANSFERS_MAX:
                raise UnavailableError(
                    f"too many image transfers: the limit is {TRANSFERS_MAX} per node; "
                    "try again later"
                )
            store.create_directories()
            check_space(store.directory)
            return store.staging.create()

    with _api_errors():
        return await store.space.retrying_in_thread(create)


async def _find_upload(backend: StoreLocalAndRemote, request: web.Request) -> Staging:
    staging = await in_thread(backend.images.staging.find, request.match_info["id"])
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
            await in_thread(staging.remove)


@contextmanager
def _api_errors() -> Generator[None]:
    try:
        yield
    except DiskFullError as error:
        raise api_error_for(error) from error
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


async def stream_progress(
    backend: StoreAndLocal,
    request: web.Request,
    work: Callable[[Report], Coroutine[None, None, None]],
) -> web.StreamResponse:
    """Run `work` and stream the messages that it reports. It is canceled if the client disconnects.

    Raises:
        ClusterError: If `work` raises it before its first message, while the status code can still
            report the error. A later error is the last message of the stream.
    """
    lines = _Lines()

    async def run() -> None:
        try:
            await backend.images.disk.perform(work, lines.put_nowait)
        except StorageTimeoutError as error:
            lines.put_nowait(UnavailableError(str(error)))
        except ClusterError as error:
            lines.put_nowait(error)
        else:
            lines.put_nowait(None)

    with ungrouped():
        async with asyncio.TaskGroup() as group:
            running = group.create_task(run())
            first = await while_connected(request, lines.get())
            if not isinstance(first, ClusterError):
                response = await stream(request, "application/json", _encoded(first, lines))
                running.cancel()
                return response
    raise first


def layer_message(status: str, digest: str) -> Json:
    """Return a progress message about one layer."""
    return {"status": status, "progressDetail": {}, "id": digest.partition(":")[2][:_LAYER_CHARS]}


async def _encoded(first: Json | None, lines: _Lines) -> AsyncIterator[bytes]:
    line: Json | ClusterError | None = first
    while line is not None:
        if isinstance(line, ClusterError):
            text = str(line)
            yield _line({"errorDetail": {"message": text}, "error": text})
            return
        yield _line(line)
        line = await lines.get()


def _line(value: Json) -> bytes:
    return msgspec.json.encode(value) + b"\r\n"


@routes.post("/images/create")
async def pull_image(backend: StoreAndLocal, request: web.Request) -> web.StreamResponse:
    """Pull an image and stream the progress. The pull is canceled if the client disconnects.

    Raises:
        NotFoundError: If the image does not exist or access to it is denied.
        ConflictError: If the name belongs to a local image on another manager.
        UnimplementedError: If the request is an import, or is for all tags or another platform.
    """
    query = request.query
    if "fromSrc" in query:
        raise UnimplementedError(
            "`docker import` is not supported: build an image and use `docker load`"
        )
    source = query.get("fromImage", "")
    name = image_reference(source, query.get("tag", ""))
    if not query.get("tag") and ":" not in source.rpartition("/")[2]:
        raise UnimplementedError("`docker pull --all-tags` is not supported: specify a tag")
    _check_pull_platform(backend, query.get("platform", ""))
    await check_pullable(backend, name)
    return await stream_progress(
        backend, request, partial(_pull, backend, name, registry_auth(request))
    )


def _check_pull_platform(backend: StoreAndLocal, platform: str) -> None:
    own = f"linux/{go_architecture(backend.engine_info().architecture)}"
    if platform and platform != own and not platform.startswith(f"{own}/"):
        raise UnimplementedError(
            f"platform {platform} is not supported: this node runs {own} images"
        )


async def _pull(backend: StoreAndLocal, name: Reference, auth: str, report: Report) -> None:
    images = backend.images
    before = await in_thread(images.find, str(name))

    def on_progress(progress: Progress) -> None:
        report(_progress_line(progress, name))

    try:
        image = await images.pull(name, auth, on_progress)
    except ImageNotFoundError as failure:  # as in Docker, also if access is denied
        raise NotFoundError(str(failure)) from failure
    except ImageError as failure:
        raise api_error_for(failure) from failure
    emit_image_event(backend, "pull", name.familiar(), name.familiar_name)
    await publish_pull(backend, name)
    is_new = before is None or before.digest != image.digest
    status = "Downloaded newer image" if is_new else "Image is up to date"
    report({"status": f"Digest: {image.digest}"})
    report({"status": f"Status: {status} for {name.familiar()}"})


def _progress_line(progress: Progress, name: Reference) -> Json:
    """Return a progress message in the JSON format that Docker clients display."""
    version = name.digest or name.tag
    if progress.layer:
        return layer_message(progress.status, progress.layer)
    if progress.received_bytes:
        detail = {"current": progress.received_bytes}
        return {"status": progress.status, "progressDetail": detail, "id": version}
    return {"status": f"{progress.status} from {name.path}", "id": version}
