"""A manager's spares of private images: who can use them, and how much disk they take."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from aiohttp.test_utils import make_mocked_request

from cluster.api.local_images.blobs import BLOB_PATH, BlobRelay
from cluster.formats.images.image import ImageError
from cluster.images import gc
from cluster.images.distribution.messages import (
    Call,
    Reply,
    Target,
)
from cluster.images.gc import GarbageCollector
from cluster.images.inventory import KEEP_S
from cluster.images.peers import keeper
from cluster.images.peers.holdings import complete_images
from cluster.images.spares import SpareStore
from cluster.images.store import ImageStore
from cluster.model.errors import NotFoundError
from cluster.model.ids import NodeId
from cluster.model.node import Condition, Feature, Resource, ResourceSample
from cluster.node.manager import private_images
from cluster.state.snapshot import Snapshot
from tests.fakes.backend import MemoryBackend
from tests.fakes.registry import failure, scripted
from tests.support.deadlines import DEADLINE_S
from tests.support.image_archives import text_layer
from tests.support.prerequisites import IMAGES, requires
from tests.unit.api.caller import serving
from tests.unit.control.world import World
from tests.unit.images.stored_images import add, now
from tests.unit.polling import wait_until

pytestmark = requires(IMAGES)
M1 = NodeId("m1")


class Manager(MemoryBackend):
    """A manager whose registry denies every request. The owner of its image runs on w1."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.images = ImageStore(directory / "images", scripted(self._answer))
        self.spares = SpareStore(self.images)
        self.set_membership(replace(self.membership(), node=M1))
        self.world = World()
        self.disk_percent = 0
        self.is_image_huge = False

    def snapshot(self) -> Snapshot:
        return self.world.snapshot

    def report(self, *conditions: Condition) -> None:
        state = self.snapshot()
        description = replace(
            state.nodes[M1].description,
            features=frozenset(Feature),
            conditions=frozenset(conditions),
        )
        node = replace(state.nodes[M1], description=description)
        self.world.snapshot = replace(state, nodes={**state.nodes, M1: node})

    @asynccontextmanager
    async def keeping(self, digest: str) -> AsyncGenerator[None]:
        image = f"registry.example/web@{digest}"
        self.world.handle("cluster\nnode w1\nnode m1 role=manager")
        self.world.handle(f"service web image={image} constraints=node.hostname==w1\ndecide")
        (web,) = self.snapshot().services.values()
        services = {web.id: replace(web, granted_images=(image,))}
        self.world.snapshot = replace(self.snapshot(), services=services)
        self.report()
        keep = private_images.keep_private_images(
            self, BlobRelay(self), self.snapshot, M1, self.images.directory.parent
        )
        async with asyncio.TaskGroup() as group:
            running = group.create_task(keep)
            yield
            running.cancel()

    async def _answer(self, _target: Target, _call: Call) -> AsyncGenerator[Reply]:
        if self.is_image_huge:
            self.disk_percent = 89  # DiskPressure begins at 90
            try:
                await asyncio.Event().wait()
            finally:
                self.is_image_huge = False
        yield failure("unauthorized")


@pytest.fixture
def manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Manager:
    manager = Manager(tmp_path)

    def sample_disk(_: Path) -> list[ResourceSample]:
        return [ResourceSample(Resource.DISK_BYTES, manager.disk_percent, 100)]

    monkeypatch.setattr(private_images, "CHECK_S", 0.01)
    monkeypatch.setattr(private_images, "sample_disk", sample_disk)
    return manager


@pytest.mark.promise("image-access")
async def test_spare_serves_only_the_nodes_of_its_service(manager: Manager) -> None:
    entry = await add(manager.images, text_layer("secret"))
    blob = {"source": M1, "image": entry.digest, "blob": entry.config}

    async def download(node: str) -> int:
        request = make_mocked_request("GET", "/", match_info=blob, transport=Mock(is_closing=bool))
        return (await BlobRelay(manager).serve(request, NodeId(node))).status

    async with manager.keeping(entry.digest), serving(manager) as api:
        await wait_until(manager.spares.stored, timeout_s=DEADLINE_S)
        await asyncio.to_thread(GarbageCollector(manager.images).prune, lambda _: True)

        for name in (entry.config, f"registry.example/web@{entry.digest}"):
            with pytest.raises(ImageError):
                await manager.images.ensure(name)
        assert await download("w1") == 200
        with pytest.raises(NotFoundError):
            await download("m1")
        for query, status in (("", 404), ("?spares=1", 200)):
            async with api.client.get(BLOB_PATH.format_map(blob) + query) as response:
                assert response.status == status


async def test_spare_is_released_only_during_disk_pressure(
    manager: Manager, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gc, "DISK_FULL_RATIO", -1)
    digest = (await add(manager.images, text_layer("secret"))).digest

    async def survives_collection(age_s: float) -> bool:
        await asyncio.to_thread(GarbageCollector(manager.spares).collect, now() + age_s)
        return bool(complete_images(manager.spares, [digest]))

    async with manager.keeping(digest):
        await wait_until(manager.spares.stored, timeout_s=DEADLINE_S)
        assert await survives_collection(2 * KEEP_S)
        assert not manager.spares.layers.names()

        manager.report(Condition.DISK_PRESSURE)
        await wait_until(lambda: not manager.spares.copies.current())
        assert await survives_collection(0)
        assert not await survives_collection(2 * KEEP_S)

        manager.report()
        await wait_until(lambda: complete_images(manager.spares, [digest]), timeout_s=DEADLINE_S)


async def test_spare_is_fetched_again_when_its_files_disappear(
    manager: Manager, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeper, "CHECK_S", 0.01)
    entry = await add(manager.images, text_layer("secret"))
    (layer,) = map(manager.spares.blob, manager.images.manifest(entry.manifest).layers)
    async with manager.keeping(entry.digest):
        await wait_until(manager.spares.stored, timeout_s=DEADLINE_S)
        layer.unlink()
        await wait_until(layer.exists, timeout_s=DEADLINE_S)


async def test_disk_usage_includes_spares(manager: Manager) -> None:
    digest = (await add(manager.images, text_layer("secret"))).digest
    async with manager.keeping(digest), serving(manager) as api:
        await wait_until(manager.spares.stored, timeout_s=DEADLINE_S)
        await asyncio.to_thread(GarbageCollector(manager.images).prune, lambda _: True)
        usage = await api.get("/system/df")
        blobs = (manager.spares.directory / "blobs").glob("*/*")
        assert usage["LayersSize"] == sum(it.stat().st_size for it in blobs) > 0
        assert usage["Images"] == []


async def test_protection_from_before_a_crash_ends(manager: Manager, tmp_path: Path) -> None:
    digest = f"sha256:{'1' * 64}"
    record = tmp_path / private_images.RECORD_FILE
    manager.spares.copies.set(f"{M1}.private", record, [f"web@{digest}"])
    async with manager.keeping(digest):
        manager.report(Condition.DISK_PRESSURE)  # before the first check
        await wait_until(lambda: not manager.spares.copies.current(), timeout_s=DEADLINE_S)


async def test_download_stops_before_it_causes_disk_pressure(manager: Manager) -> None:
    digest = (await add(manager.images, text_layer("secret"))).digest
    manager.is_image_huge = True
    async with manager.keeping(digest):
        await wait_until(lambda: not manager.is_image_huge, timeout_s=DEADLINE_S)
        assert not manager.spares.stored()
        manager.disk_percent = 0
        await wait_until(manager.spares.stored, timeout_s=DEADLINE_S)
