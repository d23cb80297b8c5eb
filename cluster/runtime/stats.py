"""Lists the processes of a task and measures their resource usage, from /proc.

Works for all kinds of task, with or without cgroups. Each call scans all processes of the host, so
call it in a thread.

A task consists of the processes in its shim's PID namespace or, for a container, in the namespaces
nested in it. This includes exec processes.
"""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

COMMAND_BYTES_MAX = 8192
"""Size at which command lines are truncated. A task can make each one several MiB long."""
PROC = Path("/proc")


@dataclass(frozen=True, slots=True)
class Process:
    """A process of a task, as listed by `docker top`."""

    pid: int
    """PID as seen from the daemon, not from inside the task."""
    parent: int
    uid: int
    started_at: float
    """Start time, in Unix seconds."""
    user_s: float
    """CPU time in user mode, including that of exited children."""
    system_s: float
    command: str
    """The command line, or the process name in brackets if the command line is empty."""


@dataclass(frozen=True, slots=True)
class Traffic:
    """Traffic counters of one network interface."""

    received_bytes: int
    received_packets: int
    sent_bytes: int
    sent_packets: int


@dataclass(frozen=True, slots=True)
class TaskUsage:
    """Current memory use and process count of a task, and its cumulative CPU time and traffic."""

    user_s: float
    system_s: float
    memory_bytes: int
    """Proportional set size (PSS), which divides shared pages among processes; see proc(5)."""
    processes: int
    traffic: Mapping[str, Traffic]


def processes_of(shim: int) -> Sequence[Process]:
    """Return a task's processes, sorted by PID. `shim` is the PID of the task's supervisor."""
    children, namespaces = _read_tree()
    own = namespaces.get(shim)
    if own is None:
        return []
    below = [shim]
    for pid in below:  # the list grows during the loop
        below += children.get(pid, [])
    containers = {namespaces[pid] for pid in below} - {own}
    requested = containers or {own}
    found = (_read(pid) for pid, space in sorted(namespaces.items()) if space in requested)
    return [process for process in found if process and process.pid != shim]


def command_pid(shim: int, record: Path) -> int:
    """Return the PID of a task's command as seen from the daemon, or 0 if it is not running.

    Args:
        shim: The PID of the task's supervisor, or 0.
        record: The file that holds the command's PID in the supervisor's PID namespace.
    """
    if not shim:
        return 0
    with contextlib.suppress(OSError, psutil.Error):
        inner, depth = record.read_bytes(), len(_nested_pids(shim))
        for child in psutil.Process(shim).children():
            with contextlib.suppress(OSError):  # an orphan that has just been reaped
                if _nested_pids(child.pid)[depth - 1 : depth] == [inner]:
                    return child.pid
    return 0


def _nested_pids(pid: int) -> list[bytes]:
    """Return a process's PID in each of its PID namespaces, outermost first."""
    status = (PROC / f"{pid}/status").read_bytes()  # newlines in the process name are escaped
    return status.partition(b"\nNSpid:")[2].partition(b"\n")[0].split()


def usage_of(shim: int) -> TaskUsage:
    """Return a task's resource usage. `shim` is the PID of the task's supervisor process."""
    found = processes_of(shim)
    ended = _read(shim, own_time=False)
    counted = [*found, *([ended] if ended else [])]
    return TaskUsage(
        user_s=sum(process.user_s for process in counted),
        system_s=sum(process.system_s for process in counted),
        memory_bytes=sum(_memory_bytes(process.pid) for process in found),
        processes=len(found),
        traffic=_traffic(found[0].pid) if found else {},
    )


def host_cpu_s() -> float:
    """Return the total time of all CPUs of the host since boot, including idle time."""
    times = psutil.cpu_times()
    return sum(times) - times.guest - times.guest_nice  # also included in `user` and `nice`


def _read_tree() -> tuple[Mapping[int, list[int]], dict[int, str]]:
    """Return the children and the PID namespace of every process, each by PID."""
    children, namespaces = defaultdict[int, list[int]](list), dict[int, str]()
    for pid in psutil.pids():
        with contextlib.suppress(OSError):  # the process has exited, or access is denied
            # psutil's `ppid` reads this file three times, and this loop visits the whole host.
            # The process name comes before the last ")" and can contain any character.
            parent = int((PROC / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
            namespaces[pid] = os.readlink(f"{PROC}/{pid}/ns/pid")  # noqa: PTH115
            children[parent].append(pid)
    return children, namespaces


def _read(pid: int, *, own_time: bool = True) -> Process | None:
    """Read a process, or return None if it has exited.

    Without `own_time`, only the CPU time of its exited children is counted.
    """
    path = PROC / str(pid)
    try:
        process = psutil.Process(pid)
        with process.oneshot():
            parent, started_at, cpu = process.ppid(), process.create_time(), process.cpu_times()
        # The task controls these values. psutil's `cmdline` and `name` read without a size limit,
        # and its `uids` can be forged with a process name that contains "Uid:".
        with (path / "cmdline").open("rb") as file:
            arguments = file.read(COMMAND_BYTES_MAX).rstrip(b"\0").replace(b"\0", b" ")
        name = (path / "comm").read_text(errors="replace").strip()
        uid = path.stat().st_uid
    except (OSError, psutil.Error):
        return None
    return Process(
        pid=pid,
        parent=parent,
        uid=uid,
        started_at=started_at,
        user_s=cpu.user * own_time + cpu.children_user,
        system_s=cpu.system * own_time + cpu.children_system,
        command=arguments.decode(errors="replace") or f"[{name}]",
    )


def _memory_bytes(pid: int) -> int:
    """Return the PSS of a process, its RSS if reading the PSS is denied, or 0 if it has exited."""
    with contextlib.suppress(OSError, psutil.Error):
        return int(psutil.Process(pid).memory_full_info().pss)
    with contextlib.suppress(OSError, psutil.Error):
        return int(psutil.Process(pid).memory_info().rss)
    return 0


def _traffic(pid: int) -> dict[str, Traffic]:
    """Return the traffic of every interface but `lo` in a process's network namespace."""
    try:
        lines = (PROC / str(pid) / "net/dev").read_text().splitlines()[2:]
    except OSError:
        return {}
    found: dict[str, Traffic] = {}
    for line in lines:
        name, _, counts = line.partition(":")
        numbers = [int(number) for number in counts.split()]
        if name.strip() != "lo":
            found[name.strip()] = Traffic(numbers[0], numbers[1], numbers[8], numbers[9])
    return found
