"""Puts the node's API socket again where a running task mounts it.

Every daemon makes a new socket. What a task has mounted is the one of the daemon that started it,
where nobody answers any more: proxies that watch the cluster would have to be restarted with every
upgrade. Run as a program of its own, for only a process without threads can enter the task's files.
"""

from __future__ import annotations

import asyncio
import os
import stat
from asyncio.subprocess import DEVNULL, PIPE
from pathlib import Path

from cluster.linux import syscalls
from cluster.linux.confinement import (
    CAP_SYS_ADMIN,
    FILE_CAPABILITIES,
    confine,
    helper_command,
    task_root,
)

TIMEOUT_S = 10.0


async def remount(pid: int, source: Path, target: str) -> str:
    """Mount `source` on `target` in the file system of process `pid`; return why not, or nothing.

    pid: on this node.
    """
    command = helper_command(__name__, str(pid), str(source), target)
    process = await asyncio.create_subprocess_exec(
        *command, stdin=DEVNULL, stdout=DEVNULL, stderr=PIPE, env={}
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
    root = task_root(int(pid), changes_mounts=True)
    confine(root, CAP_SYS_ADMIN | FILE_CAPABILITIES, keep=(copy,))
    # The task controls this path, and could point it at a mount that protects the node (/proc/sys).
    directory, name = os.path.split(os.path.realpath(target))
    os.chdir(directory)
    if stat.S_IFMT(os.lstat(name).st_mode) != stat.S_IFMT(os.fstat(copy).st_mode):
        raise ValueError(f"invalid mount point {target!r}: expected a socket")
    syscalls.unmount(name, syscalls.MNT_DETACH | syscalls.UMOUNT_NOFOLLOW)
    syscalls.attach_mount(copy, name)
