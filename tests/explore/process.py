"""The process of a job."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import psutil

from tests.explore.jobs import OUTPUT, Findings, Job
from tests.explore.snapshot import PYTHON, environment_of


class Process:
    """Starts a job in a snapshot, with the new directory `directory` for its files.

    The job has its own process group, but not its own session: with the kernel's autogroups, a
    priority only counts within a session.
    """

    def __init__(self, job: Job, snapshot: Path, directory: Path, *, is_nice: bool) -> None:
        self.job = job
        self.directory = directory
        self.started_at = time.monotonic()
        self.cpu_s = 0.0
        """Known after `reap`. It lacks processes that have detached themselves, such as daemons."""
        directory.mkdir(parents=True)
        command = job.command(directory)
        wrapper = ["nice", "-n19"] if is_nice else []
        with (directory / OUTPUT).open("wb") as output:
            self._child = subprocess.Popen(
                [*wrapper, snapshot / PYTHON, "-m", *command.arguments],
                cwd=snapshot,
                env=environment_of(snapshot) | dict(command.variables),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                process_group=0,
            )

    def has_exited(self) -> bool:
        """Leaves the process unreaped, so that its group's ID cannot be reused."""
        return (
            os.waitid(os.P_PID, self._child.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
        )

    def interrupt(self) -> Findings:
        """Send SIGINT, and return the findings from before, which it cannot have caused."""
        findings = self.job.findings(self.directory, None)
        leader = psutil.Process(self._child.pid)
        for process in (leader, *leader.children(recursive=True)):
            with suppress(psutil.Error):
                self.cpu_s += sum(process.cpu_times()[:4])
        os.killpg(self._child.pid, signal.SIGINT)
        return findings

    def reap(self) -> int:
        """Kill what is left of the job, and return its exit status."""
        os.killpg(self._child.pid, signal.SIGKILL)
        _, status, usage = os.wait4(self._child.pid, 0)
        self._child.returncode = os.waitstatus_to_exitcode(status)
        self.cpu_s = max(self.cpu_s, usage.ru_utime + usage.ru_stime)
        return self._child.returncode
