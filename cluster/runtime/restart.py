"""Resets the directory of an exited task, so that the task can start again.

A marker file permits restarts. Permission is withdrawn by deleting the marker, because that also
works on a full disk. All functions block, and can raise OSError.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from cluster.linux.atomic_file import sync_directory
from cluster.runtime import eviction
from cluster.runtime.shim import console, log_format, main

_MARKER = "restartable"


def permit(directory: Path) -> None:
    """Mark a new task as restartable, by creating a marker file in its state `directory`."""
    (directory / _MARKER).touch(0o600)


def is_permitted(directory: Path) -> bool:
    """Return whether the task may start again."""
    return (directory / _MARKER).exists()


def forbid(directory: Path) -> None:
    """Forbid restarts of the task. The change is on disk when this function returns."""
    with contextlib.suppress(FileNotFoundError):
        (directory / _MARKER).unlink()
        sync_directory(directory)


def clear(directory: Path) -> None:
    """Delete an exited task's writable layer and status files, so that it can start again.

    The task's log is kept.
    """
    eviction.remove_layer(directory)  # a volatile overlay cannot be mounted twice
    if not (directory / main.EXIT).exists():
        # After a power loss, the log may end in a partial record that would hide all later ones.
        with contextlib.suppress(FileNotFoundError):
            (directory / log_format.CURRENT).rename(directory / log_format.PREVIOUS)
    for name in (console.SOCKET, main.ALIVE, main.EXIT):
        (directory / name).unlink(missing_ok=True)
