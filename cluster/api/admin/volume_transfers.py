"""The routes that a manager calls on the source and target nodes of a volume move.

The target first unpacks the data into a temporary directory, the staging area. One long-running
request from the manager creates that directory, and it is deleted when the request ends. A manager
that fails therefore leaves no partial copy behind. Tasks can mount the copy only after a separate
`install` request has turned it into a volume.
"""

from __future__ import annotations

import asyncio
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import cast

import msgspec
from aiohttp import web

from cluster.api.backend.local_node import LocalNode
from cluster.api.docker_json.fields import UINT64_MAX
from cluster.api.docker_json.formats import parse_bounded_int
from cluster.api.engine.volumes import ended_tasks
from cluster.api.http.request import Handler, Route, json_response, read_body_untrusted
from cluster.api.http.streaming import (
    abort_on_error,
    read_chunks,
    stream,
    stream_written,
    while_connected,
)
from cluster.images.image import ImageError
from cluster.linux.confinement import helper_command
from cluster.model.errors import ConflictError, InvalidArgumentError
from cluster.volumes.catalog import Volume

EXPORT_PATH = "/hivewire/volume-exports"
STAGING_PATH = "/hivewire/volume-staging"
IMAGE_PATH = "/hivewire/volume-images"
HELPERS_MAX = 8
"""The maximum number of child processes that pack, unpack, measure or hash volumes at once.

Further requests are rejected instead of queued. A move needs a process on both of its nodes, so two
moves in opposite directions could otherwise wait for each other forever.
"""
RELEASE_ATTEMPTS_MAX, RELEASE_RETRY_S = 50, 0.2
"""How many times, and at what interval, to check that no task uses a volume before reading it.

The node may still be cleaning up a task that the managers have already deleted.
"""


class ImageRequest(msgspec.Struct):
    """An image to pull: its reference, and its `X-Registry-Auth` value or an empty string."""

    image: str
    auth: str
    is_local: bool = False
    """Whether the image is in no registry, so that it must come from another node."""


