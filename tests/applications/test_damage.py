"""Damage that takes long to recover from: a lost quorum, lost directories and a read-only disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.linux.file_tree import remove_tree
from cluster.runtime.supervised import shim_pid
from tests.applications.lab import running_lab
from tests.e2e.lab import (
    api_of,
    create_web,
    local_cluster,
    responding_task,
    short_directory,
    wait_until,
)
from tests.e2e.test_damage import damage_reports, hivewire, stopped, swarm_info, wait_for_report
from tests.prerequisites import (
    CGROUPS,
    CONTAINERS,
    DOCKER,
    KERNEL_NETWORKING,
    LOOP_DEVICES,
    requires,
)
from tests.recovery import assert_recovered
from tests.state_files import DAMAGES, NOT_DIRECTORIES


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
        wait_until("the problem is gone", lambda: not damage_reports(layout, "m2"))
        hivewire(layout, "m1", "node promote m2")
        wait_until("it is a manager", lambda: swarm_info(layout, "m2")["ControlAvailable"])
        assert_recovered(layout)


@pytest.mark.parametrize("damage", NOT_DIRECTORIES)
def test_daemon_starts_with_something_else_in_place_of_its_directories(damage: str) -> None:
    with local_cluster(short_directory(), managers=1, workers=1) as layout:
        create_web(api_of(layout, "m1"), replicas=2, port=8080)
        wait_until("two tasks run", lambda: len(api_of(layout, "m1").running("web")) == 2)
        with stopped(layout, "w1") as root:
            (shim,) = map(shim_pid, root.glob("tasks/*"))
            for name in ("tasks", "worker", "docker"):
                remove_tree(root / name)
                NOT_DIRECTORIES[damage](root / name)
        wait_until("the lost task is killed", lambda: not Path(f"/proc/{shim}/fd/0").exists())
        report = "docker in its data root is not a directory"

        def is_reported() -> bool:
            return report in " ".join(hivewire(layout, "m1", "doctor", code=None).split())

        wait_until("doctor names the volumes' directory", is_reported)
        (root / "docker").unlink()
        wait_until("the problem is gone", lambda: not is_reported())
        if damage == "dangling link":
            report = "tasks in its data root links to a missing directory"
            wait_until("doctor names the link", is_reported)
            with stopped(layout, "w1"):
                (root / (root / "tasks").readlink()).mkdir(parents=True)
            wait_until("the problem is gone", lambda: not is_reported())
        assert_recovered(layout)


@requires(KERNEL_NETWORKING, LOOP_DEVICES, CGROUPS, CONTAINERS, DOCKER)
def test_daemon_starts_on_a_read_only_disk_and_recovers() -> None:
    with running_lab(managers=1, workers=0) as lab:
        m1, root = lab["m1"], lab["m1"].data_root
        m1.docker("service create --name web --publish 8080:80 nginx")
        tasks = m1.wait_running("web", 1)
        m1.stop_daemon()
        m1.run(f"mount --bind {root} {root}; mount -o remount,bind,ro {root}")
        m1.start_daemon()
        wait_until("it is named", lambda: b"dmesg" in m1.api.call("GET", "/hivewire/doctor"))
        m1.run(f'curl -fsS --noproxy "*" --max-time 5 -o /dev/null http://{m1.address}:8080')
        m1.run(f"mount -o remount,bind,rw {root}")
        assert m1.wait_running("web", 1) == tasks
        assert_recovered(lab)
