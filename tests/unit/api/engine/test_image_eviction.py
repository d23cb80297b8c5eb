"""Unused images never keep another image out, on any of its ways into the store."""

import base64
import errno
import gzip
import os
import platform
import re
import shutil
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from io import BytesIO
from pathlib import Path

import pytest

from cluster.api.engine.image_transfers import UPLOADS
from cluster.formats.images.image import DiskFullError
from cluster.formats.images.reference import parse_reference
from cluster.images import eviction
from cluster.images.inventory import KEEP_WHEN_FULL_S, find
from cluster.images.locks import locked
from cluster.images.peers.fetch import PeerFetcher
from cluster.images.peers.holdings import open_blob
from cluster.images.peers.provider import ClusterImages
from cluster.images.store import ImageStore
from cluster.linux import syscalls
from cluster.linux.free_space import SPARE_BYTES_MIN, SPARE_INODES_MIN
from cluster.linux.state_version import encode_json
from cluster.model.ids import NodeId
from cluster.model.node import go_architecture
from deploy.demo.registry.packing import Blob, Entry, Layer, archive, layer, pack
from deploy.demo.registry.server import Registry
from tests.fakes.backend import MemoryBackend
from tests.support.image_archives import config_of, docker_entries, oci_entries
from tests.support.prerequisites import IMAGES, requires
from tests.unit.api.caller import Caller

pytestmark = [pytest.mark.promise("full-disk"), requires(IMAGES), pytest.mark.usefixtures("canary")]

MIB = 1 << 20
NEW = layer([Entry("file", bytes(2 * MIB))])
"""Small while it is compressed, so that a different step runs out of space on each way."""
type Pull = Callable[..., Awaitable[None]]


@pytest.fixture
def store(
    canary: Path,  # noqa: ARG001
    backend: MemoryBackend,
    image_store: ImageStore,
    monkeypatch: pytest.MonkeyPatch,
) -> ImageStore:
    monkeypatch.setattr(eviction, "LEASE_DELAY_S", 0)
    image_store.directory.mkdir()
    syscalls.mount("tmpfs", str(image_store.directory), "tmpfs", 0, "size=400m")
    backend.images = image_store
    return image_store


@pytest.fixture
def pull(store: ImageStore, registry: Registry) -> Pull:
    async def publish_and_pull(name: str, content: Layer | None = None) -> None:
        content = content or layer([Entry(name, bytes(12 * MIB))])
        registry.images[f"library/{name}:latest"] = pack([content], {}, is_docker=False)
        await store.ensure(name)

    return publish_and_pull


def leave_free(store: ImageStore, size_bytes: int) -> None:
    """Shrink the disk until only `size_bytes` are free beyond the safety margin."""
    total = shutil.disk_usage(store.directory).used + SPARE_BYTES_MIN + size_bytes
    syscalls.mount("none", str(store.directory), "", syscalls.MS_REMOUNT, f"size={total}")


def tags(store: ImageStore) -> set[str]:
    return {tag.familiar_name for image in store.stored() for tag in image.tags}


async def load(api: Caller, entries: Sequence[Entry]) -> str:
    content = BytesIO(gzip.compress(archive(entries)))
    async with api.client.post("/images/load?quiet=1", data=content) as response:
        return await response.text()


async def upload(api: Caller, content: bytes) -> None:
    config, digest = config_of([NEW]), Blob(content).digest
    started = await api.post(UPLOADS, {"Configs": [base64.b64encode(config.content).decode()]}, 201)
    path = f"{UPLOADS}/{started['ID']}"

    async def without_length() -> AsyncIterator[bytes]:
        yield content

    async with api.client.put(f"{path}/blobs/{digest}", data=without_length()) as response:
        assert response.status == 201, await response.text()
    images = [{"ID": config.digest, "Names": ["new"]}]
    await api.post(f"{path}/commit", {"Images": images, "Layers": {NEW.diff_id: digest}})


class OtherNode:
    """A peer that serves its store."""

    def __init__(self, store: ImageStore) -> None:
        self._store = store

    async def image_sources(self, image: str) -> Sequence[NodeId]:  # noqa: ARG002
        return [NodeId("other")]

    async def is_image_granted(self, image: str) -> bool:  # noqa: ARG002
        return False

    @asynccontextmanager
    async def read_blob(
        self,
        source: NodeId,  # noqa: ARG002
        image: str,
        blob: str,
    ) -> AsyncGenerator[AsyncIterator[bytes]]:
        async def chunks() -> AsyncIterator[bytes]:
            with open_blob(self._store, image, blob) as file:
                yield file.read()

        yield chunks()


@pytest.mark.parametrize(
    "way", ["pull", "docker archive", "oci archive", "upload", "uncompressed upload"]
)
async def test_oldest_unused_image_makes_room(
    store: ImageStore, pull: Pull, outside: Caller, way: str
) -> None:
    await pull("old")
    await pull("recent")
    leave_free(store, MIB)
    match way:
        case "pull":
            await pull("new", NEW)
        case "docker archive":
            assert "Loaded" in await load(outside, docker_entries((["new:1"], [NEW])))
        case "oci archive":
            assert "Loaded" in await load(
                outside, oci_entries("docker.io/library/new:latest", [NEW])
            )
        case "upload":
            await upload(outside, NEW.blob)
        case _:
            await upload(outside, gzip.decompress(NEW.blob))
    assert tags(store) == {"recent", "new"}


