"""A volume's copies follow the project, and keep whatever a service has written."""

import json
import os
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.formats.volumes.shipped_record import RECORD
from cluster.model.container import Mount, MountKind
from cluster.model.stack.shipped_directories import (
    SHIPPED_LABEL,
    ShippedDirectory,
    shipped_directory,
)
from cluster.model.templates import is_template
from cluster.volumes.shipped_copies import ShippedFile, update_copies
from tests.support.prerequisites import OTHER_USERS, requires

pytestmark = pytest.mark.promise("data-stays-mounted")
OWN = (os.getuid(), os.getgid())


def ship(volume: Path, files: dict[str, str | None], *covered: str) -> list[str]:
    shipped = {
        k: None if v is None else ShippedFile(v.encode(), 0o444, OWN) for k, v in files.items()
    }
    return update_copies(str(volume.resolve()), shipped, covered, (0, 0))


def content(path: Path) -> str | None:
    return path.read_text() if path.exists() else None


@pytest.mark.parametrize(
    ("last", "project", "written", "result", "is_conflict"),
    [
        ("a", "b", "a", "b", False),
        ("a", "a", "x", "x", False),
        ("a", "a", None, None, False),
        ("a", "b", None, "b", False),
        ("a", "b", "b", "b", False),
        ("a", "b", "x", "x", True),
        ("a", "b", "", "", True),
        ("a", None, "a", None, False),
        ("a", None, "x", "x", False),
        (None, "b", "x", "x", True),
        (None, "b", "", "b", False),
    ],
)
def test_file_is_replaced_only_while_it_is_as_shipped(
    tmp_path: Path,
    *,
    last: str | None,
    project: str | None,
    written: str | None,
    result: str | None,
    is_conflict: bool,
) -> None:
    ship(tmp_path, {} if last is None else {"file": last})
    file = tmp_path / "file"
    file.unlink(missing_ok=True)
    if written is not None:
        file.write_text(written)
    for _ in range(2):
        conflicts = ship(tmp_path, {} if project is None else {"file": project})
        assert (content(file), conflicts) == (result, ["file"] * is_conflict)


def test_directories_go_with_their_last_file_and_can_become_files(tmp_path: Path) -> None:
    ship(tmp_path, {"a/b/c": "1", "empty": None, "used/file": "1", "covered/file": "1"})
    assert (tmp_path / "empty").is_dir()
    (tmp_path / "used/upload").write_text("x")
    assert not ship(tmp_path, {"a": "2"}, "covered")
    left = {str(it.relative_to(tmp_path)) for it in tmp_path.rglob("*")}
    assert left == {RECORD, "a", "used", "used/upload", "covered", "covered/file"}


def test_links_and_a_forged_record_reach_nothing_outside_of_the_volume(tmp_path: Path) -> None:
    volume, outside = tmp_path / "volume", tmp_path / "outside"
    for directory in (volume, outside):
        directory.mkdir()
        ship(directory, {"file": "a"})
    version = json.loads((volume / RECORD).read_text())["file"]
    forged = dict.fromkeys(["../outside/file", f"{outside}/file", "link/file", "file"], version)
    (volume / RECORD).write_text(json.dumps(forged))
    (volume / "link").symlink_to(outside)
    (volume / "file").unlink()
    (volume / "file").symlink_to(outside / "file")
    os.mkfifo(volume / "pipe")
    assert ship(volume, {"file": "b", "link/new": "b", "pipe": "b"}) == ["file", "link/new", "pipe"]
    assert {it.name for it in outside.iterdir()} == {RECORD, "file"}
    assert content(outside / "file") == "a"
    with pytest.raises(NotADirectoryError):
        update_copies(f"{volume}/link", {}, (), (0, 0))
    with pytest.raises(OSError, match="within the volume"):
        ship(volume, {"../outside/new": None})


@requires(OTHER_USERS)
def test_public_copies_belong_to_the_writer_and_private_ones_keep_their_owner(
    tmp_path: Path,
) -> None:
    files = {"d/public": ShippedFile(b"", 0o555, (0, 0)), "key": ShippedFile(b"", 0o400, (7, 8))}
    tmp_path.chmod(0o755)
    for user in ((0, 0), (1000, 100)):  # a reader starts first
        update_copies(str(tmp_path.resolve()), files, (), user)
    statuses = [(tmp_path / it).stat() for it in ("", "d", "d/public", "key")]
    found = [(it.st_uid, it.st_gid, it.st_mode & 0o777) for it in statuses]
    assert found == [(1000, 100, 0o755)] * 3 + [(7, 8, 0o400)]


@given(
    st.binary() | st.dictionaries(st.text(), st.text() | st.none()).map(json.dumps).map(str.encode)
)
def test_damaged_record_loses_no_write(record: bytes) -> None:
    with tempfile.TemporaryDirectory() as directory:
        volume = Path(directory)
        (volume / RECORD).write_bytes(record)
        (volume / "rows").write_text("precious")
        assert ship(volume, {"rows": "stale", "new": "a"}) == ["rows"]
        assert (content(volume / "rows"), content(volume / "new")) == ("precious", "a")


_PATHS = st.lists(st.text(st.characters(codec="utf-8", exclude_characters="/"), min_size=1))


@given(_PATHS.map(tuple), _PATHS.map(tuple), st.text())
def test_label_has_any_paths_and_no_template(
    directories: tuple[str, ...], covered: tuple[str, ...], junk: str
) -> None:
    def read(label: str) -> ShippedDirectory | None:
        return shipped_directory(
            Mount(MountKind.VOLUME, "/d", "v", labels=((SHIPPED_LABEL, label),))
        )

    directory = ShippedDirectory(directories, covered)
    assert read(directory.label()) == directory
    assert not is_template(directory.label())
    assert read(f"x{junk}") is None
