"""Freezes all processes of a task for the daemon, and thaws them whatever happens to the daemon.

The daemon connects to `SOCKET` and sends one message: the longest pause in seconds and, if the task
has a freezer cgroup, the values that freeze and thaw it, with a descriptor of its control file.
Without one, SIGSTOP is used. The reply is `FREEZING` or `BUSY`. A second reply follows the thaw: it
is `COMPLETE` only if the daemon has ended the pause, by shutting down its side of the connection.

Invariant: a task is thawed when the pause reaches its limit, when the daemon disconnects, and
when the task gets a signal or exits.
Source: the kernel's admin-guide/cgroup-v1/freezer-subsystem and cgroup-v2; kill(2).
"""

import contextlib
import os
import select
import signal
import socket
import time

from cluster.linux import syscalls

SOCKET = "freezer"
"""Name of the socket in the task's directory."""
FREEZING, BUSY = b"freezing", b"busy"
COMPLETE, EXPIRED, SIGNALED, EXITED = b"complete", b"expired", b"signaled", b"exited"
MESSAGE_BYTES_MAX = 64
_CONTINUE_AGAIN_S = 0.25
"""The delay of a second SIGCONT: `su` and `sudo` stop themselves if they see their child stop."""
_BACKLOG = 8


def address(directory: int) -> str:
    """Return a short path of the socket, given a descriptor of the task's directory."""
    return f"/proc/self/fd/{directory}/{SOCKET}"


def listen(directory: str) -> socket.socket:
    """Create the socket in a task's directory, in place of that of an earlier run."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    opened = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(SOCKET, dir_fd=opened)
        listener.bind(address(opened))
    finally:
        os.close(opened)
    listener.listen(_BACKLOG)
    return listener


class Freezer:
    """Serves one pause at a time. It must run in the PID namespace of the task's shim."""

    def __init__(self, poll: select.poll, listener: socket.socket | None = None) -> None:
        self._poll = poll
        self._listener = listener
        self._daemon: socket.socket | None = None
        self._is_frozen = False
        self._control = -1
        """The cgroup's control file, or -1 if signals are used."""
        self._thawed_value = b""
        self._due_at: float | None = None
        """The monotonic time at which the pause expires or, after it, SIGCONT is repeated."""
        if listener is not None:
            poll.register(listener, select.POLLIN)

    @property
    def wait_s(self) -> float | None:
        """The time until `expire` has something to do, if ever."""
        return None if self._due_at is None else max(0.0, self._due_at - time.monotonic())

    def serve(self, descriptor: int) -> bool:
        """Handle a descriptor that is ready, and return whether it belongs to this object."""
        if self._listener is not None and descriptor == self._listener.fileno():
            with contextlib.suppress(OSError):
                self.admit(self._listener.accept()[0])
        elif self._daemon is None or descriptor != self._daemon.fileno():
            return False
        elif self._is_frozen:  # the daemon sends nothing but the end of its messages
            self.thaw(COMPLETE)
        else:
            self._freeze(self._daemon)
        return True

    def admit(self, daemon: socket.socket) -> None:
        """Take a connection of the daemon, unless another one has the task."""
        daemon.setblocking(False)
        if self._daemon is None:
            self._daemon = daemon
            self._poll.register(daemon, select.POLLIN)
        else:
            with daemon:
                daemon.send(BUSY)

    def expire(self) -> None:
        """End a pause that has reached its limit."""
        if self.wait_s != 0:
            return
        self._due_at = None
        if self._is_frozen:
            self.thaw(EXPIRED)
        else:
            _signal_all(signal.SIGCONT)

    def thaw(self, cause: bytes) -> None:
        """End the pause, if there is one, and tell the daemon why."""
        if self._daemon is None:
            return
        if self._control >= 0:
            self._due_at = None
            with contextlib.suppress(OSError):  # the cgroup is gone
                os.pwrite(self._control, self._thawed_value, 0)
            os.close(self._control)
        elif self._is_frozen:
            self._due_at = time.monotonic() + _CONTINUE_AGAIN_S
            _signal_all(signal.SIGCONT)
        self._poll.unregister(self._daemon)
        with self._daemon, contextlib.suppress(OSError):
            self._daemon.send(cause)
        self._daemon = None
        self._control = -1
        self._is_frozen = False

    def close(self) -> None:
        """Thaw the processes of a task that has exited, and accept no further pause."""
        self.thaw(EXITED)
        if self._listener is not None:
            self._poll.unregister(self._listener)
            self._listener.close()

    def _freeze(self, daemon: socket.socket) -> None:
        try:
            request, descriptors, _, _ = socket.recv_fds(daemon, MESSAGE_BYTES_MAX, 1)
            self._control = descriptors[0] if descriptors else -1
            limit_s, *values = request.split()
            self._due_at = time.monotonic() + float(limit_s)
            self._is_frozen = True
            if descriptors:
                frozen_value, self._thawed_value = values
                os.pwrite(self._control, frozen_value, 0)
            else:
                _signal_all(signal.SIGSTOP)
            daemon.send(FREEZING)
        except BlockingIOError:
            return  # the event was for an earlier connection with the same descriptor
        except OSError, ValueError:
            self.thaw(b"")


def _signal_all(number: int) -> None:
    """Signal all other processes of this PID namespace. No concurrent fork escapes that."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(-1, number)


# COMPAT(0.6): its shims keep running after an upgrade, and have no freezer.
def main(shim: str) -> None:
    """Serve one pause in place of the shim with the given pidfd, on standard input."""
    syscalls.set_undumpable()  # a host task can see the child
    with contextlib.suppress(PermissionError):  # a rootless daemon does not own the host's
        syscalls.setns(int(shim), syscalls.CLONE_NEWNET)
    syscalls.setns(int(shim), syscalls.CLONE_NEWPID)
    os.close(int(shim))
    if os.fork():
        os.wait()
        return
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    poll = select.poll()
    freezer = Freezer(poll)
    freezer.admit(socket.socket(fileno=0))
    poll.poll()
    freezer.serve(0)
    while (wait_s := freezer.wait_s) is not None:
        if poll.poll(1000 * wait_s):
            freezer.serve(0)
        freezer.expire()
