"""What /proc tells of a task's processes."""

from __future__ import annotations

import os
import subprocess

from cluster.runtime.stats import machine_s, processes_of, usage_of


def test_processes_and_their_usage() -> None:
    with subprocess.Popen(["sleep", "60"]) as child:
        try:
            found = {process.pid: process for process in processes_of(os.getpid())}
            assert found[child.pid].command == "sleep 60"
            assert found[child.pid].parent == os.getpid()
            assert os.getpid() not in found
            usage = usage_of(os.getpid())
            assert usage.processes >= 1
            assert usage.memory_bytes > 0
            assert 0 <= usage.user_s < machine_s()
        finally:
            child.kill()


def test_a_task_that_has_ended_has_none() -> None:
    assert processes_of(0) == []
    assert usage_of(0).processes == 0
