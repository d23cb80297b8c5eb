"""Mounts what a task asks for: volumes, directories of the machine, memory.

Used by `mounts` (processes) and `bundle` (containers) in the task's own mount namespace. Lean: see
`config`; hence os.path and not pathlib.

Each mount is first made at a place of its own, and from there bound to where the task sees it. So
it is complete, and the node's own files are covered in it, before the task can look at it.

Invariants: sources are what the daemon has checked: a link that somebody put into one since then
stops the start. The machine's devices stay closed.
"""
# ruff: noqa: PTH103, PTH120

from __future__ import annotations

import os
import stat

from cluster.linux import syscalls
from cluster.linux.syscalls import MS_PRIVATE, MS_REC
from cluster.runtime.shim.config import Mounts
from cluster.runtime.shim.layers import RESTRICTED_FLAGS, bind_device, hide

RSLAVE = "rslave"
"""Option: what the machine mounts later appears, too."""
_DEVICES = "/dev"
SAFE_DEVICES = tuple(
    f"{_DEVICES}/{name}" for name in ("null", "zero", "full", "random", "urandom", "tty")
)
"""Those of the machine that every task may open."""


def stage(mounts: Mounts, directory: str) -> list[str]:
    """Make every mount at a place in `directory`; return the places in the same order.

    Options are words between commas. `ro`: read-only. Of a source, `rbind`: with all that is
    mounted below it, and FOLLOWS. Without a source they are the size and mode of new memory.
    """
    places: list[str] = []
    for number, (_, source, words, *hidden) in enumerate(mounts):
        place = f"{directory}/{number}"
        options = words.split(",")
        if source:
            _bind(source, place, options, hidden)
        else:
            os.makedirs(place, exist_ok=True)
            data = ",".join(option for option in options if option != "ro")
            syscalls.mount("tmpfs", place, "tmpfs", RESTRICTED_FLAGS, data)
        if "ro" in options or source in SAFE_DEVICES:
            syscalls.make_read_only(place)
        places.append(place)
    return places


def _bind(source: str, place: str, options: list[str], hidden: list[str]) -> None:
    opened = syscalls.open_without_links(source)
    try:
        make_mount_point(place, is_directory=stat.S_ISDIR(os.fstat(opened).st_mode))
        syscalls.mount_copy(opened, place, is_recursive="rbind" in options)
    finally:
        os.close(opened)
    if RSLAVE not in options:
        syscalls.mount("none", place, "", MS_REC | MS_PRIVATE)
    for path in hidden:
        hide(place + path)
    if source not in SAFE_DEVICES:
        syscalls.make_nodev(place)
    if source == _DEVICES:
        for device in filter(os.path.exists, SAFE_DEVICES):
            bind_device(device, place + device.removeprefix(source))


def make_mount_point(path: str, *, is_directory: bool) -> None:
    """Make an empty directory or file, with all above it."""
    os.makedirs(path if is_directory else os.path.dirname(path), exist_ok=True)
    if not is_directory:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
