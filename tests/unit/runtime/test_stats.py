"""Process lists and resource usage of tasks, read from /proc and from cgroups."""

import asyncio
import os
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest

from cluster.runtime import stats
from cluster.runtime.base import Throttling
from cluster.runtime.cgroups import Cgroups
from cluster.runtime.stats import UsageReader, processes_of, usage_of
from tests.unit.polling import wait_until


@pytest.fixture(autouse=True)
def hide_other_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the host's processes out of the task, whose shim and PID namespace are pytest's.

    On a busy host, measuring the memory of all of them exceeds `READ_TIMEOUT_S`.
    """
    own = psutil.Process()
    monkeypatch.setattr(psutil, "pids", lambda: [own.pid, *(it.pid for it in own.children())])


def test_child_process_is_listed_and_measured() -> None:
    with subprocess.Popen(["sleep", "60"]) as child:
        try:
            # Popen returns before execve(2) has set up the arguments.
            asyncio.run(wait_until(lambda: psutil.Process(child.pid).cmdline() == child.args))
            found = {process.pid: process for process in processes_of(os.getpid())}
            assert found[child.pid].command == "sleep 60"
            assert found[child.pid].parent == os.getpid()
            assert os.getpid() not in found
            usage = usage_of(os.getpid())
            assert usage.processes >= 1
            assert usage.memory_bytes > 0
            assert 0 <= usage.cpu_s < sum(psutil.cpu_times())
        finally:
            child.kill()


def test_exited_task_has_no_processes() -> None:
    assert processes_of(0) == []
    assert usage_of(0).processes == 0


FORGE_NAME = r"""
import sys
with open("/proc/self/comm", "w") as file:
    file.write(") Uid:\t7\t7\t7")
