"""Layers that are unpacked ahead of their lower layers, inside a throwaway root."""

import asyncio
import os
import resource
import stat
import subprocess
import tarfile
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st

from cluster.formats.images.image import ImageError, Progress
from cluster.formats.images.layer_archive import DRAFTS_MAX
from cluster.images.distribution.messages import (
    Call,
    Done,
    GetBlobs,
    Reply,
)
from cluster.images.gc import GarbageCollector
from cluster.images.layers import Layers
from cluster.images.spares import SpareStore
from cluster.images.store import ImageStore
from cluster.linux import syscalls
from cluster.linux.confinement import MEMORY_BYTES_MAX, helper_command
from cluster.linux.file_tree import remove_tree
from cluster.runtime.shim.layers import mount_image
from deploy.demo.registry.packing import Entry, archive, directory, layer, pack, symlink
from deploy.demo.registry.server import Registry as LoopbackRegistry
from tests.fakes.registry import tampered
from tests.support import live_files
from tests.support.prerequisites import IMAGES, requires
from tests.unit.images.layers import hard_link, leave_space, unpack
from tests.unit.polling import wait_until

pytestmark = [requires(IMAGES), pytest.mark.usefixtures("canary")]

OPAQUE = ".wh..wh..opq"
FAR_FUTURE = 1e11
BASE = [
    replace(directory("a", 0o2750, 7, 7), attributes={"user.lower": "1"}),
    *(Entry(name, name.encode()) for name in ("a/a/a", "a/a/b", "a/b", "c/a")),
    hard_link("a/c", "a/b"),
    symlink("b", "a"),
]
MIDDLE = [Entry("c", b"hides a directory"), Entry("a/a/.wh.b")]
A = directory("a")
INDEPENDENT = {
    "other types": [Entry("a"), directory("b"), directory("c"), hard_link("b/a", "a")],
    "whiteouts": [A, Entry("a/.wh.a"), directory("b"), Entry("b/.wh.b"), Entry(".wh.missing")],
    "opaque": [A, Entry("a/\udcff"), Entry(f"a/{OPAQUE}"), directory("a/a"), Entry("a/a/c")],
}
DEPENDENT = {
    "implicit parent": [Entry("b/new")],
    "own symbolic link": [symlink("c", "a"), Entry("c/new")],
    "hard link": [hard_link("new", "a/b")],
    "replaced directory": [Entry("a"), A],
    "deleted directory": [Entry(".wh.a"), A],
    "device": [Entry("c", kind=tarfile.CHRTYPE)],
}
PATHS = st.lists(st.sampled_from("abc"), min_size=1, max_size=3).map("/".join)


@st.composite
def generated_layer(draw: st.DrawFn) -> list[Entry]:
    """Draw a layer that mostly lists its directories and each path once, as real ones do."""
    is_irregular = draw(st.sampled_from([False, False, False, True]))
    rarely = st.sampled_from([False, False, is_irregular])
    entries: list[Entry] = []
    for path in draw(st.lists(PATHS, min_size=2, max_size=6)):
        parent, name = os.path.split(path)
        leaves = (it.name.replace(".wh.", "") for it in entries if it.kind != tarfile.DIRTYPE)
        if not is_irregular and any(Path(path).is_relative_to(it.lstrip("/")) for it in leaves):
            continue
        for ancestor in map(str, reversed(Path(path).parents)):
            if ancestor not in {it.name for it in entries} and not draw(rarely):
                entries.append(directory(ancestor, 0o711))
        files = [it.name for it in entries if it.content]
        if is_irregular:
            files.append("a/b")
        choices = [
            Entry(path, b"new"),
            Entry(f"{parent}/.wh.{name}"),
            Entry(f"{parent}/{OPAQUE}"),
            directory(path, 0o2775),
            symlink(path, draw(st.sampled_from(["/", "", "../"])) + draw(PATHS)),
            *(hard_link(path, it) for it in files),
        ]
        if path not in {it.name for it in entries} or draw(rarely):
            number = draw(st.integers(0, 2))
            pax = {"mtime": str(number), "uid": str(number), f"SCHILY.xattr.user.{number}": "x"}
            entries.append(replace(draw(st.sampled_from(choices)), pax=pax))
    return entries


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """Return a directory with the layers `base` and `middle`."""
    store = tmp_path / "layers"
    store.mkdir()
    unpack(store, "base", [], archive(BASE), is_drafted=False)
    unpack(store, "middle", ["base"], archive(MIDDLE), is_drafted=False)
    return store


def describe(root: Path) -> dict[Path, object]:
    """Return everything that a task can observe about the files below `root`."""
    found: dict[Path, object] = {}
    first_links: dict[tuple[int, int], Path] = {}
    for path in sorted(root.rglob("*")):
        status = path.lstat()
        attributes = os.listxattr(path, follow_symlinks=False)
        found[path] = (
            (status.st_mode, status.st_uid, status.st_gid),
            min(status.st_mtime, 1000),  # a directory without an entry has the current time
            stat.S_ISREG(status.st_mode) and path.read_bytes(),
            path.is_symlink() and path.readlink(),
            first_links.setdefault((status.st_dev, status.st_ino), path),
            {it: os.getxattr(path, it, follow_symlinks=False) for it in attributes},
        )
    return found


