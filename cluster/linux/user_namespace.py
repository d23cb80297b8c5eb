"""What an ordinary user may do on this machine."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

_FIRST_PORT = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")


def user_namespace() -> list[str]:
    """Return the options of `unshare` by which an ordinary user becomes root; root needs none.

    With the further users that /etc/subuid gives, where newuidmap is there to map them: most images
    change from root to a user of their own.
    """
    if os.geteuid() == 0:
        return []
    alone = ["--user", "--map-root-user"]
    tried = subprocess.run(
        ["unshare", *alone, "--map-auto", "true"], check=False, capture_output=True
    )
    return alone if tried.returncode else [*alone, "--map-auto"]


def lowest_port() -> int:
    """Return the lowest port that this user may listen on (ip(7), ip_unprivileged_port_start)."""
    if os.geteuid() == 0:
        return 1
    return max(1, int(_FIRST_PORT.read_text()))
