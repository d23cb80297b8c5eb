"""The helper that copies volumes, tested in a throwaway root."""

import errno
import json
import os
import stat
import struct
import subprocess
import tarfile
import tempfile
from collections.abc import Generator
from contextlib import chdir, contextmanager
from pathlib import Path
from random import Random

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from cluster.formats.volumes.record import Record
from cluster.formats.volumes.tar_format import ChangeEncoder, encode_member
from cluster.linux import syscalls
from cluster.linux.confinement import helper_command
from cluster.linux.file_tree import remove_tree
from tests.support.prerequisites import OTHER_USERS, USER_NAMESPACES, requires
from tests.unit.prepared_helpers import failing
from tests.unit.volumes.archive_process import ROOTLESS, Snapshot, describe, helper
from tests.unit.volumes.exports import MANIFEST, SMALL, TOP, archive_of, member

pytestmark = [pytest.mark.promise("volume-move"), pytest.mark.usefixtures("canary")]
ACL = struct.pack("<I" + "HHi" * 5, 2, 1, 7, -1, 2, 5, 0, 4, 5, -1, 16, 5, -1, 32, 0, -1)
CAPABILITY = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)


@pytest.fixture
def source(tmp_path: Path, canary: Path) -> Path:
    root = tmp_path / "source"
    (root / "directory").mkdir(parents=True)
    (root / "directory/file").write_text("data")
    (root / os.fsdecode(b"\xff\n")).touch(0)
    (root / "hard").hardlink_to(root / "directory/file")
    (root / "symlink").symlink_to(canary)
    os.mkfifo(root / "fifo")
    os.mknod(root / "socket", stat.S_IFSOCK | 0o777)
    with (root / "sparse").open("wb") as file:
        file.seek(5_000_000)
        file.write(b"middle")
        file.truncate(10_000_000)
    os.setxattr(root / "hard", "user.note", b"\0\xff")
    os.setxattr(root / "hard", "system.posix_acl_access", ACL)
    os.setxattr(root / "directory", "system.posix_acl_default", ACL)
    root.chmod(0o1750)
    return root


@pytest.mark.parametrize(
    "prefix",
    [
        pytest.param((), marks=requires(OTHER_USERS), id="root"),
        pytest.param(ROOTLESS, marks=requires(USER_NAMESPACES), id="rootless"),
    ],
)
def test_copy_preserves_data_and_metadata(source: Path, prefix: tuple[str, ...]) -> None:
    if not prefix:
        for name in (".", "hard", "symlink"):
            os.lchown(source / name, 70, 71)
        os.setxattr(source / "hard", "security.capability", CAPABILITY)
    (source / "hard").chmod(0o6750)
    target = source.with_name("target")
    stream = helper("export", source, MANIFEST, prefix).stdout
    assert helper("restore", target, stream, prefix).stderr == b""
    assert describe(target) == describe(source)
    assert (target / "sparse").stat().st_blocks < 1000


def test_export_is_extracted_by_gnu_tar(source: Path, tmp_path: Path) -> None:
    (source / "socket").unlink()
    (source / ("long name = é" * 15)).write_bytes(b"x" * 300_001)
    os.setxattr(source / "directory", "user.a=b%c", b"1 a=b\n")
    os.utime(source / "fifo", ns=(1, 5))
    archive = helper("export", source, MANIFEST).stdout
    assert len(archive) < 400_000
    command = ("tar", "-xp", "--xattrs", "--xattrs-include=*", "-C", tmp_path)
    subprocess.run(command, input=archive, check=True, capture_output=True)
    assert describe(tmp_path / "data") == describe(source)
    assert helper("restore", tmp_path / "new", archive).stderr == b""
    assert describe(tmp_path / "new") == describe(source)


NAMES = st.binary(max_size=20) | st.sampled_from([b"\xff" * 240, b"9" * 240, b" \n=", b"a/"])
STEPS = st.sampled_from(["deep", "down", "top", "file", "sparse", "fifo", "symlink", "link"])


def grow(root: Path, steps: list[tuple[str, bytes]]) -> None:
    """Create a tree. Each step changes the directory, or adds an entry with the given name."""
    last = root.with_name("last")
    with chdir(root):
        for number, (step, raw) in enumerate(steps):
            text = os.fsdecode(b"%d-" % number + raw.replace(b"\0", b""))
            path = Path(text.replace("/", ""))
            if step == "top":
                os.chdir(root)
            elif step in ("deep", "down"):
                for directory in [path, *[Path("d" * 255)] * (17 if step == "deep" else 0)]:
                    directory.mkdir()
                    os.chdir(directory)
            elif step == "link" and os.path.lexists(last):
                os.link(last, path, follow_symlinks=False)
            else:
                create(step, path, text)
                last.unlink(missing_ok=True)
                os.link(path, last, follow_symlinks=False)


