"""Deploys a stack. Every request is validated with a dry run before anything is changed."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import cast

from cluster.cli.stack.derived_jobs import parent_of, stops_parent
from cluster.cli.stack.images import ImageResolver
from cluster.cli.stack.prediction import Finding, Outcome, predict, volume_exists
from cluster.cli.stack.progress import StackMonitor
from cluster.cli.stack.service_writes import (
    has_active_task,
    has_failed,
    must_recreate,
    with_run_count,
    would_loop,
    write_service,
)
from cluster.cli.stack.shared_volumes import contested_volumes, with_shared_volumes
from cluster.cli.stack.stages import Stages, Step, with_pre_start_jobs
from cluster.cli.terminal.output import echo, progress_display
from cluster.cli.terminal.progress import is_job
from cluster.client.api import Client, segment
from cluster.client.errors import EXIT_INTERRUPTED, ApiError, CliError
from cluster.client.json_object import JsonObject
from cluster.compose.dependencies import awaited_jobs
from cluster.compose.fields import IMAGE_LABEL, Json
from cluster.compose.plan import StackAction, StackChange, differences, render
from cluster.compose.service import NODE_NETWORKS
from cluster.compose.stack import ExternalObject, Stack
from cluster.model.label_names import STACK_LABEL
from cluster.model.labels import ATTACH_CONSTRAINT_LABEL
from cluster.model.stack.release import PEERS_HEADER

_DRY_RUN = {"dryRun": "true"}
_FILE_KINDS = ("secret", "config")

_NO_SPEC = JsonObject(None)


class Deployment:
    """One run of `stack deploy`: the API requests that create or update a stack's objects.

    Call `plan` to compute and validate the requests, and then `perform` to send them.
    """

    def __init__(
        self,
        daemon: Client,
        stack: Stack,
        images: ImageResolver,
        *,
        is_pruned: bool,
        is_detached: bool = False,
        completed: frozenset[str] = frozenset(),
    ) -> None:
        """Prepare a deployment without contacting the daemon.

        Args:
            daemon: Client for a manager.
            stack: Desired state, translated from the Compose files.
            images: Resolver that pins the services' images.
            is_pruned: Remove services that are no longer in the stack.
            is_detached: Only warn about services that could not start yet.
            completed: Result of `completed_services`.
        """
        self._daemon = daemon
        self._stack = with_pre_start_jobs(
            replace(stack, services=with_shared_volumes(stack.services))
        )
        self._specs = {str(it["Name"]): JsonObject(it) for it in self._stack.services}
        self._awaited = awaited_jobs(self._stack.dependencies)
        self._existing: Mapping[str, JsonObject] = {}
        self._images = images
        self._is_pruned = is_pruned
        self._is_detached = is_detached
        self._completed = completed
        self.restarted: set[str] = set()
        """The existing services that the plan gives new tasks."""
        self._steps: list[Step] = []
        self._problems: list[str] = []
        self.applied: list[StackChange] = []
        """The changes that `perform` has sent so far, without those of `pre_start` jobs."""
        self._findings: list[Finding] = []
        self._warned: dict[str, set[str]] = {}
        self._bodies: dict[tuple[str, str], Json] = {}
        """The requests that create objects or change their content, keyed by (kind, name)."""
        self._ids: dict[tuple[str, str], str] = {}
        """IDs of existing secrets and configs, keyed by (kind, name)."""
        self._planned: set[str] = set()
        """Names of networks that do not exist yet, which dry runs must omit."""

    def plan(self, existing: Mapping[str, JsonObject]) -> Deployment:
        """Compute the required changes, validate each one, and predict their combined result.

        Args:
            existing: The stack's deployed services, by name.

        Returns:
            This deployment.

        Raises:
            CliError: If any change is rejected, or a changed service could not start. It lists all
                problems; the cluster is unchanged.
        """
        for external in self._stack.externals:
            self._check_external(external)
        for network in self._stack.networks:
            self._plan_network(network)
        for kind, requests in zip(
            _FILE_KINDS, (self._stack.secrets, self._stack.configs), strict=True
        ):
            for request in requests:
                self._plan_secret_or_config(kind, request)
        self._existing = existing
        removed = [it for it in existing.values() if self._is_pruned and self._is_obsolete(it)]
        for service in self._stack.services:
            self._plan_service(service, existing.get(str(service["Name"])), removed)
        if not self._is_pruned:
            self._check_renamed()
        # Remove services first, because other services may reuse their ports.
        self._steps = [*map(self._removal, removed), *self._steps]
        if not self._problems:
            self._predict()
        if self._problems:
            problems = "\n".join(dict.fromkeys(self._problems))
            raise CliError(f"{problems}\nNothing was changed.")
        return self

    def lines(self) -> list[str]:
        """Return a human-readable description of the planned changes, as lines."""
        return render([step.change for step in self._steps])

    def has_changes(self) -> bool:
        """Return whether the plan creates, updates or removes anything."""
        return any(step.change.action is not StackAction.UNCHANGED for step in self._steps)

    def print_warnings(self, *, is_dry_run: bool) -> None:
        """Print the predicted warnings. A real deployment gets most of them from its requests."""
        for it in self._findings:
            if is_dry_run or it.outcome is Outcome.BLOCKED:
                self._warn(it.change.name, it.text)
        for name, tag in self._images.held_back.items():
            if name in self._images.frozen:
                self._warn(name, _HELD_BACK.format(tag=tag, service=name))

    def _warn(self, service: str, text: str) -> None:
        """Print a warning once for all the services for which it was predicted."""
        if service not in self._warned.get(text, ()):
            names = {service, *(it.change.name for it in self._findings if it.text == text)}
            self._warned[text] = names
            echo(f"{', '.join(sorted(names))}: {text}", err=True)

    def perform(self, past: frozenset[str], *, quiet: bool) -> None:
        """Apply the planned changes in stages, without waiting for the last stage to converge.

        Args:
            past: Result of `past_failures` from before the deployment.
            quiet: Print no progress.

        Raises:
            ServiceFailedError: If a service fails that another one waits for.
            CliError: If a change is rejected despite the dry run. After either error, earlier
                changes remain applied, and the message lists them.
            SystemExit: On Ctrl-C.
        """
        self.print_warnings(is_dry_run=False)
        try:
            with progress_display(quiet=quiet) as draw:
                monitor = StackMonitor(self._daemon, self._stack.name, past, draw, quiet=quiet)
                for change in Stages(self._stack, self._steps, monitor).perform():
                    self.applied += filter(self._is_listed, [change])
        except CliError as error:
            error.add_note(self._outcome())
            raise
        except KeyboardInterrupt:
            advice = "Running jobs continue. Deploy again to apply the remaining changes."
            echo(f"\n{self._outcome()}\n{advice}", err=True)
            raise SystemExit(EXIT_INTERRUPTED) from None

    def _is_listed(self, change: StackChange) -> bool:
        is_derived = parent_of(self._specs.get(change.name, _NO_SPEC))
        return change.action is not StackAction.UNCHANGED and not is_derived

    def _outcome(self) -> str:
        """Name the services that an incomplete deployment has and has not changed."""
        changes = [it.change for it in self._steps if it.change.kind == "service"]
        done = [it.name for it in changes if it in self.applied]
        left = [it.name for it in changes if it not in self.applied and self._is_listed(it)]
        return f"Changed: {', '.join(done) or 'no service'}\nNot changed: {', '.join(left) or '-'}"

    def _is_obsolete(self, service: JsonObject) -> bool:
        """Return whether to prune a service. A derived job may finish, as with `service run`."""
        is_busy = parent_of(service.at("Spec")) and has_active_task(self._daemon, service)
        return service.text("Spec.Name") not in self._specs and not is_busy

    def _check_renamed(self) -> None:
        """Reject a new service that would write to a volume while its former self still does."""
        for name in sorted(self._specs.keys() - self._existing.keys()):
            for old in sorted(self._existing.keys() - self._specs.keys()):
                if volumes := contested_volumes(self._specs[name], self._existing[old].at("Spec")):
                    self._reject("service", name, _RENAMED.format(old, min(volumes)))

    def _predict(self) -> None:
        """Record the problems that only appear when the changes are applied together."""
        steps: list[tuple[StackChange, Json]] = []
        for change in (step.change for step in self._steps):
            body = self._bodies.get((change.kind, change.name), {})
            if _RECREATED in change.differences:
                steps.append((replace(change, action=StackAction.REMOVE), {}))
                steps.append((replace(change, action=StackAction.CREATE), body))
            elif body or change.kind == "service":
                steps.append((change, body))
        self._findings = list(predict(self._daemon, self._stack.name, steps, self._images))
        for it in self._findings:
            if it.outcome is Outcome.REJECTED:
                self._reject(it.change.kind, it.change.name, it.text)
            elif it.outcome is Outcome.BLOCKED and not self._is_detached:
                self._reject("service", it.change.name, f"{it.text}\n  {_DEPLOY_ANYWAY}")

    def _reject(self, kind: str, name: str, reason: str) -> None:
        """Record a problem, prefixed with its location in the Compose file."""
        node = self._stack.definitions[kind].get(name)
        place = (
            f"{relative_location(node.location)}: "
            if node is not None and node.location.line
            else ""
        )
        self._problems.append(f"{place}{kind} {name}: {reason}")

    def _find(self, kind: str, name: str) -> JsonObject | None:
        return self._daemon.find(f"/{kind}s/{segment(name)}")

    def _add(self, action: StackAction, kind: str, name: str, perform: Callable[[], object],
             changed: tuple[str, ...] = ()) -> None:  # fmt: skip
        self._steps.append(Step(StackChange(action, kind, name, changed), perform))

    def _check_external(self, external: ExternalObject) -> None:
        kind, name = external.kind, external.name
        if kind == "network" and name in NODE_NETWORKS:
            return
        if kind == "volume" and volume_exists(self._daemon, name):
            return
        found = self._find(kind, name)
        if found is None:
            if kind == "network":
                self._planned.add(name)  # its services are checked without it
            example = f"hivewire {kind} create {name}" + (" FILE" if kind in _FILE_KINDS else "")
            self._problems.append(
                f"{relative_location(external.reference.location)}: external {kind} {name} "
                f"does not exist: create it first (`{example}`), or remove `external`"
            )
        elif kind in _FILE_KINDS:
            self._ids[kind, name] = found.text("ID")

    def _plan_network(self, request: Json) -> None:
        name = str(request["Name"])
        found = self._find("network", name)
        if found is None:
            self._planned.add(name)
            self._bodies["network", name] = request
            self._dry_run("network", name, "/networks/create", _DRY_RUN, request)
            self._add(StackAction.CREATE, "network", name,
                      lambda: self._daemon.post("/networks/create", body=request))  # fmt: skip
        elif found.fields("Labels").get(STACK_LABEL) != self._stack.name:
            self._reject("network", name, "exists outside this stack: add `external: true`")
        else:
            known = {key: found.get(key) for key in ("Driver", "Internal", "Attachable")}
            requested = {key: request.get(key) for key in known}
            known[ATTACH_CONSTRAINT_LABEL] = found.fields("Labels").get(ATTACH_CONSTRAINT_LABEL)
            labels = JsonObject(request).fields("Labels")
            requested[ATTACH_CONSTRAINT_LABEL] = labels.get(ATTACH_CONSTRAINT_LABEL)
            options = found.fields("Options")
            options.pop(_VNI_OPTION, None)
            if _ENCRYPTED_OPTION not in JsonObject(request).fields("Options") and self._daemon.get(
                "/swarm"
            ).flag("EncryptNetworks"):
                options.pop(_ENCRYPTED_OPTION, None)
            changed = differences(
                {**known, "Options": options or None},
                {**requested, "Options": request.get("Options")},
            )
            if changed:
                reason = f"a network cannot be changed ({'; '.join(changed)}): use another name"
                self._reject("network", name, reason)
            self._add(StackAction.UNCHANGED, "network", name, lambda: None)

    def _plan_secret_or_config(self, kind: str, request: Json) -> None:
        name = str(request["Name"])
        found = self._find(kind, name)
        if found is None:
            self._bodies[kind, name] = request
            self._dry_run(kind, name, f"/{kind}s/create", _DRY_RUN, request)
            self._add(StackAction.CREATE, kind, name, lambda: self._create_file(kind, request))
            return
        self._ids[kind, name] = found.text("ID")
        is_own = found.fields("Spec.Labels").get(STACK_LABEL) == self._stack.name
        if is_own and self._plan_replacement(kind, request):
            return
        path = f"/{kind}s/{segment(found.text('ID'))}/update"
        query = {"version": str(found.number("Version.Index"))}
        self._dry_run(kind, name, path, {**query, **_DRY_RUN}, request)
        changed = differences({"Labels": found.get("Spec.Labels")}, {"Labels": request["Labels"]})
        if changed:
            self._add(StackAction.UPDATE, kind, name,
                      lambda: self._daemon.post(path, query, request), changed)  # fmt: skip
        else:
            self._add(StackAction.UNCHANGED, kind, name, lambda: None)

    def _plan_replacement(self, kind: str, request: Json) -> bool:
        """Plan a new version of a secret or config. Return False if its content is unchanged.

        The manager compares the content. The step updates no service of the stack: each gets the
        new version in its own step, which may have to wait for a migration.
        """
        name, query = str(request["Name"]), {"stack": self._stack.name}
        path = f"/hivewire/{kind}s/{segment(self._ids[kind, name])}/replace"
        compared = self._dry_run(kind, name, path, {**query, **_DRY_RUN}, request)
        if compared is None or not compared.flag("Changed"):
            return compared is None

        def perform() -> None:
            self._ids[kind, name] = self._daemon.post(path, query, request).text("ID")

        self._bodies[kind, name] = request
        others = tuple(f"also updates service {it}" for it in compared.texts("Names"))
        self._add(StackAction.UPDATE, kind, name, perform, others)
        return True

    def _create_file(self, kind: str, request: Json) -> None:
        response = self._daemon.post(f"/{kind}s/create", body=request)
        self._ids[kind, str(request["Name"])] = response.text("ID")

    def _plan_service(
        self, spec: Json, existing: JsonObject | None, removed: list[JsonObject]
    ) -> None:
        name = str(spec["Name"])
        stored = existing.at("Spec") if existing is not None else None
        spec, headers = self._images.pinned(spec, self._image_source(name) or stored)
        headers[PEERS_HEADER] = " ".join(self._specs)
        is_awaited = name in self._awaited
        is_recreated = existing is not None and must_recreate(existing, spec)
        is_repeated = False
        if existing is None or is_recreated:
            path, query = "/services/create", {}
        else:
            path = f"/services/{segment(existing.text('ID'))}/update"
            query = {"version": str(existing.number("Version.Index"))}
            is_repeated = is_awaited and is_job(existing) and has_failed(self._daemon, existing)
            spec = with_run_count(spec, existing.at("Spec"), is_repeated=is_repeated)
            self._check_completed(existing, spec)
        self._bodies["service", name] = spec
        body = self._without_planned(spec, removed)
        if existing is not None and is_recreated:  # its name and ports are still taken
            body = self._without_planned(spec, [*removed, existing]) | {"Name": existing.text("ID")}
        validated = self._dry_run("service", name, path, {**query, **_DRY_RUN}, body)
        if validated is not None and stops_parent(validated):
            self._check_interruptible(name)

        def perform() -> None:
            sent = self._with_ids(spec)
            for text in write_service(self._daemon, sent, headers, existing, is_awaited=is_awaited):
                self._warn(name, text)

        if stored is None:
            self._add(StackAction.CREATE, "service", name, perform)
        elif is_recreated:
            self._add(
                StackAction.UPDATE, "service", name, perform, (_RECREATED, *self._restart(name))
            )
        elif validated is not None:
            changed = self._changes(stored, validated, spec) + (_REPEATED,) * is_repeated
            if changed:
                self._add(StackAction.UPDATE, "service", name, perform, changed)
            else:
                self._add(StackAction.UNCHANGED, "service", name, lambda: None)

    def _image_source(self, name: str) -> JsonObject | None:
        """Return the deployed spec of a derived job's parent, if both must get the same digest."""
        spec = self._specs[name]
        parent = self._existing.get(parent_of(spec), _NO_SPEC).at("Spec")
        images = (it.fields("Labels").get(IMAGE_LABEL) for it in (spec, parent))
        return parent if parent_of(spec) and len(set(images)) == 1 else None

    def _check_completed(self, existing: JsonObject, spec: Json) -> None:
        if would_loop(self._daemon, existing, spec):
            self._reject("service", str(spec["Name"]), _WOULD_LOOP)

    def _check_interruptible(self, job: str) -> None:
        """Reject a job that needs its parent's volume, unless the parent can pause for it."""
        parent = self._specs.get(parent_of(self._specs[job]), _NO_SPEC)
        is_single = "Replicated" in parent.fields("Mode") and parent.number(_REPLICAS) <= 1
        if not is_single or parent.text("TaskTemplate.RestartPolicy.Condition") == "none":
            self._reject("service", job, _NOT_INTERRUPTIBLE)

    def _dry_run(
        self, kind: str, name: str, path: str, query: Mapping[str, str], body: Json
    ) -> JsonObject | None:
        """Send a dry-run request and return the response, or record the error and return None."""
        try:
            return self._daemon.post(path, query, body)
        except ApiError as error:
            reason = error.reason
            if reason == _LABELS_ONLY:
                reason = "exists outside this stack with other content: add `external: true`"
            self._reject(kind, name, reason)
            return None

    def _without_planned(self, spec: Json, removed: list[JsonObject]) -> Json:
        """Return a spec that is valid for a dry run before the other changes are applied.

        It omits references to objects that do not exist yet, and ports that pruning will free.
        """
        document = JsonObject(self._with_ids(spec))
        task = document.fields("TaskTemplate")
        container = document.fields("TaskTemplate.ContainerSpec")
        networks = [n.raw() for n in document.items("TaskTemplate.Networks")
                    if n.text("Target") not in self._planned]  # fmt: skip
        for kind in _FILE_KINDS:
            key = f"{kind.capitalize()}s"
            container[key] = [r.raw() for r in document.items(f"TaskTemplate.ContainerSpec.{key}")
                              if r.text(f"{kind.capitalize()}ID")]  # fmt: skip
        freed = {_port(port) for service in removed for port in service.items("Endpoint.Ports")}
        ports = [p.raw() for p in document.items("EndpointSpec.Ports") if _port(p) not in freed]
        return {
            **spec,
            "TaskTemplate": {**task, "ContainerSpec": container, "Networks": networks},
            "EndpointSpec": {**document.fields("EndpointSpec"), "Ports": ports},
        }

    def _with_ids(self, spec: Json) -> Json:
        """Return a spec whose secret and config references include the IDs of existing objects."""
        document = JsonObject(spec)
        container = document.fields("TaskTemplate.ContainerSpec")
        for kind in _FILE_KINDS:
            title = kind.capitalize()
            references = [
                r.fields() for r in document.items(f"TaskTemplate.ContainerSpec.{title}s")
            ]
            for reference in references:
                found = self._ids.get((kind, str(reference[f"{title}Name"])))
                if found:
                    reference[f"{title}ID"] = found
            if references:
                container[f"{title}s"] = references
        return {
            **spec,
            "TaskTemplate": {**document.fields("TaskTemplate"), "ContainerSpec": container},
        }

    def _changes(self, stored: JsonObject, validated: JsonObject, spec: Json) -> tuple[str, ...]:
        """Return the differences from the stored spec, including parts that the dry run omits."""
        new = validated.fields("Spec")
        desired = JsonObject(spec)
        task = dict(cast("Json", new["TaskTemplate"]))
        planned = [n.raw() for n in desired.items("TaskTemplate.Networks")
                   if n.text("Target") in self._planned]  # fmt: skip
        task["Networks"] = [*cast("list[object]", task.get("Networks") or []), *planned]
        container = dict(cast("Json", task["ContainerSpec"]))
        for key in ("Secrets", "Configs"):
            container[key] = JsonObject(self._with_ids(spec)).get(
                f"TaskTemplate.ContainerSpec.{key}"
            )
        ports = validated.items("Spec.EndpointSpec.Ports")  # these have the daemon's defaults
        checked = set(map(_port, ports))
        ports += [it for it in desired.items("EndpointSpec.Ports") if _port(it) not in checked]
        endpoint = {**validated.fields("Spec.EndpointSpec"), "Ports": [it.raw() for it in ports]}
        task["ContainerSpec"] = container
        replaced = [
            f"{kind} {name}: new content"
            for kind in _FILE_KINDS
            for it in desired.items(f"TaskTemplate.ContainerSpec.{kind.title()}s")
            if (kind, name := it.text(f"{kind.title()}Name"))
            in self._bodies.keys() & self._ids.keys()
        ]
        after = {**new, "TaskTemplate": task, "EndpointSpec": endpoint}
        if replaced or differences(stored.raw(), {**stored.fields(), "TaskTemplate": task}):
            replaced += self._restart(stored.text("Name"))
        return (*differences(stored.raw(), after), *replaced)

    def _restart(self, name: str) -> list[str]:
        """Record that a service gets new tasks, and return the plan's line if it has completed."""
        self.restarted.add(name)
        return ["runs again, although it has completed"] if name in self._completed else []

    def _removal(self, service: JsonObject) -> Step:
        path = f"/services/{segment(service.text('ID'))}"
        change = StackChange(StackAction.REMOVE, "service", service.text("Spec.Name"))
        return Step(change, lambda: self._daemon.delete(path), service.fields("Spec"))


