"""Detecting, limiting and removing cgroups, in directories that imitate cgroupfs."""

import threading
from pathlib import Path

import pytest

from cluster.runtime.cgroups import KERNEL_SETTINGS, Cgroups, default_pids_max


@pytest.fixture
def own(tmp_path: Path) -> Path:
    path = tmp_path / "own"
    path.write_text("8:pids:/\n4:memory:/outer/one\n1:cpu,cpuacct:/\n0::/\n")
    return path


def unified(tmp_path: Path, controllers: str) -> Path:
    mount = tmp_path / "cgroup"
    mount.mkdir()
    (mount / "cgroup.controllers").write_text(controllers)
    (mount / "cgroup.subtree_control").write_text("")
    return mount


@pytest.mark.promise("node-shares")
def test_v2_is_detected_and_limits_are_written(tmp_path: Path, own: Path) -> None:
    mount = unified(tmp_path, "cpuset cpu io memory pids")
    cgroups = Cgroups.detect(mount, own)
    assert cgroups == Cgroups(2, (mount / "hivewire",))
    assert (mount / "cgroup.subtree_control").read_text() == "+memory +cpu +pids +io"
    group = mount / "hivewire" / "task"
    group.mkdir()
    for file in ("memory.max", "cpu.max", "pids.max"):
        (group / file).touch()
    cgroups.create("task", memory_bytes_max=4096, nano_cpus_max=500_000_000, pids_max=0)
    assert cgroups.members_files("task") == (str(group / "cgroup.procs"),)
    assert (group / "memory.max").read_text() == "4096"
    assert (group / "cpu.max").read_text() == "50000 100000"
    assert (group / "pids.max").read_text() == str(default_pids_max())
    assert not cgroups.is_out_of_memory("task")
    (group / "memory.events").write_text("oom 1\noom_kill 1\n")
    assert cgroups.is_out_of_memory("task")


@pytest.mark.parametrize(("nano_cpus", "quota_us"), [(5_000_000, 1000), (2**62, 2**44 - 1)])
def test_cpu_quota_is_one_that_the_kernel_accepts(
    tmp_path: Path, own: Path, nano_cpus: int, quota_us: int
) -> None:
    mount = unified(tmp_path, "cpu memory pids")
    cgroups = Cgroups.detect(mount, own)
    group = mount / "hivewire" / "task"
    group.mkdir()
    for file in ("cpu.max", "pids.max"):
        (group / file).touch()
    cgroups.create("task", memory_bytes_max=0, nano_cpus_max=nano_cpus, pids_max=0)
    assert (group / "cpu.max").read_text() == f"{quota_us} 100000"


def test_v2_is_used_without_the_io_controller(tmp_path: Path, own: Path) -> None:
    mount = unified(tmp_path, "cpu memory pids")
    assert Cgroups.detect(mount, own).version == 2
    assert (mount / "cgroup.subtree_control").read_text() == "+memory +cpu +pids"


def test_v1_cgroups_are_created_below_daemon_cgroup(tmp_path: Path, own: Path) -> None:
    mount = tmp_path / "cgroup"
    for directory in ("memory/outer/one", "cpu"):
        (mount / directory).mkdir(parents=True)
        (mount / directory / "cgroup.procs").touch()
    cgroups = Cgroups.detect(mount, own)
    assert cgroups.version == 1
    assert set(cgroups.parents) == {mount / "memory/outer/one/hivewire", mount / "cpu/hivewire"}
    cgroups.create("task", memory_bytes_max=0, nano_cpus_max=0, pids_max=0)
    groups = [Path(file).parent for file in cgroups.members_files("task")]
    assert all(group.is_dir() for group in groups)
    cgroups.remove("task")
    cgroups.remove("task")
    assert not any(group.exists() for group in groups)


def test_removal_is_retried_while_cgroup_is_busy(tmp_path: Path) -> None:
    member = tmp_path / "task" / "member"
    member.mkdir(parents=True)
    leaving = threading.Timer(0.02, member.rmdir)
    leaving.start()
    Cgroups(1, (tmp_path,)).remove("task")
    leaving.join()
    assert not (tmp_path / "task").exists()


def test_limits_are_skipped_without_controllers(
    tmp_path: Path, own: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cgroups = Cgroups.detect(unified(tmp_path, "pids"), own)
    assert cgroups == Cgroups(0)
    assert "without memory, cpu and pids limits" in caplog.text
    cgroups.create("task", memory_bytes_max=1, nano_cpus_max=1, pids_max=1)
    assert cgroups.members_files("task") == ()
    assert not cgroups.is_out_of_memory("task")
    cgroups.remove("task")


@pytest.mark.parametrize(("threads", "limit"), [(7000, 2048), (60_000, 15_000), (10**6, 32_768)])
def test_default_pids_limit_scales_with_host_limit(
    tmp_path: Path, threads: int, limit: int
) -> None:
    (tmp_path / "pid_max").write_text("4194304")
    (tmp_path / "threads-max").write_text(str(threads))
    assert default_pids_max(tmp_path) == limit


@pytest.mark.promise("node-shares")
def test_tasks_together_leave_a_quarter_of_the_pids(tmp_path: Path) -> None:
    (tmp_path / "pids.max").write_text("max")
    Cgroups(2, (tmp_path,)).create("task", memory_bytes_max=0, nano_cpus_max=0, pids_max=0)
    host = min(int((KERNEL_SETTINGS / name).read_text()) for name in ("pid_max", "threads-max"))
    assert (tmp_path / "pids.max").read_text() == str(host * 3 // 4)
