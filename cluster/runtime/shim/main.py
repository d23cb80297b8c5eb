"""The shim's main loop, which runs as PID 1 of a task's PID namespace.

The shim starts the command, logs its output, forwards signals to it (as PID 1, the command would
ignore them), reaps orphans, bounds pauses (`freezer`) and records the exit code. Only the command
is confined: the shim stays in the daemon's user namespace and, unless the task is a container, in
its mount namespace. It leaves the daemon's network namespace only for a task that has a user
namespace.

`zygote` calls `supervise` in a forked process. After the start, the daemon learns the task's state
only through the task's directory.

Invariants:
- The shim holds a POSIX lock on `ALIVE` for its whole lifetime. A later process with the same PID
  is therefore never mistaken for it, even if /proc belongs to another PID namespace.
- When the shim dies, for any reason, the kernel kills every process in its PID namespace.
- `EXIT` is created atomically, after the last output was written.
- A task does not start if the daemon has abandoned the start or died. The daemon disconnects before
  it checks the lock, and the shim checks the connection after it has taken the lock.
"""

# ruff: noqa: PTH104, PTH108, PTH119, PTH120, PTH123

import contextlib
import fcntl
import os
import select
import signal
import socket
import time

from cluster.linux import syscalls
from cluster.runtime.shim import bundle, freezer, isolation, log_format, terminal
from cluster.runtime.shim.config import ShimConfig
from cluster.runtime.shim.console import AWAITED, Console
from cluster.runtime.shim.log_format import LogWriter
from cluster.runtime.shim.log_forwarder import LogQueue

ALIVE = "alive"
"""Name of the file that a task's supervisor process (shim) keeps locked while it runs.

The daemon tests the lock to find out whether the task is running. The file remains after the task
exits. It contains the PID of the task's main process, as seen in the shim's PID namespace.
"""
EXIT = "exit"
"""File that contains the task's exit code in decimal. It is created when the task has exited."""
LAST_SIGNAL = "last-signal"
"""File that contains the last signal sent to the task, or 0. It is written before an `EXIT` of 0.

After a reboot, it distinguishes a task that had finished from a server that was stopped.
"""
KILL_ALL = 64
"""Signal (SIGRTMAX) that makes a task's supervisor process kill the task and then exit cleanly."""
STARTED = b"started"
"""Reply that a task's supervisor process sends to the daemon once the task's command runs.

Any other reply is an error message.
"""

_READ_BYTES_MAX = 64 * 1024
_OWN_FAULTS = {signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL}
_UNCATCHABLE = {signal.SIGKILL, signal.SIGSTOP}


