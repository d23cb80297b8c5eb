"""Paths and programs inside a task's root file system, seen from outside of it.

Used on both sides: `prepare` refuses what cannot run, the task's own process finds what to run.
Lean: see `config`; hence os.path and not pathlib.

Invariant: a symbolic link in the root file system never leads out of it. Nothing here holds
against someone who changes the directory at the same time; it is used before the task runs.
"""
# ruff: noqa: PTH110, PTH112, PTH113, PTH115, PTH118

from __future__ import annotations

import os

DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""What Docker gives a container."""
KERNEL_DIRECTORIES = ("/dev", "/proc", "/sys")
"""Provided by the runtime. An image must not control their contents."""
_LINKS_MAX = 40
"""As the kernel (MAXSYMLINKS)."""


class StartError(Exception):
    """The command, directory or user does not exist in this root; the text is for people."""


def is_kernel_path(path: str) -> bool:
    """Return whether `path` is in `KERNEL_DIRECTORIES`, without following symlinks."""
    top = os.path.normpath(f"/{path.lstrip('/')}").split("/")[1]
    return f"/{top}" in KERNEL_DIRECTORIES


def resolve_mount_target(root: str, path: str) -> str:
    """Resolve the target of a mount like `resolve`.

    Raises:
        Unrunnable: If it is the root, or if a symlink redirects it into /proc or onto /dev or /sys.
    """
    found = resolve(root, path)
    inside = found.removeprefix(root) or "/"
    is_protected = inside in ("/", *KERNEL_DIRECTORIES) or inside.startswith("/proc/")
    if is_protected and not is_kernel_path(path):
        raise StartError(f"invalid mount target {path!r}: it resolves to {inside}")
    return found


def resolve(root: str, path: str) -> str:
    """Return the machine's path of `path` inside `root`, following links as if in a chroot.

    What does not exist is taken literally, so the result may not exist. `root`: "" for the
    machine's own.
    """
    pending = path.split("/")[::-1]
    done: list[str] = []
    links = 0
    while pending:
        part = pending.pop()
        if part in ("", "."):
            continue
        if part == "..":
            del done[-1:]
            continue
        here = "/".join([root, *done, part])
        try:
            link = os.readlink(here)
        except OSError:
            done.append(part)
            continue
        links += 1
        if links > _LINKS_MAX:
            raise StartError(f"{path}: too many symbolic links")
        if link.startswith("/"):
            done.clear()
        pending += link.split("/")[::-1]
    return "/".join([root, *done]) or "/"


def find_command(root: str, command: str, *, search_path: str, working_directory: str) -> str:
    """Return the path, inside `root`, of the program that `command` names.

    Raises:
        Unrunnable: there is none, or it may not be executed; the text is runc's.
    """
    if "/" in command:
        return _check_program(root, os.path.join(working_directory, command), command)
    for directory in search_path.split(":"):
        candidate = os.path.join(working_directory, directory, command)
        found = resolve(root, candidate)
        if os.path.isfile(found) and os.access(found, os.X_OK):
            return candidate
    raise StartError(f'exec: "{command}": executable file not found in $PATH')


def check_directory(root: str, path: str) -> None:
    """Check that a task can start in directory `path` of `root`.

    Raises:
        Unrunnable: it is no directory.
    """
    if not os.path.isdir(resolve(root, path)):
        raise StartError(f'working directory "{path}": no such directory')


def _check_program(root: str, path: str, command: str) -> str:
    found = resolve(root, path)
    if not os.path.exists(found):
        text = f'exec: "{command}": stat {path}: no such file or directory'
        relative = "" if command.startswith("/") else "; `--workdir` says where a task starts"
        raise StartError(text + relative)
    if os.path.isdir(found):
        raise StartError(f'exec: "{command}": is a directory')
    if not os.access(found, os.X_OK):
        raise StartError(f'exec: "{command}": permission denied')
    return path
