"""Helper process that runs a program on untrusted input, without access to the node.

`archive` starts it as PID 1 of new PID, network and IPC namespaces, so every process in the sandbox
ends with it. It also ends when the daemon dies. The root directory contains only:

    the program and its shared libraries    read-only
    /in                                     read-only
    /out                                    writable; also for temporary files

The program has no capabilities. It runs as `USER_ID`, except on a rootless node without subordinate
IDs, where the daemon's user is the only one.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import resource
import select
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from cluster.linux import syscalls
from cluster.linux.confinement import confine, image_root
from cluster.linux.syscalls import MS_BIND, MS_NODEV, MS_NOEXEC, MS_NOSUID, MS_RDONLY

NAMESPACES = ("unshare", "--pid", "--net", "--ipc", "--kill-child", "--")
"""Prefix for the command of this helper."""
TIMEOUT_S = 3600
"""Limit on the time for one archive."""
USER_ID = 65533
"""A user and group ID that distributions reserve and do not assign.

It is not `nobody`, because any process with the same IDs can replace the output through /proc.
"""
_CAP_SETGID_AND_SETUID = 0b11 << 6
_ENVIRONMENT = {"HOME": "/out", "TMPDIR": "/out", "GOMAXPROCS": "4"}
"""GOMAXPROCS keeps the memory for parallel compression independent of the number of CPUs."""


def main(directory: str, file_bytes_max: str, program: str, *arguments: str) -> None:
    """Run `program`, an absolute path, and exit with its status.

    Args:
        directory: Contains the directories `in` and `out`.
        file_bytes_max: Size limit of each file that the program writes.
        program: The executable.
        arguments: Its arguments.
    """
    libraries = _libraries(program)
    search_path = ":".join(dict.fromkeys(str(it.parent) for it in libraries))
    os.umask(0o022)
    resource.setrlimit(resource.RLIMIT_FSIZE, (int(file_bytes_max), int(file_bytes_max)))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    root = partial(_enter, Path(directory), [Path(program), *libraries])
    # Go reserves far more address space than it uses.
    confine(root, _CAP_SETGID_AND_SETUID, memory_limit=resource.RLIMIT_DATA)
    # This process keeps its user, because a change would cancel `--kill-child`.
    if (child := os.fork()) == 0:
        _drop_privileges()
        environment = {**_ENVIRONMENT, "LD_LIBRARY_PATH": search_path}
        os.execve(program, [program, *arguments], environment)  # noqa: S606
    sys.exit(_wait(child))


def _wait(child: int) -> int:
    """Return the child's exit code, or 1 once the daemon, which watches the free space, is gone."""
    poll = select.poll()
    poll.register(exited := syscalls.pidfd_open(child), select.POLLIN)
    poll.register(sys.stdout, 0)  # reports only that its reader has closed it
    if exited not in dict(poll.poll()):
        return 1
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def _libraries(program: str) -> list[Path]:
    """Return the shared libraries and the loader of a trusted program."""
    # ldd omits the loader of a program that needs no library, such as conda-forge's skopeo.
    command = ["ldd", program, "/bin/sh"]
    listed = subprocess.run(command, capture_output=True, text=True, check=False)
    return [Path(it) for it in dict.fromkeys(re.findall(r"(/\S+) \(0x", listed.stdout))]


def _enter(directory: Path, files: Sequence[Path]) -> None:
    root = directory / "root"
    root.mkdir(exist_ok=True)
    syscalls.unshare(syscalls.CLONE_NEWNS)
    syscalls.mount("none", "/", "", syscalls.MS_REC | syscalls.MS_PRIVATE)
    syscalls.mount("tmpfs", str(root), "tmpfs", 0, "mode=755")
    for file in files:
        _bind(file, root / file.relative_to("/"), MS_RDONLY)
    _bind(directory / "in", root / "in", MS_RDONLY | MS_NOEXEC)
    _bind(directory / "out", root / "out", MS_NOEXEC)
    image_root(str(root), is_read_only=True)()


def _bind(source: Path, target: Path, flags: int) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_dir():
        target.mkdir()
    elif not target.exists():
        target.touch()
    syscalls.mount(str(source), str(target), "", MS_BIND)
    flags |= syscalls.MS_REMOUNT | MS_BIND | MS_NODEV | MS_NOSUID
    syscalls.mount("none", str(target), "", flags)


def _drop_privileges() -> None:
    with contextlib.suppress(PermissionError):  # a user namespace can forbid it
        os.setgroups([])
    try:
        os.setgid(USER_ID)
        os.setuid(USER_ID)
    except OSError as error:
        if error.errno != errno.EINVAL:  # the ID is not mapped
            raise
    syscalls.set_capabilities(0)  # no_new_privs keeps execve(2) from restoring them