def supervise(
    config: ShimConfig, daemon: socket.socket, forwarder: socket.socket | None = None
) -> int:
    """Start a task and supervise it until it exits.

    Args:
        config: The task's launch parameters.
        daemon: Connection that receives one response, `STARTED` or an error message.
        forwarder: Connection to the task's `log_forwarder`, if it has one.

    Returns:
        The shim's own exit code: 0 if the task was started, otherwise 1.

    Raises:
        RuntimeError: If this process is not PID 1 of its namespace.
    """
    if os.getpid() != 1:
        raise RuntimeError(
            "the shim must be PID 1 of its namespace, because it kills all processes on exit"
        )
    directory = config.directory
    syscalls.set_name(f"hw-{os.path.basename(directory)}")
    syscalls.set_undumpable()
    flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
    alive = os.open(f"{directory}/{ALIVE}", flags, 0o600)
    try:
        fcntl.lockf(alive, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        daemon.sendall(b"the task is already running")
        return 1
    if is_disconnected(daemon):
        os.unlink(f"{directory}/{ALIVE}")
        return 1
    try:
        pauses = freezer.listen(directory)
    except OSError as error:
        os.unlink(f"{directory}/{ALIVE}")
        daemon.sendall(f"failed to create the shim's socket: {error.strerror}".encode())
        return 1
    wake = _catch_signals()
    command, streams, failure = _start(config)
    if failure:
        os.unlink(f"{directory}/{ALIVE}")
        daemon.sendall(failure)
        return 1
    supervision = _Supervision(command, streams, wake, config, forwarder=forwarder, pauses=pauses)
    os.write(alive, b"%d" % command)
    with contextlib.suppress(OSError):  # if the daemon died, its successor adopts the task
        daemon.sendall(STARTED)
    daemon.close()
    config.files = ()
    supervision.run()
    return 0


def is_disconnected(peer: socket.socket) -> bool:
    """Return whether the peer has closed the connection, without consuming any data."""
    try:
        return not peer.recv(1, socket.MSG_DONTWAIT | socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except ConnectionError:
        return True


def _catch_signals() -> int:
    """Catch all signals, and return a descriptor that delivers each signal's number as one byte."""
    wake, noted = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(noted, warn_on_full_buffer=False)
    for number in signal.valid_signals() - _OWN_FAULTS - _UNCATCHABLE:
        signal.signal(number, _handle_nothing)
    return wake


def _handle_nothing(number: int, frame: object) -> None:
    """Do nothing. Python writes to the wakeup descriptor only for signals that have a handler."""


class _Streams:
    """The shim's ends of a command's standard streams."""

    def __init__(self, outputs: dict[int, int], stdin_fd: int = -1, *, has_terminal: bool) -> None:
        self.outputs = outputs
        """Log stream of each descriptor from which the command's output is read."""
        self.stdin_fd = stdin_fd
        """Descriptor that writes to the command's standard input, or -1."""
        self.has_terminal = has_terminal


def _start(config: ShimConfig) -> tuple[int, _Streams, bytes]:
    """Start the command, and return its PID, its streams and an error message, if any."""
    if config.has_user_namespace:
        # A task can create a veth peer in the network namespace of any process that it sees, such
        # as this one. Many kernels check no capability there.
        try:
            isolation.join_sandbox(config)
        except OSError as error:
            reason = f"failed to enter the task's network namespace: {error.strerror}".encode()
            return 0, _Streams({}, has_terminal=False), reason
    start = bundle.start if config.container else _start_process
    stdout, stdout_in = os.pipe2(os.O_CLOEXEC)
    stderr, stderr_in = os.pipe2(os.O_CLOEXEC)
    channel, theirs = socket.socketpair()
    source, stdin_fd = os.pipe2(os.O_CLOEXEC)
    has_terminal = config.console == terminal.TERMINAL
    if has_terminal:
        os.dup2(theirs.fileno(), source, inheritable=False)
    elif config.console != terminal.INPUT:
        null = os.open("/dev/null", os.O_RDONLY | os.O_CLOEXEC)
        os.dup2(null, source, inheritable=False)
        os.close(null)
    command, reason = start(config, source, stdout_in, stderr_in)
    for descriptor in (source, stdout_in, stderr_in):
        os.close(descriptor)
    theirs.close()
    streams = _Streams(
        {stdout: log_format.STDOUT, stderr: log_format.STDERR}, has_terminal=has_terminal
    )
    if config.console == terminal.INPUT:
        streams.stdin_fd = stdin_fd
        os.set_blocking(stdin_fd, False)
    else:
        os.close(stdin_fd)
    if has_terminal and not reason:
        ours = terminal.receive(channel)
        streams.outputs = {ours: log_format.STDOUT}
        streams.stdin_fd = os.dup(ours)
        os.close(stdout)
        os.close(stderr)
    channel.close()
    for descriptor in streams.outputs:
        os.set_blocking(descriptor, False)
    return command, streams, reason


def _start_process(config: ShimConfig, source: int, output: int, errors: int) -> tuple[int, bytes]:
    failure, failed = os.pipe2(os.O_CLOEXEC)
    command = os.fork()
    if command == 0:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores both signals,
        signal.signal(signal.SIGXFSZ, signal.SIG_DFL)  # and execve would preserve that
        os.dup2(source, 0)
        os.dup2(output, 1)
        os.dup2(errors, 2)
        isolation.run(config, failed)
    os.close(failed)
    with open(failure, "rb") as reader:
        return command, reader.read()  # EOF arrives when execve closes the write end


class _Supervision:
    """A running command, its pipes and its log."""

    def __init__(
        self,
        command: int,
        streams: _Streams,
        wake: int,
        config: ShimConfig,
        *,
        forwarder: socket.socket | None,
        pauses: socket.socket,
    ) -> None:
        directory = config.directory
        self._command = command
        self._outputs = streams.outputs
        self._open_outputs = set(streams.outputs)
        self._wake = wake
        self._directory = directory
        self._log = LogWriter(directory, log_format.file_bytes_max(config.log_bytes_max))
        self._poll = select.poll()
        for descriptor in (wake, *self._outputs):
            self._poll.register(descriptor, select.POLLIN)
        self._queue = LogQueue(forwarder, self._log, self._poll) if forwarder else None
        self._freezer = freezer.Freezer(self._poll, pauses)
        self._console: Console | None = None
        is_awaited = os.path.exists(f"{directory}/{AWAITED}")  # noqa: PTH110
        if streams.stdin_fd >= 0 or is_awaited:
            self._console = Console(
                directory,
                self._poll,
                stdin_fd=streams.stdin_fd,
                has_terminal=streams.has_terminal,
                is_awaited=is_awaited,
            )
            self._pause_outputs()
        self._status: int | None = None
        self._last_signal = 0

    def run(self) -> None:
        """Serve the command until it exits, kill the remaining processes and record the exit."""
        self._reap()  # the command may have exited before its SIGCHLD could be caught
        while self._status is None:
            for descriptor, events in self._poll.poll(self._timeout_ms()):
                self._serve(descriptor, events)
            self._freezer.expire()
            if self._console is not None:
                self._pause_outputs()
        _kill_all()
        self._freezer.close()
        with contextlib.suppress(ChildProcessError):
            while True:
                os.wait()
        self._drain_outputs()
        if self._queue is not None:
            self._queue.serve(select.POLLOUT)  # logs the last notices
        self._log.close(time.time_ns())
        if self._queue is not None:
            with contextlib.suppress(KeyError):  # only the console is served from here on
                self._poll.unregister(self._queue.descriptor)
        if self._console is not None:
            self._console.close()
        if self._status == 0:
            _write_durably(f"{self._directory}/{LAST_SIGNAL}", b"%d\n" % self._last_signal)
        _write_durably(f"{self._directory}/{EXIT}", b"%d\n" % exit_code(self._status))

    def _timeout_ms(self) -> float | None:
        console_s = self._console.wait_s if self._console is not None else 0.0
        waits_s = (console_s or None, self._freezer.wait_s)
        return min((1000 * it for it in waits_s if it is not None), default=None)

    def _serve(self, descriptor: int, events: int) -> None:
        if self._freezer.serve(descriptor):
            return
        if descriptor == self._wake:
            self._handle_signals(os.read(self._wake, _READ_BYTES_MAX))
        elif self._queue is not None and descriptor == self._queue.descriptor:
            self._queue.serve(events)
        elif descriptor not in self._outputs:
            if self._console is not None:
                self._console.serve(descriptor, events)
        elif not self._read(descriptor):
            self._open_outputs.discard(descriptor)
            self._poll.unregister(descriptor)

    def _drain_outputs(self) -> None:
        """Wait for an announced client, if any, then read the command's remaining output."""
        if self._console is not None:
            queues = [self._queue.descriptor] if self._queue else []
            for descriptor in (self._wake, *self._open_outputs, *queues):
                with contextlib.suppress(KeyError):
                    self._poll.unregister(descriptor)
            self._console.await_clients()
        for descriptor in self._outputs:
            while self._read(descriptor):
                pass

    def _pause_outputs(self) -> None:
        """Stop reading output while a client is slow or still expected, and resume afterward."""
        is_busy = self._console is not None and self._console.is_busy
        for output in self._open_outputs:
            if is_busy:
                with contextlib.suppress(KeyError):
                    self._poll.unregister(output)
            else:
                self._poll.register(output, select.POLLIN)

    def _handle_signals(self, numbers: bytes) -> None:
        for number in numbers:
            if number == signal.SIGCHLD:
                self._reap()
            elif number == KILL_ALL:
                _kill_all()
                self._freezer.thaw(freezer.SIGNALED)
            else:
                self._freezer.thaw(freezer.SIGNALED)
                self._last_signal = number
                if self._status is None:
                    os.kill(self._command, number)

    def _reap(self) -> None:
        with contextlib.suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if pid == self._command:
                    self._status = status
                if pid in (0, self._command):
                    return

    def _read(self, descriptor: int) -> bool:
        """Log and broadcast one chunk of output. Return False if there was none to read."""
        try:
            data = os.read(descriptor, _READ_BYTES_MAX)
        except OSError:  # no data, or the terminal's other end is closed
            return False
        self._log.write(self._outputs[descriptor], data, time.time_ns())
        if self._console is not None and data:
            self._console.broadcast(self._outputs[descriptor], data)
        return bool(data)


def _kill_all() -> None:
    """Kill all other processes in this PID namespace."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(-1, signal.SIGKILL)


def exit_code(status: int) -> int:
    """Convert a wait status to a shell-style exit code, which is 128 + N after signal N."""
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


def _write_durably(path: str, data: bytes) -> None:
    temporary = f"{path}.new"
    with open(temporary, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    os.rename(temporary, path)
    directory = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY)
    os.fsync(directory)
    os.close(directory)
