"""Puts a task's secrets and configs on a file system in memory, from where they are bound.

Secrets below `SECRETS` have their own directory there, `SECRETS_SUBDIRECTORY`: containers see it whole.

Used in the mount namespace of one task, which they end with. Lean: see `config`; hence os.path and
not pathlib.

Invariants: the content is never on a disk; nobody can change it, root in the task included.
"""
# ruff: noqa: PTH103, PTH120

from __future__ import annotations

import os

from cluster.linux import syscalls
from cluster.linux.syscalls import MS_RDONLY, MS_REMOUNT
from cluster.runtime.shim.config import TaskFiles
from cluster.runtime.shim.layers import RESTRICTED_FLAGS, try_mount
from cluster.runtime.shim.rootfs import StartError

SECRETS = "/run/secrets"
SECRETS_SUBDIRECTORY = "secrets"
_OPTIONS = "mode=0755,size=256m"
"""As launch parameters allow less than that, the size only stops what is no task."""


def staged_path(path: str, number: int) -> str:
    """Return where `stage` puts the file that is the task's `number`th, below its directory."""
    if path.startswith(f"{SECRETS}/"):
        return SECRETS_SUBDIRECTORY + path.removeprefix(SECRETS)
    return str(number)


def stage(files: TaskFiles, directory: str) -> list[str]:
    """Mount a read-only tmpfs with the files on `directory`; return where each one is, in order.

    Raises:
        Unrunnable: a file's owner does not exist in this user namespace.
    """
    os.makedirs(directory, exist_ok=True)
    # Linux before 6.4, and any in a user namespace, cannot keep a tmpfs out of the swap space.
    if not try_mount("tmpfs", directory, "tmpfs", RESTRICTED_FLAGS, f"{_OPTIONS},noswap"):
        syscalls.mount("tmpfs", directory, "tmpfs", RESTRICTED_FLAGS, _OPTIONS)
    kept: list[str] = []
    mask = os.umask(0o022)  # every user of the task may look for its files
    for number, (path, content, uid, gid, mode) in enumerate(files):
        kept.append(f"{directory}/{staged_path(path, number)}")
        os.makedirs(os.path.dirname(kept[-1]), exist_ok=True)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        with os.fdopen(os.open(kept[-1], flags, 0o600), "wb") as file:
            file.write(content)
            try:
                os.fchown(file.fileno(), uid, gid)
            except OSError:
                text = f"{path} cannot belong to {uid}:{gid}: this node has no such user or group"
                raise StartError(text) from None
            os.fchmod(file.fileno(), mode)
    os.umask(mask)
    syscalls.mount("tmpfs", directory, "", MS_REMOUNT | MS_RDONLY | RESTRICTED_FLAGS, _OPTIONS)
    return kept
