"""Tar streams survive a round trip, and a hostile stream stays inside its destination."""

import errno
import io
import os
import stat
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path
from tarfile import DIRTYPE, LNKTYPE, REGTYPE, SYMTYPE
from typing import cast
from unittest.mock import Mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cluster.linux import syscalls
from cluster.linux.tar_stream import PIECE_BYTES, Destination, pack, top_of, unpack_untrusted
from tests.support.prerequisites import OTHER_USERS, requires

PATHS = st.lists(st.sampled_from(["a", "b", "..", "kept", "out"]), max_size=3).map("/".join)
KINDS = st.sampled_from([REGTYPE, DIRTYPE, SYMTYPE, LNKTYPE])


def test_round_trip_preserves_tree_except_set_id_bits(tmp_path: Path) -> None:
    tree, copy, stream = tmp_path / "tree", tmp_path / "copy", io.BytesIO()
    (tree / "bin").mkdir(parents=True)
    (tree / "bin/su").write_text("x")
    (tree / "bin/su").chmod(0o4751)
    (tree / "hard").hardlink_to(tree / "bin/su")
    (tree / "soft").symlink_to("/bin/su")
    pack(str(tree), "tree", stream)
    unpack_untrusted(io.BytesIO(stream.getvalue()), Destination(copy, "tree", copy))
    assert (copy / "hard").read_text() == "x"
    assert (copy / "bin/su").stat().st_mode & 0o7777 == 0o751
    assert (copy / "soft").readlink() == Path("/bin/su")


@pytest.mark.promise("file-helpers")
@given(st.lists(st.tuples(KINDS, PATHS, PATHS), max_size=6))
@example([(REGTYPE, "a", ""), (REGTYPE, "..", ""), (REGTYPE, "../kept", "")])
@example([(SYMTYPE, "a", "."), (REGTYPE, "a/b", ""), (SYMTYPE, "a", ".."), (REGTYPE, "a/kept", "")])
@example([(SYMTYPE, "", "."), (REGTYPE, "kept", "")])
@example([(SYMTYPE, "a", ".."), (DIRTYPE, "a", ""), (REGTYPE, "a/kept", "")])
@example([(SYMTYPE, "a", "../kept"), (LNKTYPE, "b", "out/a"), (REGTYPE, "b", "")])
@example(
    [(SYMTYPE, "a", "a"), (SYMTYPE, "b", ".."), (SYMTYPE, "c", "a/../b"), (REGTYPE, "c/kept", "")]
)
def test_unpack_changes_nothing_outside_destination(entries: list[tuple[bytes, str, str]]) -> None:
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as archive:
        for kind, name, link in entries:
            entry = tarfile.TarInfo(f"out/{name}")
            entry.type, entry.linkname, entry.mode = kind, link, 0o777
            archive.addfile(entry)
    with tempfile.TemporaryDirectory() as name:
        kept, out = Path(name, "kept"), Path(name, "out")
        kept.write_text("mine")
        before = kept.stat(), kept.parent.stat().st_mode
        with suppress(OSError):
            unpack_untrusted(io.BytesIO(stream.getvalue()), Destination(out, "out", out))
        assert (kept.stat(), kept.parent.stat().st_mode) == before
        assert set(kept.parent.iterdir()) <= {kept, out}


def test_pack_skips_file_deleted_concurrently(tmp_path: Path) -> None:
    class Deleting(io.BytesIO):
        def write(self, data: object) -> int:
            (tmp_path / "b").unlink(missing_ok=True)
            return super().write(cast("bytes", data))

    for name in "abc":
        (tmp_path / name).write_bytes(bytes(2 * PIECE_BYTES))
    pack(str(tmp_path), "top", stream := Deleting())
    with tarfile.open(fileobj=io.BytesIO(stream.getvalue())) as archive:
        assert archive.getnames() == ["top", "top/a", "top/c"]


