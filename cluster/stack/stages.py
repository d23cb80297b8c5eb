"""Performs the steps of a deployment, each as soon as the services that it waits for are ready.

A step waits for its service's `depends_on`. It also waits for all *awaited jobs*, such as
migrations, unless they may need it. A failed job therefore leaves the rest of the stack unchanged.

Source: decision 0062.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from cluster.client.errors import ApiError, CliError
from cluster.client.json_object import JsonObject
from cluster.compose.dependencies import (
    Dependencies,
    Dependency,
    awaited_jobs,
)
from cluster.compose.fields import MOUNTS, Json
from cluster.compose.plan import StackAction, StackChange
from cluster.compose.stack import Stack
from cluster.stack.progress import ServiceFailedError, StackMonitor
from cluster.stack.service_writes import NotYetError
from cluster.terminal.output import echo
from cluster.terminal.progress import POLL_PERIOD_S


@dataclass(frozen=True, slots=True)
class Step:
    """The planned change of one object."""

    change: StackChange
    perform: Callable[[], object] = lambda: None
    """Sends the requests. It is called again after it raises `NotYetError`."""
    body: Json = field(default_factory=Json)
    """The request that the trial validates, if any."""
    is_recreated: bool = False
    """Whether the step removes a service and creates it again."""
    removed: Json = field(default_factory=Json)
    """The spec of the service that the step removes, if any."""
    login: str = field(default="", repr=False)
    """The `X-Registry-Auth` header of a service's request, if any."""


def gates(stack: Stack, steps: Sequence[Step]) -> Dependencies:
    """Return the conditions for which the step of each service waits (pure).

    These steps do not wait for the awaited jobs:

    - those of the jobs and of their direct and indirect dependencies;
    - a removal that frees a port or volume for one of those;
    - if nothing is removed, the creation of a service with an image that is neither built nor used
      by such a job. It may be a database that is missing from a job's `depends_on`.
    """
    jobs = awaited_jobs(stack.dependencies)
    specs = {str(it["Name"]): JsonObject(it) for it in stack.services}
    early = set(jobs)
    for name in reversed(specs):  # dependents come first
        early.update(stack.dependencies.get(name, ()) if name in early else ())
    needed = {claim for name in early for claim in _claims(specs[name])}
    images = {*(_image(specs[name]) for name in jobs), *(it.image for it in stack.builds)}
    is_pruned = any(step.removed for step in steps)
    found: dict[str, Mapping[str, Dependency]] = {}
    for step in (it for it in steps if it.change.kind == "service"):
        name = step.change.name
        is_new = step.change.action is StackAction.CREATE
        is_unrelated = is_new and not is_pruned and _image(specs[name]) not in images
        is_early = name in early or is_unrelated or needed & _claims(JsonObject(step.removed))
        found[name] = {**stack.dependencies.get(name, {}), **({} if is_early else jobs)}
    return found


def _image(spec: JsonObject) -> str:
    return spec.text("TaskTemplate.ContainerSpec.Image")


def _claims(spec: JsonObject) -> set[int | str]:
    """Return a service's published ports and the sources of its writable mounts."""
    mounts = spec.items(MOUNTS)
    ports = (it.number("PublishedPort") for it in spec.items("EndpointSpec.Ports"))
    sources = (it.text("Source") for it in mounts if not it.flag("ReadOnly"))
    return {*filter(None, ports), *filter(None, sources)}


class Stages:
    """Performs a deployment's steps in order, except that each waits for its conditions."""

    def __init__(self, stack: Stack, steps: Sequence[Step], monitor: StackMonitor) -> None:
        self._gates = gates(stack, steps)
        self._remaining = list(steps)
        self._monitor = monitor
        self._shown = {""}

    def perform(self) -> Iterator[StackChange]:
        """Perform all steps, and yield the change of each one once it is done.

        Raises:
            ServiceFailedError: If a required dependency fails. No further step is performed.
            CliError: If a request is rejected.
        """
        while count := len(self._remaining):
            for step in self._ready():
                try:
                    step.perform()
                except NotYetError as error:
                    self._report_once(str(error))
                except ApiError as error:
                    subject = f"{step.change.kind} {step.change.name}"
                    raise CliError(f"{subject}: {error.reason}") from None
                else:
                    self._remaining.remove(step)
                    yield step.change
            if len(self._remaining) == count:
                time.sleep(POLL_PERIOD_S)

    def _ready(self) -> list[Step]:
        """Return the steps whose conditions are met. All are checked, to notice any failure."""
        pending = {it.change.name for it in self._remaining if it.change.kind == "service"}
        if watched := {name for own in self._gates.values() for name in own} - pending:
            self._monitor.poll(watched)
        blocked = {
            name
            for name in pending
            for other, dependency in self._gates[name].items()
            if other in pending or not self._is_met(other, dependency)
        }
        steps = self._remaining
        return [it for it in steps if it.change.kind != "service" or it.change.name not in blocked]

    def _is_met(self, name: str, dependency: Dependency) -> bool:
        try:
            return self._monitor.has_reached(name, dependency.condition)
        except ServiceFailedError:
            if dependency.is_required:
                raise
            self._report_once(f"warning: the optional dependency {name} failed")
            return True

    def _report_once(self, text: str) -> None:
        if text not in self._shown:
            self._shown.add(text)
            echo(text, err=True)
