"""Removes a stack in the reverse order of its deployment, as `docker compose down` does.

Invariants:
- A service is removed only once the tasks of its dependents have stopped, or have had their time.
- Nothing changes before the user has agreed to the list of volumes, and no other volume is deleted.
- Each step finds its objects in the cluster, so a removal that was interrupted can be repeated.

Source: `docs/design/deployments.md`.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from http import HTTPStatus

from cluster.client.connection.api import Client, Query, segment
from cluster.client.errors import ApiError, CliError
from cluster.client.stack.lock import check_not_overtaken
from cluster.client.stack.removal.ownership import VolumeCopy, VolumePlan, plan_volumes
from cluster.client.stack.removal.volumes import delete_volume, survey_volumes
from cluster.client.terminal.output import echo
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.releases.stop_order import recorded_depends_on, stop_stages
from cluster.model.label_names import STACK_LABEL
from cluster.model.stack.release import RELEASE_LABEL

STOP_MARGIN_S = 60.0
"""Time that a task gets in addition to its grace period: for its drain, and for a busy node."""
POLL_PERIOD_S = 0.2
_OBJECT_KINDS = ("secret", "config", "network")
_ENDED_STATES = ("complete", "shutdown", "failed", "rejected", "remove", "orphaned")
_UNREACHABLE_STATES = ("down", "disconnected")

type Confirm = Callable[[Sequence[VolumeCopy]], bool]
"""Shows volumes to the user, and returns whether they may be deleted."""


def remove_stack(daemon: Client, stack: str, start: int, confirm: Confirm | None) -> list[str]:
    """Remove a stack's services, then its other objects, and return a message for each failure.

    Args:
        daemon: A client that holds the stack's lock.
        stack: Name of the stack.
        start: The result of `cluster.client.stack.lock.read_start`.
        confirm: If given, the stack's volumes are deleted last.

    Raises:
        CliError: If a later command has changed the stack, or the manager cannot be reached.
    """
    services = _members(daemon, "service", stack)
    objects = {kind: _members(daemon, kind, stack) for kind in _OBJECT_KINDS}
    releases = [it for it in objects["config"] if RELEASE_LABEL in it.fields("Spec.Labels")]
    check_not_overtaken(stack, start, releases)

    agreed = VolumePlan()
    if confirm:
        agreed = plan_volumes(stack, services, survey_volumes(daemon))
        for volume, reason in agreed.kept.items():
            echo(f"Keeping volume {volume}: {reason}", err=True)
        if agreed.deletions and not confirm(agreed.deletions):
            return [f"stack {stack} was not removed"]
    if not (services or any(objects.values()) or agreed.deletions or agreed.unchecked):
        return [f"nothing found in stack: {stack}"]

    failures: list[str] = []
    by_name = {it.text("Spec.Name"): it for it in services}
    stopping = _StoppingTasks(daemon, stack)
    failures += stopping.wait()  # those that an interrupted removal has left
    for stage in stop_stages(by_name, recorded_depends_on(releases)):
        if refusals := list(_delete(daemon, "service", [by_name[name] for name in stage])):
            return failures + refusals  # a service that stays needs everything else
        failures += stopping.wait()
    for kind, items in objects.items():
        failures += _delete(daemon, kind, items)
    if confirm:
        # The answer may have taken long, so check again that each volume is the stack's alone.
        current = plan_volumes(stack, services, survey_volumes(daemon))
        failures += _delete_volumes(daemon, agreed, current)
    return failures


def _members(daemon: Client, kind: str, stack: str) -> list[JsonObject]:
    return daemon.get(f"/{kind}s", _of_stack(stack)).items()


def _of_stack(stack: str) -> Query:
    return {"filters": {"label": [f"{STACK_LABEL}={stack}"]}}


def _delete(daemon: Client, kind: str, items: Sequence[JsonObject]) -> Iterator[str]:
    """Delete objects of one kind, and yield a message for each failure."""
    for item in items:
        identifier = item.text("ID") or item.text("Id")
        name = item.text("Spec.Name") or item.text("Name")
        try:
            daemon.delete(f"/{kind}s/{segment(identifier)}")
            echo(f"Removed {kind} {name}")
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:  # such as a job that has ended meanwhile
                yield f"{kind} {name}: {error.reason}"


def _delete_volumes(daemon: Client, agreed: VolumePlan, current: VolumePlan) -> Iterator[str]:
    """Delete the volumes that are in both plans, and yield a message for each that remains."""
    yield from current.unchecked
    for volume, reason in current.kept.items():
        if volume not in agreed.kept:
            yield f"failed to remove volume {volume}: {reason}"
    for copy in current.deletions:
        if copy not in agreed.deletions:
            yield f"failed to remove volume {copy}: it was not listed. Run this command again"
            continue
        try:
            delete_volume(daemon, copy)
            echo(f"Removed volume {copy}")
        except CliError as error:
            cause = error.reason if isinstance(error, ApiError) else error.message
            yield f"failed to remove volume {copy}: {cause}"


class _StoppingTasks:
    """The tasks of a stack that still run, although their services have been removed."""

    def __init__(self, daemon: Client, stack: str) -> None:
        self._daemon = daemon
        self._stack = stack
        self._overdue: set[str] = set()
        """The IDs of the tasks that have had their time, and delay no further stage."""

    def wait(self) -> Iterator[str]:
        """Wait until they have stopped, and yield a message for each that does not do so in time.

        A task on a node that is down is not awaited. Its node stops it when it returns.
        """
        started_at = time.monotonic()
        remaining_services = {it.text("ID") for it in self._daemon.get("/services").items()}
        while tasks := self._read(remaining_services):
            waited_s = time.monotonic() - started_at
            for task in tasks:
                grace_s = task.number("Spec.ContainerSpec.StopGracePeriod") / 1e9
                if waited_s > grace_s + STOP_MARGIN_S:
                    self._overdue.add(task.text("ID"))
                    yield (
                        f"task {task.text('ID')} did not stop within {waited_s:.0f} s: run `sudo "
                        f"hivewire doctor` on node {task.text('NodeID')}"
                    )
            time.sleep(POLL_PERIOD_S)

    def _read(self, remaining_services: set[str]) -> list[JsonObject]:
        tasks, nodes = self._daemon.get_all(("/tasks", _of_stack(self._stack)), ("/nodes", None))
        reachable = {
            node.text("ID")
            for node in nodes.items()
            if node.text("Status.State") not in _UNREACHABLE_STATES
        }
        return [
            task
            for task in tasks.items()
            if task.text("ServiceID") not in remaining_services
            and task.text("Status.State") not in _ENDED_STATES
            and task.text("NodeID") in reachable
            and task.text("ID") not in self._overdue
        ]
