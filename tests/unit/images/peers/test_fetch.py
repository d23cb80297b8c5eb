"""Fetching images from other nodes, some of which lie or stall."""

import asyncio
import json
import platform
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.formats.images.image import Image, ImageError
from cluster.formats.images.manifest import (
    is_digest,
    read_blob_sizes_untrusted,
    read_platform_manifests_untrusted,
)
from cluster.formats.images.reference import UNNAMED, parse_reference
from cluster.images.distribution.messages import (
    Call,
    Reply,
    Target,
)
from cluster.images.gc import GarbageCollector
from cluster.images.inventory import KEEP_S
from cluster.images.peers import fetch, keeper, manifests, provider
from cluster.images.peers.fetch import PeerFetcher
from cluster.images.peers.holdings import complete_images, open_blob
from cluster.images.peers.keeper import CopyKeeper
from cluster.images.peers.pace import Pace
from cluster.images.peers.provider import ClusterImages
from cluster.images.registry import Registry as RegistryClient
from cluster.images.store import PULLS_MAX, ImageStore
from cluster.model.errors import ConflictError, NotFoundError, UnavailableError
from cluster.model.ids import NodeId
from cluster.model.node import go_architecture
from deploy.demo.registry.server import Registry
from tests.fakes.peers import Neighbors
from tests.fakes.registry import failure, scripted
from tests.support.image_archives import text_layer
from tests.support.prerequisites import IMAGES, requires
from tests.unit.images.stored_images import NAME, add, contents, now
from tests.unit.polling import wait_until

pytestmark = requires(IMAGES)


class Receiver:
    """A node with an empty store. Its registry fails with `error`, or hangs without one."""

    def __init__(self, directory: Path, peers: Neighbors, error: str = "") -> None:
        self._error = error
        self.registry_calls = 0
        self.store = ImageStore(directory / "receiver", scripted(self._answer))
        self.fetcher = PeerFetcher(self.store, peers, go_architecture(platform.machine()))

    async def ensure(self, reference: str, *, is_local: bool = True) -> Image:
        images = ClusterImages(self.store, self.fetcher)
        return await images.ensure(reference, "", lambda _: None, is_local=is_local)

    @asynccontextmanager
    async def keeping(self, *images: str) -> AsyncGenerator[CopyKeeper]:
        record = self.store.directory.with_name("copies.json")
        copies = CopyKeeper(self.store, self.fetcher, NodeId("n1"), record)
        copies.assign(images)
        async with asyncio.TaskGroup() as group:
            running = group.create_task(copies.run())
            yield copies
            running.cancel()

    async def _answer(self, _target: Target, _call: Call) -> AsyncGenerator[Reply]:
        self.registry_calls += 1
        if not self._error:
            await asyncio.Event().wait()
        yield failure(self._error)


async def test_only_missing_blobs_are_fetched_once_and_never_from_a_registry(
    image_store: ImageStore, tmp_path: Path
) -> None:
    old = await add(image_store, text_layer("base"), text_layer("old"))
    new = await add(image_store, text_layer("base"), text_layer("new"))
    peers = Neighbors(image_store)
    node = Receiver(tmp_path, peers)
    await node.ensure(old.name)
    peers.requests.clear()

    images = await asyncio.gather(*(node.ensure(f"{NAME}@{new.digest}") for _ in range(3)))

    assert {image.id for image in images} == {new.config}
    changed = image_store.manifest(new.manifest).layers[1]
    assert [blob for _, blob in peers.requests] == [new.manifest, new.config, changed]
    assert node.registry_calls == 0
    assert node.store.catalog.find(NAME) is None


@pytest.mark.promise("image-access")
async def test_dishonest_nodes_neither_block_a_fetch_nor_leave_files(
    image_store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetch, "PACES", (Pace(1 << 20, 0.05),))
    entry = await add(image_store, text_layer("mine"))
    liars = ("silent", "trickling", "endless", "corrupt", "truncated")
    node = Receiver(tmp_path, Neighbors(image_store, *liars))
    with pytest.raises(ImageError, match="in no registry: no reachable node has the image"):
        await node.ensure(entry.name)
    assert [it for it in contents(node.store) if it.suffix != ".lock"] == []

    peers = Neighbors(image_store, *liars, "honest")
    assert (await Receiver(tmp_path, peers).ensure(entry.name)).id == entry.config
    assert [source for source, _ in peers.requests] == [*liars, "honest", "honest", "honest"]


