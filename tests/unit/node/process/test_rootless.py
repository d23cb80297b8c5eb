"""The namespaces of an ordinary user's daemon: before they are made."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.model.errors import FailedPreconditionError
from cluster.node.process.rootless import HOLDER_FILE, enter, remove_stale_files, working_directory


def test_a_machine_without_pasta_is_told_so_and_left_as_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(FailedPreconditionError, match="install the package passt"):
        enter(tmp_path / "run", ["true"])
    assert not (tmp_path / "run").exists()


def test_a_daemon_may_start_in_a_folder_that_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "gone"
    directory.mkdir()
    monkeypatch.chdir(directory)
    assert working_directory() == str(directory)
    directory.rmdir()
    assert working_directory() == "/"


def test_nothing_of_earlier_namespaces_is_found_again(tmp_path: Path) -> None:
    (tmp_path / "netns").mkdir()
    for name in ("edge.sock", "edge.log", "node", "netns/sealed", HOLDER_FILE):
        (tmp_path / name).touch()
    remove_stale_files(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {"edge.log", HOLDER_FILE}
