"""The exec server: joins the namespaces of a running task, forks the command and waits for it.

`zygote` forks the server; `cluster.runtime.exec_client` is the daemon's side. Forking Python is
most of a health check's cost, so a server runs many commands, one at a time. For each, it forks a
child, which enters the task and becomes the command's `reaper`.

Each request brings a new socket, on which the daemon sends a `ShimConfig` in two messages. Only the
forked child reads the second, which has the command and its environment. The server responds with
one line that contains the command's PID or an error message, and later with one line that contains
the exit code and the bytes that the command has read from and written to block devices.

The daemon also sends a copy of its end of the input pipe, which stays in the socket's queue until
the daemon half-closes the socket. After a disconnect before that, the server holds the copy while
the pipe has readers, so that none of them reads an EOF.

Invariants:
- The command's process group is killed when the daemon disconnects, with a single signal, so that
  no script continues after the death of its child.
- A child that the task has stopped before it has dropped its privileges is killed too.
- The command has no more privileges than the task.
- The child is in the task's mount and network namespaces before the task can see it.
- The server never holds a command's environment, so that no task inherits the secrets of another.
- An idle server has no descriptor of a task, and keeps none of its mounts or devices alive.
"""

import contextlib
import os
import select
import signal
import socket
from collections.abc import Sequence

from cluster.linux import apparmor, syscalls
from cluster.linux.syscalls import (
    CLONE_NEWCGROUP,
    CLONE_NEWIPC,
    CLONE_NEWNET,
    CLONE_NEWNS,
    CLONE_NEWPID,
    CLONE_NEWUTS,
)
from cluster.runtime.shim import isolation, reaper
from cluster.runtime.shim.config import ShimConfig, receive, receive_command
from cluster.runtime.shim.main import ALIVE
from cluster.runtime.shim.rootfs import StartError

DESCRIPTORS = 5
"""Number of file descriptors that the daemon sends with a request to run `docker exec`.

They are a socket connected to the daemon, a pidfd of the task's supervisor process (shim), and the
command's standard input, output and error.
"""
REQUEST = b"e"
"""The message that makes the zygote fork an exec server instead of a shim."""
TITLE = "hivewire-exec"
"""The command line of the server and its reapers, which `pgrep -f python` must not match."""
_READ_BYTES_MAX = 4096
_LAST_WAIT_S = 5
"""How long a server that is done waits for its reapers, before it leaves them to the host's init.

A task cannot exit while it has a zombie, and a daemon in a container may have no init that reaps.
"""
_VISIBLE_NAMESPACES = CLONE_NEWNS | CLONE_NEWNET
"""The namespaces of a process that a task can inspect or use without the right to trace it."""
_OTHER_NAMESPACES = CLONE_NEWIPC | CLONE_NEWUTS | CLONE_NEWCGROUP
"""Only the child joins these, because a rootless server could not return from them."""


def serve(channel: socket.socket, zygote: int) -> None:
    """Run the commands that the daemon requests on `channel`, until it is closed or one fails.

    `zygote` is the PID of this process's parent.
    """
    syscalls.set_command_line(TITLE)
    syscalls.set_undumpable()  # the task can see the forked child, which has a copy of this memory
    # Python or the zygote ignores these. A command would inherit that, but execve resets handlers.
    for ignored in (signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored, lambda _number, _frame: None)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # a reaper may exit long after its command
    try:
        _serve_requests(channel, zygote)
    finally:
        channel.close()
        signal.alarm(_LAST_WAIT_S)
        with contextlib.suppress(ChildProcessError):
            os.wait()  # with SIGCHLD ignored, this waits for all children


def _serve_requests(channel: socket.socket, zygote: int) -> None:
    own = ShimConfig(oom_score_adjustment=int(_read("/proc/self/oom_score_adj")))
    while channel.fileno() >= 0:
        _, descriptors, _, _ = socket.recv_fds(channel, 1, DESCRIPTORS)
        if not descriptors:
            return
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        connection, shim, *streams = descriptors
        with socket.socket(fileno=connection) as daemon:
            try:
                command, reports = _start(channel, daemon, shim, streams)
            except StartError as error:
                daemon.sendall(error.encode().replace(b"\n", b" ") + b"\n")
                return
            try:
                _return_to(zygote)
                isolation.adjust_oom_score(own)
            except OSError:
                channel.close()  # before the exit code, so that the daemon sends no other request
            with reports:
                _supervise(command, reports, daemon)


def _start(
    channel: socket.socket, daemon: socket.socket, shim: int, streams: Sequence[int]
) -> tuple[int, socket.socket]:
    """Enter a task, start the command under a reaper, and close `shim` and `streams`.

    Returns:
        The command's PID, and the socket on which the reaper reports the command's exit.
    """
    config = receive(daemon)
    try:
        isolation.adjust_oom_score(config)
        if config.has_apparmor:
            apparmor.enter()
        groups = [os.open(path, os.O_WRONLY | os.O_CLOEXEC) for path in config.cgroups]
        pid = int(_read(f"{config.directory}/{ALIVE}"))
        task = _open_first_child(shim, pid) or _open_through_helper(config, daemon, shim, pid)
        os.close(shim)
        syscalls.setns(task, _VISIBLE_NAMESPACES | CLONE_NEWPID)
        failure, failed = os.pipe2(os.O_CLOEXEC)
        reports, reporter = reaper.open_reports()
        child = os.fork()
    except (OSError, ValueError) as error:
        raise StartError(f"failed to enter the task's namespaces: {error}") from error
    if child == 0:
        try:
            os.close(channel.detach())
            reports.close()
            receive_command(daemon, config)
            isolation.enter(
                config,
                failed,
                prepare=lambda _: _prepare(task, groups, streams),
                before_execve=lambda: reaper.fork_command(reporter),
            )
        finally:
            os._exit(127)
    for descriptor in (task, *groups, *streams, failed, reporter.detach()):
        os.close(descriptor)
    if _is_disconnected_before(failure, daemon):
        command = reaper.abandon_start(reports, child)
    elif reason := os.read(failure, _READ_BYTES_MAX):  # execve closes the write end
        raise StartError.decode(reason)
    else:
        command = reaper.receive_pid(reports)
    os.close(failure)
    if command is None:
        raise StartError("the exec process was killed while it started")
    return command, reports


