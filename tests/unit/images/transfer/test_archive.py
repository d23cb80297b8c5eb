"""Image archives that are valid, hostile or damaged, as the node reads them."""

import asyncio
import bz2
import contextlib
import errno
import gzip
import json
import lzma
import tarfile
import tempfile
from collections.abc import AsyncIterator
from compression import zstd
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.formats.images import tar_file
from cluster.formats.images.image import DiskFullError, ImageError
from cluster.formats.images.layout import blob_name, read_names_untrusted
from cluster.formats.images.manifest import IMAGE_TYPE, MANIFEST_BYTES_MAX
from cluster.images.store import ImageStore
from cluster.images.transfer import archive as reader
from deploy.demo.registry.packing import Blob, Entry, archive, symlink
from tests.support.image_archives import (
    docker_entries,
    json_entry,
    oci_entries,
    text_layer,
)
from tests.support.prerequisites import IMAGES, requires

pytestmark = requires(IMAGES)

LAYERS = [text_layer("base"), text_layer("top")]
DOCKER = docker_entries((["web:1", "web:2"], LAYERS), ([], LAYERS[:1]))
OCI = oci_entries("example.com/web:1", LAYERS)
FOREIGN = {"digest": LAYERS[0].diff_id, "urls": ["http://foreign.invalid/"]}


async def once(content: bytes) -> AsyncIterator[bytes]:
    yield content


def images_of(content: bytes) -> dict[str, list[str]]:
    """Stage an archive, and return the names of its images by ID."""
    with tempfile.TemporaryDirectory() as directory:
        store = ImageStore(Path(directory))
        staging = store.staging.create()
        images, _ = asyncio.run(reader.stage_archive(store, staging, once(content)))
    return {image.id: [it.familiar() for it in image.names] for image in images}


def docker_index(**fields: object) -> list[Entry]:
    image = {"Config": DOCKER[0].name, "Layers": ["a", "b"], **fields}
    return [DOCKER[0], json_entry("manifest.json", [image])]


def oci_index(manifest: object, media_type: str = IMAGE_TYPE) -> list[Entry]:
    blob = Blob(json_entry("", manifest).content, media_type)
    index = json_entry("index.json", {"manifests": [blob.descriptor()]})
    return [Entry(blob_name(blob.digest), blob.content), index]


def test_oci_archive_yields_named_and_unnamed_images_of_own_platform() -> None:
    other = oci_entries("latest", LAYERS[:1])
    listed = [json.loads(it[-1].content)["manifests"][0] for it in (OCI, other)]
    entries = [*OCI[:-1], *other[:-1], json_entry("index.json", {"manifests": listed})]
    assert list(images_of(archive(entries)).values()) == [["example.com/web:1"], []]


HOSTILE = {
    "parent": ([Entry("../x")], "invalid path"),
    "absolute": ([Entry("/etc/x")], "invalid path"),
    "symlink": ([symlink("a/x", "../../etc/passwd")], "invalid path"),
    "hard link": ([Entry("x", kind=tarfile.LNKTYPE, link="/etc/passwd")], "invalid path"),
    "link loop": ([symlink("manifest.json", "manifest.json")], "has neither"),
    "device": ([Entry("index.json", kind=tarfile.BLKTYPE)], "has neither"),
    "fifo": ([*OCI, Entry(OCI[0].name, kind=tarfile.FIFOTYPE)][1:], "is missing"),
    "duplicate": ([*OCI, Entry(f"./{OCI[-2].name}", LAYERS[0].blob)], "is corrupt"),
    "huge header": ([Entry("x", pax={"comment": "x" * 2**20}), *DOCKER], "too large"),
    "huge file": ([Entry("x", pax={"size": str(2**50)})], "truncated"),
    "huge index": ([Entry("index.json", bytes(MANIFEST_BYTES_MAX + 1))], "is larger than"),
    "config outside": (docker_index(Config="/etc/passwd"), "invalid path"),
    "layer outside": (docker_index(Layers=["a", "../../lock"]), "is missing"),
    "layer count": (docker_index(Layers=["a"]), "list different layers"),
    "digest as name": (docker_index(RepoTags=[f"web:1@{LAYERS[0].diff_id}"]), "not a digest"),
    "docker urls": (docker_index(LayerSources={"a": FOREIGN}), "is missing"),
    "oci urls": (
        oci_index({"schemaVersion": 2, "config": FOREIGN, "layers": [FOREIGN]}),
        "is missing",
    ),
    "oci digest": (
        [json_entry("index.json", {"manifests": [{"digest": "sha256:../x"}]})],
        "only sha256",
    ),
    "wrong digest": ([Entry(OCI[0].name, b"{}"), *OCI[1:]], "is corrupt"),
}


@pytest.mark.usefixtures("canary")
@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_archive_is_rejected(name: str) -> None:
    entries, message = HOSTILE[name]
    with pytest.raises(ImageError, match=message):
        images_of(archive(entries))


def test_compressed_archive_is_rejected_if_bomb_or_corrupt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with pytest.raises(ImageError, match="CRC check failed"):
        images_of(gzip.compress(archive(DOCKER))[:-8] + bytes(8))
    monkeypatch.setattr(tar_file, "EXPANSION_FREE_BYTES", 100_000)
    for bomb in (archive([Entry("zeros", bytes(2**20))]), archive(DOCKER) + bytes(2**22)):
        with pytest.raises(ImageError, match="expands to"):
            images_of(bz2.compress(bomb))
    with pytest.raises(ImageError, match="expands to"):
        images_of(zstd.compress(bytes(2**24)))


def test_helper_is_stopped_when_time_or_disk_runs_out(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: Path) -> None:
        raise OSError(errno.ENOSPC, "no space left on device")

    monkeypatch.setattr(reader, "TIMEOUT_S", 0)
    with pytest.raises(ImageError, match="timed out"):
        images_of(zstd.compress(archive(DOCKER)))
    monkeypatch.undo()
    monkeypatch.setattr(reader, "check_space", full)
    with pytest.raises(DiskFullError, match="no space left"):
        images_of(zstd.compress(archive(DOCKER)))


def test_truncated_archive_is_reported() -> None:
    """The client's `test_image_source.py` tries many more, with the same tar reader."""
    for content in (archive(DOCKER)[:1024], gzip.compress(archive(DOCKER))[:-100]):
        with pytest.raises(ImageError, match="truncated"):
            images_of(content)


@settings(max_examples=3, deadline=None)
@given(
    st.sampled_from([archive(DOCKER), archive(OCI), lzma.compress(archive(OCI), preset=0)]),
    st.lists(st.tuples(st.integers(0, 2**16), st.binary(min_size=1, max_size=4)), max_size=4),
)
def test_damaged_archive_raises_only_documented_errors(
    original: bytes, changes: list[tuple[int, bytes]]
) -> None:
    content = bytearray(original)
    for position, change in changes:
        start = position % len(content)
        content[start : start + len(change)] = change
    with contextlib.suppress(ImageError):
        images_of(bytes(content))


@pytest.mark.parametrize("name", ["web", "web:1"])
def test_archive_cannot_name_its_image_by_digest(name: str) -> None:
    """Its content would be run by the services that are pinned to that digest."""
    with pytest.raises(ImageError, match="expected a tag, not a digest"):
        read_names_untrusted([f"{name}@sha256:{'a' * 64}"])