async def test_unused_image_makes_room_for_one_from_another_node(
    store: ImageStore, pull: Pull, registry: Registry, tmp_path: Path
) -> None:
    await pull("old")
    registry.images["library/new:latest"] = pack([NEW], {}, is_docker=False)
    other = ImageStore(tmp_path / "other")
    name = f"new@{(await other.ensure('new')).digest}"
    fetcher = PeerFetcher(store, OtherNode(other), go_architecture(platform.machine()))
    images = ClusterImages(store, fetcher)
    leave_free(store, MIB)
    await images.ensure(name, "", lambda _: None, is_local=True)
    assert [image.id for image in store.stored()] == [other.stored()[0].id]


async def test_unused_image_gives_up_its_inodes(store: ImageStore, pull: Pull) -> None:
    await pull("old", layer([Entry(f"old{number}") for number in range(300)]))
    disk = os.statvfs(store.directory)
    inodes = disk.f_files - disk.f_favail + SPARE_INODES_MIN + 100
    syscalls.mount("none", str(store.directory), "", syscalls.MS_REMOUNT, f"nr_inodes={inodes}")
    await pull("new", layer([Entry(f"new{number}") for number in range(200)]))
    assert tags(store) == {"new"}


async def test_unused_image_gives_up_its_quota(
    store: ImageStore, pull: Pull, outside: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """statvfs(2) does not show a user's quota, so only a write notices it."""
    pwrite = os.pwrite

    def write_within_quota(descriptor: int, data: bytes, offset: int) -> int:
        if offset and store.find(occupant):
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        return pwrite(descriptor, data[:1000], offset)

    await pull("old")
    monkeypatch.setattr(os, "pwrite", write_within_quota)
    occupant = "old"
    await pull("pulled")
    occupant = "pulled"
    await upload(outside, NEW.blob)
    assert tags(store) == {"new"}


async def test_eviction_frees_archives_while_another_pull_runs(
    store: ImageStore, pull: Pull
) -> None:
    await pull("old", layer([Entry("noise", os.urandom(MIB + MIB // 2))]))
    leave_free(store, 0)
    async with locked(store.directory / "pulls" / "other.lock"):
        await pull("new", NEW)
    assert tags(store) == {"new"}


async def test_images_that_no_pull_restores_survive_a_full_disk(
    store: ImageStore, pull: Pull, outside: Caller, tmp_path: Path
) -> None:
    for name in ("unused", "running", "renamed"):
        await pull(name, layer([Entry(name)]))
    running, record = await store.ensure("running"), tmp_path / "record"
    record.write_bytes(encode_json(running))
    await store.hold("task", running, record)
    await store.tag(find(store.stored(), "renamed"), parse_reference("mine"))
    untagged = layer([Entry("untagged")])
    await load(
        outside, docker_entries((["loaded:1"], [layer([Entry("loaded")])]), ([], [untagged]))
    )
    leave_free(store, MIB)

    with pytest.raises(DiskFullError, match=f"file system at {store.directory}: no space left"):
        await pull("new", NEW)
    output = await load(outside, docker_entries((["new:1"], [NEW])))
    assert "`sudo hivewire image prune --all`" in output
    assert tags(store) == {"running", "renamed", "mine", "loaded"}
    assert config_of([untagged]).digest in [image.id for image in store.stored()]


async def test_image_that_a_task_leases_during_an_eviction_is_kept(
    store: ImageStore, pull: Pull, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pull("old")
    image, record = await store.ensure("old"), tmp_path / "record"
    record.write_bytes(encode_json(image))
    leave_free(store, MIB)

    def lease_and_lock(path: Path) -> object:
        store.leases.add("task", record)
        return locked(path)

    monkeypatch.setattr(eviction, "locked", lease_and_lock)
    with pytest.raises(DiskFullError):
        await pull("new", NEW)
    assert tags(store) == {"old"}


async def test_error_names_the_loaded_image_whose_removal_makes_room(
    store: ImageStore, pull: Pull, outside: Caller
) -> None:
    await load(
        outside, docker_entries((["big:1", "big:2"], [layer([Entry("a", bytes(12 * MIB))])]))
    )
    leave_free(store, MIB)
    with pytest.raises(DiskFullError, match=r"were kept: big:\d \(12") as failure:
        await pull("new", NEW)
    (image,) = re.findall(r"`sudo hivewire image rm --force (\w+)`", str(failure.value))
    async with outside.client.delete(f"/images/{image}?force=true") as response:
        assert response.status == 200
    await pull("new", NEW)
    assert tags(store) == {"new"}


async def test_expired_build_makes_room_unless_the_cluster_keeps_it(
    store: ImageStore, pull: Pull, outside: Caller, tmp_path: Path
) -> None:
    builds = [layer([Entry(name, bytes(12 * MIB))]) for name in ("release", "superseded", "tagged")]
    await load(
        outside, docker_entries(([], builds[:1]), ([], builds[1:2]), (["web:1"], builds[2:]))
    )
    release, _, tagged = (config_of([it]).digest for it in builds)
    copy = find(store.stored(), release).names[0].name
    store.copies.set("node", tmp_path / "copies.json", [copy])
    used_at = time.time() - 2 * KEEP_WHEN_FULL_S  # noqa: TID251
    for path in (store.directory / "names").iterdir():
        os.utime(path, (used_at, used_at))
    leave_free(store, MIB)
    await pull("new", NEW)
    assert {it.id for it in store.stored() if not it.is_pullable} == {release, tagged}
