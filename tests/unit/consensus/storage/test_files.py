"""The real Raft directory provides the durability that the simulated one assumes."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.consensus.storage.files import DiskDirectory
from tests.unit.power_loss import SyncedFiles


def test_synced_and_renamed_file_survives_power_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced, path = SyncedFiles(monkeypatch), tmp_path / "raft"
    directory = DiskDirectory(path)
    assert synced.exists(path)

    for content in (b"old", b"new"):
        file = directory.create("log.new")
        file.append(content)
        file.sync()
        file.close()
        directory.replace("log.new", "log")
        assert synced.content(path / "log") == content