print(flush=True)
sys.stdin.read()
"""


def test_process_name_cannot_forge_user_or_parent() -> None:
    command = [sys.executable, "-S", "-c", FORGE_NAME]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        (found,) = (it for it in processes_of(os.getpid()) if it.pid == child.pid)
    assert (found.uid, found.parent) == (os.geteuid(), os.getpid())


def test_zombie_is_listed_by_name() -> None:
    with subprocess.Popen(["true"]) as child:
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        found = {process.pid: process for process in processes_of(os.getpid())}
        assert found[child.pid].command == "[true]"
        assert usage_of(os.getpid()).processes >= 1


V2 = {
    "cpu.stat": "usage_usec 3000000\nuser_usec 2000000\nsystem_usec 1000000\nnr_periods 50\n"
    "nr_throttled 20\nthrottled_usec 1500000\n",
    "memory.current": "5000\n",
    "memory.max": "8192\n",
    "memory.stat": "anon 3000\ninactive_file 1000\n",
    "pids.current": "7\n",
    "cgroup.procs": "",
    "io.stat": "8:0 rbytes=1 wbytes=20 rios=1 wios=1\n8:16 rbytes=2 wbytes=30 rios=1 wios=1\n",
}
V1 = {
    "cpu.stat": "nr_periods 50\nnr_throttled 20\nthrottled_time 1500000000\n",
    "cpuacct.usage": "3000000000\n",
    "cpuacct.stat": "user 200\nsystem 100\n",
    "memory.usage_in_bytes": "5000\n",
    "memory.limit_in_bytes": "8192\n",
    "memory.stat": "rss 3000\ninactive_file 1000\n",
    "pids.current": "7\n",
    "cgroup.procs": "",
}


def reader_of(parent: Path, files: dict[str, str]) -> UsageReader:
    """Return a reader for which only the task `t` runs, in a cgroup with the given files."""
    (parent / "t").mkdir(exist_ok=True)
    for name, text in files.items():
        (parent / "t" / name).write_text(text)
    return UsageReader(Cgroups(2, (parent,)), lambda task: os.getpid() if task == "t" else 0)


@pytest.mark.parametrize(("files", "block_io"), [(V1, (None, None)), (V2, (3, 50))])
async def test_usage_is_read_from_both_cgroup_versions(
    tmp_path: Path, files: dict[str, str], block_io: object
) -> None:
    (usage,) = (await reader_of(tmp_path, files).read(["t", "exited"])).values()
    assert (usage.cpu_s, usage.system_s, usage.throttling) == (3, 1, Throttling(50, 20, 1.5))
    assert (usage.memory_bytes, usage.working_set_bytes, usage.processes) == (5000, 4000, 7)
    assert (usage.memory_bytes_max, (usage.read_bytes, usage.written_bytes)) == (8192, block_io)


@pytest.mark.parametrize(
    "files", [V1 | {"memory.limit_in_bytes": "9223372036854771712\n"}, V2 | {"memory.max": "max\n"}]
)
async def test_absent_memory_limit_is_none(tmp_path: Path, files: dict[str, str]) -> None:
    assert (await reader_of(tmp_path, files).read(["t"]))["t"].memory_bytes_max is None


async def test_throttling_is_unknown_without_cgroups(tmp_path: Path) -> None:
    child = await asyncio.create_subprocess_exec("cat", stdin=subprocess.PIPE)
    usage = (await reader_of(tmp_path, {}).read(["t"]))["t"]
    await child.communicate(b"\n")
    assert (usage.throttling, usage.memory_bytes_max) == (None, None)
    assert usage.memory_bytes > 0


async def test_counters_never_decrease_until_the_task_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stats, "REUSE_S", -1.0)
    monkeypatch.setattr(stats, "PROC", tmp_path)
    reader = reader_of(tmp_path, V1 | {"cgroup.procs": "1\n2\n"})

    async def written(*sizes: int) -> int | None:
        for pid, size in enumerate(sizes, 1):
            (tmp_path / str(pid)).mkdir(exist_ok=True)
            text = f"rchar: 9\nread_bytes: 0\nwrite_bytes: {size}\ncancelled_write_bytes: 9\n"
            (tmp_path / f"{pid}/io").write_text(text)
        return (await reader.read(["t"]))["t"].written_bytes

    assert [await written(10, 5), await written(10, 0), await written(12, 0)] == [15, 15, 17]
    reader.exec_io("t").add(0, 100)
    assert await written(12, 0) == 117
    reader.forget("t")
    assert await written(1, 0) == 1
    for pid in (1, 2):
        (tmp_path / f"{pid}/io").unlink()
    assert [await written(), await written(3, 0)] == [None, 3], "they are unreadable for a while"


async def test_exec_processes_are_not_counted_twice_with_cgroup_v2(tmp_path: Path) -> None:
    reader = reader_of(tmp_path, V2)
    reader.exec_io("t").add(100, 100)
    assert (await reader.read(["t"]))["t"].written_bytes == 50


@pytest.mark.promise("daemon-shares")
async def test_clients_share_one_measurement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stats, "REUSE_S", 1000.0)
    reader = reader_of(tmp_path, V2)
    assert (await reader.read(["t"]))["t"] is (await reader.read(["t", "exited"]))["t"]


async def test_blocked_measurement_is_unknown_and_blocks_no_caller(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stats, "READ_TIMEOUT_S", 0.01)
    released = threading.Event()
    reader = UsageReader(Cgroups(0), lambda _task: int(not released.wait(60)))
    assert [await reader.read(["t"]), await reader.read(["t"])] == [{}, {}]
    released.set()


async def test_interface_name_cannot_break_the_measurement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stats, "PROC", tmp_path)
    (tmp_path / "1/net").mkdir(parents=True)
    line = b"a\xff\x1cb:" + b" 5" * 16 + b"\n"
    (tmp_path / "1/net/dev").write_bytes(b"head\nhead\n" + line * 10_000)
    usage = (await reader_of(tmp_path, V2 | {"cgroup.procs": "1\n"}).read(["t"]))["t"]
    assert [it.sent_bytes for it in usage.traffic.values()] == [5]