def outcome(store: Path, layers: Sequence[list[Entry]], *, is_drafted: bool) -> tuple[object, int]:
    """Return the mounted files and the sizes, or the error, and the number of drafts."""
    names, drafts, root = ["middle", "base"], 0, store / "task/root"
    try:
        for number, entries in enumerate(layers):
            drafts += unpack(store, str(number), names, archive(entries), is_drafted=is_drafted)
            names.insert(0, str(number))
        root.mkdir(parents=True)
        assert mount_image(tuple(map(Layers(store).path, names)), str(root), str(root.parent))
        try:
            return (describe(root), list(map(Layers(store).size_bytes, names))), drafts
        finally:
            syscalls.unmount(str(root), 0)
    except ImageError as error:
        return str(error), drafts
    finally:
        remove_tree(root.parent)
        for name in names[:-2]:
            Layers(store).remove(name)


def test_only_independent_layer_is_drafted(store: Path) -> None:
    for name, entries in (INDEPENDENT | DEPENDENT).items():
        expected, _ = outcome(store, [entries], is_drafted=False)
        assert not isinstance(expected, str)
        assert outcome(store, [entries], is_drafted=True) == (expected, name in INDEPENDENT), name


def test_drafts_equal_sequential_unpacking(store: Path) -> None:
    @settings(database=None)
    @given(st.lists(generated_layer(), min_size=2, max_size=2))
    def check(layers: list[list[Entry]]) -> None:
        expected, _ = outcome(store, layers, is_drafted=False)
        actual, drafts = outcome(store, layers, is_drafted=True)
        event(f"{drafts} of {len(layers)} layers drafted")
        assert actual == expected

    check()


def test_sparse_file_keeps_its_holes(tmp_path: Path) -> None:
    sparse = Entry("f", b"x", pax={"GNU.sparse.map": "2,1", "GNU.sparse.realsize": "4"})
    assert unpack(tmp_path, "only", [], archive([sparse]))
    assert (tmp_path / "only/f").read_bytes() == b"\0\0x\0"


def test_draft_is_confined_and_notices_other_writers(tmp_path: Path) -> None:
    content, half = archive([Entry("large", bytes(16 << 20))]), 8 << 20
    command = helper_command("cluster.images.unpack", "draft", str(tmp_path))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as helper:
        assert helper.stdin
        helper.stdin.write(content[:half])  # returns when the helper is inside the file
        status = Path(f"/proc/{helper.pid}/status").read_text().splitlines()
        assert {"CapPrm:\t000000008000001b", "NoNewPrivs:\t1", "Seccomp:\t2"} <= {*status}
        assert [it.name for it in Path(f"/proc/{helper.pid}/root").iterdir()] == ["large"]
        _, limit_bytes = resource.prlimit(helper.pid, resource.RLIMIT_AS)
        assert 0 < limit_bytes * DRAFTS_MAX <= MEMORY_BYTES_MAX
        leave_space(half // 2)
        assert b"no space left" in helper.communicate(content[half:])[1]


@pytest.fixture
def image(registry: LoopbackRegistry) -> str:
    """Publish an image that has one of its layers twice, and return its name."""
    repeated = layer([Entry("first")])
    packed = pack([repeated, layer([Entry("second")]), repeated], {}, is_docker=False)
    registry.images["drafted/image:1"] = packed
    registry.manifest("drafted/image", "1")
    return f"drafted/image@{packed.manifests[0].digest}"


@pytest.mark.promise("image-digests")
@pytest.mark.parametrize("is_canceled", [False, True])
async def test_drafts_count_only_after_the_download(
    image_store: ImageStore, image: str, *, is_canceled: bool
) -> None:
    may_end = asyncio.Event()

    async def delay(call: Call, reply: Reply) -> AsyncGenerator[Reply]:
        if isinstance(call, GetBlobs) and isinstance(reply, Done):
            await may_end.wait()
        yield reply

    top = image_store.directory
    async with asyncio.TaskGroup() as group:
        pull = group.create_task(ImageStore(top, tampered(delay)).ensure(image))
        await wait_until(lambda: len(live_files.matching(top, "drafts/*/*/diff/*")) == 2)
        GarbageCollector(image_store).collect(FAR_FUTURE)
        (drafted,) = (it.stat() for it in top.glob("drafts/*/*/diff/second"))
        # A kill or a power loss would leave this state.
        assert not [*top.glob("layers/*"), *top.glob("names/*"), *top.glob("blobs/*/*")]
        if is_canceled:
            pull.cancel()
        else:
            may_end.set()
    assert image_store.drafts.count() == 0
    if is_canceled:
        assert not image_store.layers.names()
    else:
        upper, middle, lower = map(Path, pull.result().layers)
        assert os.path.samestat((middle / "second").stat(), drafted)
        assert not (upper / "first").samefile(lower / "first")


def test_drafts_of_a_killed_daemon_are_collected(image_store: ImageStore) -> None:
    (image_store.drafts.create().directory / "busy").touch()
    GarbageCollector(image_store).collect(0)
    assert image_store.drafts.count() == 0


async def test_spare_is_not_drafted(image_store: ImageStore, image: str) -> None:
    seen: list[Progress] = []
    await SpareStore(image_store).ensure(image, on_progress=seen.append)
    assert "Extracting" not in {it.status for it in seen}