async def test_interrupted_download_is_repeated(image_store: ImageStore, tmp_path: Path) -> None:
    entry = await add(image_store, text_layer("mine"))
    peers = Neighbors(image_store)
    peers.errors = [UnavailableError("connection reset")]
    assert (await Receiver(tmp_path, peers).ensure(entry.name)).id == entry.config


async def test_blob_is_served_only_as_part_of_its_image(image_store: ImageStore) -> None:
    public, secret = (
        await add(image_store, text_layer("a")),
        await add(image_store, text_layer("b")),
    )
    for blob in (*image_store.blobs_of(secret, with_layers=True), "sha256:../../lock"):
        with pytest.raises(NotFoundError):
            open_blob(image_store, public.digest, blob)


@pytest.mark.parametrize("error", ["connection refused", "manifest unknown", "toomanyrequests", ""])
async def test_multi_platform_image_comes_from_a_node_if_its_registry_fails(
    image_store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: str
) -> None:
    monkeypatch.setattr(provider, "SILENT_S", 0.01)
    pulled = await image_store.ensure("busybox")
    GarbageCollector(image_store).sweep()
    node = Receiver(tmp_path, Neighbors(image_store), error)

    image = await node.ensure(f"busybox@{pulled.digest}", is_local=False)

    assert (image.id, image.digest) == (pulled.id, pulled.digest)
    assert complete_images(node.store, [pulled.digest]) == {pulled.digest}
    foreign = PeerFetcher(ImageStore(tmp_path / "foreign"), Neighbors(image_store), "s390x")
    with pytest.raises(ImageError, match="no matching manifest"):
        await foreign.fetch(parse_reference(f"busybox@{pulled.digest}"), is_local=False)


@pytest.mark.parametrize("error", ["unauthorized", "denied"])
async def test_nodes_are_not_asked_if_the_registry_denies_access(
    image_store: ImageStore, tmp_path: Path, error: str
) -> None:
    peers = Neighbors(image_store)
    with pytest.raises(ImageError, match="pull access denied"):
        await Receiver(tmp_path, peers, error).ensure(f"app@sha256:{'0' * 64}", is_local=False)
    assert peers.requests == []


async def test_manifests_come_from_nodes_and_layers_from_the_registry(
    image_store: ImageStore, registry: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifests, "HEDGE_S", 0.2)
    pulled = await image_store.ensure("busybox")
    node = Receiver(tmp_path, Neighbors(image_store, "silent", "endless", "corrupt", "honest"))
    node.store.registry = RegistryClient()
    registry.requests.clear()
    assert (await node.ensure(f"busybox@{pulled.digest}", is_local=False)).id == pulled.id
    assert registry.requests[0].startswith("HEAD")
    assert registry.manifest_gets == []
    assert f"GET library/busybox blobs {pulled.id}" in registry.requests


async def test_nodes_supply_a_granted_image_after_a_denial(
    image_store: ImageStore, tmp_path: Path
) -> None:
    entry = await add(image_store, text_layer("mine"))
    peers = Neighbors(image_store)
    peers.granted.add(entry.digest)
    image = await Receiver(tmp_path, peers, "unauthorized").ensure(entry.name, is_local=False)
    assert image.id == entry.config


async def test_nodes_are_not_asked_for_a_tag(image_store: ImageStore, tmp_path: Path) -> None:
    await add(image_store, text_layer("mine"))
    with pytest.raises(ImageError, match="connection refused"):
        await Receiver(tmp_path, Neighbors(image_store), "connection refused").ensure(
            str(NAME), is_local=False
        )


async def test_repair_replaces_a_corrupt_blob(image_store: ImageStore, tmp_path: Path) -> None:
    entry = await add(image_store, text_layer("mine"))
    node = Receiver(tmp_path, Neighbors(image_store))
    await node.ensure(entry.name)
    (blob,) = image_store.manifest(entry.manifest).layers
    node.store.blob(blob).write_bytes(b"rot")

    await node.fetcher.fetch(entry.reference, is_local=True, is_repair=True)

    assert node.store.blob(blob).read_bytes() == image_store.blob(blob).read_bytes()


