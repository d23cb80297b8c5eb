"""The zygote: a small process of the daemon's that forks the supervisor of each task.

Further commands in a task (`entry`) are forked here as well.

Forking one warm interpreter costs a task a few milliseconds and shares most of its memory;
starting an interpreter for each task cost 40 ms and 10 MB. `cluster.runtime.launcher` starts the
zygote and sends it one end of a socket pair per task; the supervisor reads its `ShimConfig` from that
socket and answers on it. The zygote itself never reads one, so that no task inherits the secrets
of another. It ends with the daemon; the supervisors do not.

Lean: see `config`.
"""

from __future__ import annotations

import gc
import os
import resource
import signal
import socket

from cluster.linux import syscalls
from cluster.linux.confinement import disable_code_loading
from cluster.runtime.shim import exec_process
from cluster.runtime.shim import main as shim
from cluster.runtime.shim.config import CONFIG_BYTES_MAX, HEADER, ShimConfig, decode

FILES_OPEN = 65_536
"""Default soft RLIMIT_NOFILE of tasks, capped by the daemon's hard limit. Databases ask for about
this many; far higher limits slow down programs that close every possible descriptor."""
_LAZY_IMPORTS = ("array", "encodings.ascii", "encodings.utf_8")
"""Modules that `socket.send_fds` and `open` would import on first use."""


def main(arguments: list[str], command_line: list[str]) -> None:
    """Serve the daemon at standard input, after a second start from a read-only file.

    A task whose command is a script for `/proc/self/exe` runs this interpreter, and finds the
    machine's own file at that path: root could overwrite it, and have the machine run that
    (CVE-2019-5736 of runc). Through a read-only mount nobody can.
    """
    if len(arguments) == 1:
        host_namespace = os.open("/proc/self/ns/mnt", os.O_RDONLY)
        os.set_inheritable(host_namespace, True)
        program = os.readlink("/proc/self/exe")  # noqa: PTH115  (lean)
        syscalls.unshare(syscalls.CLONE_NEWNS)
        syscalls.mount("none", "/", "", syscalls.MS_REC | syscalls.MS_PRIVATE)
        syscalls.mount(program, program, "", syscalls.MS_BIND)
        syscalls.make_read_only(program)
        os.execv(program, [*command_line, str(host_namespace)])  # noqa: S606
    host_namespace = int(arguments[1])
    syscalls.setns(host_namespace, syscalls.CLONE_NEWNS)
    os.close(host_namespace)
    serve(socket.socket(fileno=0))


def serve(control: socket.socket) -> None:
    """Fork a supervisor for each socket that arrives on `control`, until that is closed."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is the daemon's
    os.chdir("/")
    os.closerange(3, resource.getrlimit(resource.RLIMIT_NOFILE)[0])  # what the daemon let through
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(FILES_OPEN, hard_limit), hard_limit))
    for module in _LAZY_IMPORTS:
        __import__(module)
    disable_code_loading()  # our children enter the roots of tasks with all capabilities
    gc.collect()
    gc.freeze()  # without cyclic collections, pages stay shared between the supervisors
    gc.disable()
    while True:
        data, descriptors, _, _ = socket.recv_fds(control, 1, exec_process.DESCRIPTORS)
        if not data:
            return
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        if os.fork() == 0:
            control.close()
            if len(descriptors) == exec_process.DESCRIPTORS:
                _enter_task(*descriptors)
            _become_shim(descriptors[0])
        for descriptor in descriptors:
            os.close(descriptor)


def _become_shim(descriptor: int) -> None:
    """Run a supervisor that talks to the daemon on socket `descriptor`; never returns."""
    code = 1
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        os.setsid()
        with socket.socket(fileno=descriptor) as daemon:
            config = _receive(daemon)
            _discard_standard_streams()
            code = _run_in_pid_namespace(config, daemon)
    finally:
        os._exit(code)


def _enter_task(descriptor: int, shim: int, *streams: int) -> None:
    """Run a further command in a task; never returns."""
    code = 1
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        _discard_standard_streams()
        with socket.socket(fileno=descriptor) as daemon:
            code = exec_process.run(_receive(daemon), daemon, shim, streams)
    finally:
        os._exit(code)


def _run_in_pid_namespace(config: ShimConfig, daemon: socket.socket) -> int:
    try:
        syscalls.unshare(syscalls.CLONE_NEWPID)
    except OSError as error:
        text = f"cannot make namespaces: {(error.strerror or '').lower()}"
        daemon.sendall(f"{text}; run as root or in a user namespace (unshare -Urnm)".encode())
        return 1
    if os.fork():
        return 0  # our child is pid 1 of the new namespace; we stay in the old one
    return shim.supervise(config, daemon)


def _receive(daemon: socket.socket) -> ShimConfig:
    (length,) = HEADER.unpack(_receive_exactly(daemon, HEADER.size))
    if length > CONFIG_BYTES_MAX:
        raise ValueError(f"a launch of {length} bytes is a bug")
    return decode(_receive_exactly(daemon, length))


def _receive_exactly(daemon: socket.socket, length: int) -> bytes:
    data = daemon.recv(length, socket.MSG_WAITALL)
    if len(data) < length:
        raise EOFError("the daemon went away")
    return data


def _discard_standard_streams() -> None:
    """Let go of the daemon's streams: the supervisor outlives whoever reads them."""
    null = os.open("/dev/null", os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(null, descriptor)
    if null > 2:  # noqa: PLR2004  (else it is one of them)
        os.close(null)
