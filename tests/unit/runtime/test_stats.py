"""Process lists and resource usage of tasks, read from /proc."""

from __future__ import annotations

import os
import subprocess
import sys

from cluster.runtime.stats import host_cpu_s, processes_of, usage_of


def test_child_process_is_listed_and_measured() -> None:
    with subprocess.Popen(["sleep", "60"]) as child:
        try:
            found = {process.pid: process for process in processes_of(os.getpid())}
            assert found[child.pid].command == "sleep 60"
            assert found[child.pid].parent == os.getpid()
            assert os.getpid() not in found
            usage = usage_of(os.getpid())
            assert usage.processes >= 1
            assert usage.memory_bytes > 0
            assert 0 <= usage.user_s < host_cpu_s()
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