class VolumeTransferRoutes:
    """Handlers that export this node's volumes and import volumes from other nodes."""

    def __init__(self, backend: LocalNode) -> None:
        self._backend = backend
        self._helpers = asyncio.Semaphore(HELPERS_MAX)

    def routes(self) -> list[Route]:
        """Return the volume export, staging and image routes."""
        routes: list[tuple[str, str, Handler]] = [
            ("GET", EXPORT_PATH + "/{name}", self.describe),
            ("GET", EXPORT_PATH + "/{name}/size", self.measure),
            ("GET", EXPORT_PATH + "/{name}/data", self.export),
            ("GET", EXPORT_PATH + "/{name}/digest", self.digest),
            ("POST", IMAGE_PATH, self.ensure_image),
            ("POST", STAGING_PATH + "/{move}", self.open_staging),
            ("PUT", STAGING_PATH + "/{move}/{name}/data", self.receive),
            ("GET", STAGING_PATH + "/{move}/{name}/digest", self.digest),
            ("POST", STAGING_PATH + "/{move}/{name}", self.install),
        ]
        return [Route(method, path, _reporting_disk_errors(it)) for method, path, it in routes]

    async def describe(self, request: web.Request) -> web.Response:
        """Respond with a volume's metadata, such as its name and labels."""
        return json_response(await self._find(request))

    async def measure(self, request: web.Request) -> web.Response:
        """Respond with a volume's size in bytes, or with an error if it cannot be moved."""
        directory = self._backend.volumes.mount_point(await self._find(request))
        return await self._query(request, "measure", directory)

    async def digest(self, request: web.Request) -> web.Response:
        """Respond with the SHA-256 of a volume's files and their metadata, to verify a copy.

        On the source node, this hashes the original volume, which no task may be using. On the
        target node, it hashes the received copy.
        """
        locate = self._staged if "move" in request.match_info else self._unused
        return await self._query(request, "digest", await locate(request))

    async def export(self, request: web.Request) -> web.StreamResponse:
        """Stream the contents of a volume that no task is using, as an archive."""

        async def read(process: Process) -> AsyncIterator[bytes]:
            async for chunk in read_chunks(cast("asyncio.StreamReader", process.stdout)):
                yield chunk
            await _finish(process)

        async with self._helper("pack", await self._unused(request)) as process:
            chunks = abort_on_error(request, read(process))
            return await stream(request, "application/octet-stream", chunks)

    async def ensure_image(self, request: web.Request) -> web.Response:
        """Pull the image of an `ImageRequest`, unless this node already has it.

        Raises:
            InvalidArgumentError: If the body is not an `ImageRequest`.
            ConflictError: If the pull fails.
        """
        try:
            image_request = msgspec.convert(await read_body_untrusted(request), ImageRequest)
            await while_connected(request, self._obtain(image_request))
        except msgspec.ValidationError as error:
            raise InvalidArgumentError(f"invalid image request: {error}") from error
        except ImageError as error:
            raise ConflictError(f"failed to pull the image: {error}") from error
        return json_response(None)

    async def _obtain(self, wanted: ImageRequest) -> None:
        if not wanted.is_local:
            await self._backend.images.ensure(wanted.image, wanted.auth, is_restart=True)
            return
        local = self._backend.local_tasks()
        if local is None or local.images is None:
            raise ImageError("this node is still starting")
        await local.images.ensure(wanted.image, "", lambda _: None, is_local=True)

    async def open_staging(self, request: web.Request) -> web.StreamResponse:
        """Create the temporary directory that receives the volumes of one move.

        The query parameter `size` is their total size in bytes. The response stays open, and the
        directory is deleted when the client disconnects.
        """
        size_bytes = parse_bounded_int(request.query.get("size", ""), UINT64_MAX) or 0
        async with self._backend.volumes.staging(request.match_info["move"], size_bytes):
            return await stream_written(request, {}, lambda _: asyncio.Future[None]())

    async def receive(self, request: web.Request) -> web.Response:
        """Unpack the volume archive in the request body into the move's temporary directory.

        The files are flushed to disk before the response is sent.
        """

        async def write(process: Process) -> None:
            pipe = cast("asyncio.StreamWriter", process.stdin)
            with suppress(ConnectionError):  # the helper reports the cause
                async for chunk in request.content.iter_any():
                    pipe.write(chunk)
                    await pipe.drain()
            pipe.close()
            await _finish(process)

        directory = await self._staged(request)
        await asyncio.to_thread(directory.mkdir, parents=True)
        async with self._helper("unpack", directory) as process:
            await while_connected(request, write(process))
        return json_response(None)

    async def install(self, request: web.Request) -> web.Response:
        """Turn a copy in the move's temporary directory into a volume that tasks can mount.

        The request body is the original volume's metadata, as returned by `describe`.

        Raises:
            InvalidArgumentError: If the body is not valid volume metadata.
        """
        try:
            volume = msgspec.convert(await read_body_untrusted(request), Volume)
        except msgspec.ValidationError as error:
            raise InvalidArgumentError(
                f"invalid volume metadata in the request body: {error}"
            ) from error
        # The source is untrusted: driver options would let it mount this node's directories.
        safe = Volume(
            request.match_info["name"],
            self._backend.now(),
            volume.labels,
            is_being_filled=volume.is_being_filled,
        )
        await self._backend.volumes.install(request.match_info["move"], safe)
        return json_response(None)

    async def _find(self, request: web.Request) -> Volume:
        volume = await self._backend.volumes.find(request.match_info["name"])
        if volume.options:
            raise ConflictError(
                f"cannot move volume {volume.name}: it has driver options, so its data is stored "
                "outside the node's volume directory"
            )
        return volume

    async def _unused(self, request: web.Request) -> Path:
        """Return a volume's directory once no local task uses it.

        The check is local because the managers may not know every such task.
        """
        store, volume = self._backend.volumes, await self._find(request)
        for _ in range(RELEASE_ATTEMPTS_MAX):
            users = set(await store.users(volume.name))
            if users <= {task.id for task in ended_tasks(self._backend)}:
                return store.mount_point(volume)
            await asyncio.sleep(RELEASE_RETRY_S)
        raise ConflictError(f"volume {volume.name} is still in use")

    async def _staged(self, request: web.Request) -> Path:
        match = request.match_info
        return await self._backend.volumes.staged(match["move"], match["name"])

    async def _query(self, request: web.Request, verb: str, directory: Path) -> web.Response:
        async with self._helper(verb, directory) as process:
            return json_response(msgspec.Raw(await while_connected(request, _finish(process))))

    @asynccontextmanager
    async def _helper(self, verb: str, directory: Path) -> AsyncGenerator[Process]:
        if self._helpers.locked():
            raise ConflictError(
                f"{HELPERS_MAX} volumes are already being moved to or from this node, which is "
                "the limit; try again when one has finished"
            )
        command = helper_command("cluster.volumes.archive", verb, str(directory))
        async with self._helpers:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=PIPE, stdout=PIPE, stderr=PIPE, env={}
            )
            try:
                yield process
            finally:
                with suppress(ProcessLookupError):
                    process.kill()
                await process.communicate()


async def _finish(process: Process) -> bytes:
    output, errors = await process.communicate()
    if process.returncode:
        raise ConflictError(
            errors.decode(errors="replace").strip() or "the helper process was killed"
        )
    return output


def _reporting_disk_errors(handler: Handler) -> Handler:
    async def reporting(request: web.Request) -> web.StreamResponse:
        try:
            return await handler(request)
        except OSError as error:
            raise ConflictError(str(error)) from error

    return reporting
