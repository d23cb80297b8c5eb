"""Processes that the daemon starts and that outlive it, each found again by its unix socket.

Such a process has nothing of the daemon's: not the environment, the folder, the session or any open
file but its log, its socket and what is handed over. Its program forks at once, so that nobody need
reap it, and listens again on the socket (standard input): then its pid is known by that.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from pathlib import Path

_BACKLOG = 16
_CREDENTIALS = struct.Struct("3i")
"""Of SO_PEERCRED: pid, uid, gid (unix(7))."""


def code_version(directories: Iterable[Path]) -> str:
    """Return a digest of a process's code: only an upgrade that changes it replaces the process."""
    digest = blake2b(sys.version.encode(), digest_size=4)
    for name in ("sidecar/privileges.py", "libseccomp.py"):
        digest.update((Path(__file__).parents[1] / name).read_bytes())
    for directory in directories:
        for path in sorted(directory.glob("*.py")):
            digest.update(path.read_bytes())
    return digest.hexdigest()


def start_detached(
    program: Path,
    path: Path,
    log: Path,
    arguments: Sequence[str] = (),
    descriptors: Sequence[int] = (),
) -> None:
    """Start a Python program that serves the socket at `path`; it can be connected to at once.

    descriptors: are open in the process as well, under the same numbers.

    Raises:
        OSError: it cannot be started.
    """
    path.unlink(missing_ok=True)
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listening,
        log.open("wb") as output,
    ):
        os.fchmod(listening.fileno(), 0o600)  # before it has a name: nobody else ever connects
        listening.bind(str(path))
        listening.listen(_BACKLOG)
        try:
            subprocess.run(
                [sys.executable, "-I", "-S", str(program), *arguments],
                stdin=listening.fileno(),
                stdout=output,
                stderr=output,
                pass_fds=descriptors,
                cwd="/",
                env={},
                start_new_session=True,
                check=True,
            )
        except subprocess.CalledProcessError as error:
            raise OSError(f"cannot start {program.parent.name}: {error}, see {log}") from error


def connect(path: Path) -> socket.socket:
    """Return a connection, which never waits, to the process at a socket.

    Raises:
        OSError: there is none.
    """
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        connection.setblocking(False)
        connection.connect(str(path))
    except OSError:
        connection.close()
        raise
    return connection


def process_id(path: Path) -> int:
    """Return the pid of the process at a socket; 0: one that this process cannot see.

    Raises:
        OSError: there is none.
    """
    # A new connection: an early one was accepted by the kernel before the process listened itself,
    # and names who started it.
    with connect(path) as connection:
        found = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(found)[0])


def kill(path: Path) -> None:
    """End a process that hangs: the next one takes its place."""
    with contextlib.suppress(OSError):
        pid = process_id(path)
        if pid not in (0, os.getpid()):
            os.kill(pid, signal.SIGKILL)
