"""The directory of unpacked layers, and archives whose entries replace each other."""

from __future__ import annotations

import asyncio
import os
import stat
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from cluster.images.image import ImageError
from cluster.images.layers import Layers, LayerSource, unpack_draft
from cluster.linux.file_tree import remove_tree
from deploy.demo.registry.packing import Blob, Entry, archive, directory, symlink
from tests.support.prerequisites import IMAGES, OTHER_USERS, requires
from tests.unit.images.layers import HONEST, hard_link, unpack

pytestmark = [requires(IMAGES), pytest.mark.usefixtures("canary")]


@pytest.fixture
def store(tmp_path: Path) -> Path:
    (tmp_path / "layers").mkdir()
    return tmp_path / "layers"


def test_stored_layer_is_only_for_an_archive_that_has_its_files(store: Path) -> None:
    unpack(store, "top", [], HONEST, is_drafted=False)
    layers, honest = Layers(store), Blob(HONEST).digest
    asyncio.run(layers.add("top", [], LayerSource(honest, store / "not read again", honest)))
    (forged := store.with_name("forged")).write_bytes(archive([Entry("file", b"forged")]))
    with pytest.raises(ImageError, match="invalid diff ID"):
        asyncio.run(layers.add("top", [], LayerSource("sha256:other", forged, honest)))
    remove_tree(store / "top")
    assert not layers.is_verified("top", honest)


def test_leftovers_prevent_neither_adding_nor_removing_a_layer(store: Path) -> None:
    (store / "top").touch()
    (store / "top.new/diff/stale").mkdir(parents=True)
    unpack(store, "top", [], HONEST, is_drafted=False)
    assert [it.name for it in (store / "top").iterdir()] == ["file"]
    (store / "top.new/diff").mkdir(parents=True)
    assert Layers(store).remove("top") == len("honest")
    assert not list(store.iterdir())


def test_later_entry_replaces_an_earlier_one_of_another_type(store: Path) -> None:
    entries = [
        replace(directory("kept"), pax={"mtime": "5"}),
        Entry("kept/file"),
        symlink("link", "kept"),
        directory("link"),
        Entry("implied"),
        Entry("implied/file"),
        Entry("device", kind=tarfile.CHRTYPE),
        symlink("to-device", "device"),
        Entry("device", b"file"),
        hard_link("copy", "device"),
    ]
    umask = os.umask(0o077)
    try:
        unpack(store, "top", [], archive(entries), is_drafted=False)
    finally:
        os.umask(umask)
    top = store / "top"
    assert (top / "kept").stat().st_mtime == 5
    assert not list((top / "link").iterdir())
    assert (top / "implied").stat().st_mode == stat.S_IFDIR | 0o755
    assert (top / "to-device").is_symlink()
    assert (top / "copy").read_text() == "file"


@requires(OTHER_USERS)
def test_entry_keeps_its_type_owner_and_attributes(store: Path) -> None:
    bind_service = "\1\0\0\2\0\4" + "\0" * 14  # effective, unlike CAP_NET_RAW would be
    attributes = {"user.text": "a plain value", "security.capability": bind_service}
    entries = [
        Entry("file", uid=70, gid=71, attributes=attributes, pax={"user.bare": "no attribute"}),
        Entry("fifo", kind=tarfile.FIFOTYPE),
    ]
    unpack(store, "top", [], archive(entries), is_drafted=False)
    file = store / "top/file"
    assert (file.stat().st_uid, file.stat().st_gid) == (70, 71)
    assert {it: os.getxattr(file, it).decode() for it in os.listxattr(file)} == attributes
    assert (store / "top/fifo").is_fifo()


@pytest.mark.parametrize(
    "entry",
    [hard_link("new", "file"), Entry("file", kind=tarfile.BLKTYPE), Entry("implied/file")],
    ids=["hard link", "device", "implied parent"],
)
def test_layer_that_depends_on_lower_ones_has_no_draft(store: Path, entry: Entry) -> None:
    (blob := store.with_name("blob")).write_bytes(archive([entry]))
    assert asyncio.run(unpack_draft(blob, store / "draft")) is None
