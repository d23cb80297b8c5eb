"""Writes scheduled backups on a manager and deletes the oldest ones."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path

from cluster.linux.atomic_file import write_private
from cluster.model.errors import ClusterError
from cluster.node.storage.config import BackupPlan

logger = logging.getLogger(__name__)

RETRY_S = 60.0
"""Delay before a failed backup is retried."""
_PATTERN = "hivewire-*.backup"


async def keep_backups(
    plan: BackupPlan, make: Callable[[], Awaitable[bytes]], clock: Callable[[], float]
) -> None:
    """Write a backup whenever the newest file is older than the interval, until canceled.

    Args:
        plan: Directory, interval and number of backups to keep.
        make: Returns the content of an encrypted backup file.
        clock: Returns the Unix time in seconds.
    """
    while True:
        wait_s = plan.every_s - (clock() - _newest_at(plan.directory))
        if wait_s <= 0:
            try:
                path = plan.directory / name_of(clock())
                write_private(path, await make())
                for old in _files(plan.directory)[: -plan.kept]:
                    old.unlink(missing_ok=True)
                logger.info("backup written: path=%s", path)
                continue
            except (ClusterError, OSError) as error:
                logger.warning("failed to write backup, retrying: error=%s", error)
                wait_s = RETRY_S
        await asyncio.sleep(min(wait_s, plan.every_s))


def name_of(now: float) -> str:
    """Return the file name of a backup taken at Unix time `now`. Names sort chronologically."""
    return f"hivewire-{datetime.fromtimestamp(now, UTC):%Y-%m-%dT%H-%M-%SZ}.backup"


def _files(directory: Path) -> list[Path]:
    return sorted(directory.glob(_PATTERN))


def _newest_at(directory: Path) -> float:
    files = _files(directory)
    return files[-1].stat().st_mtime if files else 0.0
