"""The `/images/create` route, which implements `docker pull`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
from aiohttp import web

from cluster.aio.task_group import TaskGroup
from cluster.api.backend.local_node import LocalNode
from cluster.api.docker_json.fields import Json
from cluster.api.engine.images import image_reference
from cluster.api.http.request import Route
from cluster.api.http.streaming import stream
from cluster.api.swarm.registries import api_error_for, registry_auth
from cluster.images.image import ImageError, ImageNotFoundError, Progress
from cluster.images.reference import Reference
from cluster.model.errors import NotFoundError, UnimplementedError
from cluster.model.node import go_architecture

_LAYER_CHARS = 12
"""The number of digits of a layer's digest that progress messages show."""

_Lines = asyncio.Queue[Json | ImageError | None]
"""A pull's progress messages, terminated by an error or by None on success."""


class PullRoutes:
    """The handler that pulls an image and streams the progress to the client."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend

    def routes(self) -> list[Route]:
        """Return the `/images/create` route."""
        return [Route("POST", "/images/create", self.create)]

    async def create(self, request: web.Request) -> web.StreamResponse:
        """Pull an image and stream the progress. The pull is canceled if the client disconnects.

        Raises:
            NotFoundError: If the image does not exist or access to it is denied.
            UnimplementedError: If the request is an import, or is for all tags or another platform.
        """
        query = request.query
        if "fromSrc" in query:
            raise UnimplementedError(
                "`docker import` is not supported: push the image to a registry"
            )
        source = query.get("fromImage", "")
        name = image_reference(source, query.get("tag", ""))
        if not query.get("tag") and ":" not in source.rpartition("/")[2]:
            raise UnimplementedError("`docker pull --all-tags` is not supported: specify a tag")
        self._check_platform(query.get("platform", ""))
        auth, lines = registry_auth(request), _Lines()
        async with TaskGroup() as group:
            pulling = group.create_task(self._pull(name, auth, lines))
            first = await lines.get()
            if not isinstance(first, ImageError):
                response = await stream(request, "application/json", _encoded(first, lines))
                pulling.cancel()
                return response
        # No response has been sent yet, so the status code can report the error. As in Docker, an
        # image that the client may not access is reported as not found.
        raise (
            NotFoundError(str(first))
            if isinstance(first, ImageNotFoundError)
            else api_error_for(first)
        )

    def _check_platform(self, platform: str) -> None:
        own = f"linux/{go_architecture(self._backend.engine_info().architecture)}"
        if platform and platform != own and not platform.startswith(f"{own}/"):
            raise UnimplementedError(
                f"platform {platform} is not supported: this node runs {own} images"
            )

    async def _pull(self, name: Reference, auth: str, lines: _Lines) -> None:
        images = self._backend.images
        before = images.find(str(name))

        def on_progress(progress: Progress) -> None:
            lines.put_nowait(_progress_line(progress, name))

        try:
            image = await images.pull(name, auth, on_progress)
        except ImageError as failure:
            lines.put_nowait(failure)
            return
        is_new = before is None or before.digest != image.digest
        status = "Downloaded newer image" if is_new else "Image is up to date"
        lines.put_nowait({"status": f"Digest: {image.digest}"})
        lines.put_nowait({"status": f"Status: {status} for {name.familiar()}"})
        lines.put_nowait(None)


def _progress_line(progress: Progress, name: Reference) -> Json:
    """Return a progress message in the JSON format that Docker clients display."""
    version = name.digest or name.tag
    if progress.layer:
        layer = progress.layer.partition(":")[2][:_LAYER_CHARS]
        return {"status": progress.status, "progressDetail": {}, "id": layer}
    if progress.received_bytes:
        detail = {"current": progress.received_bytes}
        return {"status": progress.status, "progressDetail": detail, "id": version}
    return {"status": f"{progress.status} from {name.path}", "id": version}


async def _encoded(first: Json | None, lines: _Lines) -> AsyncIterator[bytes]:
    line: Json | ImageError | None = first
    while line is not None:
        if isinstance(line, ImageError):
            text = str(line)
            yield _line({"errorDetail": {"message": text}, "error": text})
            return
        yield _line(line)
        line = await lines.get()


def _line(value: Json) -> bytes:
    return msgspec.json.encode(value) + b"\r\n"
