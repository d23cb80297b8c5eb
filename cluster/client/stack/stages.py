"""Performs the steps of a deployment, each as soon as the services that it waits for are ready.

A step waits for its service's `depends_on`. It also waits for all *awaited jobs*, such as
migrations, unless they may need it. A failed job therefore leaves the rest of the stack unchanged.

Source: `docs/design/deployments.md`.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from cluster.client.compose.dependencies import Dependencies, Dependency, awaited_jobs
from cluster.client.compose.fields import MOUNTS, Json
from cluster.client.compose.plan import StackAction, StackChange
from cluster.client.compose.stack import Stack
from cluster.client.errors import ApiError, CliError
from cluster.client.stack.progress import ServiceFailedError, StackMonitor
from cluster.client.stack.service_writes import NotYetError
from cluster.client.terminal.output import echo
from cluster.client.terminal.progress import POLL_PERIOD_S
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.spec_fields import image_of


@dataclass(frozen=True, slots=True)
class Step:
    """The planned change of one object."""

    change: StackChange
    perform: Callable[[], object] = lambda: None
    """Sends the requests. It is called again after it raises `NotYetError`.

    For a service, it leads to `service_writes.write_service`. See `object_steps` for the rest.
    """
    body: Json = field(default_factory=Json)
    """The request that the trial validates, if any."""
    is_recreated: bool = False
    """Whether the step removes a service and creates it again."""
    removed: Json = field(default_factory=Json)
    """The spec of the service that the step removes, if any."""
    login: str = field(default="", repr=False)
    """The `X-Registry-Auth` header of a service's request, if any."""
    is_image_requested: bool = False
    """Whether a service's request asks for its image (`NEW_IMAGE_HEADER`)."""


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
    prerequisites = _with_dependencies(jobs, stack)
    needed_claims = {claim for name in prerequisites for claim in _claims(specs[name])}
    # A service with one of these images probably runs the code that the jobs prepare for.
    application_images = {image_of(specs[name]) for name in jobs}
    application_images.update(build.image for build in stack.builds)
    has_removals = any(step.removed for step in steps)
    found: dict[str, Mapping[str, Dependency]] = {}
    for step in steps:
        if step.change.kind != "service":
            continue
        name = step.change.name
        frees_needed_claim = not needed_claims.isdisjoint(_claims(JsonObject(step.removed)))
        may_be_undeclared_dependency = (
            step.change.action is StackAction.CREATE
            and not has_removals
            and image_of(specs[name]) not in application_images
        )
        is_early = name in prerequisites or frees_needed_claim or may_be_undeclared_dependency
        found[name] = {**stack.dependencies.get(name, {}), **({} if is_early else jobs)}
    return found


def _with_dependencies(names: Iterable[str], stack: Stack) -> set[str]:
    """Return services of a stack together with their direct and indirect dependencies."""
    found = set(names)
    # Each service is listed after its dependencies, so one pass in reverse finds them all.
    for spec in reversed(stack.services):
        name = str(spec["Name"])
        if name in found:
            found.update(stack.dependencies.get(name, ()))
    return found


def _claims(spec: JsonObject) -> set[int | str]:
    """Return the published ports and writable mount sources, which two services cannot share."""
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
        self._shown: set[str] = set()

    def perform(self) -> Iterator[StackChange]:
        """Perform all steps, and yield the change of each one once it is done.

        Raises:
            ServiceFailedError: If a required dependency fails. No further step is performed.
            CliError: If a request is rejected.
        """
        while self._remaining:
            has_progressed = False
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
                    has_progressed = True
                    yield step.change
            if not has_progressed:
                time.sleep(POLL_PERIOD_S)

    def _ready(self) -> list[Step]:
        """Return the steps whose conditions are met. All are checked, to notice any failure."""
        pending = {it.change.name for it in self._remaining if it.change.kind == "service"}
        awaited = {name for conditions in self._gates.values() for name in conditions}
        # Until its own step is done, a service still shows the state of the previous deployment.
        if watched := awaited - pending:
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
        if text and text not in self._shown:
            self._shown.add(text)
            echo(text, err=True)
