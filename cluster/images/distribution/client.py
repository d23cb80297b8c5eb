"""Performs a daemon's calls with the OCI distribution API, with retries and mirrors.

It runs in the `sandbox`, and can load no further module there. Each request of the daemon waits for
its imports, so it uses none of the cluster's model.

Source: OCI distribution-spec 1.1, "Pull" and "Push".
"""

import asyncio
import hashlib
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import partial
from http import HTTPStatus
from typing import assert_never

from cluster.aio.task_group import ungrouped
from cluster.images.distribution import framing, messages
from cluster.images.distribution.messages import STALLED_S, Call, Cause, Data, Done, Failure, Reply
from cluster.images.distribution.responses import Backoff, RequestError
from cluster.images.distribution.transport import Request, Transport, location_of, read_document

TRANSFERS_MAX = 6
"""Maximum number of an image's blobs that are transferred at once."""
RESUME_S = 30.0
"""Time without data within a blob, after which the rest is requested again."""
_CHUNK_BYTES = 1024 * 1024
_ACCEPT = {
    "Accept": "application/vnd.oci.image.index.v1+json, "
    "application/vnd.oci.image.manifest.v1+json, "
    "application/vnd.docker.distribution.manifest.list.v2+json, "
    "application/vnd.docker.distribution.manifest.v2+json"
}
_SCHEMA_1 = "application/vnd.docker.distribution.manifest.v1+"
_SHA256 = "sha256:"

type _Send = Callable[[Reply], Awaitable[None]]


class Client:
    """The client for one image."""

    def __init__(self, settings: messages.Settings) -> None:
        """Open the host's files that it needs."""
        self._transports = [Transport(settings, it) for it in settings.endpoints]
        """The registry, after the mirrors that have not failed."""
        paths = settings.target.files
        self.files = {digest: os.open(path, os.O_RDONLY) for digest, path in paths.items()}
        """The descriptors of the blobs to push, by digest."""

    async def serve(self, daemon: socket.socket) -> None:
        """Perform calls until the daemon disconnects, which raises EOFError or OSError."""
        reader, writer = await asyncio.open_connection(sock=daemon)

        async def send(reply: Reply) -> None:
            writer.write(framing.encode(reply))
            await writer.drain()

        while True:
            call = await framing.receive_untrusted(reader, Call)
            try:
                await send(await self._perform(call, send))
            except RequestError as error:
                await send(Failure(error.cause, f"{error}{self._note(error.cause)}"))

    def _note(self, cause: Cause) -> str:
        """Return how the host's settings may have caused a failure, or an empty string."""
        registry = self._transports[-1]
        if registry.withholds_login and cause in (Cause.UNAUTHORIZED, Cause.DENIED):
            domain = registry.endpoint.reference.domain
            return (
                f" (registries.conf leads to {domain}, which gets no login: name it in the image)"
            )
        omissions = filter(None, (it.endpoint.omission for it in self._transports))
        return next((f" (certificates in certs.d were skipped: {it})" for it in omissions), "")

    async def _perform(self, call: Call, send: _Send) -> Done:
        match call:
            case messages.Resolve():
                return await self._retry(_resolve)
            case messages.GetManifest(digest):
                return await self._retry(partial(_get_manifest, digest))
            case messages.GetBlobs(digests):
                await _each(partial(self._download, send), digests)
            case messages.Push():
                await _each(lambda it: self._retry(partial(self._upload, send, it)), self.files)
                await self._retry(partial(_put_manifest, call))
            case messages.Login():
                await self._retry(_check_login)
            case _:
                assert_never(call)
        return Done()

    async def _retry[T](
        self, attempt: Callable[[Transport], Awaitable[T]], backoff: Backoff | None = None
    ) -> T:
        """Try each mirror, and then the registry. A mirror that has failed is not asked again."""
        backoff = backoff or Backoff()
        while True:
            transport = self._transports[0]
            try:
                return await attempt(transport)
            except RequestError as error:
                delay_s = backoff.next_delay_s(error)
                if delay_s is not None:
                    await asyncio.sleep(delay_s)
                elif transport is self._transports[-1]:
                    raise
                else:
                    self._transports = [it for it in self._transports if it is not transport]
                    backoff.reset()

    async def _download(self, send: _Send, digest: str) -> None:
        sent_bytes, backoff = 0, Backoff()

        async def resume(transport: Transport) -> None:
            nonlocal sent_bytes
            url = await transport.url(f"{transport.endpoint.reference.path}/blobs/{digest}")
            headers = {"Range": f"bytes={sent_bytes}-"} if sent_bytes else {}
            async with transport.open(Request("GET", url, headers, is_transfer=True)) as response:
                offset = sent_bytes if response.status == HTTPStatus.PARTIAL_CONTENT else 0
                while chunk := await _next_chunk(response.content.read):
                    new = chunk[max(0, sent_bytes - offset) :]  # a server may ignore `Range`
                    offset += len(chunk)
                    if new:
                        await send(Data(digest, new))
                        sent_bytes += len(new)
                        backoff.reset()

        await self._retry(resume, backoff)
        await send(Data(digest))

    async def _upload(self, send: _Send, digest: str, transport: Transport) -> None:
        blobs = await transport.url(f"{transport.endpoint.reference.path}/blobs/")
        try:
            async with transport.open(Request("HEAD", blobs / digest)):
                return
        except RequestError as error:
            if error.cause is not Cause.NOT_FOUND:
                raise
        await send(Data(digest))
        async with transport.open(Request("POST", blobs / "uploads/")) as response:
            url = location_of(response).extend_query(digest=digest)
        size_bytes = os.fstat(self.files[digest]).st_size
        headers = {"Content-Type": "application/octet-stream", "Content-Length": str(size_bytes)}
        try:
            async with asyncio.timeout(STALLED_S) as stall:
                body = _Upload(self.files[digest], stall)
                async with transport.open(Request("PUT", url, headers, body, is_transfer=True)):
                    pass
        except TimeoutError:
            raise RequestError(Cause.SILENT, f"the upload of {digest} has stalled") from None


