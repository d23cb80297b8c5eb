"""Fuzzes the unpacker in a throwaway root. Set HIVEWIRE_EXAMPLES for a longer run."""

import stat
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st

from cluster.formats.images.image import ImageError
from cluster.images.layers import Layers
from cluster.linux.file_tree import walk
from deploy.demo.registry.packing import Entry, archive, symlink
from tests.unit.images.layers import unpack

PARTS = st.sampled_from(["a", "up", "root", "canary", "file", "..", "lower"])
NAMES = st.sampled_from(["a", "up", "file", "canary/file", ".wh.file", ".wh.a", ".wh..wh..opq"])
PATHS = st.tuples(st.lists(PARTS, max_size=3).map("/".join), NAMES).map("/".join)
KINDS = (tarfile.REGTYPE, tarfile.DIRTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE, tarfile.BLKTYPE,
         tarfile.CHRTYPE, tarfile.FIFOTYPE)  # fmt: skip
ENTRIES = st.builds(
    Entry, PATHS, kind=st.sampled_from(KINDS), mode=st.integers(1, 0o7777), link=PATHS
)
RECORDS = st.dictionaries(
    st.sampled_from(["size", "mtime", "uid", "path", "GNU.sparse.map", "GNU.sparse.size"]),
    st.sampled_from(["-1", "nan", "1" * 30, "0,1", "\0", "4096"]),
    max_size=1,
)
DAMAGE = st.lists(
    st.tuples(st.integers(0, tarfile.RECORDSIZE - 1), st.integers(0, 255)), max_size=1
)
LOWER = [symlink("up", "../" * 20), symlink("root", "/"), Entry("a/file", b"x"), Entry("file")]


def changes(*tops: Path) -> list[tuple[str, int]]:
    return sorted((it.name, it.status.st_ctime_ns) for top in tops for it in walk(top, print))


@pytest.mark.promise("file-helpers")
def test_generated_archive_changes_only_its_own_layer(tmp_path: Path, canary: Path) -> None:
    store = tmp_path / "layers"
    store.mkdir()
    unpack(store, "lower", [], archive(LOWER))
    before = changes(canary.parent, store / "lower"), {*store.iterdir(), *Path("/").iterdir()}

    @settings(database=None)
    @given(st.lists(ENTRIES, min_size=1, max_size=8), RECORDS, DAMAGE, st.booleans())
    def check(
        entries: list[Entry], records: dict[str, str], damage: list[tuple[int, int]], is_base: bool
    ) -> None:
        members = [*(LOWER if is_base else ()), *entries, Entry("last", b"x", pax=records)]
        content = bytearray(archive(members))
        for offset, value in damage:
            content[offset] = value
        with suppress(ImageError):
            unpack(store, "upper", [] if is_base else ["lower"], bytes(content))
            event("accepted")
        modes = {it.status.st_mode for it in walk(store / "upper", print)}
        assert not (store / "upper.new").exists()
        Layers(store).remove("upper")
        whiteout = stat.S_IFCHR  # the kernel's have no permission bits; generated devices do
        assert not [it for it in modes - {whiteout} if stat.S_ISBLK(it) or stat.S_ISCHR(it)]
        listing = {*store.iterdir(), *Path("/").iterdir()}
        assert (changes(canary.parent, store / "lower"), listing) == before

    check()
