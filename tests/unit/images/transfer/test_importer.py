"""Local images: how they enter the store, and why they stay there."""

import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.formats.images.image import ImageError
from cluster.formats.images.reference import UNNAMED, Reference, parse_reference
from cluster.images.gc import GarbageCollector
from cluster.images.inventory import KEEP_S
from cluster.images.staging import IDLE_S
from cluster.images.store import ImageStore
from cluster.images.transfer.importer import NewImage, add_images
from deploy.demo.registry import packing
from deploy.demo.registry.server import Registry
from tests.support.image_archives import text_layer
from tests.support.prerequisites import IMAGES, requires
from tests.unit.images.stored_images import NAME, add, contents, now

pytestmark = [
    pytest.mark.promise("image-available"),
    pytest.mark.promise("pinned-image"),
    requires(IMAGES),
]


async def test_local_name_is_not_resolved_in_registry_until_it_is_pulled(
    image_store: ImageStore, registry: Registry
) -> None:
    entry = await add(image_store, text_layer("mine"))
    registry.requests.clear()

    assert (await image_store.ensure("shop-web")).id == entry.config
    assert (await image_store.resolve(NAME)).digest == entry.manifest
    await image_store.tag(image_store.stored()[0], parse_reference("other"))
    assert (await image_store.ensure("other")).id == entry.config
    assert (await image_store.ensure(f"other:latest@{entry.manifest}")).id == entry.config
    assert registry.requests == []

    assert (await image_store.pull(NAME)).id != entry.config
    assert image_store.local(NAME) is None


async def test_local_name_stays_local_when_it_is_moved_to_a_pulled_image(
    image_store: ImageStore,
) -> None:
    await image_store.ensure("nginx:1.27")
    (pulled,) = image_store.stored()
    await add(image_store, text_layer("mine"))
    await image_store.tag(pulled, NAME)
    assert (await image_store.ensure("shop-web")).id == pulled.id


async def test_service_that_uses_an_image_id_keeps_its_name_for_the_image(
    image_store: ImageStore, tmp_path: Path
) -> None:
    entry = await add(image_store, text_layer("mine"))
    name = replace(UNNAMED, digest=entry.digest)
    async with image_store.staging.temporary() as staging:  # as after a fetch from another node
        await add_images(image_store, staging, [NewImage(entry.manifest, (name,))])
    assert image_store.local(name)
    image_store.copies.set("node", tmp_path / "copies.json", [str(name)])
    await image_store.tag(image_store.stored()[0], parse_reference("other"))
    assert image_store.local(name)


async def test_local_image_expires_only_after_it_lost_its_tag(
    image_store: ImageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.images.gc.DISK_FULL_RATIO", 0.0)
    old, new = await add(image_store, text_layer("old")), await add(image_store, text_layer("new"))

    assert GarbageCollector(image_store).collect(now() + 2 * KEEP_S).ids == (old.config,)
    assert image_store.blob(image_store.manifest(new.manifest).layers[0]).exists()


async def test_image_with_wrong_diff_id_leaves_nothing_behind(image_store: ImageStore) -> None:
    forged = packing.Layer(text_layer("evil").blob, text_layer("good").diff_id)
    with pytest.raises(ImageError, match="invalid diff ID"):
        await add(image_store, text_layer("base"), forged)
    assert contents(image_store) == []


async def test_staged_blob_must_match_digest_and_limit(tmp_path: Path) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield b"content"

    store = ImageStore(tmp_path)
    staging, digest = store.staging.create(), packing.Blob(b"content").digest
    with pytest.raises(ImageError, match="its content has digest"):
        await staging.receive(packing.Blob(b"other").digest, chunks())
    with pytest.raises(ImageError, match="at most 3 bytes"):
        await staging.receive(digest, chunks(), 3)
    with pytest.raises(ImageError, match="invalid digest"):
        await staging.receive("sha256:../../lock", chunks())
    assert contents(store) == []

    await staging.receive(digest, chunks())
    GarbageCollector(store).collect(now())
    assert contents(store) == [staging.path(digest)]
    GarbageCollector(store).collect(now() + IDLE_S + 1)
    assert store.staging.count() == 0


async def test_staging_of_a_killed_daemon_is_removed_at_once(tmp_path: Path) -> None:
    area = ImageStore(tmp_path).staging
    used, between_requests, killed = area.create(), area.create(), area.create()
    async with between_requests.in_use():
        pass
    async with used.in_use():
        shutil.copytree(used.directory, killed.directory, dirs_exist_ok=True)  # without the lock
        area.remove_abandoned(now())
    assert [it.directory.exists() for it in (used, between_requests, killed)] == [True, True, False]


async def test_pull_does_not_replace_a_tag_that_was_loaded_meanwhile(
    image_store: ImageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = image_store.registry.digest

    async def load_and_resolve(reference: Reference, auth: str, **_options: bool) -> str:
        await add(image_store, text_layer("mine"))
        return await resolve(reference, auth)

    monkeypatch.setattr(image_store.registry, "digest", load_and_resolve)
    await image_store.ensure("shop-web")
    assert image_store.local(NAME) is not None
