"""Starting and ending a local cluster, from outside its namespaces."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TextIO

import psutil

from cluster.linux.file_tree import remove_tree
from cluster.linux.user_namespace import lowest_port, user_namespace
from cluster.local.control import ControlRequest, send_request
from cluster.local.host_network import reserve_network, wait_until_free
from cluster.local.layout import Layout, command_for, load, make_layout, save
from cluster.local.preflight import NAMESPACE_OPTIONS, unmet_requirement
from cluster.model.errors import (
    ClusterError,
    FailedPreconditionError,
    InvalidArgumentError,
    UnavailableError,
)
from cluster.runtime.cgroups import Cgroups

NOT_FORWARDED = (
    "published ports do not answer on this machine (this cluster's `local up` was killed before it "
    "was done, or its forwarder has ended)"
)
START_TIMEOUT_S = 90.0
FORWARDER_TIMEOUT_S = 10.0
"""Then the cluster is used without: `local status` says so if it has ended."""
STOP_TIMEOUT_S = 15.0
LAST_LINES = 5
"""Of its log are shown when the supervisor ends by itself."""
_REMEDY = "name a new directory"


def start(
    directory: Path,
    managers: int,
    workers: int,
    *,
    progress: Callable[[str], object],
    shared: Sequence[Path] = (),
    is_host_writable: bool = False,
) -> Layout:
    """Start a local cluster and return its layout once all its nodes are ready.

    progress: is told every step, one line each.
    shared: folders that tasks may read, beside the current one and our own programs.
    is_host_writable: tasks see and change what their user may on this machine.

    Raises:
        ClusterError: there is one already, or it did not come up (then nothing is left).
    """
    if problem := unmet_requirement():
        raise FailedPreconditionError(problem)
    layout = make_layout(directory, managers, workers)
    _claim_directory(layout)
    if layout.file.exists():
        if _is_running(layout):
            problem = "" if is_forwarded(layout) else f", but {NOT_FORWARDED}"
            raise ClusterError(
                f"a local cluster runs in {directory}{problem}: "
                f"{command_for('down', directory)} first"
            )
        progress(f"deleting the cluster that ended in {directory}, and its services")
        with contextlib.suppress(InvalidArgumentError):  # what a power loss left of its file
            stop(load(directory))
    network, holder = reserve_network()
    with holder, _hold_lock(layout) as lock:
        port_min = lowest_port()
        directories = tuple(dict.fromkeys(map(str, (*shared, *_shared_by_default()))))
        layout = replace(
            layout,
            host_network=network,
            published_port_min=port_min,
            shared=directories,
            is_host_writable=is_host_writable,
        )
        save(layout)
        supervisor = spawn_supervisor(layout)
        try:
            _wait_until_ready(layout, supervisor, progress)
        except KeyboardInterrupt:
            holder.close()
            stop(layout)
            raise
        except ClusterError:
            holder.close()
            stop(layout, keep_logs=True)
            progress(f"the cluster is gone; its logs are in {layout.directory}")
            raise
        _spawn_forwarder(layout, holder, lock)
    return layout


def _shared_by_default() -> list[Path]:
    """Return where this Python and hivewire are, and the folder that they are called in.

    Not a whole home directory, nor what contains it: there are keys in it.
    """
    directories = [Path(sys.prefix), Path(sys.base_prefix), Path(__file__).resolve().parents[2]]
    with contextlib.suppress(FileNotFoundError):
        directories.append(Path.cwd())
    home = Path.home()
    return [it for it in directories if it != Path("/usr") and not home.is_relative_to(it)]


def is_forwarded(layout: Layout) -> bool:
    """Return whether published ports answer on the host, or a `local up` sees to that.

    False: it was killed before it had come so far, or the forwarder has ended.
    """
    try:
        with layout.forwarder_lock.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except BlockingIOError:
        return True
    return False


def stop(layout: Layout, *, keep_logs: bool = False) -> None:
    """End a local cluster, whatever is left of it, and delete what it kept (but its logs).

    Everything in it dies with process 1 of its PID namespace; only files and control groups
    outlive that, and are removed here.
    """
    with contextlib.suppress(ClusterError):
        send_request(layout.control_socket, ControlRequest(do="stop"))
    kill_supervisor(layout)
    _remove_groups(layout)
    wait_until_free(layout.host_network)
    if not keep_logs:
        _delete_tree(layout.directory)
        return
    for path in layout.directory.iterdir():
        if path.is_dir():
            _delete_tree(path)
        elif path.suffix != ".log":
            path.unlink()


def _delete_tree(directory: Path) -> None:
    """Delete a directory, also what tasks of an ordinary user's cluster left as other users."""
    remove_tree(directory, ignore_errors=True)
    if directory.exists():
        command = [
            "unshare",
            *user_namespace(),
            "rm",
            "-rf",
            "--one-file-system",
            "--",
            str(directory),
        ]
        subprocess.run(command, check=False, capture_output=True)


