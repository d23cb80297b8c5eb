"""Turns the desired state of a stack into steps, tries them on a manager, and performs them.

`try_decision` changes nothing. It has three phases:

1. **Draft** one `Step` for each object: create, update or remove it.
2. **Try** all steps in one request. A manager applies them to a copy of the cluster state, and runs
   the scheduler on that copy (`cluster.api.swarm.stack_trial`).
3. **Review** the results: which steps are rejected, which services change, and which of those could
   not start.

`Plan.perform` then sends the steps in stages, so that a service waits for its dependencies. A
service's step is an ordinary request to create or update it (`cluster.api.swarm.services`).

Source: `docs/design/deployments.md`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from cluster.client.compose.plan import StackAction, StackChange, render
from cluster.client.compose.stack import Stack
from cluster.client.connection.api import Client
from cluster.client.errors import EXIT_INTERRUPTED, CliError
from cluster.client.stack.decision import Decision
from cluster.client.stack.images.moved_tags import kept_tags
from cluster.client.stack.images.selection import ImageChoice
from cluster.client.stack.inputs import DeployOptions
from cluster.client.stack.object_steps import ObjectPlanner
from cluster.client.stack.observations import Observations
from cluster.client.stack.prediction import obstacles, run_trial
from cluster.client.stack.progress import ShownLines, StackMonitor
from cluster.client.stack.report import Report
from cluster.client.stack.service_steps import ServicePlanner
from cluster.client.stack.stages import Stages, Step
from cluster.client.terminal.output import echo, progress_display
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.spec_fields import image_of, parent_of


def try_decision(
    daemon: Client, decision: Decision, observed: Observations, options: DeployOptions
) -> Plan:
    """Compute and validate the steps that deploy a stack, without changing the cluster.

    Raises:
        CliError: If a step is rejected, or a changed service could not start. It lists all errors.
    """
    stack = decision.stack
    report = Report(stack, is_detached=options.is_detached)
    objects = ObjectPlanner(daemon, stack, report)
    services = ServicePlanner(daemon, decision, observed, report, objects)

    # 1. Draft. Removals free their ports first, and services follow the objects that they use.
    drafts = services.draft_removals(is_pruned=options.is_pruned)
    drafts += objects.draft()
    drafts += services.draft()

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
            image = decision.images[step.change.name]
            found = obstacles(daemon, step, result, image, has_login=options.has_login)
            report.add_obstacles(step.change, found)
            steps.append(step)
        else:
            steps.append(draft)
    report.raise_errors()
    return Plan(daemon, stack, decision.images, steps, report, services.restarted)


@dataclass(frozen=True, slots=True)
class Plan:
    """The validated steps of one `stack deploy`."""

    daemon: Client
    stack: Stack
    images: Mapping[str, ImageChoice]
    """The image of each service, by name."""
    steps: list[Step]
    report: Report
    restarted: set[str]
    """The names of the existing services that get new tasks."""
    applied: list[StackChange] = field(default_factory=list)
    """The changes that `perform` has made so far, without those of `pre_start` jobs."""
    shown: ShownLines = field(default_factory=ShownLines)
    """The progress that `perform` has printed."""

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

    def check_has_effect(self) -> None:
        """Check that the deployment does not ignore a moved tag that is its only possible purpose.

        Raises:
            CliError: If it does.
        """
        if not self.has_changes():
            for kept in kept_tags(self.images):
                self.report.reject("service", kept.services[0], kept.refusal())
            self.report.raise_errors()

    def print_kept_images(self) -> None:
        """Name the services that do not follow their moved tags, even if the command is quiet."""
        for kept in kept_tags(self.images):
            echo(kept.summary(), err=True)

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
                monitor = StackMonitor(
                    self.daemon, self.stack.name, past, draw, quiet=quiet, shown=self.shown
                )
                for change in Stages(self.stack, self.steps, monitor).perform():
                    if change in requested:
                        self.applied.append(change)
                if draw:
                    draw(())  # the wait for the last stage draws these bars again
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
