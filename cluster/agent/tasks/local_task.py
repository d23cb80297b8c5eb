"""What is known here of one task, and what all tasks of a node share."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from cluster.agent.drain import ScopeMember
from cluster.agent.tasks.files import Contents
from cluster.agent.tasks.health_monitor import HealthChecks
from cluster.agent.tasks.run_spec import NodeFacts
from cluster.allocation.records import Phase
from cluster.model.container import NodeNetwork
from cluster.model.health import HealthReport
from cluster.model.ids import ServiceId, TaskId
from cluster.model.task import Task, TaskState, TaskStatus, is_ended
from cluster.runtime.base import Exit, Runtime

Port = tuple[str, int]
"""(protocol, number in the task's sandbox)."""


@dataclass(slots=True)
class LocalTask:
    """What is known here of one task of this node."""

    task: Task
    status: TaskStatus
    is_adopting: bool = False
    """It is not known yet whether its process runs."""
    is_deleted: bool = False
    is_prepared: bool = False
    is_launching: bool = False
    """The runtime is starting its process."""
    is_started: bool = False
    is_draining: bool = False
    is_drained: bool = False
    health: HealthReport = HealthReport()
    """As its checks tell."""
    exit: Exit | None = None
    failure: str = ""
    interruption: str = ""
    """See `TaskView.interruption`."""

    @property
    def has_process(self) -> bool:
        """Whether its process runs, as far as is known."""
        return self.is_started and self.exit is None

    @property
    def may_have_process(self) -> bool:
        """Whether its process runs, is being started, or has not been looked up yet."""
        return self.has_process or self.is_launching or self.is_adopting

    @property
    def is_stopping(self) -> bool:
        """Whether its process may still be running, although it is no longer wanted."""
        is_unwanted = self.is_deleted or is_ended(max(self.task.desired_state, self.status.state))
        return is_unwanted and self.may_have_process

    @property
    def missed_status(self) -> TaskStatus | None:
        """The status to report because the managers' copy is behind, or None if it is not."""
        status = self.status
        if status.state is TaskState.ORPHANED:
            # Only managers may set this state. After a restore from a backup, they have lost it.
            status = replace(status, state=TaskState.SHUTDOWN)
        return status if self.task.status.state < status.state else None

    @property
    def is_on_host(self) -> bool:
        """Whether it has its node's network, and no sandbox."""
        return self.task.spec.options.network is NodeNetwork.HOST

    @property
    def needs_sandbox(self) -> bool:
        """Whether the node's plan has its sandbox."""
        is_in_progress = TaskState.PREPARING <= self.status.state <= TaskState.RUNNING
        return not self.is_on_host and (is_in_progress or self.has_process)

    @property
    def phase(self) -> Phase | None:
        """What other nodes may do with it; None: nothing."""
        match self.status.state:
            case TaskState.READY | TaskState.STARTING:
                return Phase.STARTING
            case TaskState.RUNNING if self.has_process and self.is_draining:
                return Phase.DRAINING
            case TaskState.RUNNING if self.has_process:
                return Phase.STARTING if self.status.is_opening else Phase.SERVING
            case _:
                return None


class TaskNetwork(Protocol):
    """The data plane, as a task sees it (`plan_loop`)."""

    def sandbox(self, task: TaskId) -> Path | None:
        """Return where the task's sandbox is; None: it is not there."""
        ...

    def has_names(self, task: Task) -> bool:
        """Return whether a task's sandbox knows the others in its networks, and they its node."""
        ...

    def last_error(self, task: TaskId) -> str:
        """Return why a task waits for its sandbox, as far as that is an error; else nothing."""
        ...

    def fatal_error(self, task: TaskId) -> str:
        """Return why a task will not get its sandbox; empty: it may yet."""
        ...

    def port_conflict(self, task: Task) -> str:
        """Return why a task cannot have its host-mode ports; empty: it can."""
        ...

    def is_drained(self, task: TaskId, pending: AbstractSet[ScopeMember]) -> bool:
        """Return whether no plan, here or elsewhere, gives a draining task new connections.

        pending: those who must say so themselves, as long as they live.
        """
        ...

    def suspects(self, task: TaskId) -> frozenset[ScopeMember]:
        """Return who may be dead, and else still may connect to a draining task."""
        ...


class TaskStateStore(Protocol):
    """What the next daemon will know (`worker`)."""

    def holds(self, task: TaskId) -> bool:
        """Return whether the disk has the task's assignment."""
        ...

    @property
    def last_error(self) -> str:
        """Why the disk takes nothing; empty: it does."""
        ...


@dataclass(frozen=True, slots=True)
class TaskContext:
    """What all tasks of a node share."""

    runtime: Runtime
    network: TaskNetwork
    memory: TaskStateStore
    contents: Callable[[], Contents]
    """Returns the secrets and configs that managers have sent since the daemon started."""
    declared_ports: Callable[[TaskId], AbstractSet[Port]]
    """Returns the ports that the task's service declares."""
    stop_delay_s: Callable[[ServiceId], float]
    """Returns how long a drained task of the service runs on before its stop signal."""
    open_ports: Callable[[TaskId], Awaitable[AbstractSet[Port] | None]]
    """Returns the ports that the task listens on; None: nobody can tell."""
    may_overlap: Callable[[Task], bool]
    """Returns whether an at-most-one task must wait before it starts."""
    may_restart: Callable[[Task], bool]
    """Returns whether a task may restart without a manager."""
    is_superseded: Callable[[Task], bool]
    """Returns whether gossip shows a newer task with a task's slot or address."""
    is_shutdown_near: Callable[[], bool]
    """Whether the node has announced its shutdown, or is stopping its tasks for it."""
    is_shutting_down: Callable[[], bool]
    was_down_briefly: bool
    """Whether tasks that ended before this agent started may restart; see `downtime`."""
    wait_until_committed: Callable[[TaskId], Awaitable[None]]
    """Returns once the managers have committed a task's last report."""
    starts: asyncio.Semaphore
    """Bounds how many tasks are started at one time."""
    health: HealthChecks
    node: Callable[[], NodeFacts]
    """Returns what tasks are told of their node."""
    now: Callable[[], float]
    """Unix time, seconds."""
    changed: Callable[[TaskId], None]
    """Takes note of whatever changed in a task; returns at once."""
    drained: Callable[[bool], None]
    """Counts a task that was drained, in time or not."""
    spawn: Callable[[Coroutine[None, None, None]], asyncio.Task[None]]
    """Runs a coroutine in the worker's task group."""
