"""Drafts the steps of a deployment for a stack's services, and completes them after the trial.

A manager adds defaults to a spec, and resolves its names. Every existing service is therefore
drafted as an update, and only the spec from the trial shows whether anything changes.
"""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from cluster.client.compose.dependencies import awaited_jobs
from cluster.client.compose.fields import Json
from cluster.client.compose.plan import StackAction, StackChange
from cluster.client.connection.api import Client, segment
from cluster.client.stack.decision import Decision
from cluster.client.stack.images.logins import LOGIN_HEADER
from cluster.client.stack.images.moved_tags import disagreements, kept_tags
from cluster.client.stack.images.requests import runs_once
from cluster.client.stack.images.selection import ImageChoice, ImageRequest, is_version_of
from cluster.client.stack.object_steps import ObjectPlanner
from cluster.client.stack.observations import Observations
from cluster.client.stack.report import Report
from cluster.client.stack.service_writes import (
    has_active_task,
    has_failed,
    must_recreate,
    with_run_count,
    write_service,
)
from cluster.client.stack.stages import Step
from cluster.client.terminal.service_status import is_job
from cluster.client.terminal.spec_changes import SERVICE, change_lines
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.spec_differences import differences
from cluster.formats.engine_api.spec_fields import parent_of
from cluster.model.container import is_container_image
from cluster.model.label_names import DEVICES_LABEL
from cluster.model.stack.release import FOLLOWS_IMAGE_HEADER, NEW_IMAGE_HEADER, PEERS_HEADER
from cluster.model.syntax.text import short_image

_REPLICAS = "Mode.Replicated.Replicas"
_RECREATED = "Mode: changes to or from a job, so the service is removed and created again"
_REPEATED = "runs again, because its last run failed"
_HELD_BACK = (
    "it has completed, and does not run again although {tag} has changed. To run it, use "
    "`hivewire service update --image {tag} {service}`. To run it for each new image, add "
    "`pull_policy: always`"
)
_KEEPS_OTHER = (
    "`pull_policy` keeps {running}, which it got outside of this file, instead of {tag}. Correct "
    "`image` or, to replace it, run `hivewire service update --image {tag} {service}`"
)
_NEVER_PULLED = (
    "`pull_policy: never` forbids to pull {0}, which is no loaded image. Load it with `hivewire "
    "image load --tag {0}` or, to pull it, write `pull_policy: missing`"
)
_KEEP_IMAGES = "To deploy with the images that run now, pass `--resolve-image changed`."
_SKIP_LOOKUPS = (
    "To deploy without lookups, pass `--resolve-image never`. Unchanged tags then keep their "
    "images, and each node pulls the new tags itself."
)
_KEEPS_LOGIN = (
    "it keeps its old registry login, because its last update has not completed. To store the new "
    "one and resume the update, run `hivewire service update --with-registry-auth {}`"
)
_NOT_INTERRUPTIBLE = (
    "pre_start must stop the service to write to its volume, which requires one replica that "
    "restarts. If tasks can share the volume, set the service label hivewire.shared-volumes=true"
)


