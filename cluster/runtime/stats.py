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

COMMAND_BYTES_MAX = 8192
"""A task can give each of its processes a command line of several MiB."""
PROC = Path("/proc")
TICKS = os.sysconf("SC_CLK_TCK")
"""Of processor time, per second."""
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_KIB = 1024
_PROCESSOR_STATES = 9
"""Of the first line of /proc/stat: what follows is guests' time, which counts as their hosts'."""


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
class Usage:
    """What a task uses, and has used since its start."""

    user_s: float
    system_s: float
    memory_bytes: int
    """Pages that several processes share count for each by its part (PSS, proc(5))."""
    processes: int
    traffic: Mapping[str, Traffic]


def processes_of(supervisor: int) -> Sequence[Process]:
    """Return the processes of the task whose supervisor is `supervisor`, by pid."""
    children, namespaces = _read_tree()
    own = namespaces.get(supervisor)
    if own is None:
        return []
    below = [supervisor]
    for pid in below:  # grows meanwhile
        below += children.get(pid, [])
    containers = {namespaces[pid] for pid in below} - {own}
    wanted = containers or {own}
    found = (_read(pid) for pid, space in sorted(namespaces.items()) if space in wanted)
    return [process for process in found if process and process.pid != supervisor]


def usage_of(supervisor: int) -> Usage:
    """Return what the task whose supervisor is `supervisor` uses."""
    found = processes_of(supervisor)
    ended = _read(supervisor, own_time=False)
    counted = [*found, *([ended] if ended else [])]
    return Usage(
        user_s=sum(process.user_s for process in counted),
        system_s=sum(process.system_s for process in counted),
        memory_bytes=sum(_memory_bytes(process.pid) for process in found),
        processes=len(found),
        traffic=_traffic(found[0].pid) if found else {},
    )


def machine_s() -> float:
    """Return the time that all processors of this machine have been there, idle or not."""
    counts = (PROC / "stat").read_text().split("\n", 1)[0].split()[1:_PROCESSOR_STATES]
    return sum(map(int, counts)) / TICKS


def _read_tree() -> tuple[Mapping[int, list[int]], dict[int, str]]:
    """Return every process's children, and its pid namespace."""
    children, namespaces = defaultdict[int, list[int]](list), dict[int, str]()
    for name in os.listdir(PROC):  # noqa: PTH208  (half the time)
        if name.isdecimal():
            with contextlib.suppress(OSError):  # it has ended, or is not ours to look at
                parent = int(_stat(int(name))[1])
                namespaces[int(name)] = os.readlink(f"{PROC}/{name}/ns/pid")  # noqa: PTH115
                children[parent].append(int(name))
    return children, namespaces


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat from the third on: the second may hold anything."""
    return (PROC / str(pid) / "stat").read_text(errors="replace").rpartition(")")[2].split()


def _read(pid: int, *, own_time: bool = True) -> Process | None:
    """Return a process; None: it has ended. own_time: else only that of its ended children."""
    path = PROC / str(pid)
    try:
        fields = _stat(pid)
        with (path / "cmdline").open("rb") as file:
            arguments = file.read(COMMAND_BYTES_MAX).rstrip(b"\0").replace(b"\0", b" ")
        name = (path / "comm").read_text(errors="replace").strip()
        uid = path.stat().st_uid
    except OSError:
        return None
    user, system, children_user, children_system = map(int, fields[11:15])
    return Process(
        pid=pid,
        parent=int(fields[1]),
        uid=uid,
        started_at=_boot_time() + int(fields[19]) / TICKS,
        user_s=(user * own_time + children_user) / TICKS,
        system_s=(system * own_time + children_system) / TICKS,
        command=arguments.decode(errors="replace") or f"[{name}]",
    )


def _boot_time() -> int:
    for line in (PROC / "stat").read_text().splitlines():
        if line.startswith("btime "):
            return int(line.split()[1])
    return 0


def _memory_bytes(pid: int) -> int:
    path = PROC / str(pid)
    with contextlib.suppress(OSError):
        for line in (path / "smaps_rollup").read_text().splitlines():
            if line.startswith("Pss:"):
                return int(line.split()[1]) * _KIB
    with contextlib.suppress(OSError):  # no permission for the first: all that it has in memory
        return int((path / "statm").read_text().split()[1]) * _PAGE_BYTES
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