def _return_to(zygote: int) -> None:
    """Move this process from a task's namespaces back into those of the zygote."""
    parent = syscalls.pidfd_open(zygote)
    if os.getppid() != zygote:
        raise ProcessLookupError("the zygote has exited, so its PID may have been reused")
    syscalls.setns(parent, _VISIBLE_NAMESPACES)
    os.close(parent)


def _supervise(command: int, reports: socket.socket, daemon: socket.socket) -> None:
    """Report a command's PID and its exit code, and kill it if the daemon disconnects."""
    with contextlib.suppress(ConnectionError):  # the wait below notices it too
        daemon.sendall(b"%d\n" % command)
    if _is_disconnected_before(reports.fileno(), daemon):
        _kill(-command)
        _hold_unfinished_input(daemon)
    elif result := reaper.receive_exit(reports):
        daemon.sendall(b"%d %d %d\n" % result)
    else:  # the reaper is dead, so the command's exit would go unreported
        _kill(-command)
        daemon.sendall(b"%d 0 0\n" % (128 + signal.SIGKILL))


def _hold_unfinished_input(daemon: socket.socket) -> None:
    """Keep the input pipe open while it has readers, unless the daemon had finished the input."""
    with contextlib.suppress(ConnectionError):
        for pipe in socket.recv_fds(daemon, 1, 1)[1]:
            select.select([pipe], [], [])  # a write end is "readable" once it has no readers
            os.close(pipe)


def _kill(pid: int) -> None:
    """Kill a process, or a process group if `pid` is negative, unless it has exited."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def _is_disconnected_before(descriptor: int, daemon: socket.socket) -> bool:
    """Wait until `descriptor` is readable or the daemon disconnects, and return whether it did."""
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    poll.register(daemon, select.POLLRDHUP)
    events = dict(poll.poll())
    if events == {daemon.fileno(): select.POLLRDHUP}:
        daemon.recv(1)  # discards the copy of the input pipe
        poll.modify(daemon, select.POLLHUP)
        events = dict(poll.poll())
    return bool(events.get(daemon.fileno(), 0) & ~select.POLLRDHUP)


def _read(path: str) -> bytes:
    """Return the beginning of a file. File objects would make more than twice the system calls."""
    file = os.open(path, os.O_RDONLY)
    try:
        return os.read(file, _READ_BYTES_MAX)
    finally:
        os.close(file)


def _nested_pids(pidfd: int) -> list[int]:
    """Return a process's PID in the PID namespace of /proc and in each one below it."""
    line = _read(f"/proc/self/fdinfo/{pidfd}").partition(b"NSpid:")[2].partition(b"\n")[0]
    return list(map(int, line.split()))


def _open_first_child(shim: int, pid: int) -> int | None:
    """Return a pidfd of the shim's oldest child, if that has `pid` in the shim's PID namespace.

    The result is None if the kernel lists no children, or /proc is of another PID namespace.
    """
    with contextlib.suppress(OSError, IndexError):
        own = _nested_pids(shim)
        children = f"/proc/{own[0]}/task/{own[0]}/children"
        child = syscalls.pidfd_open(int(_read(children).split()[0]))
        with contextlib.suppress(OSError, IndexError):
            # Check after opening, and the shim last, in case either PID has been reused.
            found = _nested_pids(child)
            is_first = int(_read(children).split()[0]) == found[0]
            if is_first and found[len(own) - 1] == pid and _nested_pids(shim) == own:
                return child
        os.close(child)
    return None


def _open_through_helper(config: ShimConfig, daemon: socket.socket, shim: int, pid: int) -> int:
    """Return a pidfd of the process with `pid` in the shim's PID namespace, opened by a child."""
    # The task may see the child, which therefore must not be in the node's network namespace.
    syscalls.setns(shim, CLONE_NEWPID | (CLONE_NEWNET if config.has_user_namespace else 0))
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    helper = os.fork()
    if helper == 0:
        try:
            socket.send_fds(theirs, [b"\0"], [syscalls.pidfd_open(pid)])
        finally:
            os._exit(0)
    theirs.close()
    if _is_disconnected_before(ours.fileno(), daemon):
        _kill(helper)
    _, descriptors, _, _ = socket.recv_fds(ours, 1, 1)
    _kill(helper)  # the task may have stopped it
    ours.close()
    if not descriptors:
        raise ValueError("the task has exited")
    os.set_inheritable(descriptors[0], False)
    return descriptors[0]


def _prepare(task: int, groups: Sequence[int], streams: Sequence[int]) -> None:
    try:
        syscalls.setns(task, _OTHER_NAMESPACES)
    except OSError as error:
        raise StartError(f"failed to enter the task's namespaces: {error}") from error
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    try:
        for group in groups:
            os.write(group, b"0")
    except OSError as error:
        raise StartError(f"failed to join the task's cgroups: {error.strerror}") from error
