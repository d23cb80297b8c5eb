"""The reaper: the parent of an exec command, which adopts and reaps all of the command's orphans.

Without it, the kernel would pass them to the task's process 1. PostgreSQL takes any child that dies
of a signal for a crashed backend, drops all sessions and runs crash recovery. A subreaper adopts
only within its own PID namespace, so the exec server cannot do this itself.

The reaper and the command send the server three messages on a socket with `SO_PASSCRED`:

1. The reaper sends `_FORKING`, and forks only if that succeeds.
2. The command sends `_STARTING`, and runs only if that succeeds. This tells the server its PID.
3. The reaper sends the command's exit code and block I/O, in the format `_EXIT`.

Invariants:
- The reaper exits after its last descendant, even if the server and the daemon are gone.
- The server kills the reaper only if that has no child, and can no longer get one.
- The reaper has the privileges and limits of the command, and no descriptor besides the socket.

Source: PR_SET_CHILD_SUBREAPER(2const), unix(7),
`docs/design/runtime.md`.
"""

import contextlib
import os
import signal
import socket
import struct

from cluster.linux import syscalls
from cluster.runtime.shim.main import exit_code
from cluster.runtime.shim.rootfs import StartError

_FORKING = b"f"
_STARTING = b"s"
_EXIT = struct.Struct("QQQ")
_CREDENTIALS = struct.Struct("iII")
"""Layout of `struct ucred`. The kernel translates its PID to the receiver's PID namespace."""
_BLOCK_BYTES = 512
_DESCRIPTORS_MAX = 256
"""An exec server has far fewer descriptors than this."""
_ALL_SIGNALS = signal.valid_signals()


def open_reports() -> tuple[socket.socket, socket.socket]:
    """Return the server's and the reaper's end of a new socket for their messages."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    return ours, theirs


def fork_command(reports: socket.socket) -> None:
    """Become the reaper, and return only in its child, which leads a new session.

    Call this in the task's namespaces, after dropping privileges.

    Raises:
        StartError: If the task has reached its limit of processes or memory.
        OSError: If the server has abandoned the start.
    """
    syscalls.set_undumpable()  # a change of the user resets this
    syscalls.set_child_subreaper()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, _ALL_SIGNALS)  # a task may run `kill -1` or `killall`
    reports.send(_FORKING)
    try:
        command = os.fork()
    except OSError as error:
        raise StartError(f"failed to create a process in the task: {error.strerror}") from error
    if command:
        try:
            _reap(command, reports)
        finally:
            os._exit(0)
    os.setsid()
    reports.send(_STARTING)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _reap(command: int, reports: socket.socket) -> None:
    """Reap children until none is left, and report the exit of `command`."""
    os.closerange(0, reports.fileno())
    os.closerange(reports.fileno() + 1, _DESCRIPTORS_MAX)
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, status, used = os.wait3(0)  # it needs `resource`, which `isolation` has imported
            if pid == command:
                read_bytes = used.ru_inblock * _BLOCK_BYTES
                written_bytes = used.ru_oublock * _BLOCK_BYTES
                with contextlib.suppress(OSError):  # the server has exited
                    reports.send(_EXIT.pack(exit_code(status), read_bytes, written_bytes))


def abandon_start(reports: socket.socket, reaper: int) -> int | None:
    """Keep a command from starting. If it is too late for that, return the command's PID.

    A reaper that has not begun to fork is killed, because the task may have stopped it.
    """
    reports.shutdown(socket.SHUT_RD)  # further sends fail, and the earlier messages stay readable
    if not reports.recv(1, socket.MSG_PEEK):
        with contextlib.suppress(ProcessLookupError):
            os.kill(reaper, signal.SIGKILL)
    return receive_pid(reports)


def receive_pid(reports: socket.socket) -> int | None:
    """Return the command's PID, or None if it ended before it could run. This does not wait."""
    with contextlib.suppress(BlockingIOError):
        reports.recv(len(_FORKING), socket.MSG_DONTWAIT)
        message, ancillary, _, _ = reports.recvmsg(
            _EXIT.size, socket.CMSG_SPACE(_CREDENTIALS.size), socket.MSG_DONTWAIT
        )
        if message == _STARTING:
            pid: int = _CREDENTIALS.unpack(ancillary[0][2])[0]
            return pid
    return None


def receive_exit(reports: socket.socket) -> tuple[int, ...] | None:
    """Wait for the command's exit code, and the bytes that it has read and written.

    The result is None if the reaper was killed, as happens when the task exits.
    """
    message = reports.recv(_EXIT.size)
    return _EXIT.unpack(message) if len(message) == _EXIT.size else None
