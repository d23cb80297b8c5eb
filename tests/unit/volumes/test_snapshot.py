"""The copy of a volume that is being written equals the volume at the moment of the capture."""

import gzip
import mmap
import os
import subprocess
import tempfile
from collections.abc import Generator
from pathlib import Path
from random import Random

import pytest

from cluster.linux.mount_table import mount_of, read_mounts
from cluster.volumes.mirror import BLOCK_BYTES
from tests.support.prerequisites import NAMESPACES, USER_NAMESPACES, requires
from tests.unit.volumes.archive_process import ROOTLESS, Snapshot, describe, extracted, helper
from tests.unit.volumes.exports import decode
from tests.unit.volumes.writers import ACL, Writer, overwrite, writing

pytestmark = [pytest.mark.promise("volume-export"), requires(NAMESPACES)]
LARGE = Random(1).randbytes(2**21 + 100)
SETTLED = "import cluster.volumes.snapshot as it; it.SETTLE_S = 0.03"
"""Lets files settle at once, because no program can set a ctime back."""
AGED = "import cluster.volumes.mirror as it; it.TICK_NS_MAX = 20_000_000"


def fill(directory: Path) -> Path:
    """Create files that are exported in the order `z`, `large`, `d/file`, `a`."""
    (directory / "d").mkdir(parents=True)
    for name in ("z", "a", "d/file"):
        (directory / name).write_bytes(b"old")
    (directory / "large").write_bytes(LARGE)
    return directory


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return fill(tmp_path / "source")


@pytest.fixture
def source_in_memory() -> Generator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield fill(Path(directory))


def assert_restores(snapshot: Snapshot, source: Path, target: Path) -> bytes:
    assert snapshot.capture() == "captured"
    archive = snapshot.end()
    assert helper("restore", target, archive).stderr == b""
    assert describe(target) == describe(source)
    return archive


def rewrite_with_old_times(path: Path) -> None:
    status = path.stat()
    overwrite(path, 0, b"new")
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def shell(script: str):
    return lambda root: subprocess.run(["sh", "-ec", script], cwd=root, check=True)


CHANGES = {
    "same times": lambda root: [rewrite_with_old_times(root / it) for it in ("z", "large")],
    "one block": lambda root: overwrite(root / "large", 2**20 + 5, b"new"),
    "append": shell("echo more >> large"),
    "truncate and extend": shell("truncate -s 70000 large; truncate -s 3M large"),
    "rename": shell("mv large d/moved"),
    "rename a directory": shell("mv d e"),
    "link": shell("ln large b; ln z y; ln a c; echo new > y"),
    "directory becomes a file": shell("rm -r d; mv large d"),
    "file becomes a directory": shell("rm a; mv d a; ln -s z d"),
    "attribute": lambda root: os.setxattr(root / "large", "user.a", b"1"),
    "default ACL": lambda root: [
        (root / "d/new").touch(),
        os.setxattr(root / "d", "system.posix_acl_default", ACL),
    ],
}


@pytest.mark.parametrize("change", CHANGES)
def test_pass_sends_only_what_has_changed(source: Path, tmp_path: Path, change: str) -> None:
    with Snapshot(source, setup=SETTLED) as snapshot:
        snapshot.next_pass()
        CHANGES[change](source)
        # Zeros are sent in place of data that is gone.
        limit_bytes = 2 * len(LARGE) if "truncate" in change else BLOCK_BYTES + 20_000
        assert 0 < snapshot.next_pass() < limit_bytes
        assert snapshot.next_pass() == 0
        assert_restores(snapshot, source, tmp_path / "new")


