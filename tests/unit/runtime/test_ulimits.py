"""Ulimits that exceed the host's hard limits are lowered, not rejected."""

import resource
from pathlib import Path

import pytest

from cluster.model.container import Ulimit
from cluster.runtime import ulimits


def test_ulimits_are_capped_unless_daemon_can_raise_them(monkeypatch: pytest.MonkeyPatch) -> None:
    def getrlimit(_: int) -> tuple[int, int]:
        return 1024, 4096

    monkeypatch.setattr(resource, "getrlimit", getrlimit)
    requested = [Ulimit("memlock", -1, -1), Ulimit("nofile", 10, 5000), Ulimit("nproc", 10, 20)]
    monkeypatch.setattr(ulimits, "_may_raise", lambda: False)
    given = [Ulimit("memlock", 4096, 4096), Ulimit("nofile", 10, 4096), Ulimit("nproc", 10, 20)]
    assert ulimits.allowed(requested) == given
    monkeypatch.setattr(ulimits, "_may_raise", lambda: True)
    assert ulimits.allowed(requested) == requested


def test_unlimited_nofile_is_capped_even_for_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ulimits, "_may_raise", lambda: True)
    most = int(Path("/proc/sys/fs/nr_open").read_text())
    assert ulimits.allowed([Ulimit("nofile", -1, -1)]) == [Ulimit("nofile", most, most)]
