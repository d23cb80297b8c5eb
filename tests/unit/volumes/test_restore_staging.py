"""Tests that a restored copy is installed exactly once, whichever rename a crash follows."""

from contextlib import suppress
from pathlib import Path

import pytest

from cluster.volumes import restore_staging as staging
from cluster.volumes.catalog import Catalog, Volume, VolumeRequest

NAME = ".restore-r-0"


class CrashError(Exception):
    pass


def stage(destination, subdirectory=""):
    (staging.create(destination, NAME, subdirectory) / "file").write_text("new")
    staging.seal(destination, NAME, "")


def crash_after(renames, monkeypatch, function):
    rename, left = Path.rename, [renames]

    def counted(path, target):
        result = rename(path, target)
        left[0] -= 1
        if not left[0]:
            raise CrashError
        return result

    with monkeypatch.context() as patch, suppress(CrashError):
        patch.setattr(Path, "rename", counted)
        function()


@pytest.mark.parametrize("renames", [1, 2, 3])
def test_host_path_is_replaced_once_after_a_crash(tmp_path, monkeypatch, renames):
    path, kept = tmp_path / "pg", tmp_path / "kept"
    path.mkdir()
    (path / "file").write_text("old")
    stage(path)
    crash_after(renames, monkeypatch, lambda: staging.install_host_path(path, NAME, kept))
    staging.install_host_path(path, NAME, kept)
    staging.delete(path, NAME)
    assert {it.name: (it / "file").read_text() for it in tmp_path.iterdir()} == {
        "pg": "new",
        "kept": "old",
    }


@pytest.mark.parametrize("renames", [1, 2, 3, 4])
def test_volume_is_replaced_once_after_a_crash(tmp_path, monkeypatch, renames):
    def install():
        catalog = Catalog(tmp_path, lambda: 0)
        if copy := staging.uninstalled_copy(path, NAME):
            catalog.swap(copy, Volume("data", 0), "kept", {"task"})

    first = Catalog(tmp_path, lambda: 0)
    first.attach("task", [VolumeRequest("/data", "data")])
    (first.data("data") / "file").write_text("old")
    path = first.directory / "data"
    stage(path, "_data")
    assert [it.name for it in Catalog(tmp_path, lambda: 0).volumes()] == ["data"]
    crash_after(renames, monkeypatch, install)
    install()
    last = Catalog(tmp_path, lambda: 0)
    found = {it.name: (last.data(it.name) / "file").read_text() for it in last.volumes()}
    assert found == {"data": "new", "kept": "old"}


@pytest.mark.parametrize("renames", [1, 2, 3, 4])
def test_replaced_volume_passes_on_its_labels_after_a_crash(tmp_path, monkeypatch, renames):
    def install():
        catalog = Catalog(tmp_path, lambda: 0)
        if copy := staging.uninstalled_copy(path, NAME):
            catalog.swap(copy, Volume("data", 0, {"from": "archive"}), "kept", ())

    first = Catalog(tmp_path, lambda: 0)
    first.create("data", {"team": "shop"}, {})
    path = first.directory / "data"
    stage(path, "_data")
    crash_after(renames, monkeypatch, install)
    Catalog(tmp_path, lambda: 0).prepare_directory()  # a restarted daemon rewrites the catalog
    install()
    labels = {it.name: it.labels for it in Catalog(tmp_path, lambda: 0).volumes()}
    assert labels == {"data": {"team": "shop"}, "kept": {}}


def test_missing_parents_are_created_only_by_the_installation(tmp_path):
    path = tmp_path / "srv/shop/pg"
    stage(path)
    assert [it.name for it in tmp_path.iterdir()] == [NAME]
    staging.install_host_path(path, NAME, tmp_path / "kept")
    staging.delete(path, NAME)
    assert [it.name for it in tmp_path.iterdir()] == ["srv"]
    assert (path / "file").read_text() == "new"


@pytest.mark.parametrize("is_created", [False, True])
def test_unverified_or_missing_copy_does_not_count_as_installed(tmp_path, is_created):
    if is_created:
        staging.create(tmp_path / "pg", NAME, "")
    with pytest.raises(FileNotFoundError):
        staging.install_host_path(tmp_path / "pg", NAME, tmp_path / "kept")


def test_link_that_appears_after_the_plan_is_not_followed(tmp_path):
    path = tmp_path / "srv/pg"
    stage(path)
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "srv").symlink_to("elsewhere")
    with pytest.raises(OSError, match="now leads to"):
        staging.install_host_path(path, NAME, tmp_path / "kept")
    assert not list((tmp_path / "elsewhere").iterdir())


def test_single_file_takes_the_place_of_its_path(tmp_path):
    path = tmp_path / "app.db"
    (staging.create(path, NAME, "") / "file").write_text("new")
    staging.seal(path, NAME, "file")
    staging.install_host_path(path, NAME, tmp_path / "kept")
    assert path.read_text() == "new"


@pytest.mark.parametrize("renames", range(1, 7))
def test_entries_of_a_mount_point_are_replaced_once_after_a_crash(tmp_path, monkeypatch, renames):
    kept = tmp_path / ".before"
    (tmp_path / "lost+found").mkdir()
    for name in ("file", "gone"):
        (tmp_path / name).write_text("old")
    copy = staging.create(kept, NAME, "")
    for name in ("file", "added"):
        (copy / name).write_text("new")
    copy.chmod(0o750)
    staging.seal(kept, NAME, "")
    crash_after(renames, monkeypatch, lambda: staging.install_in_mount_point(kept, NAME))
    staging.install_in_mount_point(kept, NAME)
    staging.delete(kept, NAME)
    files = (it for it in tmp_path.rglob("*") if it.is_file())
    assert {str(it.relative_to(tmp_path)): it.read_text() for it in files} == {
        "file": "new",
        "added": "new",
        ".before/file": "old",
        ".before/gone": "old",
    }
    assert (tmp_path / "lost+found").is_dir()
    assert tmp_path.stat().st_mode & 0o777 == 0o750
