"""Computes a service's progress at one moment from Engine API objects (pure)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from cluster.client.json_object import JsonObject
from cluster.client.specs import is_job_spec, purpose_of_spec
from cluster.model.label_names import SCHEDULE_LABEL
from cluster.model.stack.purpose import Purpose
from cluster.model.syntax.text import printable

FAILED = ("failed", "rejected")
JOB_FAILED = (*FAILED, "shutdown", "orphaned")
"""The final states of a job's task other than `complete`."""
JOB_ENDED = ("complete", *JOB_FAILED)
BEFORE_RUNNING = (
    "new",
    "allocated",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
)
_STORAGE_REASON = "storage"
"""The value of `Reason.STORAGE`, whose module would slow down every command's start."""
_UNHEALTHY = "unhealthy"
"""The same for `Reason.UNHEALTHY`, and for the status message `UNHEALTHY`."""


@dataclass(frozen=True, slots=True)
class ServiceProgress:
    """Snapshot of a service's progress toward its desired state."""

    running: int
    """Number of tasks that count toward the desired number.

    Running tasks count, except in a job. Completed tasks count only for a one-off task.
    """
    desired: int
    slots: Mapping[str, str]
    """State or error message of the newest task of each replica.

    The key is the replica number, or the node ID for a global service.
    """

    is_job: bool = False
    """Whether the service is a job, for which `running` counts only completed tasks."""
    failure: str = ""
    """Error of a failed task that will not be restarted, or an empty string.

    For a job, this includes a task that was stopped or whose node is down.
    """

    @property
    def is_converged(self) -> bool:
        """Whether the desired number of tasks is running or has completed."""
        return self.running >= self.desired


def status_of(
    service: JsonObject,
    tasks: list[JsonObject],
    nodes: Mapping[str, str],
    outdated: Iterable[JsonObject] = (),
) -> ServiceProgress:
    """Compute a service's progress.

    Args:
        tasks: Its tasks that have the current spec.
        nodes: State of each node, keyed by ID. Tasks on nodes that are down are not counted.
        outdated: Its tasks with an earlier spec. A global service has not converged while any of
            them is active.
    """
    if is_scheduled(service):
        return ServiceProgress(0, 0, {}, is_job=True)  # its runs are not part of an update
    newest: dict[str, JsonObject] = {}
    failures: Counter[str] = Counter()
    failed_states = failure_states(service)
    for task in sorted(tasks, key=lambda t: t.text("CreatedAt")):
        state = task.text("Status.State")
        is_desired = task.text("DesiredState") in ("running", "ready", "accepted", "complete")
        if is_desired or state in ("complete", *FAILED):
            newest[slot_of(service, task)] = task
            failures[slot_of(service, task)] += state in failed_states
    is_done_once_complete = is_one_off(service)
    failures_max = failure_limit(service)
    slots: dict[str, str] = {}
    running = 0
    failure = ""
    for key, task in newest.items():
        state = task.text("Status.State")
        error = printable(task.text("Status.Err"))
        if is_unhealthy(task):
            state = _UNHEALTHY
        is_up = state == "running" and nodes.get(task.text("NodeID"), "") != "down"
        running += is_done_once_complete if state == "complete" else is_up and not is_job(service)
        if state in failed_states and 0 < failures_max <= failures[key]:
            failure = error or task.text("Status.Message") or state
        slots[key] = state if state in ("running", _UNHEALTHY, *BEFORE_RUNNING) else error or state
    for task in tasks:
        if task.text("ID") and task.text("ID") == service.text("JobStatus.FailedTask"):
            is_stopped = task.text("Status.State") in JOB_FAILED
            cause = "it was stopped" if is_stopped else "its node is down"
            failure = printable(task.text("Status.Err")) or cause
    left = {
        slot_of(service, task)
        for task in outdated
        if task.text("Status.State") in ("running", *BEFORE_RUNNING)
        and nodes.get(task.text("NodeID"), "") != "down"
    }
    desired = _desired_count(service, {*newest, *left})
    return ServiceProgress(running, desired, slots, is_job(service), failure)