_REPLICAS = "Mode.Replicated.Replicas"
_RECREATED = "Mode: changes to or from a job, so the service is removed and created again"
_DEPLOY_ANYWAY = "to deploy anyway, use --detach"
_REPEATED = "runs again, because its last run failed"
_HELD_BACK = (
    "it has completed, and does not run again although {tag} has changed. To run it, use "
    "`hivewire service update --image {tag} {service}`. A migration runs for each new image if "
    "another service depends on it with service_completed_successfully"
)
_WOULD_LOOP = (
    "it has completed, but with a `deploy` section it would run again and again. Add "
    "`restart: on-failure`, or that condition to its restart_policy. For a server, add "
    "`restart: always`"
)
_RENAMED = (
    "service {} is no longer in the file, but still writes to the volume {}, and two servers "
    "corrupt a database. If it was renamed, use --prune. If they can share the volume, set the "
    "service label hivewire.shared-volumes=true"
)
_NOT_INTERRUPTIBLE = (
    "pre_start must stop the service to write to its volume, which requires one replica that "
    "restarts. If tasks can share the volume, set the service label hivewire.shared-volumes=true"
)
_VNI_OPTION = "com.docker.network.driver.overlay.vxlanid_list"
"""Network option that the cluster sets itself, and that comparisons therefore ignore."""
_ENCRYPTED_OPTION = "encrypted"
"""Network option that the cluster sets itself if it encrypts all networks."""
_LABELS_ONLY = "only updates to Labels are allowed"
"""Swarm's error message for an attempt to change the data of a secret or config."""


def _port(port: JsonObject) -> tuple[int, str]:
    return port.number("PublishedPort"), port.text("Protocol") or "tcp"


def relative_location(place: object) -> str:
    """Format a Compose file location or error with its path relative to the working directory."""
    return str(place).removeprefix(f"{Path.cwd()}/")
