"""The client's reader of archives and layouts, with hostile and damaged input."""

import bz2
import contextlib
import gzip
import io
import json
import lzma
import tempfile
from collections.abc import Callable
from compression import zstd
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.client.stack.images.image_source import open_source
from cluster.formats.images import tar_file
from cluster.formats.images.archive import find_file, read_images
from cluster.formats.images.image import ImageError
from cluster.formats.images.layout import blob_name
from cluster.formats.images.tar_file import ArchiveError
from cluster.images.transfer.load import own_architecture
from deploy.demo.registry.packing import Blob, Entry, archive
from tests.support.archive_variants import NAME, TEXT, variants
from tests.support.image_archives import docker_entries, json_entry, oci_entries, text_layer

LAYERS = [text_layer("base"), text_layer("top")]
DOCKER = archive(docker_entries((["web:1"], LAYERS)))
OCI = archive(oci_entries("example.com/web:1", LAYERS))


def read(content: bytes) -> None:
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory, "source")
        source.write_bytes(content)
        read_images(open_source(source, source.parent), own_architecture())


@pytest.mark.parametrize("variant", variants())
def test_own_image_is_found_in_archive_that_docker_loads(variant: str, tmp_path: Path) -> None:
    (tmp_path / "source").write_bytes(variants()[variant])
    files = open_source(tmp_path / "source", tmp_path)
    (image,) = read_images(files, own_architecture())
    assert [it.familiar() for it in image.names] == [NAME]
    layer = io.BufferedReader(io.BytesIO(find_file(files, image.layers[-1][1]).start()))
    assert b"".join(tar_file.decompress(layer, 2**20)) == archive([Entry("file", TEXT.encode())])


def test_indexes_that_list_each_other_many_times_are_rejected() -> None:
    entries, listed = [], []
    for _ in range(4):
        index = Blob(json.dumps({"manifests": listed * 200}).encode())
        entries.append(Entry(blob_name(index.digest), index.content))
        listed = [index.descriptor()]
    with pytest.raises(ArchiveError, match="at most 1024 manifests and indexes"):
        read(archive([*entries, json_entry("index.json", {"manifests": listed})]))


@pytest.mark.parametrize(
    ("extents", "size_bytes", "cause"),
    [("0,1", 2**40, "too large"), ("2,1,0,1", 4, "invalid map"), ("4,1", 4, "invalid map")],
)
def test_bad_sparse_file_is_rejected(extents: str, size_bytes: int, cause: str) -> None:
    pax = {"GNU.sparse.map": extents, "GNU.sparse.realsize": str(size_bytes)}
    with pytest.raises(ArchiveError, match=cause):
        read(archive([Entry("manifest.json", b"xx", pax=pax)]))


def test_bombs_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ArchiveError, match="too large"):
        read(gzip.compress(archive([Entry("x", pax={"comment": "x" * 2**20})])))
    with pytest.raises(ArchiveError, match="truncated"):
        read(archive([Entry("manifest.json", pax={"GNU.sparse.realsize": str(2**60)})]))
    monkeypatch.setattr(tar_file, "EXPANSION_FREE_BYTES", 100_000)
    with pytest.raises(ArchiveError, match="expands to"):
        read(bz2.compress(DOCKER + bytes(2**20)))
    monkeypatch.setattr(tar_file, "ENTRIES_MAX", 2)
    with pytest.raises(ArchiveError, match="at most 2 entries"):
        read(DOCKER)


def test_layout_cannot_name_other_files_of_the_client(tmp_path: Path) -> None:
    secret, layout = tmp_path / "secret", tmp_path / "layout"
    secret.touch()
    layout.mkdir()
    (layout / "link").symlink_to(secret)
    for name in ("../secret", str(secret), "link"):
        with pytest.raises(ArchiveError, match="inside"):
            find_file(open_source(layout, tmp_path), name)


@settings(max_examples=30, deadline=None)
@given(st.sampled_from([bytes, gzip.compress, zstd.compress]), st.floats(0.01, 0.99))
def test_truncated_archive_is_reported(compress: Callable[[bytes], bytes], part: float) -> None:
    content = compress(DOCKER.rstrip(b"\0"))
    with pytest.raises(ArchiveError, match="truncated"):
        read(content[: int(len(content) * part)])


@settings(max_examples=60, deadline=None)
@given(
    st.sampled_from([DOCKER, OCI, lzma.compress(OCI, preset=0), *variants().values()]),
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
        read(bytes(content))
