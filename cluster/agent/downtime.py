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
"""Longest agent downtime after which it may restart its saved tasks without a manager.

The managers reserve the IP addresses of an unreachable node's tasks for a day, and may then reuse
them. This limit is well below that, so a restarted task still owns its addresses.
"""
RECORD_INTERVAL_S = 60.0
_FILE = "last-alive"


def was_brief(directory: Path, now: float) -> bool:
    """Return whether the agent was down for at most `DOWNTIME_S_MAX`; False if that is unknown.

    Args:
        directory: The directory in which `record_uptime` stored when the agent last ran.
        now: Unix time in seconds.
    """
    try:
        downtime_s = now - (directory / _FILE).stat().st_mtime
    except OSError:
        return False
    return -RECORD_INTERVAL_S <= downtime_s <= DOWNTIME_S_MAX


async def record_uptime(directory: Path, now: Callable[[], float]) -> None:
    """Periodically store the Unix time in a file in `directory`, until canceled.

    The next agent reads that file to calculate how long the agent was down.
    """
    while True:
        with contextlib.suppress(OSError):  # an old record only prevents restarts
            await asyncio.to_thread(_record, directory / _FILE, now())
        await asyncio.sleep(RECORD_INTERVAL_S)


def _record(path: Path, now: float) -> None:
    path.touch(0o600)
    os.utime(path, (now, now))
