"""Tests of raising the conntrack and neighbor table limits, on a fake sysctl tree."""

from pathlib import Path

import pytest

from dataplane.kernel.host import tables


def write(root: Path, values: dict[str, int]) -> None:
    for name, value in values.items():
        path = root / name.replace(".", "/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{value}\n")


@pytest.mark.promise("node-conditions")
def test_limits_are_raised_and_never_lowered(tmp_path: Path) -> None:
    low = {tables.NEIGHBOR_SOFT_LIMIT: 512, tables.CONNTRACK_LIMIT: 8192}
    write(tmp_path, {**low, tables.NEIGHBOR_LIMIT: 1_000_000, tables.CONNTRACK_BUCKETS: 8192})
    assert tables.raise_limits(8, tmp_path) == {
        tables.NEIGHBOR_SOFT_LIMIT: 32_768,
        tables.CONNTRACK_LIMIT: 262_144,
        tables.CONNTRACK_BUCKETS: 65_536,
    }
    assert tables.raise_limits(1, tmp_path) == {}
    assert int((tmp_path / "net/ipv4/neigh/default/gc_thresh3").read_text()) == 1_000_000
    assert int((tmp_path / "net/netfilter/nf_conntrack_max").read_text()) == 262_144


def test_missing_and_unlimited_limits_are_left_alone(tmp_path: Path) -> None:
    write(tmp_path, {tables.CONNTRACK_LIMIT: 0})
    assert tables.raise_limits(2, tmp_path) == {}


@pytest.mark.promise("node-shares")
def test_limits_that_tasks_share_by_user_id_are_lifted(tmp_path: Path) -> None:
    names = ("epoll.max_user_watches", "inotify.max_user_instances", "inotify.max_user_watches")
    defaults = {f"fs.{name}": 128 for name in names}
    write(tmp_path, defaults)
    assert tables.raise_limits(2, tmp_path) == dict.fromkeys(defaults, 2**31 - 1)
