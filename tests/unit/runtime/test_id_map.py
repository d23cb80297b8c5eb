"""Which users tasks may have on an ordinary user's node."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.runtime import id_map


def test_an_image_whose_user_is_missing_says_what_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(id_map, "_ID_MAP", tmp_path / "uid_map")
    (tmp_path / "uid_map").write_text("         0       1001          1\n")
    assert id_map.unmapped_user_error(0) == ""
    assert id_map.unmapped_user_error(33) == (
        "this node has no user 33: install the package uidmap there, and reboot"
    )
    (tmp_path / "uid_map").write_text("0 1001 1\n1 165536 65536\n")
    assert id_map.unmapped_user_error(33) == ""
