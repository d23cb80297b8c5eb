"""Keeps a manager on this node, which stops alone: agent, names and data plane go on without it.

A manager whose disk is full, or refuses it otherwise, must not vote on: another one has to lead. So
it is stopped, and a new one begins with what is on the disk once that takes data again. One whose
vote was taken back begins anew, with nothing.

Invariant: there are never two managers at a time; of the old one nothing is being written any more
when the next one reads.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from pathlib import Path

from cluster.aio.task_group import TaskGroup, causes
from cluster.consensus.errors import StorageError, VoterRemovedError
from cluster.node.manager.runner import Manager
from cluster.node.storage.bootstrap import delete_manager_state

logger = logging.getLogger(__name__)

RETRY_S = 5.0
"""Between two looks at a disk that has refused the manager."""
FREE_BYTES_MIN = 1024 * 1024
"""What the disk must take first: with less, the manager would stop again soon, and its elections
disturb the others."""
_PROBE_FILE = "room"


class ManagerSupervisor:
    """This node's part as a manager. `run` it."""

    def __init__(self, new_manager: Callable[[], Manager], data_root: Path) -> None:
        """Get ready.

        Args:
            new_manager: makes one from what is on the disk; raises StorageFailure or OSError.
            data_root: what must take data before a manager that has stopped is back.
        """
        self._new_manager = new_manager
        self._data_root = data_root
        self.manager: Manager | None = None
        """None: it has not begun yet, or has stopped."""
        self.error = ""
        """Why it has stopped, for people; empty: it has not."""
        self.started = asyncio.Event()
        """Set when `manager` or `error` is there."""
        self.ready = asyncio.Event()
        """Set once a manager had a vote."""

    async def run(self) -> None:
        """Manage whenever the disk allows it, until cancelled."""
        while True:
            can_begin = False
            try:
                self.manager = self._new_manager()
                self.started.set()
                await self._run(self.manager)
            except* VoterRemovedError as removal:
                logger.info("%s; beginning anew", causes(removal)[0])
                delete_manager_state(self._data_root)
                can_begin = True
            except* (StorageError, OSError) as failures:
                self._record_failure(causes(failures))
            finally:
                self.manager = None
            self.started.set()
            while not can_begin:
                await asyncio.sleep(RETRY_S)
                can_begin = await asyncio.to_thread(has_free_space, self._data_root)

    async def _run(self, manager: Manager) -> None:
        async with TaskGroup() as group:
            group.create_task(manager.run())
            await manager.ready.wait()
            if self.error:
                logger.info("the manager of this node is back")
            self.error = ""
            self.ready.set()

    def _record_failure(self, failures: list[BaseException]) -> None:
        error = (
            f"the manager of this node has stopped: {'; '.join(map(str, failures))}; its tasks go "
            "on, and it is back by itself once its disk takes data"
        )
        if error != self.error:
            logger.error("%s", error)
        self.error = error


def has_free_space(directory: Path) -> bool:
    """Return whether a directory's disk takes `FREE_BYTES_MIN`; waits for it."""
    path = directory / _PROBE_FILE
    try:
        with path.open("wb", buffering=0) as file:
            if file.write(bytes(FREE_BYTES_MIN)) < FREE_BYTES_MIN:
                return False
            os.fsync(file.fileno())
    except OSError:
        return False
    finally:
        path.unlink(missing_ok=True)
    return True
