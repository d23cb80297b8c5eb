"""The remedies for a damaged manager whose cluster has no quorum without it."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.linux.file_tree import remove_tree
from tests.e2e.lab import (
    api_of,
    create_web,
    local_cluster,
    responding_task,
    short_directory,
    wait_until,
)
from tests.e2e.test_damage import damage_reports, hivewire, stopped, swarm_info, wait_for_report
from tests.recovery import assert_recovered
from tests.state_files import DAMAGES

pytestmark = pytest.mark.timeout(240)


@pytest.mark.parametrize(
    ("name", "damage"), [("raft/log", "missing"), ("certificates/ca.crt", "directory")]
)
def test_only_manager_is_restored_from_a_backup(tmp_path: Path, name: str, damage: str) -> None:
    with local_cluster(short_directory(), managers=1, workers=1) as layout:
        create_web(api_of(layout, "m1"), replicas=2, port=8080)
        wait_until("a task answers", lambda: responding_task(layout, layout.node("m1")))
        backup, key = tmp_path / "hive.backup", tmp_path / "key"
        hivewire(layout, "m1", f"swarm backup {backup}")
        key.write_text(hivewire(layout, "m1", "swarm backup-key"))
        with stopped(layout, "m1") as root:
            DAMAGES[damage](root / name)
        wait_for_report(layout, "m1", name, "swarm restore")
        wait_until("a task answers", lambda: responding_task(layout, layout.node("m1")))
        hivewire(layout, "m1", "swarm leave", code=1)
        hivewire(layout, "m1", "swarm leave --force")
        hivewire(layout, "m1", f"swarm restore {backup} --key-file {key}")
        assert_recovered(layout)
        assert not damage_reports(layout, "m1")


@pytest.mark.parametrize("is_wiped", [False, True])
def test_one_of_two_managers_rejoins_a_forced_cluster(is_wiped: bool) -> None:
    with local_cluster(short_directory(), managers=2, workers=0) as layout:
        with stopped(layout, "m2") as root:
            DAMAGES["missing" if is_wiped else "empty"](root / "raft.key")
            if is_wiped:
                remove_tree(root / "raft")
        wait_for_report(layout, "m2", "raft.key", "--force-new-cluster")
        refusal = hivewire(layout, "m2", "swarm init --force-new-cluster", code=1)
        assert "raft.key is damaged" in refusal
        hivewire(layout, "m1", "swarm init --force-new-cluster")
        hivewire(layout, "m1", "node demote m2")
        wait_until("the problem is gone", lambda: not damage_reports(layout, "m2"), seconds=60)
        hivewire(layout, "m1", "node promote m2")
        wait_until("it is a manager", lambda: swarm_info(layout, "m2")["ControlAvailable"])
        assert_recovered(layout)
