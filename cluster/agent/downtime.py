"""Measures the agent's downtime, to decide whether its saved assignment is still usable.

The time is stored as the mtime of an empty file, which can be updated on a full disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable
from pathlib import Path

DOWNTIME_S_MAX = 3600.0
"""Longest downtime that counts as brief. Managers reserve a lost node's task addresses for a day.
"""
RECORD_INTERVAL_S = 60.0
_FILE = "last-alive"


def was_brief(directory: Path, now: float) -> bool:
    """Return whether an agent is known to have run within `DOWNTIME_S_MAX` of Unix time `now`."""
    try:
        downtime_s = now - (directory / _FILE).stat().st_mtime
    except OSError:
        return False
    return -RECORD_INTERVAL_S <= downtime_s <= DOWNTIME_S_MAX


async def record_uptime(directory: Path, now: Callable[[], float]) -> None:
    """Record the current Unix time periodically, until canceled."""
    while True:
        with contextlib.suppress(OSError):  # an old record only prevents restarts
            await asyncio.to_thread(_record, directory / _FILE, now())
        await asyncio.sleep(RECORD_INTERVAL_S)


def _record(path: Path, now: float) -> None:
    path.touch(0o600)
    os.utime(path, (now, now))