def slot_of(service: JsonObject, task: JsonObject) -> str:
    """Return a task's replica number, from 1, or its node's ID if the service is global."""
    if "ReplicatedJob" in service.fields("Spec.Mode"):
        return str(task.number("Slot") + 1)  # the API numbers these slots from 0
    return str(task.number("Slot") or task.text("NodeID"))


def is_stopping(task: JsonObject, nodes: Mapping[str, str]) -> bool:
    """Return whether a task is about to end, and to release its volumes."""
    is_running = task.text("Status.State") in ("starting", "running")  # healthy or not
    is_reachable = nodes.get(task.text("NodeID")) == "ready"
    return is_running and is_reachable and task.text("DesiredState") == "shutdown"


def is_opening(task: JsonObject, nodes: Mapping[str, str]) -> bool:
    """Return whether a needed task runs, but does not accept connections on its target ports."""
    is_running = task.text("Status.State") == task.text("DesiredState") == "running"
    is_current = nodes.get(task.text("NodeID")) != "down"  # or the status may never change again
    return is_running and is_current and bool(task.text("Status.TargetPorts"))


def is_unhealthy(task: JsonObject) -> bool:
    """Return whether a needed task has failed its health check, and keeps running."""
    is_reported = task.text("Status.Message") == task.text("Status.Reason") == _UNHEALTHY
    return is_reported and task.text("DesiredState") == "running"


def is_impaired(task: JsonObject, nodes: Mapping[str, str]) -> bool:
    """Return whether a needed task keeps running, but is unhealthy or has a closed target port."""
    if is_unhealthy(task):
        return nodes.get(task.text("NodeID")) != "down"
    return is_opening(task, nodes) and task.text("Status.TargetPorts") == "closed"


def readiness_text(task: JsonObject) -> str:
    """Return a task's result of `hivewire.ready`, such as `not ready`, or "" if it has none."""
    if not task.fields("Status.Readiness"):
        return ""
    result = "ready" if task.get("Status.Readiness.Ready") else "not ready"
    return f"stale: was {result}" if task.get("Status.Readiness.Stale") else result


def awaits_storage(task: JsonObject) -> bool:
    """Return whether a task cannot start, because its disk is missing, replaced or hung."""
    has_not_started = task.text("Status.State") in BEFORE_RUNNING
    return has_not_started and task.text("Status.Reason") == _STORAGE_REASON


def is_job(service: JsonObject) -> bool:
    """Return whether a service is a replicated or global job."""
    return is_job_spec(service.at("Spec"))


def is_scheduled(service: JsonObject) -> bool:
    """Return whether a service is a job that runs only when it is due, or on request."""
    return SCHEDULE_LABEL in service.fields("Spec.Labels")


def is_one_off(service: JsonObject) -> bool:
    """Return whether a service is declared as a one-off task, so that exit code 0 is a success."""
    return purpose_of_spec(service.at("Spec")) is Purpose.ONE_OFF


def failure_states(service: JsonObject) -> tuple[str, ...]:
    """Return the states of a service's task that has ended by itself without success."""
    return FAILED if is_one_off(service) else (*FAILED, "complete")


def failure_limit(service: JsonObject) -> int:
    """Return the number of failures after which a slot is not restarted, or 0 if unlimited."""
    policy = service.at("Spec.TaskTemplate.RestartPolicy")
    if policy.text("Condition") == "none":
        return 1
    attempts = policy.number("MaxAttempts")
    return attempts + 1 if attempts and not policy.number("Window") else 0


def _desired_count(service: JsonObject, used: set[str]) -> int:
    """Return the desired number of tasks. A global service needs one for each `used` slot."""
    mode = service.at("Spec.Mode")
    if {"Global", "GlobalJob"} & mode.fields().keys():
        return len(used) or 1  # before scheduling, the count is unknown but is not zero
    return mode.number(
        "ReplicatedJob.TotalCompletions" if is_job(service) else "Replicated.Replicas"
    )
