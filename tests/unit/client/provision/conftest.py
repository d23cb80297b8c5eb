"""Fixtures for the tests of installers."""

from pathlib import Path

import pytest


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make apt and dpkg work in a private directory, and return it."""
    for name in ("lib/apt/lists/partial", "cache/apt/archives/partial", "lib/dpkg/updates", "log"):
        (tmp_path / "var" / name).mkdir(parents=True)
    for name in ("apt.conf.d", "preferences.d", "sources.list.d"):
        (tmp_path / "etc/apt" / name).mkdir(parents=True)
    (tmp_path / "var/lib/dpkg/status").touch()
    (tmp_path / "config").write_text(f'Dir "{tmp_path}"; APT::Sandbox::User "root";')
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "config"))
    monkeypatch.setenv("DPKG_ROOT", str(tmp_path))
    monkeypatch.setenv("DPKG_ADMINDIR", str(tmp_path / "var/lib/dpkg"))
    monkeypatch.setenv("DPKG_FORCE", "not-root,bad-path")
    return tmp_path
