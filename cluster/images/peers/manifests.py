"""Asks other nodes for an image's manifests, because registries limit the requests for them.

A manager has those of the images that it has looked up, and a node those of its stored images.
"""

import asyncio
import hashlib
from contextlib import suppress

from cluster.formats.images.manifest import MANIFEST_BYTES_MAX
from cluster.formats.images.reference import Reference
from cluster.images.peers.fetch import Peers
from cluster.model.errors import ClusterError
from cluster.model.ids import NodeId

SOURCE_TIMEOUT_S = 1.5
SEARCH_TIMEOUT_S = 4.0
"""Time after which the registry is asked instead."""


async def find_manifest(peers: Peers, image: Reference, digest: str) -> bytes | None:
    """Return a verified document of an image, or None if no node provides it in time."""
    with suppress(ClusterError, TimeoutError):
        async with asyncio.timeout(SEARCH_TIMEOUT_S):
            for source in await peers.image_sources(image.digest):
                content = await _read(peers, source, image.digest, digest)
                if f"sha256:{hashlib.sha256(content).hexdigest()}" == digest:
                    return content
    return None


async def _read(peers: Peers, source: NodeId, image: str, digest: str) -> bytes:
    content = bytearray()
    with suppress(ClusterError, TimeoutError):
        async with (
            asyncio.timeout(SOURCE_TIMEOUT_S),
            peers.read_blob(source, image, digest) as chunks,
        ):
            async for chunk in chunks:
                content += chunk
                if len(content) > MANIFEST_BYTES_MAX:
                    return b""
    return bytes(content)