@pytest.mark.parametrize("fixture", ["source", "source_in_memory"])
@pytest.mark.parametrize("setup", [AGED, SETTLED], ids=["recent files", "old files"])
@pytest.mark.parametrize("name", ["a", "large"])
def test_write_to_a_dirty_mapped_page_is_copied(
    request: pytest.FixtureRequest, tmp_path: Path, fixture: str, setup: str, name: str
) -> None:
    source: Path = request.getfixturevalue(fixture)
    with (source / name).open("r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
        pages.write(b"1")
        with Snapshot(source, setup=setup) as snapshot:
            snapshot.next_pass()
            pages.write(b"2")
            assert_restores(snapshot, source, tmp_path / "new")


def test_direct_write_is_copied(source: Path, tmp_path: Path) -> None:
    with Snapshot(source, setup=SETTLED) as snapshot:
        snapshot.next_pass()
        shell("dd if=/dev/urandom of=large bs=4k seek=99 count=1 oflag=direct conv=notrunc")(source)
        assert_restores(snapshot, source, tmp_path / "new")


@pytest.mark.parametrize("fixture", ["source", "source_in_memory"])
@pytest.mark.parametrize("setup", ["", SETTLED], ids=["recent files", "old files"])
def test_capture_reads_a_file_only_if_its_ctime_may_hide_a_change(
    request: pytest.FixtureRequest, fixture: str, setup: str
) -> None:
    source: Path = request.getfixturevalue(fixture)
    count = "import os; read = os.pread; os.pread = lambda *it: os.write(2, b'.') and read(*it)"
    with Snapshot(source, setup=f"{setup}\n{count}") as snapshot:
        snapshot.next_pass()
        snapshot.capture()
        snapshot.process.kill()
        reads = len(snapshot.process.stderr.read())
    is_known = mount_of(str(source), read_mounts()).kind in ("ext4", "xfs", "btrfs")
    assert reads == (6 if setup and is_known else 12)


def test_changes_after_the_capture_are_left_out(source: Path, tmp_path: Path) -> None:
    with Snapshot(source) as snapshot:
        snapshot.next_pass()
        overwrite(source / "large", 0, b"captured")
        expected = describe(source)
        assert snapshot.capture() == "captured"
        overwrite(source / "large", 0, b"too late")
        assert helper("restore", tmp_path / "new", snapshot.end()).stderr == b""
    assert describe(tmp_path / "new") == expected


def test_copy_continues_after_a_capture_that_is_too_large(source: Path, tmp_path: Path) -> None:
    setup = "import cluster.volumes.snapshot as it; it.CAPTURE_BYTES_MAX = 2**19"
    with Snapshot(source, setup=setup) as snapshot:
        snapshot.next_pass()
        overwrite(source / "large", 0, LARGE[::-1])
        assert snapshot.capture() == "too_large"
        overwrite(source / "large", 0, b"again")
        snapshot.next_pass()
        assert_restores(snapshot, source, tmp_path / "new")


def test_archive_cannot_end_without_a_capture(source: Path) -> None:
    with Snapshot(source) as snapshot:
        snapshot.next_pass()
        with pytest.raises(EOFError, match="not captured"):
            snapshot.end()


def during_capture(snapshot: Snapshot, change, command: str = "capture", pauses: int = 1) -> dict:
    """Make a change while a helper with `PAUSED` is about to read `large`."""
    snapshot.send(command)
    for left in reversed(range(pauses)):
        snapshot.process.stderr.read(1)
        if not left:
            change()
        os.write(snapshot.process.stdin.fileno(), b".")
    return snapshot.result()


PAUSED = """
import os
from cluster.volumes.mirror import Mirror
def patch(self, *arguments, original=Mirror._patch):
    os.write(2, b".")
    os.read(0, 1)
    return original(self, *arguments)
Mirror._patch = patch
"""


@pytest.mark.parametrize(
    ("script", "path"), [("echo >> large", "/large"), ("echo > a", "/a"), ("rm a", "/")]
)
def test_capture_fails_if_a_file_changes_before_it_is_read(
    source: Path, script: str, path: str
) -> None:
    with Snapshot(source, setup=PAUSED) as snapshot:
        snapshot.next_pass()
        result = during_capture(snapshot, lambda: shell(script)(source))
    assert result == {"outcome": "changed", "path": path}


def test_second_reading_detects_a_mapping_that_is_being_written(source_in_memory: Path) -> None:
    with (source_in_memory / "large").open("r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
        pages.write(b"1")
        with Snapshot(source_in_memory, setup=PAUSED) as snapshot:
            snapshot.next_pass()
            result = during_capture(snapshot, lambda: pages.write(b"2"), "capture_twice", 2)
    assert result["outcome"] == "changed"


def test_unchanged_files_have_the_same_bytes_in_each_export(source: Path) -> None:
    first = helper("export", source).stdout
    (source / "a").read_bytes()
    assert helper("export", source).stdout == first


def test_tar_extracts_an_export_in_which_small_files_have_changed(
    source: Path, tmp_path: Path
) -> None:
    with Snapshot(source) as snapshot:
        snapshot.next_pass()
        shell("echo new > a; echo new > d/new; echo new > t; mv t z")(source)
        archive = assert_restores(snapshot, source, tmp_path / "new")
    assert describe(extracted(archive, tmp_path / "tar")) == describe(source)


@pytest.mark.parametrize("script", ["echo >> large", "rm a"])
def test_tar_lists_but_fails_to_extract_changes_that_it_cannot_apply(
    source: Path, tmp_path: Path, script: str
) -> None:
    with Snapshot(source) as snapshot:
        snapshot.next_pass()
        shell(script)(source)
        archive = assert_restores(snapshot, source, tmp_path / "new")
    subprocess.run(["tar", "-t"], input=archive, capture_output=True, check=True)
    with pytest.raises(subprocess.CalledProcessError) as caught:
        extracted(archive, tmp_path / "tar")
    assert b"only hivewire can restore it" in caught.value.stderr


@pytest.mark.parametrize("prefix", [(), pytest.param(ROOTLESS, marks=requires(USER_NAMESPACES))])
def test_single_file_is_copied_without_its_neighbors(
    source: Path, tmp_path: Path, prefix: tuple[str, ...]
) -> None:
    with Snapshot(source / "large", prefix=prefix, setup=SETTLED) as snapshot:
        snapshot.next_pass()
        overwrite(source / "large", 9, b"new")
        assert snapshot.capture() == "captured"
        assert b'"is_file": true' in helper("restore", tmp_path / "new", snapshot.end()).stdout
    assert [it.name for it in (tmp_path / "new").iterdir()] == ["file"]
    assert describe(tmp_path / "new/file") == describe(source / "large")


def test_holes_beyond_the_limit_are_stored_as_zeros(tmp_path: Path) -> None:
    for offset in (0, 2**16, 2**17):
        overwrite(tmp_path / "a", offset, b"x")
    setup = "import cluster.volumes.source_tree as it; it.SPANS_MAX = 1"
    _, extents = decode(helper("export", tmp_path, setup=setup).stdout)[1]
    assert [(offset, len(data)) for offset, data in extents] == [(0, 4096), (2**16, 2**16 + 1)]


@pytest.mark.parametrize("seed", range(int(os.environ.get("SNAPSHOT_SEEDS", "4"))))
def test_copy_equals_the_frozen_tree_whatever_writers_do(tmp_path: Path, seed: int) -> None:
    (source := tmp_path / "source").mkdir()
    Writer(source, Random(-seed)).run(150)
    with (
        Snapshot(source, setup=(AGED, SETTLED)[seed % 2]) as snapshot,
        writing(source, seeds=(seed, seed + 1000)) as frozen,
    ):
        for _ in range(8):
            snapshot.next_pass()
            snapshot.capture()  # fails, or is followed by further changes
        with frozen():
            expected = describe(source)
            assert snapshot.capture() == "captured"
        archive = snapshot.end()
    assert helper("restore", tmp_path / "new", archive).stderr == b""
    assert describe(tmp_path / "new") == expected


@pytest.mark.parametrize("release", ["1ab1cc28", "b93da7ff"])
@requires(USER_NAMESPACES)
def test_export_of_format_1_is_restored(tmp_path: Path, release: str) -> None:
    """The samples come from the helpers of those commits, with the `source` of `test_archive`."""
    path = Path(__file__).parents[2] / f"data/volume-exports/{release}.tar.gz"
    archive, target = gzip.decompress(path.read_bytes()), tmp_path / "new"
    assert helper("restore", target, archive, ROOTLESS).stderr == b""
    assert describe(target) == describe(extracted(archive, tmp_path / "tar"))
    assert os.getxattr(target / "directory/file", "user.note") == b"\0\xff"


STALE = """
import errno, os
from cluster.linux import syscalls
def stale(function, position):
    def call(*arguments, **options):
        if arguments[position] == {name!r}:
            raise OSError(errno.ESTALE, "Stale file handle", {name!r})
        return function(*arguments, **options)
    return call
os.open, syscalls.open_in_mount = stale(os.open, 0), stale(syscalls.open_in_mount, 1)
"""


@pytest.mark.parametrize("name", ["a", "d"])
def test_capture_fails_rather_than_omit_an_entry_that_stays_stale(source: Path, name: str) -> None:
    with Snapshot(source, setup=STALE.format(name=name)) as snapshot:
        snapshot.next_pass()
        result = snapshot.ask("capture")
    assert (result["outcome"], result["path"].lstrip("/")) == ("changed", name)