def create(kind: str, path: Path, text: str) -> None:
    if kind == "symlink":
        path.symlink_to(text)
    elif kind == "fifo":
        os.mkfifo(path)
    else:
        path.write_bytes(os.fsencode(text))
        os.setxattr(path, f"user.{text}", os.fsencode(text))
        if kind == "sparse":
            os.truncate(path, 100_001)


@pytest.mark.promise("volume-export")
@requires(USER_NAMESPACES)
@settings(
    max_examples=max(1, settings().max_examples // 5),  # each one starts four processes
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(steps=st.lists(st.tuples(STEPS, NAMES), min_size=5, max_size=25))
@example(steps=[("deep", b""), ("file", b""), ("link", b"")])
def test_any_tree_that_is_sent_is_also_restored(
    tmp_path: Path, steps: list[tuple[str, bytes]]
) -> None:
    source = Path(tempfile.mkdtemp(dir=tmp_path), "source")
    source.mkdir()
    try:
        grow(source, steps)
        expected = helper("digest", source, b"", ROOTLESS).stdout
        assert expected
        stream, target = helper("export", source, MANIFEST, ROOTLESS).stdout, source.parent / "new"
        assert helper("restore", target, stream, ROOTLESS).stderr == b""
        assert helper("digest", target, b"", ROOTLESS).stdout == expected
    finally:
        remove_tree(source.parent)


@contextmanager
def copying_meanwhile(source: Path, target: Path) -> Generator[None]:
    """Export and restore a volume. The block runs within the export of its last, large file."""
    with Snapshot(source, "live") as snapshot:
        snapshot.next_pass(is_paused=True)
        yield
        snapshot.resume()
        archive = snapshot.end()
    assert helper("restore", target, archive).stderr == b""


def test_live_export_is_restorable_if_files_change_meanwhile(tmp_path: Path) -> None:
    (source := tmp_path / "source").mkdir()
    for name in "abc":
        (source / name).write_bytes(b"x" * 2**21)
    with copying_meanwhile(source, tmp_path / "new"):
        os.truncate(source / "c", 1)
        (source / "b").unlink()
    assert {it.name for it in (tmp_path / "new").iterdir()} == {"a", "c"}


@pytest.mark.parametrize("was_linked", [True, False])
def test_new_file_is_exported_with_its_data_if_it_reuses_an_inode(
    tmp_path: Path, was_linked: bool
) -> None:
    """Either the exported file or the new one has a single link, so they may be unrelated."""
    (source := tmp_path / "source").mkdir()
    (source / "c").write_bytes(b"x" * 2**21)
    (source / "a").touch()
    if was_linked:
        (tmp_path / "link").hardlink_to(source / "c")
    with copying_meanwhile(source, tmp_path / "new"):
        (source / "c").replace(source / "a")
        (source / "a").write_text("new")
        if was_linked:
            (tmp_path / "link").unlink()
        else:
            (tmp_path / "link").hardlink_to(source / "a")
    assert (tmp_path / "new/a").read_bytes()[:9] == b"new"


DELETED_AFTER_LISTING = """
import os
def open(name, *flags, original=os.open, **options):
    return original("deleted" if name == "hard" else name, *flags, **options)
os.open = open
"""


def test_hard_link_is_exported_with_its_data_if_the_first_one_is_deleted(source: Path) -> None:
    archive = helper("export-live", source, MANIFEST, setup=DELETED_AFTER_LISTING).stdout
    assert helper("restore", new := source.with_name("new"), archive).stderr == b""
    assert (new / "directory/file").read_text() == "data"
    assert not (new / "hard").exists()


GROWN_AFTER_OPENING = """
import os
def fstat(descriptor, original=os.fstat):
    status = original(descriptor)
    times = {it: getattr(status, it) for it in ("st_atime_ns", "st_mtime_ns", "st_ctime_ns")}
    return os.stat_result((*status[:6], min(status.st_size, 4096), *status[7:]), times)
os.fstat = fstat
"""


def test_export_omits_data_that_is_appended_after_a_hole_meanwhile(source: Path) -> None:
    archive = helper("export-live", source, MANIFEST, setup=GROWN_AFTER_OPENING).stdout
    command = ("tar", "-xO", "data/sparse")
    assert subprocess.check_output(command, input=archive) == bytes(4096)
    assert helper("restore", source.with_name("new"), archive).stderr == b""


@pytest.mark.parametrize(
    ("fault", "is_packed"),
    [
        (failing("os.listxattr", errno.ENOTSUP), True),
        (failing("os.listxattr", errno.EIO), False),
        ("import os; os.SEEK_DATA = 99", False),
    ],
    ids=["no attributes", "unreadable attributes", "failed seek"],
)
def test_copy_fails_rather_than_omit_attributes_or_data(
    source: Path, fault: str, is_packed: bool
) -> None:
    assert helper("export", source, setup=fault).stderr.startswith(b"OSError") != is_packed


@pytest.mark.parametrize(
    ("record", "message"),
    [
        (Record("a", stat.S_IFREG, 0, 0, 0, 0, {}, hard_link="/../../canary/file"), b"No such"),
        (Record("a", stat.S_IFIFO, 0, 0, 0, 0, {"trusted.overlay.opaque": "79"}), b"trusted."),
        (Record("a", stat.S_IFIFO, 70, 70, 0, 0, {}), b"if rootless, see /etc/subuid"),
    ],
)
@requires(USER_NAMESPACES)
def test_restore_rejects_unsafe_metadata(tmp_path: Path, record: Record, message: bytes) -> None:
    archive = archive_of(*encode_member("/a", record))
    assert message in helper("restore", tmp_path / "new", archive, ROOTLESS).stderr


def test_digest_covers_data_but_not_the_layout_of_holes(source: Path) -> None:
    file, original = source / "sparse", helper("digest", source).stdout
    modified_ns, data = file.stat().st_mtime_ns, file.read_bytes()
    for new in (data, data.replace(b"middle", b"muddle")):
        file.write_bytes(new)
        os.utime(file, ns=(0, modified_ns))
        assert (helper("digest", source).stdout == original) == (new == data)


@requires(OTHER_USERS)
def test_volume_with_an_unlisted_attribute_is_refused(source: Path) -> None:
    os.setxattr(source / "directory", "trusted.overlay.opaque", b"y")
    assert b"'trusted.overlay.opaque' (on 'directory')" in helper("export", source).stderr


def test_unpacker_has_a_seccomp_filter_and_only_file_capabilities(tmp_path: Path) -> None:
    command = helper_command("cluster.volumes.archive", str(tmp_path))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        assert process.stdin
        # This is more than a pipe holds, so the helper is reading.
        process.stdin.write(archive_of(member("data/a", content=bytes(2**21)))[: 2**20])
        status = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    assert {"CapPrm:\t000000008000001b", "Seccomp:\t2"} <= {*status}


def test_volume_with_a_mount_point_is_not_copied(source: Path) -> None:
    syscalls.mount("tmpfs", str(source / "directory"), "tmpfs", 0)
    assert b"contains a mount point" in helper("export", source).stderr


@requires(OTHER_USERS)
@pytest.mark.parametrize("kind", [stat.S_IFBLK, stat.S_IFCHR], ids=["block", "character"])
def test_volume_with_a_device_is_not_copied(source: Path, kind: int) -> None:
    os.mknod(source / "device", kind, os.makedev(1, 3) if kind == stat.S_IFCHR else 0)
    assert b"contains a device file" in helper("export", source).stderr


def test_whiteout_is_copied(source: Path, tmp_path: Path) -> None:
    os.mknod(source / "whiteout", stat.S_IFCHR)
    assert helper("restore", tmp_path / "new", helper("export", source).stdout).stderr == b""
    assert (tmp_path / "new/whiteout").is_char_device()


@requires(USER_NAMESPACES, OTHER_USERS)
def test_copy_fails_rather_than_omit_an_unreadable_directory(tmp_path: Path) -> None:
    (tmp_path / "source/private").mkdir(0o700, parents=True)
    os.chown(tmp_path / "source/private", 70, 70)
    assert b"Permission denied" in helper("export", tmp_path / "source", b"", ROOTLESS).stderr


def test_copy_inherits_no_acl_from_the_target(source: Path, tmp_path: Path) -> None:
    (target := tmp_path / "target").mkdir()
    os.setxattr(target, "system.posix_acl_default", ACL)
    helper("restore", target, helper("export", source).stdout)
    assert describe(target) == describe(source)


@requires(OTHER_USERS)
def test_attributes_of_the_host_are_left_behind(source: Path, tmp_path: Path) -> None:
    expected = describe(source)
    os.setxattr(source / "directory", "trusted.SGI_ACL_FILE", b"copy")
    helper("restore", tmp_path / "new", helper("export", source).stdout)
    assert describe(tmp_path / "new") == expected


@pytest.mark.parametrize(
    ("limit", "members", "message"),
    [
        ("size=257m", [member("data/a", content=bytes(2**21))], b"no space left"),
        ("nr_inodes=4300", [member(f"data/{it}") for it in range(300)], b"no inodes left"),
    ],
    ids=["bytes", "inodes"],
)
def test_export_that_understates_its_size_cannot_fill_the_disk(
    tmp_path: Path, limit: str, members: list[bytes], message: bytes
) -> None:
    syscalls.mount("none", "/", "", syscalls.MS_REMOUNT, limit)
    assert json.loads(helper("restore", tmp_path / "small", SMALL).stdout)["labels"] == {"a": "b"}
    assert message in helper("restore", tmp_path / "new", archive_of(*members)).stderr


def later(*members: bytes) -> bytes:
    """Return an archive whose first pass has a file `a`, a symlink `out` and a directory `d`."""
    first = (
        member("data/a", content=b"rows"),
        member("data/out", tarfile.SYMTYPE, linkpath="/canary"),
        member("data/d", tarfile.DIRTYPE),
    )
    manifest = MANIFEST.replace(b'"format": 1', b'"format": 2')
    return archive_of(*first, *encode_member("/", TOP), *members, manifest=manifest)


def patch(path: str, size_bytes: int = 4, offset: int = 0) -> bytes:
    record = Record("", stat.S_IFREG | 0o644, 0, 0, 0, 0, {}, size_bytes)
    return ChangeEncoder().patch(path, record, offset, b"new")


HOSTILE = {
    "twice in one pass": archive_of(member("data/a"), member("data/a")),
    "link to the host": archive_of(member("data/a", tarfile.LNKTYPE, linkpath="/canary/file")),
    "patch of a symlink": later(patch("/out")),
    "patch through a symlink": later(patch("/out/file")),
    "patch of a directory": later(patch("/d")),
    "patch of nothing": later(patch("/b")),
    "patch past the end": later(patch("/a", offset=2)),
    "huge size": later(patch("/a", 10**19 - 1)),
    "directory on a symlink": later(member("data/out", tarfile.DIRTYPE), member("data/out/new")),
    "file on a directory": later(member("data/d")),
    "deletion of the parent": later(ChangeEncoder().delete("/..")),
    "deletion of the root": later(ChangeEncoder().delete("")),
    "change without the warning": later(patch("/a")[512:]),
}


@pytest.mark.parametrize("name", HOSTILE)
def test_hostile_archive_is_rejected(tmp_path: Path, name: str) -> None:
    done = helper("restore", tmp_path / "new", HOSTILE[name])
    assert (done.returncode, done.stderr.count(b"\n")) == (1, 1)


def test_random_changes_stay_inside_the_volume(tmp_path: Path) -> None:
    rng, outcomes = Random(1), set()

    def change() -> bytes:
        path = rng.choice(["/a"] * 6 + ["/b", "/d", "/out", "/d/a", "/out/file"])
        kind = rng.choice([tarfile.REGTYPE, tarfile.DIRTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE])
        link = rng.choice(["data/a", "data/out/file", "/canary/file", "../../canary"])
        patched = patch(path, rng.choice([0, 9, 2**40]), rng.randrange(4))
        added = member(f"data{path}", kind, linkpath=link)
        return rng.choice([patched, added, ChangeEncoder().delete(path)])

    for attempt in range(12):
        archive = later(*(change() for _ in range(rng.randint(1, 4))))
        done = helper("restore", tmp_path / str(attempt), archive)
        assert done.stderr.count(b"\n") == done.returncode
        outcomes.add(done.returncode)
    assert outcomes == {0, 1}


def test_copy_fails_unless_it_reaches_the_disk(tmp_path: Path) -> None:
    fault = failing("syscalls.sync_file_system", errno.EIO)
    assert b"Input/output error" in helper("restore", tmp_path / "new", SMALL, setup=fault).stderr


def test_archive_is_not_unpacked_over_existing_files(source: Path) -> None:
    assert b"not empty" in helper("restore", source, SMALL).stderr


def test_many_hard_links_need_few_descriptors(tmp_path: Path) -> None:
    links = (member(f"data/{it}", tarfile.LNKTYPE, linkpath="data/d/a") for it in range(100))
    archive = archive_of(member("data/d", tarfile.DIRTYPE), member("data/d/a"), *links)
    assert helper("restore", tmp_path / "new", archive, ("prlimit", "--nofile=50")).stderr == b""


def test_copy_that_cannot_fit_is_not_begun(tmp_path: Path) -> None:
    manifest = MANIFEST.replace(b'"size_bytes": 1', b'"size_bytes": %d' % 2**30)
    done = helper("restore", tmp_path / "new", archive_of(member("data/a"), manifest=manifest))
    assert b"no space left" in done.stderr
    assert not list((tmp_path / "new").iterdir())
