"""Withholds traffic from a task that has started, until it listens on its ports.

`listener_watch` observes the ports from then on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Set as AbstractSet
from dataclasses import replace

from cluster.agent.tasks.local_task import LocalTask, Port, TaskContext, closed_ports
from cluster.agent.tasks.ready_watch import ReadyWatch
from cluster.model.task import NOT_LISTENING, Health, is_standalone, is_unhealthy
from cluster.model.thresholds import OPENING_TIMEOUT_S

OTHER_PORTS_S = 1.0
"""Maximum wait for a new task to open its remaining ports, once it listens on one.

The task then receives traffic anyway, because it may never open the other ports.
"""
UNDECLARED_S = 1.0
"""Maximum wait for a new task to listen on a port, if its service declares no ports.

The task then receives traffic anyway. The wait is short, because it may never listen at all.
"""
OPENING_POLL_S = (0.02, 0.5)
"""Initial and maximum interval for polling a task's listening ports."""


async def await_open_ports(context: TaskContext, local: LocalTask, ready: ReadyWatch) -> None:
    """Withhold traffic until the task listens on its ports, or until a timeout.

    For a replica, the wait only begins once it has passed its health check. It ends with the first
    readiness check, whatever its result, so that an update stops no old task before that.
    """
    clock = asyncio.get_running_loop().time
    missing = declared = context.declared_ports(local.task.id)
    pause_s, pause_s_max = OPENING_POLL_S
    # A task that restarted in place is RUNNING before its first health check.
    passing = tuple(Health) if is_standalone(local.task) else (Health.NONE, Health.HEALTHY)
    while local.has_process and local.health.health not in passing:  # noqa: ASYNC110
        await asyncio.sleep(pause_s_max)
    deadline = clock() + (OPENING_TIMEOUT_S if declared else UNDECLARED_S)
    while local.has_process and clock() < deadline:
        found = await context.network.open_ports(local.task.id)
        if found is None:
            missing = set[tuple[str, int]]()
            break
        missing = declared - found
        listens = any(port in declared or port[0] == "tcp" for port in found)
        if not missing and (declared or listens):
            break
        if listens:
            deadline = min(deadline, clock() + OTHER_PORTS_S)
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, pause_s_max)
    if local.has_process:
        ready.start()
        await ready.wait_for_result()
    if local.has_process and not local.is_draining:
        message = _opened_message(local, declared, missing)
        local.status = replace(local.status, is_opening=False, message=message)
        context.changed(local.task.id)


def _opened_message(
    local: LocalTask, declared: AbstractSet[Port], missing: AbstractSet[Port]
) -> str:
    """Return the status message of a task whose wait for its ports has ended.

    Args:
        local: The task.
        declared: The target ports of its service.
        missing: Those that are not open.
    """
    if is_unhealthy(local.status):
        return local.status.message
    if not missing:
        return "started"
    is_unreachable = missing == declared and not is_standalone(local.task)
    if is_unreachable and (closed := closed_ports(local, missing, found=frozenset())):
        return NOT_LISTENING + closed  # until `ListenerWatch` says so, it would seem to serve
    closed = ", ".join(f"{number}/{protocol}" for protocol, number in sorted(missing))
    return f"started, but nothing listens on {closed}"