def _claim_directory(layout: Layout) -> None:
    """Make the directory. Raise Invalid if others can write to it, or have files there.

    Our logs would go where somebody's links lead, and `stop` deletes the directory whole.
    """
    directory = layout.directory
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    owners = {path.lstat().st_uid for path in (directory, *directory.iterdir())}
    if owners | {directory.stat().st_uid} != {os.geteuid()}:
        raise InvalidArgumentError(
            f"{directory}, or what is in it, belongs to another user: {_REMEDY}"
        )
    if directory.stat().st_mode & stat.S_IWOTH:
        raise InvalidArgumentError(f"all users may write to {directory}: {_REMEDY}")
    found = {path.name for path in layout.directory.glob("*")}
    if found and not found & {layout.file.name, layout.supervisor_log.name}:
        raise InvalidArgumentError(
            f"{layout.directory} is not empty, and `hivewire local down` deletes all of it: {_REMEDY}"
        )


def _remove_groups(layout: Layout) -> None:
    tasks = [path.name for node in layout.nodes for path in layout.tasks(node).glob("*")]
    if tasks and os.geteuid() == 0:
        groups = Cgroups.detect()
        for name in tasks:
            groups.remove(name)


def _hold_lock(layout: Layout) -> TextIO:
    """Return the lock file, locked until its last holder has ended.

    Raises:
        ClusterError: another `local up` is under way there.
    """
    layout.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock = layout.forwarder_lock.open("w")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        lock.close()
        raise ClusterError(f"another `local up` is under way in {layout.directory}") from error
    return lock


def _is_running(layout: Layout) -> bool:
    try:
        send_request(layout.control_socket, ControlRequest(do="status"))
    except UnavailableError:
        return False
    except ClusterError:
        return True
    return True


def kill_supervisor(layout: Layout) -> None:
    """Kill the supervisor, and with it every process and namespace of the cluster; files stay."""
    holder = _holder(layout)
    if holder is not None:
        _kill_and_wait(holder)


def spawn_supervisor(layout: Layout) -> int:
    """Start the supervisor, which starts all daemons; return the pid of its `unshare`."""
    command = ["unshare", *NAMESPACE_OPTIONS, *user_namespace()]
    command += [sys.executable, "-P", "-m", "cluster.local.supervisor", str(layout.directory)]
    pid = _spawn(layout, command)
    _pid_file(layout).write_text(f"{pid} {_start_time(pid)}")
    return pid


def _spawn_forwarder(layout: Layout, *held: socket.socket | TextIO) -> None:
    """Start the forwarder; return once nodes reach registries through it."""
    for it in held:
        os.set_inheritable(it.fileno(), True)  # the forwarder holds it from now on, until it ends
    _spawn(layout, [sys.executable, "-P", "-m", "cluster.local.forward", str(layout.directory)])
    deadline = time.monotonic() + FORWARDER_TIMEOUT_S
    while not layout.registry_relay.exists() and time.monotonic() < deadline:
        time.sleep(0.02)


def _spawn(layout: Layout, command: list[str]) -> int:
    """Start a process that outlives this one, with the supervisor's log as its output.

    It takes neither the caller's folder nor its PYTHONPATH and the like: either could hold a
    `cluster.py`, which would run in place of ours, as root where root calls.
    """
    environment = {k: v for k, v in os.environ.items() if not k.startswith("PYTHON")}
    # Some Python builds lack posix_spawn(setsid=True).
    command = ["setsid", "env", "--chdir=/", *command]
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    actions = [
        (os.POSIX_SPAWN_OPEN, 0, "/dev/null", os.O_RDONLY, 0),
        (os.POSIX_SPAWN_OPEN, 1, str(layout.supervisor_log), flags, 0o600),
        (os.POSIX_SPAWN_DUP2, 1, 2),
    ]
    return os.posix_spawnp(command[0], command, environment, file_actions=actions)


def _wait_until_ready(layout: Layout, supervisor: int, progress: Callable[[str], object]) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    shown = 0
    while time.monotonic() < deadline:
        if not _is_alive(supervisor):
            lines = layout.supervisor_log.read_text(errors="replace").splitlines()
            raise ClusterError("\n  ".join(["the supervisor ended:", *lines[-LAST_LINES:]]))
        with contextlib.suppress(UnavailableError):
            response = send_request(layout.control_socket, ControlRequest(do="status"))
            for line in response.progress[shown:]:
                progress(line)
            shown = len(response.progress)
            if response.ready:
                return
        time.sleep(0.05)
    raise ClusterError(f"the cluster was not ready in {START_TIMEOUT_S:.0f} s")


def _pid_file(layout: Layout) -> Path:
    return layout.directory / "supervisor.pid"


def _start_time(pid: int) -> str:
    """Return when a process started, in clock ticks since boot (proc(5), field 22)."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19]


def _holder(layout: Layout) -> int | None:
    """Return the pid of the `unshare` that holds the cluster, if it still runs."""
    try:
        pid, started = _pid_file(layout).read_text().split()
        return int(pid) if _start_time(int(pid)) == started else None
    except (OSError, ValueError):
        return None


def _kill_and_wait(pid: int) -> None:
    """Kill `unshare`; its child, process 1 of the cluster, is killed with it (--kill-child)."""
    inner = _children(pid)
    for victim in [*inner, pid]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(victim, signal.SIGKILL)
    deadline = time.monotonic() + STOP_TIMEOUT_S
    while time.monotonic() < deadline and any(_is_alive(p) for p in [*inner, pid]):
        time.sleep(0.02)


def _children(pid: int) -> list[int]:
    try:
        return [child.pid for child in psutil.Process(pid).children()]
    except psutil.Error:
        return []


def _is_alive(pid: int) -> bool:
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False
