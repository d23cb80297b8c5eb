"""Telling data from an empty directory, and creating directories in a volume."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import psutil
import pytest

from cluster.volumes.directory_calls import (
    SEARCHED_DIRECTORIES_MAX,
    make_directories,
    read_contents,
)
from tests.support.prerequisites import OTHER_USERS, requires


@pytest.mark.parametrize(
    ("entries", "has_files"),
    [
        (["base/", "base/1/"], False),
        (["base/", "base/rows"], True),
        (["lost+found/", "lost+found/12"], False),
        ([f"{number}/" for number in range(SEARCHED_DIRECTORIES_MAX)], True),
    ],
    ids=["directories", "file", "lost+found", "many directories"],
)
def test_directory_has_data_unless_it_looks_like_a_new_disk(
    tmp_path: Path, entries: list[str], has_files: bool
) -> None:
    for entry in entries:
        if entry.endswith("/"):
            (tmp_path / entry).mkdir()
        else:
            (tmp_path / entry).touch()
    assert read_contents(str(tmp_path)).has_files == has_files


def test_link_counts_as_data(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "data").mkdir()
    (tmp_path / "data/link").symlink_to("../empty")
    assert read_contents(str(tmp_path / "data")).has_files


@requires(OTHER_USERS)
def test_new_directory_gets_the_owner_of_its_unchanged_parent(tmp_path: Path) -> None:
    (tmp_path / "old").mkdir(0o700)
    os.chown(tmp_path / "old", 70, 71)
    umask, descriptors = os.umask(0o077), psutil.Process().num_fds()
    try:
        make_directories(str(tmp_path), ["old", "new"])
    finally:
        os.umask(umask)
    assert psutil.Process().num_fds() <= descriptors
    found = [(tmp_path / name).stat() for name in ("old", "old/new")]
    assert [(it.st_uid, it.st_gid) for it in found] == [(70, 71), (70, 71)]
    assert [stat.S_IMODE(it.st_mode) for it in found] == [0o700, 0o755]
