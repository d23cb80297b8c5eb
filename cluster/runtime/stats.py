"""The processes of a task, and what they use, as the kernel tells in /proc.

Works for processes and containers, with control groups and without. Reading takes a millisecond
for each few dozen processes of the machine: call it in a thread.

A task's processes are those of its supervisor's pid namespace, or of the namespaces below it where
the task is a container; commands that were added later (`Runtime.execute`) are among them.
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
"""A task can give each of its processes a command line of several MiB."""
PROC = Path("/proc")


@dataclass(frozen=True, slots=True)
class Process:
    """One process; times in seconds."""

    pid: int
    """On this node."""
    parent: int
    uid: int
    started_at: float
    """Unix time."""
    user_s: float
    """Processor time, that of ended children included."""
    system_s: float
    command: str
    """Its arguments, or its name in brackets."""


@dataclass(frozen=True, slots=True)
class Traffic:
    """What passed one network interface."""

    received_bytes: int
    received_packets: int
    sent_bytes: int
    sent_packets: int


@dataclass(frozen=True, slots=True)
class TaskUsage:
    """What a task uses, and has used since its start."""

    user_s: float
    system_s: float
    memory_bytes: int
    """Pages that several processes share count for each by its part (PSS, proc(5))."""
    processes: int
    traffic: Mapping[str, Traffic]


def processes_of(shim: int) -> Sequence[Process]:
    """Return the processes of the task whose supervisor is `shim`, by pid."""
    children, namespaces = _read_tree()
    own = namespaces.get(shim)
    if own is None:
        return []
    below = [shim]
    for pid in below:  # grows meanwhile
        below += children.get(pid, [])
    containers = {namespaces[pid] for pid in below} - {own}
    requested = containers or {own}
    found = (_read(pid) for pid, space in sorted(namespaces.items()) if space in requested)
    return [process for process in found if process and process.pid != shim]


def usage_of(shim: int) -> TaskUsage:
    """Return what the task whose supervisor is `shim` uses."""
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
    """Return the time that all processors of this machine have been there, idle or not."""
    times = psutil.cpu_times()
    return sum(times) - times.guest - times.guest_nice  # also included in `user` and `nice`


def _read_tree() -> tuple[Mapping[int, list[int]], dict[int, str]]:
    """Return every process's children, and its pid namespace."""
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
    """Return a process; None: it has ended. own_time: else only that of its ended children."""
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
