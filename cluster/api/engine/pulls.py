"""The `/images/create` route, which implements `docker pull`."""

from __future__ import annotations

from functools import partial

from aiohttp import web

from cluster.api.backend.interfaces import StoreAndLocal
from cluster.api.docker_json.fields import Json
from cluster.api.engine.images import emit_image_event, image_reference
from cluster.api.engine.progress import Report, layer_message, stream_progress
from cluster.api.http.routes import RouteTable
from cluster.api.local_images.pinning import check_pullable
from cluster.api.local_images.tags import publish_pull
from cluster.api.swarm.registries import api_error_for, registry_auth
from cluster.images.image import ImageError, ImageNotFoundError, Progress
from cluster.images.reference import Reference
from cluster.model.errors import NotFoundError, UnimplementedError
from cluster.model.node import go_architecture

routes = RouteTable()


@routes.post("/images/create")
async def create(backend: StoreAndLocal, request: web.Request) -> web.StreamResponse:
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
    _check_platform(backend, query.get("platform", ""))
    check_pullable(backend, name)
    return await stream_progress(request, partial(_pull, backend, name, registry_auth(request)))


def _check_platform(backend: StoreAndLocal, platform: str) -> None:
    own = f"linux/{go_architecture(backend.engine_info().architecture)}"
    if platform and platform != own and not platform.startswith(f"{own}/"):
        raise UnimplementedError(
            f"platform {platform} is not supported: this node runs {own} images"
        )


async def _pull(backend: StoreAndLocal, name: Reference, auth: str, report: Report) -> None:
    images = backend.images
    before = images.find(str(name))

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