async def test_assigned_copy_cannot_be_removed_until_it_is_released(
    image_store: ImageStore, tmp_path: Path
) -> None:
    entry = await add(image_store, text_layer("mine"))
    node = Receiver(tmp_path, Neighbors(image_store))
    collector = GarbageCollector(node.store)
    async with node.keeping(str(replace(NAME, digest=entry.digest))) as copies:
        await wait_until(lambda: node.store.find(entry.name) is not None)
        await node.fetcher.fetch(entry.reference, is_local=True)  # waits for the keeper's locks
        await node.store.tag(node.store.stored()[0], NAME)

        assert collector.prune(lambda _: True).names == ()
        assert collector.collect(now() + 2 * KEEP_S).names == ()
        with pytest.raises(ConflictError, match="keeps a copy"):
            collector.remove(str(NAME), is_forced=False)
        assert collector.remove(str(NAME), is_forced=True).names == (NAME.familiar(),)
        with pytest.raises(ConflictError, match="keeps a copy"):
            collector.remove(entry.config, is_forced=True)
        assert complete_images(node.store, [entry.digest])

        copies.assign([])
        await wait_until(lambda: not node.store.copies.current())
    assert collector.prune(lambda _: True).ids == (entry.config,)


async def test_task_does_not_wait_behind_spare_copies(
    image_store: ImageStore, tmp_path: Path
) -> None:
    entry = await add(image_store, text_layer("mine"))
    peers = Neighbors(image_store)
    node = Receiver(tmp_path, peers)
    peers.stalled = {f"sha256:{number:064}" for number in range(PULLS_MAX)}
    async with node.keeping(*(f"spare@{it}" for it in peers.stalled)):
        await wait_until(lambda: bool(peers.requests))
        await node.ensure(entry.name)
        assert len([it for _, it in peers.requests if it in peers.stalled]) == PULLS_MAX - 1


async def test_keeper_repairs_a_corrupt_copy_and_survives_any_error(
    image_store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("RETRY_S_MIN", "CHECK_S", "FIRST_VERIFY_S"):
        monkeypatch.setattr(keeper, name, 0.01)
    entry = await add(image_store, text_layer("mine"))
    peers = Neighbors(image_store)
    node = Receiver(tmp_path, peers)
    await node.ensure(entry.name)
    (blob,) = map(node.store.blob, image_store.manifest(entry.manifest).layers)
    content = blob.read_bytes()
    blob.write_bytes(b"rot")
    peers.errors = [RuntimeError("unexpected")]

    def is_repaired() -> bool:
        try:
            return blob.read_bytes() == content
        except FileNotFoundError:  # A thread removes the corrupt copy first.
            return False

    async with node.keeping(entry.name):
        await wait_until(is_repaired)


async def test_image_of_a_service_by_id_stays_usable_when_it_gets_a_name(
    image_store: ImageStore, tmp_path: Path
) -> None:
    entry = await add(image_store, text_layer("mine"))
    by_id = str(replace(UNNAMED, digest=entry.digest))
    node = Receiver(tmp_path, Neighbors(image_store))
    await node.ensure(entry.name)
    assert (await node.ensure(by_id)).id == entry.config

    node.store.copies.set("n1", tmp_path / "copies.json", [by_id])
    await add(node.store, text_layer("mine"))
    await node.store.tag(node.store.stored()[0], parse_reference("other"))
    GarbageCollector(node.store).remove(entry.config, is_forced=True)
    assert complete_images(node.store, [entry.digest])


_KEYS = st.sampled_from(["manifests", "platform", "os", "digest", "size", "config", "layers"])
_VALUES = st.sampled_from([None, -1, 2**70, "", "linux", "../x", f"sha256:{'a' * 64}"])


@given(st.recursive(_VALUES, lambda it: st.lists(it) | st.dictionaries(_KEYS, it)))
def test_documents_yield_only_valid_digests(document: object) -> None:
    content = json.dumps(document).encode()
    with suppress(ImageError):
        assert all(map(is_digest, read_platform_manifests_untrusted(content, "") or ()))
    with suppress(ImageError):
        assert all(map(is_digest, read_blob_sizes_untrusted(content)))
