"""Finds the running replicas that do not listen, so that load balancers pass them over.

Only a service's target ports are watched. Without any, a replica must keep some port open once it
has had one for two rounds. Sockets on loopback do not count, because no client reaches them.

A round looks up only the sockets that were found before. It lists all sockets of a task if one is
missing or a target port is closed, while a new task has none, and once a minute.

Invariants: no task is restarted. The ports that a task has opened and the result are saved, so both
survive a restart of the daemon.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace

from msgspec import structs

from cluster.agent.endpoints.dual_stack import EPHEMERAL_PORT_MIN
from cluster.agent.tasks.local_task import LocalTask, Port, closed_ports
from cluster.agent.tasks.table import TaskTable
from cluster.endpoint_records.records import Phase
from cluster.model.ids import TaskId
from cluster.model.task import NOT_LISTENING, is_not_listening, is_standalone
from cluster.runtime.capabilities import NET_ADMIN, granted_capabilities
from dataplane.driver import Driver, Listener

logger = logging.getLogger(__name__)

ROUND_S, ROUND_S_MAX = 3.0, 10.0
_PAUSE_FACTOR = 20
"""Ratio of the pause to the duration of a slow round, as when tasks have thousands of sockets."""
MISSES = 2
"""Consecutive misses after which a replica is passed over. A server may rebind when it reloads."""
_FIRST_ROUNDS, _LIST_EVERY = 10, 20
"""The rounds in which all sockets of a task are listed, to find ports that it opens late."""


@dataclass(slots=True)
class _Watch:
    rounds: int = 0
    misses: int = 0
    is_partial: bool = False
    """Whether only some of the declared ports are open."""
    sockets: Collection[Listener] = ()
    """The result of `watched_sockets` in the last listing."""


def watched_sockets(found: Iterable[Listener], declared: AbstractSet[Port]) -> dict[Port, Listener]:
    """Return one reachable socket for each open declared port, or any one if none is declared."""
    sockets = {(it.protocol, it.port): it for it in found if not it.address.is_loopback}
    if declared:
        return {port: it for port, it in sockets.items() if port in declared}
    servers = sorted(it for it in sockets if it[0] != "udp" or it[1] < EPHEMERAL_PORT_MIN)
    return {port: sockets[port] for port in servers[:1]}


def _listening(
    local: LocalTask, declared: AbstractSet[Port], found: AbstractSet[Port]
) -> tuple[Port, ...]:
    """Return `ProcessHistory.listening` for a task whose status is up to date."""
    opened = set(local.history.opened)
    is_reported = is_not_listening(local.status)
    if not declared:
        return () if is_reported else local.history.opened
    ports = set(found) if is_reported else opened & declared
    if ports and NET_ADMIN in granted_capabilities(local.task.spec.options):
        ports |= declared - opened
    return () if ports == declared else tuple(sorted(ports))


class ListenerWatch:
    """Keeps the status of each replica on this node up to date with its listening sockets."""

    def __init__(self, tasks: TaskTable, driver: Driver, changed: Callable[[TaskId], None]) -> None:
        """Create the watch. `changed` is `TaskContext.changed`."""
        self._tasks = tasks
        self._driver = driver
        self._changed = changed
        self._watches: dict[str, _Watch] = {}

    async def run(self) -> None:
        """Check the replicas until canceled."""
        clock = asyncio.get_running_loop().time
        while True:
            started = clock()
            await self._run_round()
            pause_s = _PAUSE_FACTOR * (clock() - started)
            await asyncio.sleep(min(max(ROUND_S, pause_s), ROUND_S_MAX))

    async def _run_round(self) -> None:
        tasks: dict[str, LocalTask] = {
            key: runner.local
            for key, runner in self._tasks.runners.items()
            if _is_watched(runner.local)
        }
        self._watches = {key: self._watches.get(key) or _Watch() for key in tasks}
        expected: dict[str, Collection[Listener]] = {}
        for key, watch in self._watches.items():
            watch.rounds += 1
            may_open = watch.is_partial or (watch.rounds <= _FIRST_ROUNDS and not watch.sockets)
            is_unconfirmed = watch.sockets and not tasks[key].history.opened
            if watch.misses or may_open or is_unconfirmed or not watch.rounds % _LIST_EVERY:
                expected[key] = ()
            elif watch.sockets:
                expected[key] = watch.sockets
        if expected:
            listed = await asyncio.to_thread(self._driver.changed_listeners, expected)
            for key, found in listed.items():
                if _is_watched(tasks[key]):
                    self._update(tasks[key], self._watches[key], found)
                await asyncio.sleep(0)

    def _update(self, local: LocalTask, watch: _Watch, found: Iterable[Listener]) -> None:
        key, status, history = local.task.id, local.status, local.history
        declared = self._tasks.declared_ports(key)
        sockets = watched_sockets(found, declared)
        # A client may briefly have a socket that looks like a server's, as for active FTP or DNS.
        is_lasting = any(it in watch.sockets for it in sockets.values())
        if declared or (is_lasting and not history.opened):
            opened = tuple(sorted({*history.opened, *sockets}))
            local.history = structs.replace(history, opened=opened)
        closed = closed_ports(local, declared, sockets.keys())
        watch.sockets = tuple(sockets.values())
        watch.misses = watch.misses + 1 if closed else 0
        if watch.misses >= MISSES:
            local.status = replace(status, message=NOT_LISTENING + closed)
        elif is_not_listening(status) and not closed:
            local.status = replace(status, message="started")
        listening = _listening(local, declared, sockets.keys())
        local.history = structs.replace(local.history, listening=listening)
        watch.is_partial = bool(declared and listening)
        if local.status != status:
            logger.info("task listeners changed: task=%s closed=%s", key, closed or "none")
        if (local.status, local.history) != (status, history):
            self._changed(key)


def _is_watched(local: LocalTask) -> bool:
    """Return whether a task is a healthy replica with its own network namespace."""
    is_healthy = local.phase in (Phase.SERVING, Phase.NOT_LISTENING)
    return is_healthy and not (local.is_on_host or is_standalone(local.task))
