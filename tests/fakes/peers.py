"""Other nodes as sources of images, some of which lie or stall."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager

from cluster.images.peers.holdings import open_blob
from cluster.images.store import ImageStore
from cluster.model.ids import NodeId


class Neighbors:
    """Other nodes, each named after its behavior. The honest one serves `store`."""

    def __init__(self, store: ImageStore, *nodes: str) -> None:
        self._store = store
        self._nodes = nodes or ("honest",)
        self.requests: list[tuple[str, str]] = []
        self.stalled = set[str]()
        self.errors: list[Exception] = []
        self.granted = set[str]()

    async def is_image_granted(self, image: str) -> bool:
        return image in self.granted

    async def image_sources(self, image: str) -> Sequence[NodeId]:  # noqa: ARG002
        return list(map(NodeId, self._nodes))

    @asynccontextmanager
    async def read_blob(
        self, source: NodeId, image: str, blob: str
    ) -> AsyncGenerator[AsyncIterator[bytes]]:
        self.requests.append((source, blob))
        if self.errors:
            raise self.errors.pop()
        if source == "silent" or blob in self.stalled:
            await asyncio.Event().wait()
        with open_blob(self._store, image, blob) as file:
            yield _chunks(source, file.read())


async def _chunks(behavior: str, content: bytes) -> AsyncIterator[bytes]:
    while behavior == "endless":
        yield bytes(1 << 20)
    while behavior == "trickling":
        await asyncio.sleep(0.001)
        yield b"x"
    yield {"corrupt": content[::-1], "truncated": content[:-1]}.get(behavior, content)