@pytest.mark.promise("file-helpers")
def test_special_file_swapped_in_is_not_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The FIFO stands for a device that a task creates between rename(2) and open(2)."""
    source, target, stream = tmp_path / "source", tmp_path / "target", io.BytesIO()
    source.write_text("content")
    pack(str(source), "top", stream)
    os.mkfifo(target)
    with target.open("r+b", buffering=0), monkeypatch.context() as patch:
        patch.setattr(os, "replace", Mock(side_effect=OSError(errno.EBUSY, "mounted")))
        with pytest.raises(OSError, match="not a regular file"):
            unpack_untrusted(io.BytesIO(stream.getvalue()), Destination(target, "top", tmp_path))


@pytest.mark.promise("complete-output")
def test_cut_stream_keeps_the_previous_file(tmp_path: Path) -> None:
    file, stream = tmp_path / "file", io.BytesIO()
    file.write_bytes(bytes(300_000))
    pack(str(file), "file", stream)
    file.write_text("good")
    with pytest.raises(OSError, match="invalid tar archive"):
        unpack_untrusted(io.BytesIO(stream.getvalue()[:200_000]), Destination(file, "file", file))
    assert file.read_bytes()[:10] == b"good"
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize("fault", ["cut stream", "full disk"])
def test_incomplete_small_file_is_not_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    entry = tarfile.TarInfo("new")
    entry.size = 100
    stream = io.BytesIO(entry.tobuf() + bytes(50 if fault == "cut stream" else 1536))
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", Mock(side_effect=[1, OSError(errno.ENOSPC, "full disk")]))
        with pytest.raises(OSError, match="shorter" if fault == "cut stream" else "full.*/new"):
            unpack_untrusted(stream, Destination(tmp_path, ".", tmp_path))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("kind", "target"),
    [
        (LNKTYPE, "missing"),
        (LNKTYPE, "../outside"),
        (LNKTYPE, "kept"),  # GNU tar writes this for a file that is listed twice
        (SYMTYPE, ""),
    ],
)
def test_link_that_cannot_be_made_keeps_the_previous_file(
    tmp_path: Path, kind: bytes, target: str
) -> None:
    (tmp_path / "kept").write_text("rows")
    entry = tarfile.TarInfo("kept")
    entry.type, entry.linkname = kind, target
    with suppress(OSError):
        unpack_untrusted(
            io.BytesIO(entry.tobuf() + bytes(1024)), Destination(tmp_path, ".", tmp_path)
        )
    assert {it.name: it.read_text() for it in tmp_path.iterdir()} == {"kept": "rows"}


@pytest.mark.parametrize("kind", [LNKTYPE, SYMTYPE], ids=["hard", "symbolic"])
@pytest.mark.parametrize(
    ("name", "code"),
    [("read-only", errno.EROFS), ("mounted", errno.EBUSY), ("directory", errno.EISDIR)],
)
@pytest.mark.usefixtures("canary")
def test_failed_link_is_reported_under_its_own_name_and_changes_nothing(
    tmp_path: Path, kind: bytes, name: str, code: int
) -> None:
    (tmp_path / "directory").mkdir()
    for file in ("target", "mounted"):
        (tmp_path / file).write_text("rows")
    syscalls.mount(str(tmp_path / "mounted"), str(tmp_path / "mounted"), "", syscalls.MS_BIND)
    if code == errno.EROFS:
        syscalls.mount(str(tmp_path), str(tmp_path), "", syscalls.MS_BIND)
        syscalls.make_read_only(str(tmp_path))
    before = {it: it.lstat().st_ino for it in tmp_path.iterdir()}
    with pytest.raises(OSError, match="failed to link to 'target'") as raised:
        unpack_untrusted(stream_of((name, kind, 0o777)), Destination(tmp_path, ".", tmp_path))
    assert (raised.value.errno, raised.value.filename) == (code, str(tmp_path / name))
    assert {it: it.lstat().st_ino for it in tmp_path.iterdir()} == before


def test_damaged_header_is_not_the_end_of_the_stream(tmp_path: Path) -> None:
    stream = io.BytesIO(tarfile.TarInfo("a").tobuf() + b"?" * 1024)
    with pytest.raises(OSError, match="invalid tar archive"):
        unpack_untrusted(stream, Destination(tmp_path, ".", tmp_path))


def packed_names(path: str) -> list[str]:
    pack(path, "top", stream := io.BytesIO())
    with tarfile.open(fileobj=io.BytesIO(stream.getvalue())) as archive:
        return archive.getnames()


def test_pack_skips_sockets_devices_and_the_files_of_the_kernel(tmp_path: Path) -> None:
    os.mknod(tmp_path / "socket", stat.S_IFSOCK)
    assert packed_names(str(tmp_path)) == ["top"]
    assert packed_names("/dev/null") == []
    assert packed_names("/proc") == ["top"]


def test_pack_does_not_read_a_file_that_becomes_special(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The FIFO stands for a device that a task creates between lstat(2) and open(2)."""
    (tmp_path / "file").touch()
    os.mkfifo(tmp_path / "fifo")
    status = (tmp_path / "file").stat()
    with monkeypatch.context() as patch:
        patch.setattr(os, "lstat", Mock(return_value=status))
        with pytest.raises(OSError, match="not a regular file"):
            packed_names(str(tmp_path / "fifo"))


