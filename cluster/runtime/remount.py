"""Puts the node's API socket again where a running task mounts it.

Every daemon makes a new socket. What a task has mounted is the one of the daemon that started it,
where nobody answers any more: proxies that watch the cluster would have to be restarted with every
upgrade. Run as a program of its own, for only a process without threads can enter the task's files.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from cluster import syscalls

TIMEOUT_S = 10.0
_ROOT = Path(__file__).resolve().parents[2]
_PROGRAM = """\
import sys
sys.path.insert(0, sys.argv[1])
from cluster.runtime.remount import main
main(*sys.argv[2:])
"""


async def remount(pid: int, source: Path, target: str) -> str:
    """Mount `source` on `target` in the file system of process `pid`; return why not, or nothing.

    pid: on this node.
    """
    arguments = ("-I", "-c", _PROGRAM, str(_ROOT), str(pid), str(source), target)
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(TIMEOUT_S):
            _, errors = await process.communicate()
    except TimeoutError:
        process.kill()
        await process.wait()
        return f"not done in {TIMEOUT_S:g} s"
    lines = errors.decode(errors="replace").splitlines()
    return "" if process.returncode == 0 else (lines or ["no reason given"])[-1]


def main(pid: str, source: str, target: str) -> None:
    """Do it; what was there is let go."""
    copy = syscalls.copy_mount(source)
    syscalls.setns(syscalls.pidfd_open(int(pid)), syscalls.CLONE_NEWNS)
    syscalls.unmount(target, syscalls.MNT_DETACH)
    syscalls.place_mount(copy, target)
