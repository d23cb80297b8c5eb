"""The supervisor of one task: pid 1 of its pid namespace, which outlives the daemon.

It starts the command as pid 2, keeps its output, passes signals on to it (a pid namespace's first
process would ignore them), reaps orphans and records how the command ended. It stays in the
machine's own network namespace, and of a process also in its mount namespace; only the command is
confined.

Driven by `supervise`, which `zygote` calls in a fork. Lean: see `config`; hence os.path and not
pathlib. All that the daemon learns of a task after its start is in the task's directory.

Invariants:
    - The supervisor holds a POSIX lock on `ALIVE` for its life; so a later process with the same
      pid is never taken for it, even where /proc shows other pids than ours.
    - When it dies, for whatever reason, the kernel kills everything in the pid namespace.
    - `EXIT` appears atomically, after the last output was written.
    - A start that the daemon gave up, or did not live to see, does not happen: the daemon hangs up
      before it looks who holds the lock, and the supervisor looks for that once it holds it.
"""

# ruff: noqa: PTH104, PTH108, PTH119, PTH120, PTH123

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import signal
import socket
import time

from cluster.linux import syscalls
from cluster.runtime.shim import bundle, isolation, log_format, terminal
from cluster.runtime.shim.config import ShimConfig
from cluster.runtime.shim.console import AWAITED, Console
from cluster.runtime.shim.log_format import LogWriter

ALIVE = "alive"
"""Lock file, held while the supervisor lives; exists from the start on. In it is the pid of the
task's first process, in the supervisor's pid namespace."""
EXIT = "exit"
"""Exit code in decimal; exists when the task has ended."""
KILL_ALL = 64
"""SIGRTMAX, sent to a supervisor: kill the task and finish in good order. Reserved for that."""
STARTED = b"started"
"""The whole answer when the command runs; any other answer is the reason why it does not."""

_READ_BYTES_MAX = 64 * 1024
_OWN_FAULTS = {signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL}
_UNCATCHABLE = {signal.SIGKILL, signal.SIGSTOP}


def supervise(config: ShimConfig, daemon: socket.socket) -> int:
    """Run the task of `config` to its end and return this process's exit code.

    `daemon` gets one answer, when the command runs or could not be started.
    """
    if os.getpid() != 1:
        raise RuntimeError(
            "in the end it kills all that it can reach: it must be a namespace's first"
        )
    directory = config.directory
    syscalls.set_name(f"hw-{os.path.basename(directory)}")
    syscalls.set_undumpable()
    flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
    alive = os.open(f"{directory}/{ALIVE}", flags, 0o600)
    try:
        fcntl.lockf(alive, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        daemon.sendall(b"the task is running already")
        return 1
    if is_disconnected(daemon):
        os.unlink(f"{directory}/{ALIVE}")
        return 1
    wake = _catch_signals()
    command, streams, failure = _start(config)
    if failure:
        os.unlink(f"{directory}/{ALIVE}")
        daemon.sendall(failure)
        return 1
    supervision = _Supervision(command, streams, wake, config)
    os.write(alive, b"%d" % command)
    with contextlib.suppress(OSError):  # a daemon that died meanwhile will adopt the task
        daemon.sendall(STARTED)
    daemon.close()
    config.files = ()
    supervision.run()
    return 0


def is_disconnected(peer: socket.socket) -> bool:
    """Return whether nobody is at the other end any more; takes nothing of what was sent."""
    try:
        return not peer.recv(1, socket.MSG_DONTWAIT | socket.MSG_PEEK)
    except BlockingIOError:
        return False
    except ConnectionError:
        return True


def _catch_signals() -> int:
    """Turn every signal into a byte, its number, on the descriptor returned."""
    wake, noted = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(noted, warn_on_full_buffer=False)
    for number in signal.valid_signals() - _OWN_FAULTS - _UNCATCHABLE:
        signal.signal(number, _handle_nothing)
    return wake


def _handle_nothing(number: int, frame: object) -> None:
    """Do nothing: a handler has to exist for the byte to be written."""


class _Streams:
    """Our ends of a command's standard streams."""

    def __init__(self, outputs: dict[int, int], stdin_fd: int = -1, *, has_terminal: bool) -> None:
        self.outputs = outputs
        """The descriptors that it writes to, and which stream each is."""
        self.stdin_fd = stdin_fd
        """What it reads from; -1: nothing."""
        self.has_terminal = has_terminal


def _start(config: ShimConfig) -> tuple[int, _Streams, bytes]:
    """Return the command's pid, its streams, and why it failed to start."""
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
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores them, and exec would
        signal.signal(signal.SIGXFSZ, signal.SIG_DFL)  # hand that down
        os.dup2(source, 0)
        os.dup2(output, 1)
        os.dup2(errors, 2)
        isolation.run(config, failed)
    os.close(failed)
    with open(failure, "rb") as reader:
        return command, reader.read()  # ends when exec closes the other end


class _Supervision:
    """A running command, its pipes and its log."""

    def __init__(self, command: int, streams: _Streams, wake: int, config: ShimConfig) -> None:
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

    def run(self) -> None:
        """Serve the command until it ends, then kill what it left behind and record its exit."""
        self._reap()  # it may have ended before its signal could be caught
        while self._status is None:
            wait_s = self._console.wait_s if self._console is not None else 0.0
            for descriptor, events in self._poll.poll(1000 * wait_s if wait_s else None):
                self._serve(descriptor, events)
            if self._console is not None:
                self._pause_outputs()
        _kill_all()
        with contextlib.suppress(ChildProcessError):
            while True:
                os.wait()
        self._drain_outputs()
        self._log.close(time.time_ns())
        if self._console is not None:
            self._console.close()
        _write_durably(f"{self._directory}/{EXIT}", b"%d\n" % exit_code(self._status))

    def _serve(self, descriptor: int, events: int) -> None:
        if descriptor == self._wake:
            self._handle_signals(os.read(self._wake, _READ_BYTES_MAX))
        elif descriptor not in self._outputs:
            if self._console is not None:
                self._console.serve(descriptor, events)
        elif not self._read(descriptor):
            self._open_outputs.discard(descriptor)
            self._poll.unregister(descriptor)

    def _drain_outputs(self) -> None:
        """Keep what the command wrote last, once a client is here that was announced."""
        if self._console is not None:
            for descriptor in (self._wake, *self._open_outputs):
                with contextlib.suppress(KeyError):
                    self._poll.unregister(descriptor)
            self._console.await_first()
        for descriptor in self._outputs:
            while self._read(descriptor):
                pass

    def _pause_outputs(self) -> None:
        """Read no output while somebody who is attached does not, or is still to come."""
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
            elif self._status is None:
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
        """Keep what the command wrote; False: nothing there, or nothing will come any more."""
        try:
            data = os.read(descriptor, _READ_BYTES_MAX)
        except OSError:  # nothing there; or, of a terminal, nobody has it any more
            return False
        self._log.write(self._outputs[descriptor], data, time.time_ns())
        if self._console is not None and data:
            self._console.broadcast(self._outputs[descriptor], data)
        return bool(data)


def _kill_all() -> None:
    """Kill every process of the pid namespace but this one."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(-1, signal.SIGKILL)


def exit_code(status: int) -> int:
    """Return what a shell would say of a wait status: 128 + signal for who was killed."""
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
