"""Deploys a stack, after `cluster.compose` has translated its files into Engine API requests.

The managers know networks, secrets, configs and services, but no stacks. The client therefore
drives a deployment, in four phases:

1. **Draft** one `Step` for each object: create, update or remove it.
2. **Try** all steps in one request. A manager applies them to a copy of the cluster state, and runs
   the scheduler on that copy (`cluster.api.swarm.stack_trial`).
3. **Review** the results: which steps are rejected, which services change, and which of those could
   not start.
4. **Perform** the steps in stages, so that a service waits for its dependencies. A service's step
   is an ordinary request to create or update it (`cluster.api.swarm.services`).

`plan_deployment` covers the first three, which is all that `--dry-run` needs. `Deployment.perform`
is the fourth. The command (`cluster.cli.commands.stack`) calls both, and then waits for the
services to converge (`cluster.stack.progress`).

Invariant: nothing is changed unless every step has passed the trial.

Source: decisions 0062 (stages) and 0064 (the trial).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from cluster.client.api import Client
from cluster.client.errors import EXIT_INTERRUPTED, CliError
from cluster.client.json_object import JsonObject
from cluster.compose.plan import StackAction, StackChange, render
from cluster.compose.stack import Stack
from cluster.stack.completions import Completions
from cluster.stack.derived_jobs import parent_of
from cluster.stack.images.resolver import ImageResolver
from cluster.stack.object_steps import ObjectPlanner
from cluster.stack.prediction import obstacles, run_trial
from cluster.stack.progress import StackMonitor
from cluster.stack.report import Report
from cluster.stack.service_steps import ServicePlanner
from cluster.stack.specs import image_of
from cluster.stack.stages import Stages, Step, with_pre_start_jobs
from cluster.stack.storage.shared_volumes import with_shared_volumes
from cluster.terminal.output import echo, progress_display


def plan_deployment(
    daemon: Client,
    stack: Stack,
    images: ImageResolver,
    existing: Mapping[str, JsonObject],
    *,
    completions: Completions,
    is_pruned: bool,
    is_detached: bool,
) -> Deployment:
    """Compute and validate the steps that deploy a stack, without changing the cluster.

    Args:
        daemon: Client for a manager.
        stack: Desired state, translated from the Compose files.
        images: Resolver that pins the services' images to digests.
        existing: The stack's deployed services, by name.
        completions: Those of them that have exited with status 0.
        is_pruned: Remove services that are no longer in the stack.
        is_detached: Only warn about services that could not start yet.

    Raises:
        CliError: If a step is rejected, or a changed service could not start. It lists all errors.
    """
    stack = replace(stack, services=with_shared_volumes(stack.services))
    stack = with_pre_start_jobs(stack)
    report = Report(stack, is_detached=is_detached)
    objects = ObjectPlanner(daemon, stack, report)
    services = ServicePlanner(daemon, stack, report, objects, existing, completions=completions)

    # 1. Draft. Removals free their ports first, and services follow the objects that they use.
    drafts = services.draft_removals(is_pruned=is_pruned)
    drafts += objects.draft()
    drafts += services.draft(images)

    # 2. Try.
    results = run_trial(daemon, stack.name, drafts)

    # 3. Review.
    steps: list[Step] = []
    for draft, result in zip(drafts, results, strict=True):
        if error := result.text("Error"):
            report.reject(draft.change.kind, draft.change.name, error)
        elif result.fields("Spec"):  # a service, in the form in which the manager would store it
            step = services.review(draft, result)
            report.add_warnings(step.change, result.texts("Warnings"))
            report.add_obstacles(step.change, obstacles(daemon, step, result, images))
            steps.append(step)
        else:
            steps.append(draft)
    report.raise_errors()
    return Deployment(daemon, stack, steps, report, services.restarted)


@dataclass(frozen=True, slots=True)
class Deployment:
    """The validated steps of one `stack deploy`."""

    daemon: Client
    stack: Stack
    steps: list[Step]
    report: Report
    restarted: set[str]
    """The names of the existing services that get new tasks."""
    applied: list[StackChange] = field(default_factory=list[StackChange])
    """The changes that `perform` has made so far, without those of `pre_start` jobs."""

    def lines(self, *, is_built: bool = True) -> list[str]:
        """Describe the planned changes. Unless `is_built`, a build may change more services."""
        unbuilt = set[str]() if is_built else {it.image for it in self.stack.builds}
        unchecked = [
            StackChange(StackAction.UNCHANGED, "service", spec.text("Name"))
            for spec in map(JsonObject, self.stack.services)
            if image_of(spec) in unbuilt
        ]
        changes = (step.change for step in self.steps)
        return render(
            [replace(it, action=StackAction.UNKNOWN) if it in unchecked else it for it in changes]
        )

    def has_changes(self) -> bool:
        """Return whether any step creates, updates or removes an object."""
        return any(step.change.action is not StackAction.UNCHANGED for step in self.steps)

    def perform(self, past: frozenset[str], *, quiet: bool) -> None:
        """Perform the steps in stages, without waiting for the last stage to converge.

        A deployment is not a transaction. If it ends early, the changes so far remain, and the
        message lists them.

        Args:
            past: Earlier task exits and service updates, which are ignored (`History.past`).
            quiet: Print no progress.

        Raises:
            ServiceFailedError: If a service fails that another one waits for.
            CliError: If a request is rejected, because the cluster has changed since the trial.
            SystemExit: On Ctrl-C.
        """
        self.report.print_warnings(is_dry_run=False)
        requested = self._requested_changes()
        try:
            with progress_display(quiet=quiet) as draw:
                monitor = StackMonitor(self.daemon, self.stack.name, past, draw, quiet=quiet)
                for change in Stages(self.stack, self.steps, monitor).perform():
                    if change in requested:
                        self.applied.append(change)
        except CliError as error:
            error.add_note(self._partial_result())
            raise
        except KeyboardInterrupt:
            advice = "Running jobs continue. Deploy again to apply the remaining changes."
            echo(f"\n{self._partial_result()}\n{advice}", err=True)
            raise SystemExit(EXIT_INTERRUPTED) from None

    def _requested_changes(self) -> list[StackChange]:
        """Return the changes that have an effect, except for the jobs derived from `pre_start`."""
        changes = [step.change for step in self.steps if not parent_of(JsonObject(step.body))]
        return [change for change in changes if change.action is not StackAction.UNCHANGED]

    def _partial_result(self) -> str:
        """Name the services that an incomplete deployment has and has not changed."""
        changes = [change for change in self._requested_changes() if change.kind == "service"]
        done = ", ".join(change.name for change in changes if change in self.applied)
        left = ", ".join(change.name for change in changes if change not in self.applied)
        return f"Changed: {done or 'no service'}\nNot changed: {left or '-'}"
