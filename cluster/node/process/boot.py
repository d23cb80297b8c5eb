"""Identifies the current boot, so that a reboot can be distinguished from a daemon restart."""

from __future__ import annotations

import secrets
from pathlib import Path

from cluster.linux.atomic_file import write_private

_KERNEL_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_MARKER = "boot-id"


def boot_id(run_root: Path) -> str:
    """Return an ID that changes when the kernel restarts or `run_root` is cleared.

    Both are needed: a system container reboots without its kernel, and a run root may be on a disk.

    Raises:
        OSError: If the marker file cannot be created.
    """
    marker = run_root / _MARKER
    if not marker.exists():
        write_private(marker, secrets.token_hex(16).encode())
    return f"{_KERNEL_BOOT_ID.read_text().strip()}/{marker.read_text()}"
