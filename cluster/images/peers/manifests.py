"""Asks other nodes for an image's manifests, because registries limit the requests for them.

A manager has those of the images that it has looked up, and a node those of its stored images.
"""

import asyncio
import hashlib
import logging
from collections.abc import Iterator

from cluster.formats.images.image import ImageError
from cluster.formats.images.manifest import MANIFEST_BYTES_MAX
from cluster.formats.images.reference import Reference
from cluster.images.peers.fetch import Peers
from cluster.model.errors import ClusterError
from cluster.model.ids import NodeId
from cluster.model.syntax.text import loggable

logger = logging.getLogger(__name__)

HEDGE_S = 1.0
"""Time after which a second source is asked while a slow one may still respond."""
SEARCH_TIMEOUT_S = 8.0
"""Time after which the registry is asked instead. A manager is busy when a stack starts."""


async def find_manifest(peers: Peers, image: Reference, digest: str) -> bytes | None:
    """Return a verified document of an image, or None if no node provides it in time."""
    failures: list[str] = []
    found: bytes | None = None

    async def ask(sources: Iterator[NodeId]) -> None:
        nonlocal found
        for source in sources:
            try:
                found = await _read(peers, source, image.digest, digest)
                break
            except (ClusterError, ImageError) as error:
                failures.append(f"{source}: {loggable(error)}")

    try:
        async with asyncio.timeout(SEARCH_TIMEOUT_S):
            sources = iter(dict.fromkeys(await peers.image_sources(image.digest)))
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(ask(sources))]
                await asyncio.wait(tasks, timeout=HEDGE_S)
                if found is None:
                    tasks.append(group.create_task(ask(sources)))
                    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                if found is not None:
                    for task in tasks:
                        task.cancel()
    except (ClusterError, TimeoutError) as error:
        failures.append(loggable(error) or "timed out")
    if found is None:
        logger.info(
            "no node has provided a manifest, asking the registry: image=%s errors=%s",
            *(image.familiar(), "; ".join(failures)),
        )
    return found


async def _read(peers: Peers, source: NodeId, image: str, digest: str) -> bytes:
    content = bytearray()
    async with peers.read_blob(source, image, digest) as chunks:
        async for chunk in chunks:
            content += chunk
            if len(content) > MANIFEST_BYTES_MAX:
                break
    if f"sha256:{hashlib.sha256(content).hexdigest()}" != digest:
        raise ImageError("it does not match its digest")
    return bytes(content)
