"""The daemon's requests for one image, and the checks of their untrusted results.

Invariants:
- Each document that it returns matches its digest.
- Docker Hub counts each GET of a manifest, but no HEAD. A manifest is therefore requested only if
  neither this node nor another has it, and those are asked only after `resolve` has succeeded.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import replace

from cluster.formats.images.image import ImageError
from cluster.formats.images.manifest import MANIFEST_BYTES_MAX, is_digest
from cluster.formats.images.reference import Reference
from cluster.images.distribution import messages
from cluster.images.distribution.channel import Channel
from cluster.images.distribution.messages import STALLED_S, Call, Data, Done, Failure, Target
from cluster.images.error_messages import explain
from cluster.images.indexes import PlatformManifest, find_platform_manifest
from cluster.images.manifest_cache import ManifestCache

ANSWER_TIMEOUT_S = 60.0
"""Limit on a call that transfers no layer, with all its mirrors and retries."""
PUSH_TIMEOUT_S = 6 * 3600.0

type ClusterManifests = Callable[[Reference, str], Awaitable[bytes | None]]
"""Returns a verified document of an image by its digest, or None if no other node has it."""


async def no_cluster(_image: Reference, _digest: str) -> None:
    """Find nothing, as the `ClusterManifests` of a node on its own."""


class Session:
    """Requests for one image. Methods raise `ImageError`. See `Registry.session`."""

    def __init__(
        self, channel: Channel, target: Target, cache: ManifestCache, cluster: ClusterManifests
    ) -> None:
        self._channel = channel
        self._target = target
        self._cache = cache
        self._cluster = cluster
        self._image: Reference | None = None

    async def resolve(self) -> Reference:
        """Check that the registry grants access to the image, and return its name by digest."""
        if self._image is None:
            name = self._target.reference
            found = await self.call(messages.Resolve())
            if not is_digest(found.digest) or name.digest not in ("", found.digest):
                raise ImageError(f"failed to look up {name.familiar()}: received another image")
            self._image = replace(name, tag="", digest=found.digest)
            if found.content:
                self._remember(self._image, found.digest, found.content)
        return self._image

    async def manifest(self, digest: str) -> bytes:
        """Return one of the image's indexes or manifests."""

        async def request() -> bytes:
            return (await self.call(messages.GetManifest(digest))).content

        return await self._document(digest, request)

    async def platform_manifest(self, architecture: str) -> PlatformManifest:
        """Return the manifest for Linux on `architecture`."""
        image = await self.resolve()
        return await find_platform_manifest(image.digest, architecture, self.manifest)

    async def configuration(self, digest: str) -> bytes:
        """Return a configuration that one of the image's manifests lists."""

        async def request() -> bytes:
            content = bytearray()
            async for data in self.blobs([digest]):
                content += data.content
                if len(content) > MANIFEST_BYTES_MAX:
                    break
            return bytes(content)

        return await self._document(digest, request)

    async def blobs(self, digests: Iterable[str]) -> AsyncIterator[Data]:
        """Yield the unverified parts of blobs, in any order. An empty part ends each blob."""
        call = messages.GetBlobs(tuple(digests))
        pending = set(call.digests)
        self._channel.send(call)
        while isinstance(reply := await self._receive(call, STALLED_S), Data):
            if reply.digest not in pending:
                raise ImageError("invalid reply of the registry client: an unexpected blob")
            if not reply.content:
                pending.remove(reply.digest)
            yield reply
        if pending:
            raise ImageError("invalid reply of the registry client: a blob is missing")

    async def push(self, call: messages.Push, on_upload: Callable[[str], object]) -> None:
        """Upload the target's files and a manifest. `on_upload` gets the digest of each file."""
        pending = set(self._target.files)
        deadline = asyncio.get_running_loop().time() + PUSH_TIMEOUT_S
        self._channel.send(call)
        while True:
            reply = await self._receive(call, deadline - asyncio.get_running_loop().time())
            if isinstance(reply, Done):
                return
            if reply.digest in pending:
                pending.remove(reply.digest)
                on_upload(reply.digest)

    async def call(self, call: Call) -> Done:
        """Perform a call that transfers no blob."""
        self._channel.send(call)
        reply = await self._receive(call, ANSWER_TIMEOUT_S)
        if isinstance(reply, Data):
            raise ImageError("invalid reply of the registry client: an unexpected blob")
        return reply

    async def _receive(self, call: Call, timeout_s: float) -> Data | Done:
        try:
            async with asyncio.timeout(timeout_s):
                reply = await self._channel.receive()
        except TimeoutError:
            reply = Failure(messages.Cause.SILENT, f"no data received for {timeout_s:.0f} s")
        if isinstance(reply, Failure):
            raise explain(reply, call, self._target)
        return reply

    async def _document(self, digest: str, request: Callable[[], Awaitable[bytes]]) -> bytes:
        image = await self.resolve()
        content = self._cache.get(image, digest)
        if content is None:
            content = await self._cluster(image, digest) or await request()
            self._remember(image, digest, content)
        return content

    def _remember(self, image: Reference, digest: str, content: bytes) -> None:
        what = f"invalid manifest or configuration of {image.familiar_name}"
        if len(content) > MANIFEST_BYTES_MAX:
            raise ImageError(f"{what}: expected at most {MANIFEST_BYTES_MAX} bytes")
        if f"sha256:{hashlib.sha256(content).hexdigest()}" != digest:
            raise ImageError(f"{what}: it does not match its digest {digest}")
        self._cache.add(image, digest, content)