class ServicePlanner:
    """Compares a stack's services with the deployed ones."""

    def __init__(
        self,
        daemon: Client,
        decision: Decision,
        observed: Observations,
        report: Report,
        objects: ObjectPlanner,
    ) -> None:
        stack = decision.stack
        self._daemon = daemon
        self._definitions = stack.definitions["service"]
        self._images = decision.images
        self._existing = observed.services
        self._completions = observed.completions
        self._report = report
        self._objects = objects
        self._specs = {str(spec["Name"]): JsonObject(spec) for spec in stack.services}
        self._awaited = awaited_jobs(stack.dependencies)
        self.restarted: set[str] = set()
        """The existing services for which `review` has found that they get new tasks."""

    def draft_removals(self, *, is_pruned: bool) -> list[Step]:
        """Return the steps that prune services."""
        if not is_pruned:
            return []
        steps: list[Step] = []
        for name in sorted(self._existing.keys() - self._specs.keys()):
            service = self._existing[name]
            # A derived job may finish, such as that of a `service run`.
            if not (parent_of(service.at("Spec")) and has_active_task(self._daemon, service)):
                change = StackChange(StackAction.REMOVE, "service", name)
                remove = partial(self._daemon.delete, f"/services/{segment(service.text('ID'))}")
                steps.append(Step(change, remove, removed=service.fields("Spec")))
        return steps

    def draft(self) -> list[Step]:
        """Return a step that creates or updates each service."""
        steps = [self._draft(name) for name in self._specs]
        for name, choice in self._images.items():
            self._report_moved_tag(name, choice)
        self._check_lookups()
        for name, error in disagreements(self._images):
            self._report.reject("service", name, error)
        for kept in kept_tags(self._images):
            if kept.sharers:
                self._report.reject("service", kept.services[0], kept.refusal())
        return steps

    def review(self, draft: Step, result: JsonObject) -> Step:
        """Return a step with its differences from the deployed service, given a trial's result."""
        name = draft.change.name
        self._check_trial_result(name, result)
        if name not in self._existing:
            return draft
        lines: list[str] = []
        if draft.is_recreated:
            self.restarted.add(name)
        else:
            stored = self._existing[name].fields("Spec")
            # In the trial, a secret with new content has an ID that it will never have again.
            desired = self._objects.with_ids(result.fields("Spec"))
            contents = self._objects.new_contents(desired)
            lines = [*change_lines(SERVICE, stored, desired), *contents]
            if contents or _replaces_tasks(stored, self._completions.compared(desired)):
                self.restarted.add(name)
        lines += draft.change.differences
        if result.flag("ClosesPorts"):
            lines.append("published ports are closed to the clients that a firewall denies")
        if name in self.restarted and name in self._completions.one_off_tasks:
            lines.append("runs again, although it has completed")
        elif name not in self.restarted and (warning := self._completions.outage(name)):
            self._report.warnings.append((name, warning))
        if lines:
            return replace(draft, change=replace(draft.change, differences=tuple(lines)))
        unchanged = StackChange(StackAction.UNCHANGED, "service", name)
        if result.flag("HasOtherLogin"):
            return Step(unchanged, partial(self._store_login, name, draft.login))
        return Step(unchanged)

    def _draft(self, name: str) -> Step:
        choice = self._images[name]
        spec = choice.image.applied_to(self._specs[name])
        is_requested = choice.request.is_requested
        headers = {
            **choice.login,
            PEERS_HEADER: " ".join(self._specs),
            NEW_IMAGE_HEADER: "true" if is_requested else "false",
        }
        existing = self._existing.get(name)
        is_recreated = existing is not None and must_recreate(existing, spec)
        if existing is None:
            if runs_once(self._specs[name]) and self._completions.follows_image(name):
                headers[FOLLOWS_IMAGE_HEADER] = "true"
            change = StackChange(StackAction.CREATE, "service", name)
        elif is_recreated:
            change = StackChange(StackAction.UPDATE, "service", name, (_RECREATED,))
        else:
            if refusal := self._completions.refusal(name):
                self._report.reject("service", name, refusal)
            is_awaited_job = name in self._awaited and is_job(existing)
            is_repeated = is_awaited_job and has_failed(self._daemon, existing)
            spec = with_run_count(spec, existing.at("Spec"), is_repeated=is_repeated)
            lines = (_REPEATED,) if is_repeated else ()
            change = StackChange(StackAction.UPDATE, "service", name, lines)
        write = partial(self._write, name, spec, headers)
        body = self._objects.with_ids(spec)
        login = headers.get(LOGIN_HEADER, "")
        return Step(
            change,
            write,
            body,
            is_recreated=is_recreated,
            login=login,
            is_image_requested=is_requested,
        )

    def _write(self, name: str, spec: Json, headers: Mapping[str, str]) -> None:
        spec = self._objects.with_ids(spec)  # its secrets and configs exist by now
        existing = self._existing.get(name)
        is_awaited = name in self._awaited
        for text in write_service(self._daemon, spec, headers, existing, is_awaited=is_awaited):
            self._report.print_warning(name, text)

    def _store_login(self, name: str, login: str) -> None:
        """Give an unchanged service the user's registry login, which replaces no task."""
        path = f"/services/{segment(name)}"
        service = self._daemon.get(path)
        # Any update resets this status, which would resume a paused update or promote a canary.
        if service.text("UpdateStatus.State") not in ("", "completed"):
            self._report.print_warning(name, _KEEPS_LOGIN.format(name))
            return
        query = {"version": str(service.number("Version.Index"))}
        headers = {LOGIN_HEADER: login, PEERS_HEADER: " ".join(self._specs)}
        response = self._daemon.post(f"{path}/update", query, service.get("Spec"), headers)
        for text in response.texts("Warnings"):
            self._report.print_warning(name, text)

    def _report_moved_tag(self, name: str, choice: ImageChoice) -> None:
        """Warn if a completed task, or a policy, keeps another image than its tag has."""
        tag = choice.request.image
        if choice.request.source != name:  # that service gets the warning
            return
        if choice.is_held_back:
            self._report.warnings.append((name, _HELD_BACK.format(tag=tag, service=name)))
        elif choice.request.is_kept_by_policy and not is_version_of(choice.reference, tag):
            running = short_image(choice.reference)
            warning = _KEEPS_OTHER.format(running=running, tag=tag, service=name)
            self._report.warnings.append((name, warning))

    def _check_pullable(self, name: str) -> None:
        """Reject a service that would start to run a registry's image, if its file forbids that."""
        request = self._images[name].request
        is_forbidden = self._definitions[request.owner].at("pull_policy").text() == "never"
        is_new = request.deployed is None and not request.is_built
        if is_forbidden and is_new and is_container_image(request.image):
            self._report.reject("service", request.owner, _NEVER_PULLED.format(request.image))

    def _check_lookups(self) -> None:
        """Reject the services whose tags may have moved, and name one remedy for all of them."""
        rejected: list[ImageRequest] = []
        for name, choice in self._images.items():
            failure = choice.failed_lookup
            if failure is not None and failure.is_tag:
                self._report.reject("service", name, failure.message)
                rejected.append(choice.request)
        if rejected:
            can_keep_all = all(it.deployed is not None for it in rejected)
            self._report.errors.append(_KEEP_IMAGES if can_keep_all else _SKIP_LOOKUPS)

    def _check_trial_result(self, name: str, result: JsonObject) -> None:
        """Reject a service that the managers accept, but its Compose file does not allow."""
        if result.flag("StopsParent"):
            self._check_interruptible(name)
        if result.get("IsImageLocal") is False:
            self._check_pullable(name)

    def _check_interruptible(self, job: str) -> None:
        """Reject a job that needs its parent's volume, unless the parent can pause for it."""
        parent = self._specs.get(parent_of(self._specs[job]), JsonObject(None))
        is_single = "Replicated" in parent.fields("Mode") and parent.number(_REPLICAS) <= 1
        if not is_single or parent.text("TaskTemplate.RestartPolicy.Condition") == "none":
            self._report.reject("service", job, _NOT_INTERRUPTIBLE)


def _replaces_tasks(stored: Json, desired: Json) -> bool:
    """Return whether two service specs differ in their task template or their devices."""
    old, new = (JsonObject(it).fields("Labels").get(DEVICES_LABEL) for it in (stored, desired))
    with_new_task = {**stored, "TaskTemplate": desired["TaskTemplate"]}
    return old != new or bool(differences(stored, with_new_task))