class _Upload:
    """The content of a file, which can be sent again. Each chunk extends a timeout."""

    def __init__(self, descriptor: int, stall: asyncio.Timeout) -> None:
        self._descriptor = descriptor
        self._stall = stall

    async def __aiter__(self) -> AsyncIterator[bytes]:
        offset = 0
        while chunk := os.pread(self._descriptor, _CHUNK_BYTES, offset):
            self._stall.reschedule(asyncio.get_running_loop().time() + STALLED_S)
            offset += len(chunk)
            yield chunk


async def _next_chunk(read: Callable[[int], Awaitable[bytes]]) -> bytes:
    try:
        async with asyncio.timeout(RESUME_S):
            return await read(_CHUNK_BYTES)
    except TimeoutError:
        raise RequestError(Cause.SILENT, "a download has stalled", 0) from None


async def _each(transfer: Callable[[str], Awaitable[None]], digests: Iterable[str]) -> None:
    pending = iter(digests)

    async def work() -> None:
        for digest in pending:
            await transfer(digest)

    with ungrouped():
        async with asyncio.TaskGroup() as group:
            for _ in range(TRANSFERS_MAX):
                group.create_task(work())


async def _resolve(transport: Transport) -> Done:
    name = transport.endpoint.reference
    try:
        request = await _manifest_request(transport, "HEAD", name.digest or name.tag, _ACCEPT)
        async with transport.open(request) as response:
            digest = name.digest or response.headers.get("Docker-Content-Digest", "")
        if digest.startswith(_SHA256):
            return Done(digest)
    except RequestError as error:
        # The server may not support HEAD, or may explain an unusual refusal in a body.
        is_unclear = error.status and error.cause in (Cause.OTHER, Cause.DENIED)
        if error.retry_after_s is not None or not is_unclear:
            raise
    return await _get_manifest(name.digest or name.tag, transport)


async def _get_manifest(version: str, transport: Transport) -> Done:
    request = await _manifest_request(transport, "GET", version, _ACCEPT)
    async with transport.open(request) as response:
        content = await read_document(response)
    if response.headers.get("Content-Type", "").startswith(_SCHEMA_1):
        raise RequestError(
            Cause.OTHER,
            "the image has a manifest of schema 1, which Docker has removed too: use a newer tag, "
            "or build the image and push it again",
        )
    digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
    if version.startswith(_SHA256) and digest != version:  # then a mirror is given up
        raise RequestError(Cause.OTHER, f"the manifest {version} does not match its digest")
    return Done(digest, content)


async def _put_manifest(push: messages.Push, transport: Transport) -> None:
    tag, headers = transport.endpoint.reference.tag, {"Content-Type": push.media_type}
    request = await _manifest_request(transport, "PUT", tag, headers, push.manifest)
    async with transport.open(request):
        pass


async def _manifest_request(
    transport: Transport,
    method: str,
    version: str,
    headers: Mapping[str, str],
    body: bytes | None = None,
) -> Request:
    url = await transport.url(f"{transport.endpoint.reference.path}/manifests/{version}")
    return Request(method, url, headers, body)


async def _check_login(transport: Transport) -> None:
    async with transport.open(Request("GET", await transport.url(""))):
        pass
