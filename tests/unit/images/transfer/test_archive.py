"""The readers of image archives, with hostile and random input. They write no files."""

from __future__ import annotations

import bz2
import contextlib
import gzip
import io
import lzma
import tarfile
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.images.image import ImageError
from cluster.images.manifest import MANIFEST_BYTES_MAX
from cluster.images.transfer import archive as reader
from cluster.images.transfer.archive import ZSTD_MAGIC, ArchiveError, read_files_untrusted
from cluster.images.transfer.layout import ArchivedImage, blob_name, read_images_untrusted
from deploy.demo.registry.packing import Blob, Entry, archive, symlink
from tests.image_archives import docker_entries, json_entry, oci_entries, text_layer

LAYERS = [text_layer("base"), text_layer("top")]
DOCKER = docker_entries((["web:1", "web:2"], LAYERS), ([], LAYERS[:1]))
OCI = oci_entries("example.com/web:1", LAYERS)
FOREIGN = {"digest": LAYERS[0].diff_id, "urls": ["http://169.254.169.254/"]}


def images_of(content: bytes, architecture: str = "amd64") -> list[ArchivedImage]:
    files = read_files_untrusted(io.BytesIO(content), lambda _, chunks: b"".join(chunks))
    return read_images_untrusted(files.get, architecture)


def docker_index(**fields: object) -> list[Entry]:
    image = {"Config": DOCKER[0].name, "Layers": ["a", "b"], **fields}
    return [DOCKER[0], json_entry("manifest.json", [image])]


def oci_index(manifest: object) -> list[Entry]:
    blob = Blob(json_entry("", manifest).content)
    index = json_entry("index.json", {"manifests": [blob.descriptor()]})
    return [Entry(blob_name(blob.digest), blob.content), index]


@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress])
def test_docker_archive_yields_all_images_and_tags(compress: Callable[[bytes], bytes]) -> None:
    tagged, untagged = images_of(compress(archive(DOCKER)))
    assert [it.familiar() for it in tagged.names] == ["web:1", "web:2"]
    assert [diff_id for diff_id, _ in tagged.layers] == [it.diff_id for it in LAYERS]
    assert untagged.names == ()


def test_oci_archive_yields_image_of_requested_architecture() -> None:
    (image,) = images_of(archive(OCI), "arm64")
    assert b"arm64" in image.config
    assert [str(it) for it in image.names] == ["example.com/web:1"]
    assert images_of(archive(oci_entries("latest", LAYERS)))[0].names == ()
    with pytest.raises(ImageError, match="no image for this node's platform"):
        images_of(archive(OCI), "s390x")


HOSTILE = {
    "parent": ([Entry("../x")], "invalid path"),
    "absolute": ([Entry("/etc/x")], "invalid path"),
    "symlink": ([symlink("a/x", "../../etc/passwd")], "invalid path"),
    "hard link": ([Entry("x", kind=tarfile.LNKTYPE, link="/etc/passwd")], "invalid path"),
    "link loop": ([symlink("manifest.json", "manifest.json")], "has neither"),
    "device": ([Entry("x", kind=tarfile.BLKTYPE)], "expected a file, directory or link"),
    "fifo": ([Entry("x", kind=tarfile.FIFOTYPE)], "expected a file, directory or link"),
    "duplicate": ([Entry("x"), Entry("./x")], "duplicate entry"),
    "huge header": ([Entry("x", pax={"comment": "x" * 2**20})], "too large"),
    "huge file": ([Entry("x", pax={"size": str(2**50)})], "invalid size"),
    "huge index": ([Entry("index.json", bytes(MANIFEST_BYTES_MAX + 1))], "is larger than"),
    "config outside": (docker_index(Config="/etc/passwd"), "invalid path"),
    "layer outside": (docker_index(Layers=["a", "../../lock"]), "invalid path"),
    "layer count": (docker_index(Layers=["a"]), "different numbers of layers"),
    "digest as name": (docker_index(RepoTags=[f"web@{LAYERS[0].diff_id}"]), "expected a tag"),
    "docker urls": (docker_index(LayerSources={"a": FOREIGN}), "external `urls`"),
    "oci urls": (oci_index({"config": FOREIGN, "layers": [FOREIGN]}), "external `urls`"),
    "oci digest": (oci_index({"manifests": [{"digest": "sha256:../x"}]}), "only sha256"),
    "wrong digest": ([Entry(OCI[0].name, b"{}"), *OCI[1:]], "is corrupt"),
}


@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_archive_is_rejected(name: str) -> None:
    entries, message = HOSTILE[name]
    with pytest.raises((ArchiveError, ImageError), match=message):
        images_of(archive(entries))


def test_compressed_archive_is_rejected_if_bomb_corrupt_or_zstd(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reader, "EXPANSION_FREE_BYTES", 100_000)
    with pytest.raises(ArchiveError, match="expands to more than"):
        images_of(bz2.compress(archive([Entry("zeros", bytes(2**20))])))
    with pytest.raises(ArchiveError, match="CRC check failed"):
        images_of(gzip.compress(archive(OCI))[:-8] + bytes(8))
    with pytest.raises(ArchiveError, match="zstd -dc"):
        images_of(ZSTD_MAGIC + bytes(100))


@given(st.sampled_from([bytes, gzip.compress]), st.floats(0.01, 0.99))
def test_truncated_archive_is_reported(compress: Callable[[bytes], bytes], part: float) -> None:
    content = compress(archive(DOCKER).rstrip(b"\0"))
    with pytest.raises((ArchiveError, ImageError), match="truncated"):
        images_of(content[: int(len(content) * part)])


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
    with contextlib.suppress(ArchiveError, ImageError):
        images_of(bytes(content))