def test_pack_fails_if_a_file_shrinks(tmp_path: Path) -> None:
    class Truncating(io.BytesIO):
        def write(self, data: object) -> int:
            (tmp_path / "file").write_text("x")
            return super().write(cast("bytes", data))

    (tmp_path / "file").write_text("longer")
    with pytest.raises(OSError, match="shorter than its header"):
        pack(str(tmp_path / "file"), "top", Truncating())


def test_unpack_fills_the_holes_of_a_sparse_file(tmp_path: Path) -> None:
    entry = tarfile.TarInfo("sparse")
    entry.size = 2
    entry.pax_headers = {"GNU.sparse.map": "3,2", "GNU.sparse.realsize": "5"}
    stream = io.BytesIO(entry.tobuf() + b"ab".ljust(1536, b"\0"))
    unpack_untrusted(stream, Destination(tmp_path, ".", tmp_path))
    (tmp_path / "sparse").chmod(0o600)
    assert (tmp_path / "sparse").read_bytes() == b"\0\0\0ab"


@pytest.mark.parametrize("boundary", [".", "top"])
def test_file_at_the_top_does_not_admit_its_siblings(tmp_path: Path, boundary: str) -> None:
    stream = stream_of(("top", REGTYPE, 0o644), ("sibling", REGTYPE, 0o644))
    with pytest.raises(OSError, match="invalid tar archive"):
        unpack_untrusted(stream, Destination(tmp_path / "top", "top", tmp_path / boundary))
    assert [it.name for it in tmp_path.iterdir()] == ["top"]


def stream_of(*entries: tuple[str, bytes, int]) -> io.BytesIO:
    """Return an archive of empty entries, given their names, types and modes."""
    headers = b""
    for name, kind, mode in entries:
        entry = tarfile.TarInfo(name)
        entry.type, entry.mode, entry.mtime, entry.uid, entry.linkname = kind, mode, 5, 70, "target"
        headers += entry.tobuf()
    return io.BytesIO(headers + bytes(1024))


def test_unpack_merges_into_an_existing_directory(tmp_path: Path) -> None:
    (tmp_path / "old").mkdir(0o700)
    for name in ("link", "fifo"):
        (tmp_path / "old" / name).write_text("mine")
    stream = stream_of(
        ("old", DIRTYPE, 0o777),
        ("old/link", SYMTYPE, 0o777),
        ("old/fifo", tarfile.FIFOTYPE, 0o666),
        ("empty", DIRTYPE, 0o751),
        ("implied/file", REGTYPE, 0o644),
    )
    unpack_untrusted(stream, Destination(tmp_path, ".", tmp_path))
    assert [stat.S_IMODE((tmp_path / it).stat().st_mode) for it in ("old", "empty")] == [
        0o700,
        0o751,
    ]
    assert [(tmp_path / it).stat().st_mtime for it in ("empty", "implied/file")] == [5, 5]
    assert (tmp_path / "old/link").readlink() == Path("target")
    assert (tmp_path / "old/fifo").read_text() == "mine"


@requires(OTHER_USERS)
def test_unpack_with_owners_keeps_set_id_bits(tmp_path: Path) -> None:
    destination = Destination(tmp_path, ".", tmp_path, lambda it: (it.uid, 71))
    unpack_untrusted(stream_of(("su", REGTYPE, 0o4755)), destination)
    status = (tmp_path / "su").stat()
    assert (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (70, 71, 0o4755)


def test_entry_cannot_name_the_parent_of_the_destination(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="outside of"):
        unpack_untrusted(stream_of(("..", DIRTYPE, 0o777)), Destination(tmp_path, ".", tmp_path))


def test_top_entry_is_named_as_by_docker_cp() -> None:
    assert [top_of(it) for it in ("/a/b/", "/a/.", "/a/..", "/")] == ["b", ".", ".", "."]
