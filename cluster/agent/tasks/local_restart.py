"""Decides whether and when a node restarts a task in place, without a manager (pure).

When a task's process exits, the agent first reports only that the task has stopped serving. If the
managers commit that report in time, they are evidently available. The agent then reports the exit,
and they replace the task. Otherwise the agent restarts the process itself.
See `docs/design/runtime.md`.

Invariants: once a task's exit may have been reported, it is never restarted (`Runtime.retire`), so
the managers can rely on a reported stop. Neither is a task that is known to require at most one
running instance, because the managers may have started a replacement elsewhere.

Standalone containers follow their own restart policy instead (see `backoff_s`).
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from enum import Enum, auto

from cluster.agent.endpoints.gossip_view import Endpoint
from cluster.model.assignment import ServiceInfo
from cluster.model.labels import ServiceSettings
from cluster.model.service import RestartCondition
from cluster.model.standalone import ContainerRestart, ProcessHistory, RestartMode
from cluster.model.task import ATTEMPTS_RECORDED_MAX, Reason, Task, TaskStatus, slot_name
from cluster.model.volume import is_at_most_one, keeps_identity, settings_of_only_replica

MANAGER_TIMEOUT_S = 5.0
"""How long a node waits for the managers after a task exits, before restarting the task itself.

This also limits the rate of a crash loop.
"""
MANAGER_TIMEOUT_AFTER_BOOT_S = 10.0
"""How long a rebooted node waits for the managers before restarting its tasks itself.

It exceeds `MANAGER_TIMEOUT_S`, because the node must first connect to managers and other nodes.
"""

BACKOFF_FIRST_S = 0.1
BACKOFF_S_MAX = 60.0
STABLE_AFTER_S = 10.0
"""A process that ran for this long resets the backoff."""


class ExitCause(Enum):
    """The reason that a task's process exited."""

    SUCCESS = auto()
    FAILURE = auto()
    """A nonzero exit code or a failed health check."""
    REBOOT = auto()


def is_allowed(task: Task, service: ServiceInfo | None) -> bool:
    """Return whether a task may be restarted in place while no manager is reachable."""
    if service is None or not service.allows_local_restart:
        return False
    settings = service.settings
    if service.has_one_replica:
        settings = settings_of_only_replica(task, settings)
    return not is_at_most_one(task, settings)


def is_superseded(task: Task, endpoints: Mapping[str, Iterable[Endpoint]]) -> bool:
    """Return whether a task has been replaced by a newer task on another node.

    That is the case if the newer task has the same service slot or one of the same IP addresses.

    Args:
        task: A task of this node.
        endpoints: The task endpoints that other nodes have published, by network ID.
    """
    addresses: set[tuple[str, str]] = {(it.network, it.address) for it in task.attachments}
    return any(
        record.task_name == f"{slot_name(task)}.{record.task}"
        or (scope, str(record.address)) in addresses
        for scope, in_scope in endpoints.items()
        for record in (endpoint.record for endpoint in in_scope)
        if record.allocation > task.allocation
    )


def restart_delay_s(task: Task, status: TaskStatus, cause: ExitCause, now: float) -> float | None:
    """Return the delay before an in-place restart, or None if the restart policy allows none.

    Args:
        task: The task whose process exited.
        status: Its status on this node, which may be newer than `task.status`.
        cause: The reason for the exit.
        now: Unix time of the exit, in seconds.
    """
    policy = task.spec.restart
    if policy.condition is RestartCondition.NONE:
        return None
    if cause is ExitCause.REBOOT:
        return MANAGER_TIMEOUT_AFTER_BOOT_S
    if cause is ExitCause.SUCCESS and policy.condition is RestartCondition.ON_FAILURE:
        return None
    attempts = (*(task.history.attempts if task.history else ()), *status.attempts)
    used = sum(not policy.window_s or at >= now - policy.window_s for at in attempts)
    if policy.attempts_max and used >= min(policy.attempts_max, ATTEMPTS_RECORDED_MAX):
        return None
    return max(policy.delay_s, MANAGER_TIMEOUT_S)


def is_replaced_when_unhealthy(
    task: Task, status: TaskStatus, settings: ServiceSettings, now: float
) -> bool:
    """Return whether a failed health check stops a replica's task, so that a new one takes over.

    A replica with its own data keeps running, because a new task would have to repeat a recovery
    that the stop has cut short. So does a task that its restart policy would leave stopped.

    Source: `docs/design/runtime.md`.

    Args:
        task: The unhealthy task.
        status: Its status on this node.
        settings: The current settings of its service.
        now: Unix time in seconds.
    """
    is_restarted = restart_delay_s(task, status, ExitCause.FAILURE, now) is not None
    return is_restarted and not keeps_identity(task, settings)


def restarted(task: Task, status: TaskStatus, cause: ExitCause, now: float) -> TaskStatus:
    """Return a task's status after an in-place restart.

    Args:
        task: The restarted task.
        status: Its status before the restart.
        cause: The reason for the exit. A reboot does not count as a restart attempt.
        now: Unix time of the restart, in seconds.
    """
    attempts = status.attempts
    if task.spec.restart.attempts_max and cause is not ExitCause.REBOOT:
        attempts = (*attempts, now)[-ATTEMPTS_RECORDED_MAX:]
    return replace(
        status,
        timestamp=now,
        message="restarted",
        error="",
        reason=Reason.NONE,
        restarts=status.restarts + 1,
        attempts=attempts,
    )


def backoff_s(policy: ContainerRestart, history: ProcessHistory) -> float | None:
    """Return the delay before a container is restarted, or None if it stays stopped.

    The node alone enforces the policy. The container keeps its addresses and ports meanwhile,
    because the managers are not told that it has ended.

    Source: moby, `restartmanager/restartmanager.go`.

    Args:
        policy: The container's restart policy.
        history: The run that has just ended, other than by `docker stop` or `docker kill`.
    """
    if policy.mode is RestartMode.NO:
        return None
    is_exhausted = 0 < policy.retries_max <= history.retries
    if policy.mode is RestartMode.ON_FAILURE and (not history.exit_code or is_exhausted):
        return None
    if history.finished_at - history.started_at >= STABLE_AFTER_S:
        return BACKOFF_FIRST_S
    return min(max(2 * history.backoff_s, BACKOFF_FIRST_S), BACKOFF_S_MAX)
