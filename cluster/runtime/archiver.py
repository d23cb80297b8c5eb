"""Helper process for `docker cp`: packs or unpacks files in a running task without needing tar.

`command` returns its command line. The first line of output is Docker's JSON description of the
path. For `pack`, a tar stream follows; `unpack` reads one from standard input. On failure, the exit
code is an errno, and standard error has a one-line message.

Invariants:
- The helper sees only the task's files, so symlinks cannot escape (Docker's CVE-2018-15664).
- It loads no code from those files (CVE-2019-14271).
- It has only file capabilities, so it cannot reach the files of other processes through /proc.
- It is not visible to the task.
"""

import errno
import json
import os
import stat
import sys
import tarfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from cluster.linux.allowed_calls import file_filter
from cluster.linux.confinement import FILE_CAPABILITIES, confine, helper_command, task_root
from cluster.linux.pipes import widen_pipe
from cluster.linux.tar_stream import Destination, pack, top_of, unpack_untrusted

type Verb = Literal["stat", "pack", "unpack", "unpack-as-task"]
"""Operation of the `docker cp` helper: describe a path, or copy files out of or into a task.

`unpack` gives files the owners listed in the tar archive. `unpack-as-task` makes the task's user
their owner.
"""
_GO_MODES = {stat.S_IFREG: 0, stat.S_IFDIR: 1 << 31, stat.S_IFLNK: 1 << 27}
_GO_IRREGULAR = 1 << 19
"""File type bits of Go's fs.FileMode, which Docker clients expect."""


def command(pid: int, verb: Verb, path: str) -> tuple[str, ...]:
    """Return the command line of the helper process that performs `docker cp` for a task.

    The helper runs the operation `verb` on `path`, inside the root file system of the process
    `pid`.
    """
    return helper_command(__name__, str(pid), verb, path)


def main(pid: str, verb: Verb, path: str) -> None:
    """Run the `docker cp` operation `verb` on `path`, in the root file system of process `pid`.

    On failure, the process exits with the errno as its exit code.
    """
    try:
        user = _user_of(pid)
        os.umask(0o022)
        widen_pipe((sys.stdout if verb == "pack" else sys.stdin).fileno())
        confine(task_root(int(pid)), FILE_CAPABILITIES, seccomp=file_filter())
        sys.stdout.write(json.dumps(_describe(path)) + "\n")
        sys.stdout.flush()
        if verb == "pack":
            pack(path, top_of(path), sys.stdout.buffer)
        elif verb != "stat":

            def owner(entry: tarfile.TarInfo) -> tuple[int, int]:
                return (entry.uid, entry.gid) if verb == "unpack" else user

            os.chdir(path)
            unpack_untrusted(sys.stdin.buffer, Destination(Path.cwd(), ".", Path("/"), owner))
    except OSError as error:
        sys.stderr.write(f"{error.filename or path}: {error.strerror or error}")
        sys.exit(error.errno or errno.EIO)


def _user_of(pid: str) -> tuple[int, int]:
    lines = Path("/proc", pid, "status").read_bytes().split(b"\n")
    uid, gid = (int(line.split()[1]) for line in lines if line.startswith((b"Uid:", b"Gid:")))
    return uid, gid


def _describe(path: str) -> dict[str, object]:
    found = os.lstat(path)
    return {
        "name": top_of(path),
        "size": found.st_size,
        "mode": found.st_mode & 0o777 | _GO_MODES.get(stat.S_IFMT(found.st_mode), _GO_IRREGULAR),
        "mtime": datetime.fromtimestamp(found.st_mtime, UTC).isoformat(),
        "linkTarget": os.path.realpath(path) if stat.S_ISLNK(found.st_mode) else "",
    }
