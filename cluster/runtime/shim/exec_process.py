"""A further command in a running task: enters its namespaces, and waits for the command's end.

`zygote` forks one of these for each command; `commands` is the daemon's side. It reads a `ShimConfig`
from the daemon's socket and answers with the command's pid, or why there is none, and in the end
with the exit code, a line each. Lean: see `config`.

Invariants: the command ends when the daemon hangs up; it has no more privileges than the task.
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
"""What comes with a request: the daemon's socket, a pidfd of the task's supervisor, and the three
standard streams."""
_NAMESPACES = (
    CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWNET | CLONE_NEWIPC | CLONE_NEWUTS | CLONE_NEWCGROUP
)


def run(config: ShimConfig, daemon: socket.socket, shim: int, streams: Sequence[int]) -> int:
    """Run the command of `config` to its end and return this process's exit code."""
    syscalls.set_undumpable()  # the task will see a process that still has our memory
    try:
        isolation.adjust_oom_score(config)
        groups = [os.open(path, os.O_WRONLY | os.O_CLOEXEC) for path in config.cgroups]
        syscalls.setns(_first_process(config.directory, shim), _NAMESPACES)
    except (OSError, ValueError) as error:
        daemon.sendall(f"cannot enter the task: {error}\n".encode())
        return 1
    failure, failed = os.pipe2(os.O_CLOEXEC)
    command = os.fork()
    if command == 0:
        isolation.enter(config, failed, lambda _: _prepare_command(groups, streams))
    for descriptor in (*groups, *streams, failed):
        os.close(descriptor)
    with open(failure, "rb") as reader:
        reason = reader.read()  # ends when exec closes the other end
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


def _first_process(directory: str, shim: int) -> int:
    """Return a pidfd of what the supervisor started, whose pid only its own namespace knows."""
    with open(f"{directory}/{ALIVE}", encoding="ascii") as file:
        pid = int(file.read())
    syscalls.setns(shim, CLONE_NEWPID)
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
        raise ValueError("it has ended")
    os.set_inheritable(descriptors[0], False)
    return descriptors[0]


def _prepare_command(groups: Sequence[int], streams: Sequence[int]) -> None:
    for ignored in (signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ):  # by Python and the zygote
        signal.signal(ignored, signal.SIG_DFL)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    try:
        for group in groups:
            os.write(group, b"0")
    except OSError as error:
        raise StartError(f"failed to join the task's cgroups: {error.strerror}") from error
