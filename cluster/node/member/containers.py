"""Starts the stopped containers with `--restart always` once, when the daemon starts.

That is the only difference between `always` and `unless-stopped`, as in Docker. A stopped container
has given up its addresses and ports, so this needs a manager.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable

from cluster.control.standalone import RunContainer
from cluster.model.errors import ClusterError, UnavailableError
from cluster.model.standalone import RestartMode
from cluster.model.task import Task, is_ended

logger = logging.getLogger(__name__)

RETRY_S = 2.0
"""Delay before asking again while no manager is available."""


async def start_stopped(
    tasks: Iterable[Task], request: Callable[[RunContainer], Awaitable[None]]
) -> None:
    """Request a new run for each stopped container with the restart policy `always`.

    Args:
        tasks: The node's tasks as the previous daemon left them.
        request: Sends a request to the managers. They ignore it if the run is no longer current.
    """
    for task in tasks:
        is_always = task.container and task.container.restart.mode is RestartMode.ALWAYS
        while is_always and is_ended(task.status.state):
            try:
                await request(RunContainer(task.id, task.status.run))
            except UnavailableError:
                await asyncio.sleep(RETRY_S)
                continue
            except ClusterError as error:
                logger.warning("failed to start container: task=%s error=%s", task.id, error)
            break
