"""Nested indexes and foreign layers, from a registry and from other nodes."""

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from cluster.formats.images.image import ImageError
from cluster.formats.images.manifest import INDEXES_MAX
from cluster.formats.images.reference import parse_reference
from cluster.images.gc import GarbageCollector
from cluster.images.peers.fetch import PeerFetcher
from cluster.images.peers.manifests import find_manifest
from cluster.images.registry import ARCHITECTURE
from cluster.images.store import ImageStore
from cluster.images.threads import in_thread
from tests.fakes.peers import Neighbors
from tests.support import manifest_variants as forms
from tests.support.prerequisites import IMAGES, requires

pytestmark = requires(IMAGES)


@pytest.fixture(autouse=True)
def _forget_earlier_tests(registry):
    registry.requests.clear()
    registry.log.clear()
    registry.blobs.pop(forms.PLAIN.blobs[-1].digest, None)


@pytest.mark.parametrize("variant", ["platforms", "second", "foreign"])
async def test_image_is_pulled_and_passed_on_by_each_node(image_store, registry, tmp_path, variant):
    registry.images["form:1"] = packed = forms.variants(f"http://{registry.address}/url")[variant]
    image = await image_store.ensure(f"{registry.address}/form:1")
    name = parse_reference(f"{registry.address}/form@{packed.index.digest}")
    source = image_store
    for node in ("second", "third"):
        GarbageCollector(source).sweep()
        store = ImageStore(tmp_path / node)
        fetcher = PeerFetcher(store, Neighbors(source), ARCHITECTURE)
        fetched = await fetcher.fetch(name, is_local=False)
        assert (fetched.id, fetched.digest) == (image.id, packed.index.digest)
        assert await in_thread(Path(fetched.layers[0], "file").read_text) == forms.TEXT
        source = store
    assert not [request for request, _ in registry.log if "/url" in request]


async def test_cluster_requests_each_nested_index_once(image_store, registry, tmp_path):
    registry.images["form:1"] = packed = forms.nested(INDEXES_MAX - 1)
    name = parse_reference(f"{registry.address}/form:1")
    await image_store.registry.describe(name, architectures=[ARCHITECTURE])
    assert len(registry.manifest_gets) == INDEXES_MAX + 1

    pinned = f"{registry.address}/form@{packed.index.digest}"
    await image_store.ensure(pinned)
    cluster = partial(find_manifest, Neighbors(image_store))
    await ImageStore(tmp_path / "other").ensure(pinned, cluster=cluster)
    assert len(registry.manifest_gets) == INDEXES_MAX + 1


async def test_nested_index_without_a_platform_excludes_no_node(image_store, registry):
    other = forms.PLAIN.manifests[0].descriptor(platform={"os": "linux", "architecture": "s390x"})
    index = forms.index_of(other, forms.PLAIN.index.descriptor())
    registry.images["form:1"] = forms.under(forms.PLAIN, index)
    found = await image_store.resolve(parse_reference(f"{registry.address}/form:1"))
    assert (found.digest, found.platforms) == (index.digest, ())


def wide():
    """Return an image whose indexes all list the same indexes, none of which has a manifest."""
    image, level = forms.PLAIN, [forms.index_of()]
    for _ in range(3):
        listed = [[it.descriptor(annotations={"n": str(n)}) for it in level] for n in range(8)]
        image = forms.under(image, level[0], *level)
        level = [forms.index_of(*it) for it in listed]
    return forms.under(image, level[0])


@pytest.mark.promise("image-limits")
@pytest.mark.parametrize("packed", [forms.nested(INDEXES_MAX), wide()], ids=["deep", "wide"])
async def test_search_ends_after_a_limited_number_of_indexes(image_store, registry, packed):
    registry.images["form:1"] = packed
    with pytest.raises(ImageError, match=f"at most {INDEXES_MAX} indexes"):
        await image_store.ensure(f"{registry.address}/form:1")
    assert len(registry.manifest_gets) <= INDEXES_MAX + 1


@pytest.mark.promise("image-digests")
async def test_foreign_layer_is_not_fetched_from_its_url(image_store, registry):
    packed = forms.foreign(f"http://{registry.address}/url")
    registry.images["form:1"] = replace(packed, blobs=packed.blobs[:-1])
    with pytest.raises(ImageError, match="blob unknown"):
        await image_store.ensure(f"{registry.address}/form:1")
    assert not [request for request, _ in registry.log if "/url" in request]
