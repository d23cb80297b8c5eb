"""Runs an exec process: joins the namespaces of a running task and waits for the command.

`zygote` forks one process for each exec; `cluster.runtime.exec_client` is the daemon's side. The
process receives a `ShimConfig` on the daemon's socket. It responds with one line that contains the
command's PID or an error message, and later with one line that contains the exit code.

Invariants:
- The command is killed when the daemon disconnects.
- The command has no more privileges than the task.
"""
# ruff: noqa: PTH123

from __future__ import annotations

import os
import select
import signal
import socket
from collections.abc import Sequence

from cluster.linux import syscalls
from cluster.linux.syscalls import (
    CLONE_NEWCGROUP,
    CLONE_NEWIPC,
    CLONE_NEWNET,
    CLONE_NEWNS,
    CLONE_NEWPID,
    CLONE_NEWUTS,
)
from cluster.runtime.shim import isolation
from cluster.runtime.shim.config import ShimConfig
from cluster.runtime.shim.main import ALIVE, exit_code
from cluster.runtime.shim.rootfs import StartError

DESCRIPTORS = 5
"""Number of file descriptors that the daemon sends with a request to run `docker exec`.

They are a socket connected to the daemon, a pidfd of the task's supervisor process (shim), and the
command's standard input, output and error.
"""
_NAMESPACES = (
    CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWNET | CLONE_NEWIPC | CLONE_NEWUTS | CLONE_NEWCGROUP
)


def run(config: ShimConfig, daemon: socket.socket, shim: int, streams: Sequence[int]) -> int:
    """Run a command in a task, and report its PID and exit code to the daemon.

    Args:
        config: The command and its process settings.
        daemon: Connection to the daemon.
        shim: A pidfd of the task's shim.
        streams: Descriptors that become the command's standard input, output and error.

    Returns:
        The exit code for the calling process: 0 if the command was started, otherwise 1.
    """
    syscalls.set_undumpable()  # the task can see the forked child, which has a copy of this memory
    try:
        isolation.adjust_oom_score(config)
        groups = [os.open(path, os.O_WRONLY | os.O_CLOEXEC) for path in config.cgroups]
        syscalls.setns(_first_process(config, shim), _NAMESPACES)
    except (OSError, ValueError) as error:
        daemon.sendall(f"failed to enter the task's namespaces: {error}\n".encode())
        return 1
    failure, failed = os.pipe2(os.O_CLOEXEC)
    command = os.fork()
    if command == 0:
        isolation.enter(config, failed, lambda _: _prepare_command(groups, streams))
    for descriptor in (*groups, *streams, failed):
        os.close(descriptor)
    with open(failure, "rb") as reader:
        reason = reader.read()  # EOF arrives when execve closes the write end
    if reason:
        os.waitpid(command, 0)
        daemon.sendall(reason.replace(b"\n", b" ") + b"\n")
        return 1
    daemon.sendall(b"%d\n" % command)
    ended = syscalls.pidfd_open(command)
    poll = select.poll()
    poll.register(ended, select.POLLIN)
    poll.register(daemon, select.POLLIN | select.POLLHUP)
    if ended not in dict(poll.poll()):
        os.kill(command, signal.SIGKILL)
    _, status = os.waitpid(command, 0)
    daemon.sendall(b"%d\n" % exit_code(status))
    return 0


def _first_process(config: ShimConfig, shim: int) -> int:
    """Return a pidfd of the task's main process.

    Its recorded PID is valid only in the shim's PID namespace, so a child opens it there.
    """
    with open(f"{config.directory}/{ALIVE}", encoding="ascii") as file:
        pid = int(file.read())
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
    _, descriptors, _, _ = socket.recv_fds(ours, 1, 1)
    os.waitpid(helper, 0)
    ours.close()
    if not descriptors:
        raise ValueError("the task has exited")
    os.set_inheritable(descriptors[0], False)
    return descriptors[0]


def _prepare_command(groups: Sequence[int], streams: Sequence[int]) -> None:
    # ignored by Python or the zygote
    for ignored in (signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored, signal.SIG_DFL)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    try:
        for group in groups:
            os.write(group, b"0")
    except OSError as error:
        raise StartError(f"failed to join the task's cgroups: {error.strerror}") from error
